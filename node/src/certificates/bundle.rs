//! Parses and checks a certificate chain with its private key, both in one PEM text.

use std::sync::Arc;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::CertifiedKey;
use shoal_identity::{IdentityError, Purpose};
use shoal_protocol::credentials::tls::{Certificate, digest};
use shoal_protocol::{Key, WallTime};
use x509_parser::prelude::{ASN1Time, FromDer, GeneralName, X509Certificate, X509Error};
use zeroize::Zeroizing;

use super::keyring::Keyring;

/// Upper bound on the size of a bundle, so that a batch of them fits into one write.
const BUNDLE_BYTES_MAX: usize = 24 * 1024;
/// Length to which an issuer's name is truncated.
const ISSUER_CHARS_MAX: usize = 64;
/// Number of bytes that encode to a line of 64 characters. Source: RFC 7468, 2.
const PEM_LINE_BYTES: usize = 48;

/// The reason why a certificate cannot be created or used. The messages never quote key material.
#[derive(Debug, thiserror::Error)]
pub enum BundleError {
    #[error(
        "it is larger than {BUNDLE_BYTES_MAX} bytes; keep only the certificate, its intermediates and its key"
    )]
    TooLarge,
    #[error("it has no readable certificate; put the chain and the key into it, in PEM format")]
    NoCertificate,
    #[error("it has no readable private key; append the key in PEM format, without a passphrase")]
    NoKey,
    #[error(
        "the key does not belong to the first certificate; put the site's certificate first, and check the key"
    )]
    KeyMismatch,
    #[error(
        "it is not usable for TLS: {0}; use X.509 v3 with P-256, P-384, or RSA of 2048 to 4096 bits"
    )]
    Unsupported(rustls::Error),
    #[error(
        "certificate {0} of the chain is not signed by the next; order them from the site's to the root"
    )]
    BrokenChain(usize),
    #[error("the certificate is for [{names}], not for {host}; get one with that subjectAltName")]
    WrongName { host: String, names: String },
    #[error("the certificate is valid only from {0} to {1}; get a current one")]
    NotValid(WallTime, WallTime),
    #[error("failed to create a certificate or signing request: {0}")]
    Signing(#[from] rcgen::Error),
    #[error(transparent)]
    Sealing(#[from] IdentityError),
}

/// A chain, and the private key that matches its first certificate.
pub struct Bundle {
    pub certified: Arc<CertifiedKey>,
    /// Re-encoded from the certificates alone, because it is stored unsealed.
    chain: String,
    key: Zeroizing<String>,
    names: Vec<String>,
    issuer_name: String,
    not_before: WallTime,
    not_after: WallTime,
}

impl Bundle {
    /// Parses certificates and a key in any order. The chain need not end at a trusted root.
    pub fn parse(pem: &[u8]) -> Result<Self, BundleError> {
        if pem.len() > BUNDLE_BYTES_MAX {
            return Err(BundleError::TooLarge);
        }

        let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem).collect();
        let chain = chain.map_err(|_| BundleError::NoCertificate)?;
        let leaf = decode(chain.first().ok_or(BundleError::NoCertificate)?)?;

        let key = PrivateKeyDer::from_pem_slice(pem).map_err(|_| BundleError::NoKey)?;
        let label = match key {
            PrivateKeyDer::Pkcs1(_) => "RSA PRIVATE KEY",
            PrivateKeyDer::Sec1(_) => "EC PRIVATE KEY",
            _ => "PRIVATE KEY",
        };
        let key_pem = Zeroizing::new(encode_pem(label, key.secret_der()));

        let certified = match CertifiedKey::from_der(chain.clone(), key, &shoal_tls::provider()) {
            Ok(certified) => certified,
            Err(rustls::Error::InconsistentKeys(_)) => return Err(BundleError::KeyMismatch),
            Err(error) => return Err(BundleError::Unsupported(error)),
        };

        Ok(Self {
            certified: Arc::new(certified),
            chain: chain
                .iter()
                .map(|der| encode_pem("CERTIFICATE", der))
                .collect(),
            key: key_pem,
            names: dns_names(&leaf),
            issuer_name: issuer_name(&leaf),
            not_before: wall_time(leaf.validity().not_before),
            not_after: wall_time(leaf.validity().not_after),
        })
    }

    /// Parses a chain and a key that are given separately.
    pub fn from_parts(chain: &str, key: &[u8]) -> Result<Self, BundleError> {
        Self::parse(&Zeroizing::new([chain.as_bytes(), b"\n", key].concat()))
    }

    /// Returns the [`Certificate::id`].
    pub fn id(&self) -> u128 {
        digest(&self.chain)
    }

    /// Returns the text that [`Bundle::parse`] reads.
    pub fn to_pem(&self) -> Zeroizing<String> {
        Zeroizing::new([self.chain.as_str(), &self.key].concat())
    }

    /// Checks that the certificate covers `host`, exactly or with a wildcard for its first label.
    pub fn check_name(&self, host: &str) -> Result<(), BundleError> {
        let wildcard = host
            .split_once('.')
            .map(|(_, parent)| format!("*.{parent}"));
        let is_covered = self
            .names
            .iter()
            .any(|name| name == host || Some(name) == wildcard.as_ref());
        if is_covered {
            return Ok(());
        }

        Err(BundleError::WrongName {
            host: host.to_owned(),
            names: self.names.join(", "),
        })
    }

    /// Checks that the first certificate is valid now, and that each is signed by the next.
    pub fn check_chain(&self, now: WallTime) -> Result<(), BundleError> {
        if !(self.not_before..self.not_after).contains(&now) {
            return Err(BundleError::NotValid(self.not_before, self.not_after));
        }

        for (number, pair) in (1..).zip(self.certified.cert.windows(2)) {
            let certificate = decode(&pair[0])?;
            let issuer = decode(&pair[1])?;
            let verified = certificate.verify_signature(Some(issuer.public_key()));
            if !matches!(
                verified,
                Ok(()) | Err(X509Error::SignatureUnsupportedAlgorithm)
            ) {
                return Err(BundleError::BrokenChain(number));
            }
        }
        Ok(())
    }

    /// Seals the private key, and returns the certificate as it is stored in the catalog.
    pub fn seal(self, record: Key, keyring: &Keyring) -> Result<Certificate, BundleError> {
        let id = self.id();
        let key = keyring.seal(Purpose::Tls(record), self.key.as_bytes())?;

        let Self {
            chain,
            issuer_name,
            not_before,
            not_after,
            ..
        } = self;
        Ok(Certificate {
            id,
            chain,
            key,
            issuer_name,
            not_before,
            not_after,
        })
    }
}

