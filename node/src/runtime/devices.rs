//! Reports the CDI devices of this node. Their files may appear long after the boot, once a driver has loaded.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use shoal_containers::cdi::Registry;
use shoal_containers::driver::Driver;
use shoal_control::core::Event;
use tokio::sync::mpsc;
use tokio::task::spawn_blocking;

/// Interval at which the files are read.
const POLL_INTERVAL: Duration = Duration::from_secs(5);

/// Returns the names of the devices that the node has now.
pub(super) async fn offered(driver: &dyn Driver) -> anyhow::Result<BTreeSet<String>> {
    let directories = driver.cdi_directories().await;
    let directories = directories.context("failed to find the directories of CDI files")?;
    Ok(read(directories).await.names())
}

/// Reports each change until the member stops.
pub(super) fn watch(driver: Arc<dyn Driver>, events: mpsc::Sender<Event>) {
    tokio::spawn(async move {
        let directories = driver.cdi_directories().await;
        drop(driver);

        match directories {
            Ok(directories) => tokio::select! {
                () = events.closed() => {}
                () = report_changes(directories, &events) => {}
            },
            Err(error) => {
                tracing::warn!(%error, "new CDI files are not noticed until the daemon restarts")
            }
        }
    });
}

async fn report_changes(directories: Vec<PathBuf>, events: &mpsc::Sender<Event>) {
    let mut before = Registry::default();
    let mut reported = None;
    loop {
        let now = read(directories.clone()).await;
        for problem in now
            .problems
            .iter()
            .filter(|problem| !before.problems.contains(problem))
        {
            tracing::warn!("{problem}");
        }

        // A file may be missing or incomplete while it is generated again, so a device has to be absent twice.
        let devices = &now.names() | &before.names();
        if reported.as_ref() != Some(&devices) {
            tracing::debug!(?devices, "reporting the CDI devices");
            if events.send(Event::Devices(devices.clone())).await.is_err() {
                return;
            }
            reported = Some(devices);
        }

        before = now;
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

async fn read(directories: Vec<PathBuf>) -> Registry {
    let reading = spawn_blocking(move || Registry::read(&directories));
    reading.await.unwrap_or_default()
}
