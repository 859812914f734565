//! Garbage collection of unused images, by the rules in [`shoal_control::storage::images`].
//!
//! It runs periodically, and on [request](shoal_containers::disk_space). Nothing is removed while the node is outside a
//! cluster, has no quorum or cannot read a service, because it then cannot tell which images are needed.

use std::sync::Arc;
use std::time::Duration;

use shoal_containers::disk_space;
use shoal_containers::driver::Driver;
use shoal_control::storage::images::{GcPolicy, ServiceImages, Wanted};

use super::clock;
use super::command::LoopHandle;

/// Bounds of the interval between two collections.
const INTERVAL_MAX: Duration = Duration::from_secs(30);
const INTERVAL_MIN: Duration = Duration::from_secs(1);

/// The images to keep, with the records that they were read from. Parsing all revisions is too slow for each collection.
#[derive(Default)]
struct Cache {
    source: ServiceImages,
    wanted: Wanted,
}

/// Spawns the garbage collector, unless the policy keeps all images.
pub(super) fn spawn(event_loop: LoopHandle, policy: GcPolicy) {
    let Some(mut requests) = disk_space::requests().filter(|_| !policy.is_disabled()) else {
        return;
    };
    let interval = policy.retention.map_or(INTERVAL_MAX, |retention| {
        (retention / 4).clamp(INTERVAL_MIN, INTERVAL_MAX)
    });

    tokio::spawn(async move {
        let mut cache = Cache::default();
        loop {
            let request = tokio::time::timeout(interval, requests.recv()).await;
            let request = request.ok().flatten().unwrap_or_default();
            let Some(driver) = cache.refresh(&event_loop).await else {
                continue;
            };

            let policy = GcPolicy {
                demand: request.demand,
                ..policy
            };
            if let Err(error) = driver.remove_unused_images(&cache.wanted, policy).await {
                tracing::warn!(%error, "failed to remove unused images; retrying");
            }
        }
    });
}

impl Cache {
    /// Updates the images to keep, and returns the driver. Returns `None` if this node's state may be stale.
    async fn refresh(&mut self, event_loop: &LoopHandle) -> Option<Arc<dyn Driver>> {
        let found = event_loop.read_member(|member| {
            let control = member.control();
            if !control.has_quorum(clock::now().time) {
                return Ok(None);
            }
            Ok(ServiceImages::from_store(control.store())
                .map(|images| (member.shells().driver, images)))
        });
        let (driver, source) = found.await.ok()??;

        if source != self.source {
            let images = source.clone();
            self.wanted = tokio::task::spawn_blocking(|| images.references())
                .await
                .ok()?;
            self.source = source;
        }
        Some(driver)
    }
}