fn decode(der: &[u8]) -> Result<X509Certificate<'_>, BundleError> {
    X509Certificate::from_der(der)
        .map(|(_, certificate)| certificate)
        .map_err(|_| BundleError::NoCertificate)
}

/// Returns the host names in a certificate's subjectAltName, in lower case.
fn dns_names(certificate: &X509Certificate<'_>) -> Vec<String> {
    let Ok(Some(extension)) = certificate.subject_alternative_name() else {
        return Vec::new();
    };

    let mut names = Vec::new();
    for name in &extension.value.general_names {
        if let GeneralName::DNSName(name) = name {
            names.push(name.to_ascii_lowercase());
        }
    }
    names
}

/// Returns the issuer's organization, or else its common name, in a form that is safe to print.
fn issuer_name(certificate: &X509Certificate<'_>) -> String {
    let issuer = certificate.issuer();
    let name = issuer
        .iter_organization()
        .chain(issuer.iter_common_name())
        .find_map(|name| name.as_str().ok())
        .unwrap_or("unknown");

    name.chars()
        .filter(|character| !character.is_control())
        .take(ISSUER_CHARS_MAX)
        .collect()
}

fn wall_time(time: ASN1Time) -> WallTime {
    WallTime(0) + Duration::from_secs(time.timestamp().try_into().unwrap_or(0))
}

fn encode_pem(label: &str, der: &[u8]) -> String {
    let mut pem = format!("-----BEGIN {label}-----\n");
    for line in der.chunks(PEM_LINE_BYTES) {
        STANDARD.encode_string(line, &mut pem);
        pem.push('\n');
    }
    pem + "-----END " + label + "-----\n"
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const NOW: WallTime = WallTime(1_800_000_000_000_000_000);

    fn self_signed(name: &str) -> (String, String) {
        let made = rcgen::generate_simple_self_signed([name.to_owned()]).unwrap();
        (made.cert.pem(), made.signing_key.serialize_pem())
    }

    #[test]
    fn a_bundle_is_refused_with_what_is_wrong_in_it() {
        let (site, key) = self_signed("*.a.test");
        let (other, other_key) = self_signed("b.test");
        for (pem, host, now, expected) in [
            (format!("{key}{site}"), "www.a.test", NOW, "accepted"),
            (
                format!("{site}{key}").replace('\n', "\r\n"),
                "*.a.test",
                NOW,
                "accepted",
            ),
            (
                format!("{site}{key}"),
                "a.test",
                NOW,
                "is for [*.a.test], not for a.test",
            ),
            (
                format!("{site}{key}"),
                "x.y.a.test",
                NOW,
                "not for x.y.a.test",
            ),
            (
                format!("{site}{key}"),
                "www.a.test",
                WallTime(0),
                "valid only from",
            ),
            (
                format!("{site}{other_key}"),
                "www.a.test",
                NOW,
                "does not belong",
            ),
            (
                format!("{site}{other}{key}"),
                "www.a.test",
                NOW,
                "not signed by the next",
            ),
            (site.clone(), "www.a.test", NOW, "no readable private key"),
            (key.clone(), "www.a.test", NOW, "no readable certificate"),
        ] {
            let checked = Bundle::parse(pem.as_bytes())
                .and_then(|it| it.check_name(host).and(it.check_chain(now)));
            let outcome =
                checked.map_or_else(|error| error.to_string(), |()| "accepted".to_owned());
            assert!(outcome.contains(expected), "{expected}: {outcome}");
        }
    }

    proptest! {
        #[test]
        fn the_chain_of_a_damaged_bundle_never_has_the_key(at: prop::sample::Index, byte in b' '..b'z') {
            let (site, key) = self_signed("a.test");
            let mut pem = format!("{site}{key}").into_bytes();
            *at.get_mut(&mut pem) = byte;
            if let Ok(bundle) = Bundle::parse(&pem) {
                prop_assert!(!bundle.chain.contains(key.lines().nth(1).unwrap()));
                prop_assert_eq!(Bundle::parse(bundle.to_pem().as_bytes()).unwrap().id(), bundle.id());
            }
        }
    }
}
