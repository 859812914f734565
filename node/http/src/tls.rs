//! TLS configurations for registries: with certificate verification, and without it for insecure registries.
//!
//! A node trusts the system's certificate authorities, and those in Docker's directory for each registry. Source:
//! Docker, "Verify repository client with certificates".

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{WantsClientCert, WebPkiServerVerifier, verify_server_name};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{
    CertificateError, ClientConfig, ConfigBuilder, DigitallySignedStruct, RootCertStore,
    SignatureScheme,
};
use shoal_tls::{NoVerifier, client_builder, find_error, provider, with_http1};
use x509_parser::prelude::{ASN1Time, FromDer, X509Certificate};

/// Contains a subdirectory for each registry that has its own certificates.
pub const DOCKER_CERTIFICATES: &str = "/etc/docker/certs.d";

/// The TLS configurations for one registry.
#[derive(Debug, Clone)]
pub struct TlsConfigs {
    /// For the registry itself, with the client certificate if there is one.
    pub registry: Arc<ClientConfig>,
    /// For its token server and the targets of its redirects.
    pub others: Arc<ClientConfig>,
}

/// Loads the trusted certificates. `directory` holds additional certificates for one registry, and may be missing.
pub fn load_configs(directory: &Path) -> io::Result<TlsConfigs> {
    let paths = files(directory)?;

    let mut certificates = Vec::new();
    for path in paths.iter().filter(|path| has_extension(path, "crt")) {
        certificates.extend(read_certificates(path)?);
    }
    let verifier = system_verifier(certificates)?;

    let others = anonymous_config(verifier.clone());
    let registry = match paths.iter().find(|path| has_extension(path, "cert")) {
        Some(path) => authenticated_config(verifier, path)?,
        None => others.clone(),
    };
    Ok(TlsConfigs { registry, others })
}

/// Returns a configuration that trusts the system's authorities and these certificates.
pub(crate) fn verified_config(
    certificates: Vec<CertificateDer<'static>>,
) -> io::Result<Arc<ClientConfig>> {
    Ok(anonymous_config(system_verifier(certificates)?))
}

/// Returns a configuration without a client certificate.
fn anonymous_config(verifier: Arc<dyn ServerCertVerifier>) -> Arc<ClientConfig> {
    Arc::new(with_http1(config_builder(verifier).with_no_client_auth()))
}

/// Returns a configuration with the client certificate at `path`, whose key is in the `.key` file next to it.
fn authenticated_config(
    verifier: Arc<dyn ServerCertVerifier>,
    path: &Path,
) -> io::Result<Arc<ClientConfig>> {
    let chain = read_certificates(path)?;
    let key_path = path.with_extension("key");
    let key =
        PrivateKeyDer::from_pem_file(&key_path).map_err(|error| unreadable(&key_path, &error))?;

    let config = config_builder(verifier)
        .with_client_auth_cert(chain, key)
        .map_err(|error| unreadable(path, &error))?;
    Ok(Arc::new(with_http1(config)))
}

fn config_builder(
    verifier: Arc<dyn ServerCertVerifier>,
) -> ConfigBuilder<ClientConfig, WantsClientCert> {
    client_builder()
        .dangerous()
        .with_custom_certificate_verifier(verifier)
}

fn system_verifier(
    mut certificates: Vec<CertificateDer<'static>>,
) -> io::Result<Arc<SystemVerifier>> {
    let found = rustls_native_certs::load_native_certs();
    certificates.extend(found.certs);

    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(certificates.iter().cloned());
    if roots.is_empty() {
        let why = match found.errors.first() {
            Some(error) => format!(": {error}"),
            None => String::new(),
        };
        return Err(io::Error::other(format!(
            "this machine trusts no certificate authority{why} (install ca-certificates, or set SSL_CERT_FILE)"
        )));
    }

    let webpki = WebPkiServerVerifier::builder_with_provider(Arc::new(roots), provider()).build();
    Ok(Arc::new(SystemVerifier {
        webpki: webpki.map_err(io::Error::other)?,
        certificates,
    }))
}

/// Lists the files in a directory, sorted by name. A missing directory counts as empty.
fn files(directory: &Path) -> io::Result<Vec<PathBuf>> {
    let entries = match fs::read_dir(directory) {
        Err(error)
            if matches!(
                error.kind(),
                io::ErrorKind::NotFound | io::ErrorKind::NotADirectory
            ) =>
        {
            return Ok(Vec::new());
        }
        entries => entries.map_err(|error| unreadable(directory, &error))?,
    };

    let mut files: Vec<PathBuf> = entries
        .map(|entry| Ok(entry?.path()))
        .collect::<io::Result<_>>()?;
    files.sort();
    Ok(files)
}

