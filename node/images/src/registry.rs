//! A client for image registries. It implements the OCI distribution specification 1.1, and follows Docker where the
//! specification is silent.
//!
//! Registries are untrusted: every response has a size limit and a timeout, and manifests and blobs must match their
//! digests. A user's credentials are sent only to the registry itself and to the token server that it names.
//!
//! The client follows no redirect from TLS to plain HTTP.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use bytes::Bytes;
use hyper::header::{CONTENT_TYPE, HeaderValue};
use sha2::{Digest, Sha256};
use shoal_http::endpoint::Endpoint;
pub use shoal_http::endpoint::InsecureRegistry;
use shoal_http::proxy::Proxies;
use shoal_http::tls::{self, TlsConfigs};
use shoal_protocol::credentials::registry_auth::RegistryAuth;
use shoal_protocol::image::{HUB, Reference};
use tokio::sync::OnceCell;

use self::circuit_breaker::CircuitBreaker;
use self::client::{Pool, Response};
pub(crate) use self::download::{Download, DownloadState};
pub use self::mirror::{Mirror, MirrorError, RegistrySettings};
pub use self::resolve::Resolved;
use self::resolve::ResolvedCache;
use self::retry::{DOCUMENT, LAYER, Retries, RetryPolicy};
use crate::manifest;
pub(crate) use crate::manifest::Document;
pub use crate::manifest::{Descriptor, PlatformName};

mod auth;
mod challenge;
mod circuit_breaker;
mod client;
mod download;
mod login;
mod mirror;
mod request;
mod resolve;
mod retry;
mod tags;
mod upload;

/// Upper bound on a manifest, an index or a configuration in bytes; larger ones are refused.
const DOCUMENT_BYTES_MAX: u64 = 4 << 20;
/// Timeout for resolving a reference, from the first request to the last response.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(30);
/// Host name of Docker Hub's registry.
const HUB_HOST: &str = "registry-1.docker.io";

/// A failed request to a registry.
#[derive(Debug, thiserror::Error)]
pub enum RegistryError {
    /// The name is not a valid reference.
    #[error("invalid reference format: {0}")]
    Name(String),
    /// The registry denies access to this user.
    #[error("{0}")]
    Denied(String),
    /// The registry does not have it.
    #[error("{0}")]
    Missing(String),
    /// The registry's response is invalid or exceeds a limit.
    #[error("{registry}: {reason}")]
    Invalid { registry: String, reason: String },
    /// The registry is overloaded or rate-limits this client. It may say when to retry.
    #[error("{registry}: {reason}")]
    Busy {
        registry: String,
        reason: String,
        retry_after: Option<Duration>,
    },
    /// The connection closed in the middle of a response.
    #[error("{registry}: {reason}")]
    Interrupted { registry: String, reason: String },
    /// The registry does not respond.
    #[error("failed to reach registry {registry}: {source}")]
    Unreachable { registry: String, source: io::Error },
}

/// The client for all registries.
pub struct Registries {
    settings: RegistrySettings,
    /// Directory with a subdirectory of certificates for each registry that has its own.
    certificates: PathBuf,
    proxies: Proxies,
    breaker: CircuitBreaker,
    resolved: ResolvedCache,
    /// Retry policy for manifests, configurations and tokens.
    document: RetryPolicy,
    /// Retry policy for layers.
    layer: RetryPolicy,
}

impl Registries {
    /// Creates a client.
    pub fn new(settings: RegistrySettings) -> Self {
        let certificates = tls::DOCKER_CERTIFICATES.into();
        let breaker = CircuitBreaker::default();
        Self {
            settings,
            certificates,
            proxies: Proxies::from_environment(),
            breaker,
            resolved: ResolvedCache::default(),
            document: DOCUMENT,
            layer: LAYER,
        }
    }

    /// Opens the repository of a reference, with the user's credentials if there are any. Sends no request yet.
    pub(crate) fn repository(
        &self,
        reference: &Reference,
        auth: Option<&RegistryAuth>,
    ) -> Repository<'_> {
        self.open(reference.registry(), reference.repository(), auth)
    }

    /// Opens the mirrors of a reference's repository. They get no credentials, because those are for Docker Hub.
    pub(crate) fn mirrors(&self, reference: &Reference) -> Vec<Repository<'_>> {
        if reference.registry() != HUB {
            return Vec::new();
        }

        let mirrors = self.settings.mirrors.iter().map(|mirror| Repository {
            endpoint: mirror.endpoint(&self.settings.insecure),
            path_prefix: mirror.path.clone(),
            ..self.open(&mirror.host, reference.repository(), None)
        });
        mirrors.collect()
    }

    fn open(&self, registry: &str, name: String, auth: Option<&RegistryAuth>) -> Repository<'_> {
        let host = if registry == HUB { HUB_HOST } else { registry };
        Repository {
            registries: self,
            registry: registry.to_owned(),
            name,
            endpoint: Endpoint::for_registry(host, &self.settings.insecure),
            path_prefix: String::new(),
            auth: auth
                .filter(|auth| !auth.is_empty() && auth.is_for(registry))
                .cloned(),
            authorization: None,
            is_push: false,
            tls_configs: OnceCell::new(),
            pool: Pool::default(),
        }
    }
}

