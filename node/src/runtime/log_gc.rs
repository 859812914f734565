//! Removes archived logs that have grown too old, or whose service is gone.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use shoal_containers::log_archive::LogArchive;

use super::command::LoopHandle;

const INTERVAL: Duration = Duration::from_secs(60);

/// Spawns the garbage collector, which stops with the event loop.
pub(super) fn spawn(event_loop: LoopHandle, archive: Arc<LogArchive>) {
    tokio::spawn(async move {
        loop {
            tokio::time::sleep(INTERVAL).await;

            // Without a quorum this node's state may be stale, so all services count as existing.
            let services = event_loop.read_control(|control, now| {
                let store = control
                    .filter(|control| control.has_quorum(now.time))?
                    .store();
                Some(store.services().map(|(id, ..)| id).collect::<BTreeSet<_>>())
            });
            let Ok(services) = services.await else { return };

            let archive = archive.clone();
            let pruned = tokio::task::spawn_blocking(move || {
                archive.prune(|id| services.as_ref().is_none_or(|all| all.contains(&id)))
            });
            let _ = pruned.await;
        }
    });
}
