//! The root certificate and the node certificates that it signs.
//!
//! The format follows RFC 5280. The subject has the same attributes as SwarmKit's (CN node, OU role, O cluster), plus
//! the index of the node's record as serialNumber.
//!
//! Every certificate is valid from 1970, so none is "not yet valid" because its issuer's clock was ahead.
//! [`super::Trust`] decides whether its expiry is enforced.

use std::fmt;
use std::time::Duration;

use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, PKCS_ED25519, PublicKeyData, SerialNumber, SignatureAlgorithm,
};
use shoal_protocol::credentials::token::{Role, RoleGrant};
use shoal_protocol::{ClusterId, NodeId, WallTime};
use x509_parser::certificate::X509Certificate;
use x509_parser::oid_registry::{OID_SIG_ED25519, OID_X509_COMMON_NAME};
use x509_parser::oid_registry::{
    OID_X509_ORGANIZATION_NAME, OID_X509_ORGANIZATIONAL_UNIT, OID_X509_SERIALNUMBER, Oid,
};
use x509_parser::prelude::FromDer;

use super::{IdentityError, random};

/// Lifetime of a root certificate in years.
const ROOT_YEARS: u64 = 20;

/// Maximum size of a certificate in bytes. Larger ones are rejected without parsing.
pub const CERTIFICATE_BYTES_MAX: usize = 4096;

/// OID of the subject's `serialNumber`, which holds the index of the node's record.
const SERIAL_NUMBER: [u64; 4] = [2, 5, 4, 5];

const MANAGER_UNIT: &str = "swarm-manager";
const WORKER_UNIT: &str = "swarm-worker";
const DAY: Duration = Duration::from_hours(24);

/// The reason why a certificate does not prove membership.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CertificateError {
    /// The data is not a certificate, or not in the form that this cluster issues.
    #[error("the certificate is malformed: {0}")]
    Malformed(&'static str),
    /// The certificate belongs to a node of another cluster.
    #[error("the certificate is for another cluster")]
    WrongCluster,
    /// The cluster's root did not sign the certificate.
    #[error("the certificate was not issued by this cluster")]
    NotIssuedHere,
    /// The certificate was issued to a different node than the one that presents it.
    #[error("the certificate belongs to another node")]
    WrongNode,
    /// The certificate has expired, and the verifying node does not know its owner as a member.
    #[error("the certificate expired at {0}; compare the clocks, or join again with a token")]
    Expired(WallTime),
}

/// The content of a verified node certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Certificate {
    /// The node that the certificate was issued to.
    pub node: NodeId,
    pub cluster: ClusterId,
    /// The role of the node, and the record that granted it.
    pub granted: RoleGrant,
    pub expires: WallTime,
}

/// A cluster's root certificate, which all members trust. It is public.
#[derive(Clone, PartialEq, Eq)]
pub struct Root {
    der: Vec<u8>,
    pem: String,
    cluster: ClusterId,
    key_generation: u64,
}

impl Root {
    /// Creates the self-signed root of a new cluster and returns it with its private key (PKCS #8, DER). The cluster's
    /// identifier is derived from it.
    pub(super) fn generate(now: WallTime) -> Result<(Self, Vec<u8>), IdentityError> {
        Self::self_signed(None, now)
    }

    /// Creates a later root of a cluster and returns it with its private key. Its subject names the cluster (O) and the
    /// key generation (serialNumber).
    pub(super) fn next(
        cluster: ClusterId,
        key_generation: u64,
        now: WallTime,
    ) -> Result<(Self, Vec<u8>), IdentityError> {
        Self::self_signed(Some((cluster, key_generation)), now)
    }

    /// Creates a root and its private key. `identity` is the cluster and the key generation; `None` for the first root.
    fn self_signed(
        identity: Option<(ClusterId, u64)>,
        now: WallTime,
    ) -> Result<(Self, Vec<u8>), IdentityError> {
        let key = KeyPair::generate_for(&PKCS_ED25519).map_err(signing_error)?;

        let mut params = params(now, DAY * 365 * ROOT_YEARS as u32)?;
        let subject = &mut params.distinguished_name;
        subject.push(DnType::CommonName, "shoal root");
        if let Some((cluster, key_generation)) = identity {
            subject.push(DnType::OrganizationName, cluster.to_string());
            subject.push(
                DnType::CustomDnType(SERIAL_NUMBER.to_vec()),
                key_generation.to_string(),
            );
        }
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
        let certificate = params.self_signed(&key).map_err(signing_error)?;

        let der = certificate.der().to_vec();
        let (cluster, key_generation) = identity.unwrap_or_else(|| (ClusterId::from_root(&der), 1));
        let root = Self {
            der,
            pem: certificate.pem(),
            cluster,
            key_generation,
        };
        Ok((root, key.serialize_der()))
    }

