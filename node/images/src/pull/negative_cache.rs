//! A negative cache of images that failed to unpack, so that further pulls fail immediately.
//!
//! The key is the manifest's digest, which covers the whole image. If the key were a layer, an image that describes the
//! layer wrongly would block other images.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::error::ImageError;

/// Time for which an image is remembered.
const TTL: Duration = Duration::from_mins(10);
/// Upper bound on remembered images; beyond it, all are forgotten.
const IMAGES_MAX: usize = 256;

#[derive(Default)]
pub(super) struct NegativeCache(Mutex<BTreeMap<String, (Instant, Arc<ImageError>)>>);

impl NegativeCache {
    /// Returns the error of the last attempt to store an image if that was recent.
    pub(super) fn get(&self, manifest: &str, now: Instant) -> Option<Arc<ImageError>> {
        let cache = self.0.lock();
        let (since, error) = cache.get(manifest)?;
        (now.duration_since(*since) < TTL).then(|| Arc::clone(error))
    }

    /// Remembers why an image cannot be stored.
    pub(super) fn insert(&self, manifest: &str, error: &Arc<ImageError>, now: Instant) {
        let mut cache = self.0.lock();
        if cache.len() >= IMAGES_MAX {
            cache.clear();
        }
        cache.insert(manifest.to_owned(), (now, Arc::clone(error)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cached_failures_expire_and_are_bounded() {
        let cache = NegativeCache::default();
        let start = Instant::now();
        cache.insert("a", &Arc::new(ImageError::Invalid("odd".to_owned())), start);
        let at = |manifest, after| {
            cache
                .get(manifest, start + after)
                .map(|error| error.to_string())
        };
        assert_eq!(at("a", TTL / 2), Some("odd".to_owned()));
        assert_eq!(at("a", TTL), None);
        assert_eq!(at("b", Duration::ZERO), None);
        for number in 0..1000 {
            cache.insert(
                &number.to_string(),
                &Arc::new(ImageError::Invalid(String::new())),
                start,
            );
        }
        assert!(cache.0.lock().len() <= IMAGES_MAX);
    }
}
