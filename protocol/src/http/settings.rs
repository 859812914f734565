//! The cluster's settings for HTTP routes.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

/// The default ACME directory.
pub const LETS_ENCRYPT: &str = "https://acme-v02.api.letsencrypt.org/directory";

/// The settings of all ingress nodes. An update replaces them as a whole.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct HttpSettings {
    /// The CA for names with `tls=auto`.
    #[serde(rename = "ACME")]
    pub acme: AcmeSettings,
    /// Addresses and CIDR ranges of the proxies whose forwarded headers are trusted.
    pub trusted_proxies: Vec<String>,
    /// True if those proxies may begin a connection with a header of the PROXY protocol.
    pub proxy_protocol: bool,
    /// True if ingress nodes log each request.
    pub access_log: bool,
    /// True if not even trusted proxies may set `X-Forwarded-Host` and `-Prefix`.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub ignore_forwarded_host: bool,
}

/// How the cluster reaches its CA and registers there. Empty fields are not set.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct AcmeSettings {
    /// URL of the directory; empty means [`LETS_ENCRYPT`].
    pub directory: String,
    /// PEM certificates that are trusted for the directory, in addition to the system's.
    pub root: String,
    /// Contact address of the account.
    pub email: String,
    /// Key ID for external account binding (RFC 8555, 7.3.4).
    #[serde(rename = "EABKeyID")]
    pub eab_id: String,
    /// Name of the secret that holds the MAC key for it, in base64url.
    #[serde(rename = "EABSecret")]
    pub eab_secret: String,
}

/// Why the settings of ingress nodes are refused.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum HttpSettingsError {
    /// A trusted proxy is neither an address nor a range.
    #[error("trusted proxy '{0}' is malformed: expected an address or a CIDR range")]
    TrustedProxy(String),
    /// The PROXY protocol is enabled, but there are no trusted proxies that may use it.
    #[error("only trusted proxies may use the PROXY protocol: set --trusted-proxies too")]
    NoTrustedProxies,
    /// The ACME directory is not an HTTPS URL.
    #[error("ACME directory '{0}' is malformed: expected a URL that begins with https://")]
    Directory(String),
    /// The contact is not an email address.
    #[error("ACME contact '{0}' is malformed: expected an email address")]
    Contact(String),
    /// The root has no certificate, or has a private key.
    #[error("the ACME root is malformed: expected certificates in PEM format, and no key")]
    Root,
    /// Only one of the key ID and its secret is set.
    #[error("external account binding is incomplete: set both --acme-eab-id and --acme-eab-secret")]
    IncompleteBinding,
}

impl HttpSettings {
    /// Returns the trusted proxies, each as an address and a prefix length.
    pub fn trusted_ranges(&self) -> impl Iterator<Item = (IpAddr, u8)> {
        self.trusted_proxies
            .iter()
            .filter_map(|range| parse_range(range))
    }

    /// Refuses settings that cannot work.
    pub fn check(&self) -> Result<(), HttpSettingsError> {
        for range in &self.trusted_proxies {
            if parse_range(range).is_none() {
                return Err(HttpSettingsError::TrustedProxy(range.clone()));
            }
        }
        if self.proxy_protocol && self.trusted_proxies.is_empty() {
            return Err(HttpSettingsError::NoTrustedProxies);
        }

        self.acme.check()
    }
}

impl AcmeSettings {
    /// Returns the URL of the directory in use.
    pub fn directory(&self) -> &str {
        if self.directory.is_empty() {
            LETS_ENCRYPT
        } else {
            &self.directory
        }
    }

    fn check(&self) -> Result<(), HttpSettingsError> {
        if !is_https_url(self.directory()) {
            return Err(HttpSettingsError::Directory(self.directory.clone()));
        }
        if !self.email.is_empty() && !is_email(&self.email) {
            return Err(HttpSettingsError::Contact(self.email.clone()));
        }
        if !self.root.is_empty() && !has_certificate_without_key(&self.root) {
            return Err(HttpSettingsError::Root);
        }
        if self.eab_id.is_empty() != self.eab_secret.is_empty() {
            return Err(HttpSettingsError::IncompleteBinding);
        }
        Ok(())
    }
}

fn is_https_url(text: &str) -> bool {
    text.strip_prefix("https://").is_some_and(is_word)
}

fn is_email(text: &str) -> bool {
    text.split_once('@')
        .is_some_and(|(user, domain)| is_word(user) && is_word(domain))
}

/// Returns true for one or more printable ASCII characters without spaces.
fn is_word(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_graphic())
}

fn has_certificate_without_key(pem: &str) -> bool {
    pem.contains("-----BEGIN CERTIFICATE-----") && !pem.contains("PRIVATE KEY")
}

/// Parses an address or a network into an address and a prefix length.
pub(super) fn parse_range(text: &str) -> Option<(IpAddr, u8)> {
    let mut parts = text.splitn(2, '/');
    let address: IpAddr = parts.next()?.parse().ok()?;
    let bits = if address.is_ipv4() { 32 } else { 128 };
    let prefix = match parts.next() {
        Some(prefix) => prefix.parse().ok()?,
        None => bits,
    };
    (prefix <= bits).then_some((address, prefix))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_that_cannot_work_are_refused() {
        let check = |json| serde_json::from_str::<HttpSettings>(json).unwrap().check();
        assert_eq!(
            check(r#"{"TrustedProxies": ["192.0.2.1", "2001:db8::/64"], "ProxyProtocol": true}"#),
            Ok(())
        );
        for (json, remedy) in [
            (
                r#"{"TrustedProxies": ["192.0.2.0/33"]}"#,
                "expected an address",
            ),
            (r#"{"ProxyProtocol": true}"#, "set --trusted-proxies"),
            (
                r#"{"ACME": {"Directory": "http://ca.test"}}"#,
                "begins with https://",
            ),
            (r#"{"ACME": {"Email": "me"}}"#, "expected an email address"),
            (r#"{"ACME": {"Root": "root.pem"}}"#, "PEM format"),
            (r#"{"ACME": {"EABKeyID": "1"}}"#, "set both"),
        ] {
            assert!(
                check(json).unwrap_err().to_string().contains(remedy),
                "{json}"
            );
        }
    }
}
