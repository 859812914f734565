//! The catalog's records for HTTPS: the certificates of sites, ACME accounts, and the root of the private CA.
//!
//! In the records of an ACME directory, all times are by that CA's clock.

use std::ops::RangeInclusive;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use crate::id::ObjectId;
use crate::object::Sealed;
use crate::record::{Key, Stamp};
use crate::time::WallTime;

/// The tag of these records in [`Key::Other`].
pub const TLS_TAG: u8 = 3;

/// The keys of all these records.
pub const KEYS: RangeInclusive<Key> = key(0, 0)..=key(u128::MAX, u128::MAX);

/// A record for HTTPS.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum TlsRecord {
    /// The root of the private CA, for [`TlsRecord::ROOT`].
    Root(Certificate),
    /// An ACME account, for [`Account::key_of`].
    Account(Box<Account>),
    /// A host name at one issuer, for [`Site::key_of`].
    Site(Box<Site>),
}

/// A compare-and-set of one record.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TlsChange {
    /// Key of the record.
    pub key: Key,
    /// Stamp of the record that the caller read; `None` if there was none.
    pub expected: Option<Stamp>,
    /// The new record; `None` removes it.
    pub record: Option<TlsRecord>,
}

/// Where a certificate comes from.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Issuer {
    /// The ACME directory with this URL.
    Acme(String),
    /// The private CA, whose root has this [`Certificate::id`]; 0 while it has no root.
    Internal(u128),
    /// A user's secret.
    Secret(ObjectId),
}

/// A certificate with its private key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Certificate {
    /// The [`digest`] of the chain.
    pub id: u128,
    /// The chain in PEM format, beginning with the leaf.
    pub chain: String,
    /// The private key in PEM format.
    pub key: Sealed,
    /// Display name of the issuer.
    pub issuer_name: String,
    /// Start of the validity.
    pub not_before: WallTime,
    /// End of the validity.
    pub not_after: WallTime,
}

/// The certificate of one host name from one issuer, and the progress towards the next one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Site {
    /// The host name, as in the route.
    pub host: String,
    /// The source of its certificates.
    pub issuer: Issuer,
    /// The newest certificate. It is kept until another one replaces it.
    pub certificate: Option<Certificate>,
    /// Time from which a new certificate is wanted; 0 without one, and after a user asked for one.
    pub renew_at: WallTime,
    /// The ACME order in progress.
    pub order: Option<Order>,
    /// Times of recent orders, each stored before the order is placed.
    pub ordered: Vec<WallTime>,
    /// Times of recent certificates, each stored before its order is finalized.
    pub issued: Vec<WallTime>,
    /// The failures since the last certificate.
    pub backoff: Backoff,
    /// Since when and why the name does not route to an ingress node.
    pub unreachable: Option<(WallTime, String)>,
    /// Chain of a certificate to revoke once it is replaced.
    pub revoke: Option<String>,
}

/// An ACME order in progress.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Order {
    /// URL of the order at the CA.
    pub url: String,
    /// Private key of the future certificate, in PEM format.
    pub key: Sealed,
    /// True once the last entry of [`Site::issued`] stands for this order.
    pub is_counted: bool,
}

/// The TXT record that proves control of a site's name to the CA.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DnsChallenge {
    /// Key of the site.
    pub site: Key,
    /// Name of the record, without a trailing dot.
    pub name: String,
    /// Its text, in base64url.
    pub value: String,
}

/// Consecutive failures, and the backoff after them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Backoff {
    /// Number of failures.
    pub failures: u32,
    /// End of the backoff that the cluster chose. It ends early if the cause is gone.
    pub until: WallTime,
    /// End of the backoff that the CA asked for. It never ends early.
    pub retry_after: WallTime,
    /// Description of the last failure; empty if there was none.
    pub error: String,
}

/// The cluster's account at an ACME directory.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Account {
    /// URL of the directory.
    pub directory: String,
    /// The account, once the CA has created it.
    pub registration: Option<Registration>,
    /// Times of recent registrations, each stored before the request.
    pub registered: Vec<WallTime>,
    /// The failures that affect all names.
    pub backoff: Backoff,
    /// Why the directory could not be read; empty if it could.
    pub unreachable: String,
}

/// An account that a CA has created.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Registration {
    /// URL of the account at the CA.
    pub url: String,
    /// The account's private key in PKCS #8.
    pub key: Sealed,
    /// Thumbprint of its public key, with which ingress nodes respond to challenges (RFC 8555, 8.1).
    pub thumbprint: String,
    /// Contact address that the CA was given.
    pub email: String,
    /// External account to which it is bound.
    pub eab_id: String,
}

