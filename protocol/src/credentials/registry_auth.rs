//! A user's login at an image registry.

use std::fmt;

use serde::{Deserialize, Serialize};
use zeroize::ZeroizeOnDrop;

use crate::image::HUB;

/// Upper bound on the length of the header `X-Registry-Auth`; a longer one is refused.
pub const HEADER_CHARS_MAX: usize = 16 * 1024;

/// Credentials for one registry; an empty string means that a field is absent. Source: Docker Engine API v1.50,
/// `AuthConfig`.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize, ZeroizeOnDrop)]
pub struct RegistryAuth {
    /// Name of the user.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub username: String,
    /// Password of the user.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub password: String,
    /// Address of the registry, as the user's own configuration files name it; empty means any registry.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub serveraddress: String,
    /// Token that is exchanged for access tokens, used in place of the password.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub identitytoken: String,
    /// Access token that is sent to the registry as it is.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub registrytoken: String,
}

impl RegistryAuth {
    /// Returns true if there is neither a user name nor a password nor a token.
    pub fn is_empty(&self) -> bool {
        let Self {
            username,
            password,
            serveraddress: _,
            identitytoken,
            registrytoken,
        } = self;
        [username, password, identitytoken, registrytoken]
            .iter()
            .all(|text| text.is_empty())
    }

    /// Returns the registry of the credentials, in the form of image references; [`HUB`] if they specify none.
    pub fn registry(&self) -> &str {
        if self.serveraddress.is_empty() {
            HUB
        } else {
            canonical_host(&self.serveraddress)
        }
    }

    /// Returns true if the credentials may be sent to this registry, given in the form of image references. This keeps
    /// them from leaking when a service's image is changed to one from another registry. Credentials that specify no
    /// registry may be sent to any.
    pub fn is_for(&self, registry: &str) -> bool {
        self.serveraddress.is_empty()
            || canonical_host(&self.serveraddress).eq_ignore_ascii_case(canonical_host(registry))
    }
}

/// Returns the host of a registry's address in a user's own configuration files, without scheme and path.
pub fn host_of(address: &str) -> &str {
    let rest = address
        .strip_prefix("https://")
        .or_else(|| address.strip_prefix("http://"))
        .unwrap_or(address);
    rest.split('/').next().unwrap_or_default()
}

/// Returns a registry's name in image references.
fn canonical_host(address: &str) -> &str {
    match host_of(address) {
        "index.docker.io" | "registry-1.docker.io" => HUB,
        host => host,
    }
}

impl fmt::Debug for RegistryAuth {
    /// Omits all secrets.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RegistryAuth")
            .field("serveraddress", &self.serveraddress)
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn logins_of_dockers_client_are_read_and_never_shown() {
        let auth: RegistryAuth = serde_json::from_str(
            r#"{"username":"u","password":"hidden","auth":"","email":"a@b","serveraddress":"r:5000"}"#,
        )
        .unwrap();
        assert_eq!(
            (&*auth.username, &*auth.password, auth.is_empty()),
            ("u", "hidden", false)
        );
        assert!(!format!("{auth:?}").contains("hidden"));
        let nobody: RegistryAuth = serde_json::from_str(r#"{"serveraddress":"r:5000"}"#).unwrap();
        assert!(nobody.is_empty());
    }

    #[test]
    fn credentials_are_for_the_registry_that_they_name() {
        for (address, registry, want) in [
            ("", "r.example", true),
            ("r.example", "r.example", true),
            ("https://R.example/v2/", "r.example", true),
            ("r.example:5000", "r.example:5000", true),
            ("r.example:5000", "r.example", false),
            ("r.example", "other.example", false),
            ("r.example", HUB, false),
            ("https://index.docker.io/v1/", HUB, true),
            ("docker.io", HUB, true),
            ("https://index.docker.io/v1/", "r.example", false),
        ] {
            let mut auth = RegistryAuth::default();
            address.clone_into(&mut auth.serveraddress);
            assert_eq!(auth.is_for(registry), want, "{address} {registry}");
        }
    }
}