/// A repository of a registry, accessed by one user.
pub(crate) struct Repository<'a> {
    registries: &'a Registries,
    /// Name of the registry, as in references.
    registry: String,
    /// Empty for the registry as a whole.
    name: String,
    endpoint: Endpoint,
    /// The path of a mirror's URL, which comes before `/v2`.
    path_prefix: String,
    auth: Option<RegistryAuth>,
    /// The `Authorization` header for the registry's last challenge.
    authorization: Option<HeaderValue>,
    /// True if the user wants to push.
    is_push: bool,
    /// Loaded for each operation, so that a new certificate takes effect immediately.
    tls_configs: OnceCell<TlsConfigs>,
    pool: Pool,
}

impl<'a> Repository<'a> {
    /// Returns the name of the registry, as in references.
    pub fn registry(&self) -> &str {
        &self.registry
    }

    /// Fetches the manifest or index that a tag or digest names. Also returns its bytes.
    pub async fn manifest(
        &mut self,
        version: &str,
    ) -> Result<(Descriptor, Document, Bytes), RegistryError> {
        let mut retries = Retries::new(self.registries.document);
        loop {
            match self.request_manifest(version).await {
                Err(error) => retries.back_off(error).await?,
                found => return found,
            }
        }
    }

    fn manifest_path(&self, version: &str) -> String {
        format!("{}/v2/{}/manifests/{version}", self.path_prefix, self.name)
    }

    async fn request_manifest(
        &mut self,
        version: &str,
    ) -> Result<(Descriptor, Document, Bytes), RegistryError> {
        let path = self.manifest_path(version);
        let response = self
            .fetch(&path, manifest::ACCEPT_HEADER, 0, self.registries.document)
            .await?;
        let media_type = response.header(CONTENT_TYPE).unwrap_or_default();
        let bytes = response
            .read_to_end(DOCUMENT_BYTES_MAX)
            .await
            .map_err(|error| self.transport_error(error))?;

        let digest = format!("sha256:{}", hex::encode(Sha256::digest(&bytes)));
        if version.contains(':') && !version.eq_ignore_ascii_case(&digest) {
            return Err(self.invalid(format!(
                "the manifest of {version} does not match that digest"
            )));
        }

        let (document, media_type) = manifest::parse(&bytes, &media_type)
            .map_err(|error| self.invalid(format!("{version}: {error}")))?;
        let descriptor = Descriptor {
            media_type,
            digest,
            size: bytes.len() as u64,
            platform: None,
        };
        Ok((descriptor, document, bytes))
    }

    /// Fetches a small blob into memory.
    pub async fn document(&mut self, descriptor: &Descriptor) -> Result<Bytes, RegistryError> {
        if descriptor.size > DOCUMENT_BYTES_MAX {
            let digest = &descriptor.digest;
            let bytes = descriptor.size;
            return Err(self.invalid(format!(
                "{digest} of {bytes} bytes exceeds {DOCUMENT_BYTES_MAX} bytes"
            )));
        }

        let mut bytes = Vec::new();
        let mut received = DownloadState::default();
        let policy = self.registries.document;
        let mut download = Download::new(self, descriptor, &mut received, policy);
        while let Some(chunk) = download.next().await? {
            bytes.truncate(usize::try_from(chunk.offset).unwrap_or_default());
            bytes.extend_from_slice(&chunk.bytes);
        }
        Ok(bytes.into())
    }

    /// Starts or resumes the download of a layer. `received` holds its state, and is kept up to date.
    pub fn layer<'b>(
        &'b mut self,
        descriptor: &'b Descriptor,
        received: &'b mut DownloadState,
    ) -> Download<'b, 'a> {
        let policy = self.registries.layer;
        Download::new(self, descriptor, received, policy)
    }

    async fn request_blob(
        &mut self,
        digest: &str,
        from: u64,
        policy: RetryPolicy,
    ) -> Result<Response, RegistryError> {
        let path = format!("{}/v2/{}/blobs/{digest}", self.path_prefix, self.name);
        self.fetch(&path, "*/*", from, policy).await
    }
}

#[cfg(test)]
pub(crate) mod testing;
#[cfg(test)]
mod tests;
