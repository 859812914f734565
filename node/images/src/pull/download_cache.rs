//! Layers that were received, or begun to be, and are not unpacked yet.
//!
//! They outlive the pull that received them, so that the next attempt goes on where the last one ended. Pulls of images
//! that share a layer receive it once. Layers are told apart by registry, too: a registry that stalls or lies is in
//! nobody else's way.
//!
//! Each is in a file that the store of images removes when it is opened. So nothing of this has to survive a crash.

use std::collections::BTreeMap;
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};
use shoal_protocol::NodeId;
use tokio::sync::Mutex as AsyncMutex;

use super::peers::Expected;
use super::{PullError, failed};
use crate::registry::{Descriptor, Received, Repository};
use crate::store::ImageStore;
use crate::temp_file::Incoming;

/// Time for which a layer is kept that no pull asks for.
const KEPT_MAX: Duration = Duration::from_secs(60 * 60);
/// Upper bound on the layers that are kept for later pulls; those that were not asked for the longest go first.
const LAYERS_MAX: usize = 256;
/// Upper bound on their size in bytes.
const BYTES_MAX: u64 = 16 << 30;

/// A registry, and the digest of a layer.
type Key = (String, String);

/// The received layers of a node.
pub(super) struct Layers {
    images: Arc<ImageStore>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    layers: BTreeMap<Key, Entry>,
    /// True while a task waits for layers to become too old.
    is_watched: bool,
}

struct Entry {
    /// Locked while the layer is being received.
    layer: Arc<AsyncMutex<Layer>>,
    asked: Instant,
}

#[derive(Default)]
struct Layer {
    file: Option<Arc<Incoming>>,
    received: Received,
    is_whole: bool,
}

impl Layer {
    fn bytes(&self) -> u64 {
        self.file.as_ref().and_then(|file| file.file.metadata().ok()).map_or(0, |status| status.len())
    }
}

impl Layers {
    pub(super) fn new(images: Arc<ImageStore>) -> Arc<Self> {
        Arc::new(Self { images, state: Mutex::default() })
    }

    /// Returns a layer that has the right digest. Receives it from one of `nodes`, or else as much of it as is
    /// missing from the registry.
    pub(super) async fn get(
        &self,
        expected: &Expected<'_>,
        nodes: &mut Vec<NodeId>,
        repository: &mut Repository<'_>,
    ) -> Result<Arc<Incoming>, PullError> {
        let descriptor = expected.blob;
        let key = (repository.registry().to_owned(), descriptor.digest.clone());
        let layer = {
            let mut state = self.state();
            let entry =
                state.layers.entry(key).or_insert_with(|| Entry { layer: Arc::default(), asked: Instant::now() });
            entry.asked = Instant::now();
            Arc::clone(&entry.layer)
        };
        let mut layer = layer.lock().await;
        if layer.file.is_none() {
            layer.file = expected.receive(nodes).await;
            layer.is_whole = layer.file.is_some();
        }
        let file = match &layer.file {
            Some(file) => Arc::clone(file),
            None => Arc::clone(layer.file.insert(Arc::new(self.images.temp_file()?))),
        };
        if !layer.is_whole {
            if descriptor.size.saturating_sub(layer.received.bytes()) > self.images.free_bytes() {
                return Err(failed(io::ErrorKind::StorageFull.into()).into());
            }
            let received = receive(expected, repository, &mut layer.received, &file).await;
            if matches!(received, Err(PullError::Store(_))) {
                // What the file has is unknown, and the disk may need the room.
                *layer = Layer::default();
            }
            received?;
            layer.is_whole = true;
        }
        Ok(file)
    }

