//! Runs a final replication cycle to each standby before the daemon exits, so that a promotion during a reboot loses
//! nothing.
//!
//! If the containers are about to stop too, those that write to the volumes are stopped first, after the
//! [handover] of stateless tasks. Otherwise they keep running, as during any restart of the daemon.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Duration;

use futures::future::join_all;
use shoal_containers::driver::Driver;
use shoal_containers::embedded::shutdown::stop_tasks;
use shoal_protocol::{NodeId, TaskId};
use shoal_volumes::VolumeError;
use shoal_volumes::standby::Standby;
use tokio::task::JoinHandle;
use tokio::time::timeout;

use super::command::LoopHandle;
use super::handover;
use super::member::Member;
use crate::config::Config;

/// Timeout for the final cycles if only the daemon exits, as it usually restarts soon.
const RESTART_TIMEOUT: Duration = Duration::from_secs(10);

/// Timeouts for the writers to stop, and for the final cycles after that.
const WRITERS_TIMEOUT: Duration = Duration::from_mins(5);
const SHUTDOWN_TIMEOUT: Duration = Duration::from_mins(2);

/// Starts the handover and the final cycles, which both need the event loop.
pub(super) fn spawn(member: &Member, event_loop: LoopHandle, config: &Config) -> JoinHandle<()> {
    let shells = member.shells();
    let agent = member.agent.clone();
    let ingress = member.ingress.clone();
    let data_dir = config.data_dir.clone();

    let has_visitors = !ingress.http_tables().borrow().ports.is_empty();
    let has_peers = member.control().store().listed().nth(1).is_some();
    let delay = Duration::from_secs(if has_visitors && has_peers {
        config.shutdown_delay
    } else {
        0
    });

    let standby = shells.standby.as_ref();
    let mut copied = standby
        .map(|standby| standby.copied_volumes())
        .unwrap_or_default();
    // A cycle to a standby that has failed or left would only delay the exit.
    copied.retain(|node, _| !member.control().nodes().health(*node).is_gone());

    tokio::spawn(async move {
        let is_machine_stopping = handover::are_containers_ending().await;
        if is_machine_stopping {
            ingress.announce_shutdown();
            handover::run(&event_loop, &shells.events, delay).await;
        }

        let Some(standby) = shells.standby else {
            return;
        };
        if copied.is_empty() {
            return;
        }
        if !is_machine_stopping {
            return flush(&standby, &copied, RESTART_TIMEOUT).await;
        }

        tracing::info!("stopping the tasks with a standby before their final replication cycle");
        let limit = (WRITERS_TIMEOUT + 2 * SHUTDOWN_TIMEOUT).as_micros();
        let _ = shoal_network::systemd::notify(&format!("EXTEND_TIMEOUT_USEC={limit}"));

        agent.abandon(); // otherwise it would restart the writers
        let volumes = copied.values().flatten().cloned().collect();
        let stopped = stop_writers(&standby, &*shells.driver, &data_dir, &volumes);
        match timeout(WRITERS_TIMEOUT, stopped).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => tracing::warn!(%error, "failed to stop the writers of volumes"),
            Err(_) => {
                tracing::warn!("the writers of volumes have not stopped within {WRITERS_TIMEOUT:?}")
            }
        }

        flush(&standby, &copied, SHUTDOWN_TIMEOUT).await;
    })
}

/// Stops the tasks that write to any of these volumes.
async fn stop_writers(
    standby: &Standby,
    driver: &dyn Driver,
    data_dir: &Path,
    volumes: &BTreeSet<String>,
) -> Result<(), VolumeError> {
    let mut writers = standby.list_writers().await?;
    writers.retain(|writer| !writer.volumes.is_disjoint(volumes));
    let tasks: BTreeSet<TaskId> = writers.iter().filter_map(|writer| writer.task).collect();

    // The embedded driver records that a shutdown stopped them, so that they restart regardless of their exit code.
    // If it stops none, another driver may run them, such as a Docker Engine.
    if stop_tasks(data_dir, |task| tasks.contains(&task)).await? == 0 {
        for stopped in join_all(tasks.iter().map(|task| driver.stop(*task))).await {
            stopped?;
        }
    }
    Ok(())
}

/// Runs a final replication cycle to each standby, concurrently.
async fn flush(standby: &Standby, copied: &BTreeMap<NodeId, BTreeSet<String>>, limit: Duration) {
    let mut cycles = Vec::new();
    for (node, volumes) in copied {
        cycles.push(async move {
            match timeout(limit, standby.flush_to(*node)).await {
                Ok(Ok(())) => tracing::info!(%node, ?volumes, "completed the final replication cycle"),
                Ok(Err(error)) => {
                    tracing::warn!(%node, ?volumes, %error, "failed to complete the final replication cycle")
                }
                Err(_) => {
                    tracing::warn!(%node, ?volumes, "failed to complete the final replication cycle within {limit:?}")
                }
            }
        });
    }
    join_all(cycles).await;
}
