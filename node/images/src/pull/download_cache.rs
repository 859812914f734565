//! A cache of complete and partial layer downloads that are not unpacked yet.
//!
//! Entries outlive their pull, so that the next attempt resumes them. Pulls that share a layer download it once. The
//! registry is part of the key, so a stalled or malicious registry does not affect pulls from others.
//!
//! Entries are temporary files, which the store removes when it is opened, so the cache need not survive a crash.

use std::collections::BTreeMap;
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};
use shoal_fs::TempFile;
use shoal_protocol::NodeId;
use tokio::sync::Mutex as AsyncMutex;

use super::peers::PendingLayer;
use super::{PullError, failed};
use crate::registry::{Descriptor, DownloadState, Repository};
use crate::store::ImageStore;

/// Time after which an unused entry is evicted.
const TTL: Duration = Duration::from_hours(1);
/// Upper bound on the layers that are kept for later pulls; the least recently used are evicted first.
const LAYERS_MAX: usize = 256;
/// Upper bound on their size in bytes.
const BYTES_MAX: u64 = 16 << 30;

/// A registry, and the digest of a layer.
type Key = (String, String);

/// The layer downloads of a node.
pub(super) struct DownloadCache {
    images: Arc<ImageStore>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    layers: BTreeMap<Key, Entry>,
    /// True while the task that evicts expired entries runs.
    has_evictor: bool,
}

struct Entry {
    /// Locked while the layer is being received.
    layer: Arc<AsyncMutex<Layer>>,
    last_used: Instant,
}

#[derive(Default)]
struct Layer {
    file: Option<Arc<TempFile>>,
    received: DownloadState,
    is_complete: bool,
}

impl Layer {
    fn bytes(&self) -> u64 {
        self.file
            .as_ref()
            .and_then(|file| file.file.metadata().ok())
            .map_or(0, |status| status.len())
    }
}

impl DownloadCache {
    pub(super) fn new(images: Arc<ImageStore>) -> Arc<Self> {
        Arc::new(Self {
            images,
            state: Mutex::default(),
        })
    }

    /// Returns a verified layer. Downloads it from one of `nodes`, or else resumes its download from the registry.
    pub(super) async fn get(
        &self,
        pending: &PendingLayer<'_>,
        nodes: &mut Vec<NodeId>,
        repository: &mut Repository<'_>,
    ) -> Result<Arc<TempFile>, PullError> {
        let descriptor = pending.blob;
        let key = (repository.registry().to_owned(), descriptor.digest.clone());
        let layer = self.touch(key);
        let mut layer = layer.lock().await;

        if layer.file.is_none() {
            layer.file = pending.receive(nodes).await;
            layer.is_complete = layer.file.is_some();
        }
        let file = match &layer.file {
            Some(file) => Arc::clone(file),
            None => Arc::clone(layer.file.insert(Arc::new(self.images.temp_file()?))),
        };
        if layer.is_complete {
            return Ok(file);
        }

        if descriptor.size.saturating_sub(layer.received.bytes()) > self.images.free_bytes() {
            return Err(failed(io::ErrorKind::StorageFull.into()).into());
        }
        let received = receive(pending, repository, &mut layer.received, &file).await;
        if matches!(received, Err(PullError::Store(_))) {
            // The file's content is unknown, and the disk may be full.
            tracing::debug!(
                layer = descriptor.digest,
                "discarding a partial download after a disk error"
            );
            *layer = Layer::default();
        }
        received?;

        layer.is_complete = true;
        Ok(file)
    }

    /// Returns the layer of an entry, which is created if necessary, and marks the entry as used.
    fn touch(&self, key: Key) -> Arc<AsyncMutex<Layer>> {
        let mut state = self.state();
        let entry = state.layers.entry(key).or_insert_with(|| Entry {
            layer: Arc::default(),
            last_used: Instant::now(),
        });
        entry.last_used = Instant::now();
        Arc::clone(&entry.layer)
    }

