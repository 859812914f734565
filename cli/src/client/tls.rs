//! TLS connections to the daemon, and explanations of their failures.

use std::error::Error;
use std::io;
use std::path::Path;

use rustls::pki_types::pem::{self, PemObject};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{AlertDescription, CertificateError, ClientConfig, InvalidMessage, RootCertStore};
use shoal_tls::{NoVerifier, client_builder, find_error, with_http1};

use super::target::{KeyPair, TlsFiles};
use crate::error::CliError;

/// Upper bound on the size of a certificate or key file.
const FILE_BYTES_MAX: u64 = 1 << 20;

/// Reads the certificate and key files and returns the TLS configuration.
pub(super) fn config(files: &TlsFiles) -> Result<ClientConfig, CliError> {
    let builder = match &files.ca {
        Some(path) => {
            let mut roots = RootCertStore::empty();
            for certificate in certificates("CA certificate", path)? {
                roots
                    .add(certificate)
                    .map_err(|error| unusable("CA certificate", path, &error))?;
            }
            client_builder().with_root_certificates(roots)
        }
        None => client_builder()
            .dangerous()
            .with_custom_certificate_verifier(NoVerifier::new()),
    };

    let config = match read_key_pair(&files.pair)? {
        None => builder.with_no_client_auth(),
        Some((chain, key)) => builder
            .with_client_auth_cert(chain, key)
            .map_err(|error| key_pair_error(&files.pair, error))?,
    };
    Ok(with_http1(config))
}

fn key_pair_error(pair: &KeyPair, error: rustls::Error) -> CliError {
    match error {
        rustls::Error::InconsistentKeys(_) => CliError::Failed(format!(
            "failed to use TLS key {}: it is not the key of {}",
            pair.key.display(),
            pair.cert.display()
        )),
        error => unusable("TLS certificate", &pair.cert, &error),
    }
}

/// Reads this client's certificate and key; `None` if the user named none and the default files do not exist.
fn read_key_pair(
    pair: &KeyPair,
) -> Result<Option<(Vec<CertificateDer<'static>>, PrivateKeyDer<'static>)>, CliError> {
    if !pair.named && is_missing(&pair.cert) && is_missing(&pair.key) {
        return Ok(None);
    }

    let chain = certificates("TLS certificate", &pair.cert)?;
    let bytes = read("TLS key", &pair.key)?;
    let key = PrivateKeyDer::from_pem_slice(&bytes).map_err(|error| {
        if bytes.windows(9).any(|window| window == b"ENCRYPTED") {
            return unusable(
                "TLS key",
                &pair.key,
                &"it is encrypted, which is not supported",
            );
        }
        unusable("TLS key", &pair.key, &error)
    })?;
    Ok(Some((chain, key)))
}

/// Reports whether a file is known not to exist.
fn is_missing(path: &Path) -> bool {
    matches!(path.try_exists(), Ok(false))
}

fn certificates(what: &str, path: &Path) -> Result<Vec<CertificateDer<'static>>, CliError> {
    let bytes = read(what, path)?;
    let found: Result<Vec<_>, pem::Error> = CertificateDer::pem_slice_iter(&bytes).collect();
    let found = found.map_err(|error| unusable(what, path, &error))?;
    if found.is_empty() {
        Err(unusable(what, path, &"it holds no certificate in PEM"))
    } else {
        Ok(found)
    }
}

fn read(what: &str, path: &Path) -> Result<Vec<u8>, CliError> {
    let bytes = std::fs::metadata(path).and_then(|metadata| {
        if metadata.len() > FILE_BYTES_MAX {
            Err(io::ErrorKind::FileTooLarge.into())
        } else {
            std::fs::read(path)
        }
    });
    bytes.map_err(|error| {
        CliError::Failed(format!("failed to read {what} {}: {error}", path.display()))
    })
}

fn unusable(what: &str, path: &Path, error: &dyn std::fmt::Display) -> CliError {
    CliError::Failed(format!("failed to use {what} {}: {error}", path.display()))
}

/// Explains a failed connection if the cause is TLS. Searches `source` and its causes.
pub(super) fn explain(source: &(dyn Error + 'static), files: &TlsFiles) -> Option<String> {
    let explanation = match find_error(source)? {
        rustls::Error::InvalidCertificate(reason) => explain_certificate(reason, files),
        rustls::Error::AlertReceived(alert) => explain_alert(alert, files),
        rustls::Error::InvalidMessage(InvalidMessage::InvalidContentType) => {
            "the daemon does not use TLS on this port; omit --tlsverify and --tls".to_owned()
        }
        error => error.to_string(),
    };
    Some(explanation)
}

/// Explains why this client rejected the daemon's certificate.
fn explain_certificate(reason: &CertificateError, files: &TlsFiles) -> String {
    let ca = files.ca.as_deref().unwrap_or(Path::new("")).display();
    match reason {
        CertificateError::Expired | CertificateError::ExpiredContext { .. } => {
            "the daemon's certificate has expired".to_owned()
        }
        CertificateError::NotValidYet | CertificateError::NotValidYetContext { .. } => {
            "the daemon's certificate is not valid yet; check the clocks of both machines"
                .to_owned()
        }
        CertificateError::UnknownIssuer | CertificateError::BadSignature => {
            format!(
                "the daemon's certificate is signed by an unknown authority: {ca} did not sign it"
            )
        }
        CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. } => {
            format!("the daemon's certificate does not match the host name: {reason}")
        }
        reason => format!("the daemon's certificate was rejected: {reason}"),
    }
}

/// Explains why the daemon rejected this client.
fn explain_alert(alert: &AlertDescription, files: &TlsFiles) -> String {
    let cert = files.pair.cert.display();
    match alert {
        AlertDescription::CertificateRequired => {
            "the daemon requires a client certificate; specify it with --tlscert and --tlskey"
                .to_owned()
        }
        AlertDescription::UnknownCA => {
            format!("the daemon does not know who signed this client's certificate {cert}")
        }
        AlertDescription::CertificateExpired => {
            format!("this client's certificate {cert} has expired")
        }
        AlertDescription::BadCertificate
        | AlertDescription::CertificateUnknown
        | AlertDescription::UnsupportedCertificate
        | AlertDescription::CertificateRevoked
        | AlertDescription::DecryptError => {
            format!("the daemon refuses this client's certificate {cert} ({alert:?})")
        }
        alert => format!("the daemon refuses the connection ({alert:?})"),
    }
}
