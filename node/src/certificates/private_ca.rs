//! The CA for names with `tls=internal`. Its root is not the cluster's: browsers need ECDSA, and their trust has to
//! outlive the rotation of the cluster's keys.

use std::time::Duration;

use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyPair, KeyUsagePurpose, date_time_ymd,
};
use shoal_protocol::WallTime;
use zeroize::Zeroizing;

use super::bundle::{Bundle, BundleError};

const LIFETIME: Duration = Duration::from_hours(90 * 24);
/// How far a certificate is backdated, for clients whose clocks are behind.
const BACKDATING: Duration = Duration::from_hours(24);

/// Creates a root certificate. Its validity period is fixed, so a wrong clock does not affect it.
pub fn create_root() -> Result<Bundle, BundleError> {
    let key = KeyPair::generate()?;

    let mut params = CertificateParams::default();
    params
        .distinguished_name
        .push(DnType::OrganizationName, "shoal private CA");
    params.distinguished_name.push(
        DnType::CommonName,
        format!("shoal root {:08x}", rand::random::<u32>()),
    );
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    params.not_before = date_time_ymd(2020, 1, 1);
    params.not_after = date_time_ymd(2100, 1, 1);

    bundle(&params.self_signed(&key)?, &key)
}

/// Creates a key and a certificate for a host name. The root and its key are in PEM format.
pub fn sign(host: &str, root: &str, root_key: &[u8], now: WallTime) -> Result<Bundle, BundleError> {
    let root_key = KeyPair::from_pem(&String::from_utf8_lossy(root_key))?;
    let issuer = Issuer::from_ca_cert_pem(root, root_key)?;
    let key = KeyPair::generate()?;
    let now = date_time_ymd(1970, 1, 1) + now.since(WallTime(0));

    let mut params = CertificateParams::new([host.to_owned()])?;
    params.distinguished_name = DistinguishedName::new();
    params
        .distinguished_name
        .push(DnType::OrganizationName, "shoal");
    params.is_ca = IsCa::ExplicitNoCa;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    params.use_authority_key_identifier_extension = true;
    params.not_before = now - BACKDATING;
    params.not_after = now + LIFETIME;

    bundle(&params.signed_by(&key, &issuer)?, &key)
}

fn bundle(certificate: &rcgen::Certificate, key: &KeyPair) -> Result<Bundle, BundleError> {
    let key_pem = Zeroizing::new(key.serialize_pem());
    Bundle::from_parts(&certificate.pem(), key_pem.as_bytes())
}