    /// Removes layers that have been unpacked. Other pulls that are about to unpack them keep their files.
    pub(super) fn forget<'a>(
        &self,
        registry: &str,
        layers: impl IntoIterator<Item = &'a Descriptor>,
    ) {
        let mut state = self.state();
        for layer in layers {
            state
                .layers
                .remove(&(registry.to_owned(), layer.digest.clone()));
        }
    }

    /// Evicts entries by age, number, size and free disk space, now and periodically until the cache is empty.
    pub(super) fn enforce_limits(self: &Arc<Self>) {
        let has_evictor = {
            let mut state = self.state();
            state.evict(Instant::now(), BYTES_MAX.min(self.images.free_bytes()));
            std::mem::replace(&mut state.has_evictor, true)
        };
        if !has_evictor {
            tokio::spawn(Self::evict_periodically(Arc::downgrade(self)));
        }
    }

    /// Runs until the cache is empty or dropped.
    async fn evict_periodically(cache: Weak<Self>) {
        loop {
            tokio::time::sleep(TTL / 10).await;
            let Some(cache) = cache.upgrade() else { return };

            let mut state = cache.state();
            state.evict(Instant::now(), BYTES_MAX.min(cache.images.free_bytes()));
            if state.layers.is_empty() {
                state.has_evictor = false;
                return;
            }
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }
}

impl State {
    /// Evicts expired and excess entries. Running downloads are neither evicted nor counted.
    fn evict(&mut self, now: Instant, bytes_max: u64) {
        let idle = self.layers.iter().filter_map(|(key, entry)| {
            let layer = entry.layer.try_lock().ok()?;
            Some(Idle {
                key: key.clone(),
                age: now.duration_since(entry.last_used),
                bytes: layer.bytes(),
            })
        });

        for key in choose_evictions(idle.collect(), bytes_max) {
            let (registry, layer) = &key;
            tracing::debug!(registry, layer, "evicting a cached download");
            self.layers.remove(&key);
        }
    }
}

/// A layer that no pull is receiving.
struct Idle {
    key: Key,
    /// Time since a pull last used it.
    age: Duration,
    bytes: u64,
}

/// Chooses the entries to evict: empty and expired ones, and the least recently used that exceed the limits.
fn choose_evictions(mut idle: Vec<Idle>, bytes_max: u64) -> Vec<Key> {
    idle.sort_by_key(|layer| layer.age);

    let mut evicted = Vec::new();
    let mut kept_layers = 0;
    let mut kept_bytes = 0u64;
    for Idle { key, age, bytes } in idle {
        let total_bytes = kept_bytes.saturating_add(bytes);
        if bytes > 0 && age < TTL && kept_layers < LAYERS_MAX && total_bytes <= bytes_max {
            kept_layers += 1;
            kept_bytes = total_bytes;
        } else {
            evicted.push(key);
        }
    }
    evicted
}

/// Downloads the missing part of a layer into its file.
async fn receive(
    pending: &PendingLayer<'_>,
    repository: &mut Repository<'_>,
    received: &mut DownloadState,
    file: &Arc<TempFile>,
) -> Result<(), PullError> {
    let mut download = repository.layer(pending.blob, received);
    while let Some(chunk) = download.next().await? {
        let target = Arc::clone(file);
        let end = chunk.offset + chunk.bytes.len() as u64;

        // Requesting the next chunk acknowledges this one, so it must be written first.
        let write = tokio::task::spawn_blocking(move || {
            target.file.write_all_at(&chunk.bytes, chunk.offset)
        });
        write
            .await
            .map_err(|error| failed(error.into()))?
            .map_err(failed)?;
        pending.mark_received(file, end);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn least_recently_used_downloads_are_evicted_first() {
        let idle = |layers: &[(u64, u64)]| {
            let idle = layers
                .iter()
                .enumerate()
                .map(|(number, (minutes, bytes))| Idle {
                    key: (String::new(), number.to_string()),
                    age: Duration::from_secs(minutes * 60),
                    bytes: *bytes,
                });
            choose_evictions(idle.collect(), 100)
                .into_iter()
                .map(|(_, digest)| digest)
                .collect::<Vec<_>>()
        };
        assert_eq!(idle(&[(1, 50), (2, 50)]), [""; 0]);
        assert_eq!(idle(&[(2, 50), (3, 60), (1, 50)]), ["1"], "too much");
        assert_eq!(idle(&[(1, 101), (2, 50)]), ["0"], "too large");
        assert_eq!(idle(&[(60, 1), (1, 0)]), ["1", "0"], "too old, and nothing");
    }
}