    /// Forgets layers that are unpacked now. Other pulls that are about to unpack them still have their files.
    pub(super) fn forget<'a>(&self, registry: &str, layers: impl IntoIterator<Item = &'a Descriptor>) {
        let mut state = self.state();
        for layer in layers {
            state.layers.remove(&(registry.to_owned(), layer.digest.clone()));
        }
    }

    /// Bounds what is kept after a failed pull: in time, number and size, and to the room that is left on the disk.
    pub(super) fn keep_within_limits(self: &Arc<Self>) {
        let is_watched = {
            let mut state = self.state();
            state.tidy(Instant::now(), BYTES_MAX.min(self.images.free_bytes()));
            std::mem::replace(&mut state.is_watched, true)
        };
        if is_watched {
            return;
        }
        let this = Arc::downgrade(self);
        tokio::spawn(async move {
            loop {
                tokio::time::sleep(KEPT_MAX / 10).await;
                let Some(this) = this.upgrade() else { return };
                let mut state = this.state();
                state.tidy(Instant::now(), BYTES_MAX.min(this.images.free_bytes()));
                if state.layers.is_empty() {
                    state.is_watched = false;
                    return;
                }
            }
        });
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }
}

impl State {
    /// Removes what is too old or too much. Layers that are being received stay, and count for nothing.
    fn tidy(&mut self, now: Instant, bytes_max: u64) {
        let idle = self.layers.iter().filter_map(|(key, entry)| {
            let layer = entry.layer.try_lock().ok()?;
            Some(Idle { key: key.clone(), age: now.duration_since(entry.asked), bytes: layer.bytes() })
        });
        for key in superfluous(idle.collect(), bytes_max) {
            self.layers.remove(&key);
        }
    }
}

/// A layer that no pull is receiving.
struct Idle {
    key: Key,
    /// Time since a pull asked for it.
    age: Duration,
    bytes: u64,
}

/// Chooses the layers that are not worth their room.
fn superfluous(mut idle: Vec<Idle>, bytes_max: u64) -> Vec<Key> {
    idle.sort_by_key(|layer| layer.age);
    let mut kept = (0, 0u64);
    idle.retain(|Idle { age, bytes, .. }| {
        let with_it = (kept.0 + 1, kept.1.saturating_add(*bytes));
        let is_kept = *bytes > 0 && *age < KEPT_MAX && with_it.0 <= LAYERS_MAX && with_it.1 <= bytes_max;
        if is_kept {
            kept = with_it;
        }
        !is_kept
    });
    idle.into_iter().map(|layer| layer.key).collect()
}

/// Receives what is missing of a layer into its file.
async fn receive(
    expected: &Expected<'_>,
    repository: &mut Repository<'_>,
    received: &mut Received,
    file: &Arc<Incoming>,
) -> Result<(), PullError> {
    let mut download = repository.layer(expected.blob, received);
    while let Some(piece) = download.next().await? {
        let target = Arc::clone(file);
        let end = piece.at + piece.bytes.len() as u64;
        // Each piece is written before the next one is asked for, as that counts it as received.
        let write = tokio::task::spawn_blocking(move || target.file.write_all_at(&piece.bytes, piece.at));
        write.await.map_err(|error| failed(error.into()))?.map_err(failed)?;
        expected.has(file, end);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn layers_are_kept_within_limits_and_the_last_ones_first() {
        let idle = |layers: &[(u64, u64)]| {
            let idle = layers.iter().enumerate().map(|(number, (minutes, bytes))| Idle {
                key: (String::new(), number.to_string()),
                age: Duration::from_secs(minutes * 60),
                bytes: *bytes,
            });
            superfluous(idle.collect(), 100).into_iter().map(|(_, digest)| digest).collect::<Vec<_>>()
        };
        assert_eq!(idle(&[(1, 50), (2, 50)]), [""; 0]);
        assert_eq!(idle(&[(2, 50), (3, 60), (1, 50)]), ["1"], "too much");
        assert_eq!(idle(&[(1, 101), (2, 50)]), ["0"], "too large");
        assert_eq!(idle(&[(60, 1), (1, 0)]), ["1", "0"], "too old, and nothing");
    }
}
