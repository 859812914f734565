//! The certificate authority of a cluster, in the format of Docker's API.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use shoal_protocol::docker_api::TlsInfo;
use x509_parser::prelude::{FromDer, X509Certificate};

/// Parses a root certificate. If that fails, only its PEM text is returned.
pub(crate) fn tls_info(root_pem: &str) -> TlsInfo {
    let mut info = TlsInfo {
        trust_root: root_pem.to_owned(),
        ..TlsInfo::default()
    };
    if let Ok((_, pem)) = x509_parser::pem::parse_x509_pem(root_pem.as_bytes())
        && let Ok((_, certificate)) = X509Certificate::from_der(&pem.contents)
    {
        info.cert_issuer_subject = STANDARD.encode(certificate.subject().as_raw());
        info.cert_issuer_public_key = STANDARD.encode(certificate.public_key().raw);
    }
    info
}

#[cfg(test)]
mod tests {
    use shoal_identity::{NodeKey, create_cluster};
    use shoal_protocol::WallTime;

    use super::*;

    #[test]
    fn the_issuer_is_read_from_the_root() {
        let (_, cluster) = create_cluster(
            &NodeKey::generate(),
            &Default::default(),
            WallTime(1_700_000_000_000_000_000),
        )
        .unwrap();
        let info = tls_info(&cluster.root_pem);
        assert_eq!(info.trust_root, cluster.root_pem);
        let der = |text: &str| STANDARD.decode(text).unwrap();
        // The key begins with a sequence that contains the identifier of Ed25519. Source: RFC 8410.
        assert_eq!(der(&info.cert_issuer_subject)[0], 0x30);
        assert_eq!(
            der(&info.cert_issuer_public_key)[..9],
            [0x30, 0x2a, 0x30, 0x05, 0x06, 0x03, 0x2b, 0x65, 0x70]
        );
        assert_eq!(
            tls_info("nonsense"),
            TlsInfo {
                trust_root: "nonsense".into(),
                ..TlsInfo::default()
            }
        );
    }
}
