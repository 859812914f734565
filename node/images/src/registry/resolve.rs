//! Resolves a reference to its digest and platforms.
//!
//! Docker Hub counts each `GET` of a manifest as a pull, but not a `HEAD`. So a manifest is fetched once, and later
//! lookups only check with `HEAD` that the reference still resolves to it. Source: Docker Hub, "Pull usage and limits".

use std::collections::BTreeMap;
use std::io;

use http_body_util::Full;
use hyper::Request;
use hyper::header::{ACCEPT, HeaderName};
use parking_lot::Mutex;
use shoal_protocol::credentials::registry_auth::RegistryAuth;
use shoal_protocol::image::Reference;

use super::{
    Descriptor, Document, PlatformName, RESOLVE_TIMEOUT, Registries, RegistryError, Repository,
};
use crate::manifest;

/// Upper bound on cached references. When it is reached, the cache is cleared.
const CACHED_MAX: usize = 256;

/// Upper bound on the platforms of a cached reference. One with more is fetched each time.
const CACHED_PLATFORMS_MAX: usize = 64;

const CONTENT_DIGEST: HeaderName = HeaderName::from_static("docker-content-digest");

/// The manifest or index that a reference resolves to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Resolved {
    /// Its digest, size and media type.
    pub descriptor: Descriptor,
    /// Platforms for which there are images.
    pub platforms: Vec<PlatformName>,
}

/// The last result for the URL of each manifest.
#[derive(Default)]
pub(super) struct ResolvedCache(Mutex<BTreeMap<String, Resolved>>);

impl ResolvedCache {
    fn get(&self, url: &str) -> Option<Resolved> {
        self.0.lock().get(url).cloned()
    }

    fn insert(&self, url: String, resolved: &Resolved) {
        if resolved.platforms.len() > CACHED_PLATFORMS_MAX {
            return;
        }

        let mut cache = self.0.lock();
        if cache.len() >= CACHED_MAX {
            cache.clear();
        }
        cache.insert(url, resolved.clone());
    }
}

impl Registries {
    /// Resolves a reference to its manifest or index, and the platforms for which there are images.
    pub async fn resolve(
        &self,
        image: &str,
        auth: Option<&RegistryAuth>,
    ) -> Result<Resolved, RegistryError> {
        let reference =
            Reference::parse(image).ok_or_else(|| RegistryError::Name(image.to_owned()))?;

        for mut mirror in self.mirrors(&reference) {
            match mirror.resolve(reference.version()).await {
                Ok(resolved) => return Ok(resolved),
                Err(error) => {
                    tracing::info!(%image, %error, "failed to resolve an image at a mirror; trying the next source")
                }
            }
        }

        self.repository(&reference, auth)
            .resolve(reference.version())
            .await
    }
}

impl Repository<'_> {
    async fn resolve(&mut self, version: &str) -> Result<Resolved, RegistryError> {
        match tokio::time::timeout(RESOLVE_TIMEOUT, self.revalidate_or_fetch(version)).await {
            Ok(resolved) => resolved,
            Err(_) => Err(RegistryError::Unreachable {
                registry: self.registry.clone(),
                source: io::ErrorKind::TimedOut.into(),
            }),
        }
    }

    async fn revalidate_or_fetch(&mut self, version: &str) -> Result<Resolved, RegistryError> {
        let url = format!("{}{}", self.endpoint, self.manifest_path(version));
        if let Some(cached) = self.registries.resolved.get(&url)
            && self.head_digest(version).await?.as_ref() == Some(&cached.descriptor.digest)
        {
            tracing::debug!(url, "the manifest has not changed");
            return Ok(cached);
        }

        let resolved = self.fetch_platforms(version).await?;
        self.registries.resolved.insert(url, &resolved);
        Ok(resolved)
    }

    /// Requests a digest with this user's credentials. Returns `None` if the registry responds without one; the caller
    /// then falls back to a `GET`, whose response has the reason.
    async fn head_digest(&mut self, version: &str) -> Result<Option<String>, RegistryError> {
        let request = Request::head(self.manifest_path(version))
            .header(ACCEPT, manifest::ACCEPT_HEADER)
            .body(Full::default())
            .map_err(|error| self.invalid(error.to_string()))?;

        match self.send_with_auth(request, self.registries.document).await {
            Ok(response) if response.status.is_success() => Ok(response.header(CONTENT_DIGEST)),
            Err(error @ RegistryError::Unreachable { .. }) => Err(error),
            Ok(_) | Err(_) => Ok(None),
        }
    }

    async fn fetch_platforms(&mut self, version: &str) -> Result<Resolved, RegistryError> {
        let (descriptor, document, _) = self.manifest(version).await?;

        let mut platforms: Vec<PlatformName> = match document {
            Document::Index(index) => index
                .manifests
                .into_iter()
                .filter_map(|entry| entry.platform)
                .collect(),
            Document::Manifest(manifest) => {
                let config = self.document(&manifest.config).await?;
                serde_json::from_slice(&config).ok().into_iter().collect()
            }
        };
        platforms.retain(|platform| platform.os != "unknown" && !platform.os.is_empty());

        Ok(Resolved {
            descriptor,
            platforms,
        })
    }
}
