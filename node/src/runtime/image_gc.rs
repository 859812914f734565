//! Garbage collection of unused images, by the rules in [`shoal_control::storage::images`].
//!
//! It skips the images of a Docker Engine and those of a node outside a cluster, because it cannot tell which of them
//! are needed.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use shoal_containers::driver::inventory::Inventory;
use shoal_control::storage::images::{GcPolicy, ServiceImages};

use super::clock;
use super::command::LoopHandle;

/// Bounds of the interval between two collections.
const INTERVAL_MAX: Duration = Duration::from_secs(30);
const INTERVAL_MIN: Duration = Duration::from_secs(1);

/// Spawns the garbage collector, unless the rules keep all images.
pub(super) fn spawn(event_loop: LoopHandle, rules: GcPolicy) {
    if rules.is_disabled() {
        return;
    }
    let interval = rules.retention.map_or(INTERVAL_MAX, |retention| {
        (retention / 4).clamp(INTERVAL_MIN, INTERVAL_MAX)
    });

    tokio::spawn(async move {
        loop {
            // Disk pressure cuts the interval short, but never below the minimum, so that the loop cannot spin.
            tokio::time::sleep(INTERVAL_MIN).await;
            let disk_pressure = wait_for_disk_pressure(&event_loop, rules);
            let _ = tokio::time::timeout(interval - INTERVAL_MIN, disk_pressure).await;

            let Some((inventory, images)) = needed_images(&event_loop).await else {
                continue;
            };
            if let Err(error) = inventory.remove_unused(images, rules).await {
                tracing::warn!(%error, "failed to remove unused images; retrying");
            }
        }
    });
}

/// Completes when pulls have filled the disk, so that the next collection runs early.
async fn wait_for_disk_pressure(event_loop: &LoopHandle, rules: GcPolicy) {
    match event_loop
        .read_member(|member| Ok(member.shells().driver.inventory()))
        .await
    {
        Ok(Some(inventory)) => inventory.await_low_disk_space(rules).await,
        Ok(None) | Err(_) => std::future::pending().await,
    }
}

/// Returns the image store and the images that services need. Returns `None` if a Docker Engine stores the images, or
/// if this node's state may be stale.
async fn needed_images(event_loop: &LoopHandle) -> Option<(Arc<dyn Inventory>, BTreeSet<String>)> {
    let found = event_loop.read_member(|member| {
        let control = member.control();
        let Some(inventory) = member.shells().driver.inventory() else {
            return Ok(None);
        };
        if !control.has_quorum(clock::now().time) {
            return Ok(None);
        }
        Ok(ServiceImages::from_store(control.store()).map(|images| (inventory, images)))
    });
    let (inventory, images) = found.await.ok()??;

    // A cluster may have thousands of services, whose specs take a while to parse.
    let references = tokio::task::spawn_blocking(|| images.references())
        .await
        .ok()?;
    Some((inventory, references))
}