    /// Parses a root certificate that came from a peer or from disk.
    pub fn from_pem(text: &str) -> Result<Self, IdentityError> {
        if text.len() > 2 * CERTIFICATE_BYTES_MAX {
            return Err(bad_root("too long"));
        }

        let (_, pem) = x509_parser::pem::parse_x509_pem(text.as_bytes())
            .map_err(|error| bad_root(&error.to_string()))?;
        let certificate =
            parse(&pem.contents).ok_or_else(|| bad_root("not an X.509 certificate"))?;
        if !certificate.is_ca() {
            return Err(bad_root("not a CA"));
        }
        certificate
            .verify_signature(None)
            .map_err(|_| bad_root("not self-signed"))?;

        // The first root cannot name its cluster, because the cluster's identifier is derived from it.
        let (cluster, key_generation) = match certificate.subject().iter_organization().next() {
            None => (ClusterId::from_root(&pem.contents), 1),
            Some(_) => cluster_and_generation(&certificate)
                .ok_or_else(|| bad_root("its subject has no cluster and key generation"))?,
        };
        Ok(Self {
            der: pem.contents,
            pem: text.to_owned(),
            cluster,
            key_generation,
        })
    }

    /// Returns the certificate in DER.
    pub fn der(&self) -> &[u8] {
        &self.der
    }

    /// Returns the certificate in PEM.
    pub fn pem(&self) -> &str {
        &self.pem
    }

    /// Returns the cluster. A later root only claims to belong to a cluster, so it must come from a trusted peer or
    /// match a join token.
    pub fn cluster(&self) -> ClusterId {
        self.cluster
    }

    /// Returns the key generation of this root, starting at 1.
    pub fn key_generation(&self) -> u64 {
        self.key_generation
    }

    /// Issues a certificate for a node's public key, signed with the root's private key (PKCS #8, DER).
    pub(super) fn issue(
        &self,
        root_key: &[u8],
        public_key: &[u8; 32],
        granted: RoleGrant,
        (now, lifetime): (WallTime, Duration),
    ) -> Result<Vec<u8>, IdentityError> {
        let key = KeyPair::try_from(root_key).map_err(signing_error)?;
        let issuer =
            Issuer::from_ca_cert_der(&self.der.as_slice().into(), key).map_err(signing_error)?;

        let node = NodeId::from_public_key(public_key);
        let unit = match granted.role {
            Role::Manager => MANAGER_UNIT,
            Role::Worker => WORKER_UNIT,
        };

        let mut params = params(now, lifetime)?;
        let subject = &mut params.distinguished_name;
        subject.push(DnType::CommonName, node.to_string());
        subject.push(DnType::OrganizationalUnitName, unit);
        subject.push(DnType::OrganizationName, self.cluster().to_string());
        subject.push(
            DnType::CustomDnType(SERIAL_NUMBER.to_vec()),
            granted.index.to_string(),
        );
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];

