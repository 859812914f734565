//! Sends a last round to each standby before the daemon exits, so that a promotion during a reboot loses nothing.
//!
//! If the containers are about to end too, those that write to the volumes are stopped first. Otherwise they go on, as
//! after any restart of the daemon.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Duration;

use futures::future::join_all;
use shoal_containers::driver::Driver;
use shoal_containers::embedded::shutdown::stop_tasks;
use shoal_protocol::{NodeId, TaskId};
use shoal_volumes::VolumeError;
use shoal_volumes::standby::Standby;
use tokio::process::Command;
use tokio::task::JoinHandle;
use tokio::time::timeout;

use super::member::Member;

/// Upper bound on the rounds if only the daemon ends, which is back soon as a rule.
const RESTART_TIMEOUT: Duration = Duration::from_secs(10);

/// Upper bounds on the wait for the writers to stop, and on the rounds after that.
const WRITERS_TIMEOUT: Duration = Duration::from_secs(5 * 60);
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2 * 60);

/// systemd is busy during a shutdown. This and [`RESTART_TIMEOUT`] fit into the 90 s that it gives a unit to stop.
const SYSTEMCTL_TIMEOUT: Duration = Duration::from_secs(30);

/// The unit that ends the containers, after the daemon has ended.
const CONTAINERS_UNIT: &str = "shoal-containers.service";

/// Starts the last rounds, which need the event loop. Returns `None` if no live node copies a volume of this one.
pub(super) fn spawn(member: &Member, data_dir: &Path) -> Option<JoinHandle<()>> {
    let standby = member.shells.standby.clone()?;
    let mut copied = standby.copied_volumes();
    copied.retain(|node, _| !member.control().nodes().health(*node).is_gone());
    if copied.is_empty() {
        return None;
    }

    let agent = member.agent.clone();
    let driver = member.shells.driver.clone();
    let data_dir = data_dir.to_owned();
    Some(tokio::spawn(async move {
        if !are_containers_ending().await {
            return flush(&standby, &copied, RESTART_TIMEOUT).await;
        }

        tracing::info!(
            "the machine shuts down: stopping the tasks with a standby before their last round"
        );
        let limit = (WRITERS_TIMEOUT + 2 * SHUTDOWN_TIMEOUT).as_micros();
        let _ = shoal_network::systemd::notify(&format!("EXTEND_TIMEOUT_USEC={limit}"));
        agent.abandon(); // it would start them again
        let volumes = copied.values().flatten().cloned().collect();
        match timeout(
            WRITERS_TIMEOUT,
            stop_writers(&standby, &*driver, &data_dir, &volumes),
        )
        .await
        {
            Ok(Ok(())) => {}
            Ok(Err(error)) => tracing::warn!(%error, "failed to stop the writers of volumes"),
            Err(_) => {
                tracing::warn!("the writers of volumes have not stopped within {WRITERS_TIMEOUT:?}")
            }
        }
        flush(&standby, &copied, SHUTDOWN_TIMEOUT).await;
    }))
}

/// Returns true if systemd has a job that stops the containers. Source: systemctl(1), `list-jobs`.
async fn are_containers_ending() -> bool {
    if std::env::var_os("NOTIFY_SOCKET").is_none() {
        return false;
    }

    let mut command = Command::new("systemctl");
    command
        .args(["list-jobs", "--no-legend", CONTAINERS_UNIT])
        .env_remove("NOTIFY_SOCKET")
        .kill_on_drop(true);
    let Ok(Ok(output)) = timeout(SYSTEMCTL_TIMEOUT, command.output()).await else {
        tracing::warn!("failed to ask systemd whether the machine shuts down");
        return false;
    };
    let jobs = String::from_utf8_lossy(&output.stdout);
    jobs.split_whitespace()
        .any(|word| matches!(word, "stop" | "restart"))
}

async fn stop_writers(
    standby: &Standby,
    driver: &dyn Driver,
    data_dir: &Path,
    volumes: &BTreeSet<String>,
) -> Result<(), VolumeError> {
    let mut writers = standby.list_writers().await?;
    writers.retain(|writer| !writer.volumes.is_disjoint(volumes));
    let tasks: BTreeSet<TaskId> = writers.iter().filter_map(|writer| writer.task).collect();

    // The embedded driver notes that a shutdown has ended them, so that they start again whatever their exit code.
    if stop_tasks(data_dir, |task| tasks.contains(&task)).await? == 0 {
        for stopped in join_all(tasks.iter().map(|task| driver.stop(*task))).await {
            stopped?;
        }
    }
    Ok(())
}

async fn flush(standby: &Standby, copied: &BTreeMap<NodeId, BTreeSet<String>>, limit: Duration) {
    let mut rounds = Vec::new();
    for (node, volumes) in copied {
        rounds.push(async move {
            match timeout(limit, standby.flush_to(*node)).await {
                Ok(Ok(())) => tracing::info!(%node, ?volumes, "the standby has a last round"),
                Ok(Err(error)) => {
                    tracing::warn!(%node, ?volumes, %error, "failed to send a last round")
                }
                Err(_) => {
                    tracing::warn!(%node, ?volumes, "failed to send a last round within {limit:?}")
                }
            }
        });
    }
    join_all(rounds).await;
}
