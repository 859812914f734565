//! Mirrors of Docker Hub. Source: Docker, `dockerd --registry-mirror`.

use std::str::FromStr;

use hyper::Uri;
use shoal_http::endpoint::{Endpoint, InsecureRegistry};

/// The daemon's settings for registries.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RegistrySettings {
    /// Registries that need neither a valid certificate nor TLS.
    pub insecure: Vec<InsecureRegistry>,
    /// Registries that are tried for Docker Hub's images before Docker Hub itself, in this order.
    pub mirrors: Vec<Mirror>,
}

/// A registry that has the images of Docker Hub, written `https://HOST[:PORT][/PATH]` or with `http://`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Mirror {
    pub(super) host: String,
    /// Empty, or with a leading and without a trailing slash.
    pub(super) path: String,
    is_plain: bool,
}

impl Mirror {
    pub(super) fn endpoint(&self, insecure: &[InsecureRegistry]) -> Endpoint {
        let endpoint = Endpoint::for_registry(&self.host, insecure);
        Endpoint {
            is_insecure: endpoint.is_insecure || self.is_plain,
            ..endpoint
        }
    }
}

/// A string is not a valid mirror URL.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "expected https://HOST[:PORT][/PATH] or http://HOST[:PORT][/PATH], without a user or a query"
)]
pub struct MirrorError;

impl FromStr for Mirror {
    type Err = MirrorError;

    fn from_str(text: &str) -> Result<Self, MirrorError> {
        let uri: Uri = text.parse().map_err(|_| MirrorError)?;
        let (Some(scheme @ ("http" | "https")), Some(authority), None) =
            (uri.scheme_str(), uri.authority(), uri.query())
        else {
            return Err(MirrorError);
        };
        if authority.as_str().contains('@') {
            return Err(MirrorError);
        }

        // As in containerd, the URL may include the API's `/v2` prefix.
        let path = uri.path().trim_end_matches('/');
        Ok(Self {
            host: authority.as_str().to_ascii_lowercase(),
            path: path.trim_suffix("/v2").to_owned(),
            is_plain: scheme == "http",
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mirror_is_a_url_without_a_user_or_a_query() {
        for (text, host, path, is_insecure) in [
            ("https://Mirror.example/", "mirror.example", "", false),
            ("http://10.0.0.1:5000", "10.0.0.1:5000", "", true),
            ("https://a/api/Hub/", "a", "/api/Hub", false),
            ("https://a/hub/v2", "a", "/hub", false),
        ] {
            let mirror: Mirror = text.parse().unwrap();
            assert_eq!((&*mirror.host, &*mirror.path), (host, path));
            assert_eq!(mirror.endpoint(&[]).is_insecure, is_insecure);
        }
        for text in [
            "mirror.example",
            "ftp://a",
            "https://a?x",
            "https://me@a",
            "",
        ] {
            assert_eq!(text.parse::<Mirror>(), Err(MirrorError), "{text}");
        }
    }
}