        let certificate = params
            .signed_by(&RawKey(*public_key), &issuer)
            .map_err(signing_error)?;
        Ok(certificate.der().to_vec())
    }

    /// Verifies that this root issued `certificate` to the owner of `public_key`. Does not check expiry.
    pub fn verify(
        &self,
        certificate: &[u8],
        public_key: &[u8; 32],
    ) -> Result<Certificate, CertificateError> {
        let root =
            parse(&self.der).ok_or(CertificateError::Malformed("the root is not a certificate"))?;
        self.read(certificate, public_key, Some(&root))
    }

    /// Parses a certificate of this cluster without checking its signature, for when the root that signed it is
    /// unknown. The returned key generation is 0.
    pub(super) fn read_unverified(
        &self,
        certificate: &[u8],
        public_key: &[u8; 32],
    ) -> Result<Certificate, CertificateError> {
        self.read(certificate, public_key, None)
    }

    fn read(
        &self,
        certificate: &[u8],
        public_key: &[u8; 32],
        root: Option<&X509Certificate<'_>>,
    ) -> Result<Certificate, CertificateError> {
        use CertificateError::Malformed;

        if certificate.len() > CERTIFICATE_BYTES_MAX {
            return Err(Malformed("too long"));
        }
        let certificate = parse(certificate).ok_or(Malformed("not an X.509 certificate"))?;

        if subject(&certificate, &OID_X509_ORGANIZATION_NAME)? != self.cluster().to_string() {
            return Err(CertificateError::WrongCluster);
        }
        if root.is_some_and(|root| !is_signed_by(&certificate, root)) {
            return Err(CertificateError::NotIssuedHere);
        }
        if certificate.is_ca() {
            return Err(Malformed("it is a CA certificate, not a node's"));
        }

        let node = NodeId::from_public_key(public_key);
        if certificate.public_key().subject_public_key.data.as_ref() != public_key
            || subject(&certificate, &OID_X509_COMMON_NAME)? != node.to_string()
        {
            return Err(CertificateError::WrongNode);
        }

        let role = match subject(&certificate, &OID_X509_ORGANIZATIONAL_UNIT)? {
            MANAGER_UNIT => Role::Manager,
            WORKER_UNIT => Role::Worker,
            _ => return Err(Malformed("unknown role")),
        };
        let index = subject(&certificate, &OID_X509_SERIALNUMBER)?;
        let index = index
            .parse()
            .map_err(|_| Malformed("the index of the node's record is not a number"))?;
        let granted = RoleGrant {
            role,
            index,
            key_generation: if root.is_some() {
                self.key_generation
            } else {
                0
            },
        };

        let expires = wall_time(certificate.validity().not_after.timestamp());
        Ok(Certificate {
            node,
            cluster: self.cluster(),
            granted,
            expires,
        })
    }
}

impl fmt::Debug for Root {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Root({})", self.cluster())
    }
}

/// A node's public key in the form that rcgen needs.
struct RawKey([u8; 32]);

impl PublicKeyData for RawKey {
    fn der_bytes(&self) -> &[u8] {
        &self.0
    }

    fn algorithm(&self) -> &'static SignatureAlgorithm {
        &PKCS_ED25519
    }
}

fn params(now: WallTime, lifetime: Duration) -> Result<CertificateParams, IdentityError> {
    let epoch = rcgen::date_time_ymd(1970, 1, 1);
    let now = Duration::from_secs(now.0 / 1_000_000_000);
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    params.not_before = epoch;
    params.not_after = epoch + now + lifetime;

    // Clear the highest bit, so that the number is positive in DER.
    let mut serial = random::<16>()?;
    serial[0] &= 0x7f;
    params.serial_number = Some(SerialNumber::from_slice(&serial));
    Ok(params)
}

/// Parses a single certificate. Trailing bytes are rejected.
fn parse(der: &[u8]) -> Option<X509Certificate<'_>> {
    match X509Certificate::from_der(der) {
        Ok(([], certificate)) => Some(certificate),
        _ => None,
    }
}

fn is_signed_by(certificate: &X509Certificate<'_>, root: &X509Certificate<'_>) -> bool {
    certificate.signature_algorithm.algorithm == OID_SIG_ED25519
        && certificate.signature_value.unused_bits == 0
        && certificate.issuer() == root.subject()
        && certificate
            .verify_signature(Some(root.public_key()))
            .is_ok()
}

/// Returns the cluster and the key generation in the subject of a later root.
fn cluster_and_generation(root: &X509Certificate<'_>) -> Option<(ClusterId, u64)> {
    let cluster = subject(root, &OID_X509_ORGANIZATION_NAME)
        .ok()?
        .parse()
        .ok()?;
    let key_generation = subject(root, &OID_X509_SERIALNUMBER).ok()?.parse().ok()?;
    (key_generation > 1).then_some((cluster, key_generation))
}

/// Returns the subject attribute with the given OID. Fails unless there is exactly one.
fn subject<'a>(
    certificate: &'a X509Certificate<'_>,
    kind: &Oid<'a>,
) -> Result<&'a str, CertificateError> {
    let mut values = certificate.subject().iter_by_oid(kind);
    let first = values.next().and_then(|value| value.as_str().ok());
    match (first, values.next()) {
        (Some(value), None) => Ok(value),
        _ => Err(CertificateError::Malformed(
            "a part of its subject is missing or repeated",
        )),
    }
}

fn wall_time(secs: i64) -> WallTime {
    WallTime(
        u64::try_from(secs)
            .unwrap_or(0)
            .saturating_mul(1_000_000_000),
    )
}

fn bad_root(reason: &str) -> IdentityError {
    IdentityError::BadRoot(reason.to_owned())
}

fn signing_error(source: rcgen::Error) -> IdentityError {
    IdentityError::Signing { source }
}
