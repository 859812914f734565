//! Mirrors of Docker Hub. Source: Docker, `dockerd --registry-mirror`.

use std::str::FromStr;

use hyper::Uri;
use shoal_http::endpoint::{Endpoint, InsecureRegistry};

/// The daemon's settings for registries.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RegistrySettings {
    /// Registries that need neither a valid certificate nor TLS.
    pub insecure: Vec<InsecureRegistry>,
    /// Registries that are asked for the images of Docker Hub before it, in this order.
    pub mirrors: Vec<Mirror>,
}

/// A registry that has the images of Docker Hub, written `https://HOST[:PORT]` or `http://HOST[:PORT]`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Mirror {
    pub(super) host: String,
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

/// A text is not the URL of a mirror.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("expected https://HOST[:PORT] or http://HOST[:PORT], without a user or a path")]
pub struct MirrorError;

impl FromStr for Mirror {
    type Err = MirrorError;

    fn from_str(text: &str) -> Result<Self, MirrorError> {
        let uri: Uri = text.parse().map_err(|_| MirrorError)?;
        let has_path = uri.path_and_query().is_some_and(|path| path != "/");
        let host = uri
            .authority()
            .map(|authority| authority.as_str().to_ascii_lowercase());
        match (uri.scheme_str(), host) {
            (Some(scheme @ ("http" | "https")), Some(host)) if !has_path && !host.contains('@') => {
                Ok(Self {
                    host,
                    is_plain: scheme == "http",
                })
            }
            _ => Err(MirrorError),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mirror_is_a_url_without_a_path() {
        let read = |text: &str| {
            text.parse::<Mirror>()
                .map(|mirror| (mirror.host.clone(), mirror.endpoint(&[]).is_insecure))
                .ok()
        };
        assert_eq!(
            read("https://Mirror.example/"),
            Some(("mirror.example".to_owned(), false))
        );
        assert_eq!(
            read("http://10.0.0.1:5000"),
            Some(("10.0.0.1:5000".to_owned(), true))
        );
        for text in [
            "mirror.example",
            "ftp://a",
            "https://a/v2",
            "https://a?x",
            "https://me@a",
            "",
        ] {
            assert_eq!(read(text), None, "{text}");
        }
    }
}