fn has_extension(path: &Path, extension: &str) -> bool {
    path.extension().is_some_and(|actual| actual == extension)
}

fn read_certificates(path: &Path) -> io::Result<Vec<CertificateDer<'static>>> {
    CertificateDer::pem_file_iter(path)
        .and_then(Iterator::collect)
        .map_err(|error| unreadable(path, &error))
}

fn unreadable(path: &Path, error: &dyn std::fmt::Display) -> io::Error {
    io::Error::other(format!("failed to read {}: {error}", path.display()))
}

/// Adds a remedy to a handshake error. `host` is the registry as users name it.
pub(crate) fn explain(error: io::Error, host: &str) -> io::Error {
    let Some(cause) = find_error(&error) else {
        return error;
    };

    let text = match cause {
        rustls::Error::InvalidCertificate(CertificateError::UnknownIssuer) => format!(
            "this machine does not trust its certificate (save the certificate of its authority as \
             {DOCKER_CERTIFICATES}/{host}/ca.crt, or add it with update-ca-certificates)"
        ),
        rustls::Error::InvalidCertificate(
            CertificateError::Expired | CertificateError::ExpiredContext { .. },
        ) => "its certificate has expired (renew it at the registry, and compare the clocks)"
            .to_owned(),
        rustls::Error::InvalidCertificate(
            CertificateError::NotValidYet | CertificateError::NotValidYetContext { .. },
        ) => "its certificate is not valid yet (compare the clocks)".to_owned(),
        rustls::Error::InvalidCertificate(CertificateError::NotValidForNameContext {
            presented,
            ..
        }) => {
            // rustls formats each name as `DnsName("a.example")`.
            let names: Vec<&str> = presented
                .iter()
                .map(|name| name.split('"').nth(1).unwrap_or(name))
                .collect();
            let names = if names.is_empty() {
                "no host".to_owned()
            } else {
                names.join(", ")
            };
            format!(
                "its certificate is for {names} (issue one whose subjectAltName has the registry name that image \
                 references use)"
            )
        }
        rustls::Error::InvalidMessage(_) => {
            format!(
                "it does not speak TLS (to allow that, start shoald with --insecure-registry {host})"
            )
        }
        _ => return error,
    };
    io::Error::new(error.kind(), text)
}

/// Returns a configuration that accepts every certificate.
pub fn insecure_config() -> Arc<ClientConfig> {
    anonymous_config(NoVerifier::new())
}

/// Accepts certificates that a trusted authority has signed, and those that are themselves in the trust store. The
/// latter may be marked as CA certificates, as OpenSSL's self-signed certificates are by default.
#[derive(Debug)]
struct SystemVerifier {
    webpki: Arc<WebPkiServerVerifier>,
    certificates: Vec<CertificateDer<'static>>,
}

impl ServerCertVerifier for SystemVerifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        if self.certificates.contains(certificate) {
            verify_server_name(&ParsedCertificate::try_from(certificate)?, name)?;
            return verify_time(certificate, now).map(|()| ServerCertVerified::assertion());
        }

        let verified = self
            .webpki
            .verify_server_cert(certificate, intermediates, name, ocsp, now);
        match verified {
            // Report a server that presents a CA certificate as untrusted, because the fix is to trust it.
            Err(rustls::Error::InvalidCertificate(CertificateError::Other(_)))
                if is_ca(certificate) =>
            {
                Err(CertificateError::UnknownIssuer.into())
            }
            verified => verified,
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.webpki
            .verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.webpki
            .verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.webpki.supported_verify_schemes()
    }
}

fn is_ca(certificate: &CertificateDer<'_>) -> bool {
    X509Certificate::from_der(certificate).is_ok_and(|(_, parsed)| parsed.is_ca())
}

fn verify_time(certificate: &CertificateDer<'_>, now: UnixTime) -> Result<(), rustls::Error> {
    let (_, parsed) =
        X509Certificate::from_der(certificate).map_err(|_| CertificateError::BadEncoding)?;
    let now = i64::try_from(now.as_secs())
        .ok()
        .and_then(|now| ASN1Time::from_timestamp(now).ok());
    let now = now.ok_or(CertificateError::BadEncoding)?;

    if now < parsed.validity().not_before {
        Err(CertificateError::NotValidYet.into())
    } else if now > parsed.validity().not_after {
        Err(CertificateError::Expired.into())
    } else {
        Ok(())
    }
}

#[cfg(test)]
mod tests;