/// Returns the first 128 bits of the SHA-256 of a string.
pub fn digest(text: &str) -> u128 {
    let hash = Sha256::digest(text);
    u128::from_le_bytes(hash[..16].try_into().expect("SHA-256 has 32 bytes"))
}

const fn key(about: u128, part: u128) -> Key {
    Key::Other {
        tag: TLS_TAG,
        about,
        part,
    }
}

impl TlsRecord {
    /// The key of the private CA's root.
    pub const ROOT: Key = key(0, 0);

    /// Returns the only key under which the record may be stored.
    pub fn key(&self) -> Key {
        match self {
            Self::Root(_) => Self::ROOT,
            Self::Account(account) => Account::key_of(&account.directory),
            Self::Site(site) => Site::key_of(&site.host, &site.issuer),
        }
    }

    /// Returns the record if it is that of a site.
    pub fn site(&self) -> Option<&Site> {
        if let Self::Site(site) = self {
            Some(site)
        } else {
            None
        }
    }

    /// Returns the private keys in the record.
    pub fn sealed(&self) -> impl Iterator<Item = &Sealed> {
        let keys = match self {
            Self::Root(root) => [Some(&root.key), None],
            Self::Account(account) => {
                let registration = account.registration.as_ref();
                [registration.map(|registration| &registration.key), None]
            }
            Self::Site(site) => [
                site.certificate.as_ref().map(|cert| &cert.key),
                site.order.as_ref().map(|order| &order.key),
            ],
        };
        keys.into_iter().flatten()
    }

    /// Returns the private keys in the record, so that they can be re-encrypted.
    pub fn sealed_mut(&mut self) -> impl Iterator<Item = &mut Sealed> {
        let keys = match self {
            Self::Root(root) => [Some(&mut root.key), None],
            Self::Account(account) => {
                let registration = account.registration.as_mut();
                [registration.map(|registration| &mut registration.key), None]
            }
            Self::Site(site) => [
                site.certificate.as_mut().map(|cert| &mut cert.key),
                site.order.as_mut().map(|order| &mut order.key),
            ],
        };
        keys.into_iter().flatten()
    }
}

impl From<Site> for TlsRecord {
    fn from(site: Site) -> Self {
        Self::Site(Box::new(site))
    }
}

impl From<Account> for TlsRecord {
    fn from(account: Account) -> Self {
        Self::Account(Box::new(account))
    }
}

impl Certificate {
    /// Returns the length of the validity.
    pub fn lifetime(&self) -> Duration {
        self.not_after.since(self.not_before)
    }

    /// Returns when renewal is due unless the CA suggests a time: after two thirds of the lifetime.
    pub fn due_at(&self) -> WallTime {
        self.not_before + self.lifetime() / 3 * 2
    }
}

impl Site {
    /// Returns a site without a certificate.
    pub fn new(host: String, issuer: Issuer) -> Self {
        Self {
            host,
            issuer,
            certificate: None,
            renew_at: WallTime(0),
            order: None,
            ordered: Vec::new(),
            issued: Vec::new(),
            backoff: Backoff::default(),
            unreachable: None,
            revoke: None,
        }
    }

    /// Returns the key of a host name at an issuer.
    pub fn key_of(host: &str, issuer: &Issuer) -> Key {
        let part = match issuer {
            Issuer::Acme(directory) => digest(directory),
            Issuer::Internal(id) | Issuer::Secret(ObjectId(id)) => *id,
        };
        key(digest(host), part)
    }

    /// Returns the keys of a host name at all issuers.
    pub fn keys_of(host: &str) -> RangeInclusive<Key> {
        let about = digest(host);
        key(about, 0)..=key(about, u128::MAX)
    }

    /// Replaces the certificate. The new one is due after two thirds of its lifetime.
    pub fn install(&mut self, certificate: Certificate) {
        self.renew_at = certificate.due_at();
        self.certificate = Some(certificate);
        self.order = None;
        self.backoff = Backoff::default();
        self.unreachable = None;
    }
}

impl DnsChallenge {
    /// Returns the record for a host name. A wildcard has that of its domain (RFC 8555, 7.1.3 and 8.4).
    pub fn new(site: Key, host: &str, value: String) -> Self {
        let name = format!("_acme-challenge.{}", host.trim_start_matches("*."));
        Self { site, name, value }
    }
}

impl Account {
    /// Returns the key of the account at a directory.
    pub fn key_of(directory: &str) -> Key {
        key(0, digest(directory))
    }
}
