//! Hands this node's stateless tasks over to other nodes when its machine shuts down. Otherwise the others would wait
//! for the daemon's restart, although the containers have exited.

use std::time::Duration;

use shoal_control::core::Event;
use tokio::process::Command;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};

use super::command::LoopHandle;

/// Upper bound on the handover. Providers cut the power a minute or two after they have asked for a shutdown, and
/// databases still have to stop.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(45);

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// systemd is busy during a shutdown. This and a final replication cycle fit into the 90 s that a unit has to stop.
const SYSTEMCTL_TIMEOUT: Duration = Duration::from_secs(30);

/// The unit that stops the containers after the daemon has exited.
const CONTAINERS_UNIT: &str = "shoal-containers.service";

/// Returns true if systemd has a job that stops the containers. Source: systemctl(1), `list-jobs`.
pub(super) async fn are_containers_ending() -> bool {
    // Without this variable, systemd does not supervise the daemon.
    if std::env::var_os("NOTIFY_SOCKET").is_none() {
        return false;
    }

    let mut command = Command::new("systemctl");
    command
        .args(["list-jobs", "--no-legend", CONTAINERS_UNIT])
        .env_remove("NOTIFY_SOCKET")
        .kill_on_drop(true);
    let Ok(Ok(output)) = timeout(SYSTEMCTL_TIMEOUT, command.output()).await else {
        tracing::warn!("failed to ask systemd whether the machine is shutting down");
        return false;
    };

    let jobs = String::from_utf8_lossy(&output.stdout);
    jobs.split_whitespace()
        .any(|word| matches!(word, "stop" | "restart"))
}

/// Reports the shutdown to the cluster, and waits until the stateless tasks have left this node. Takes at least
/// `delay`, in which visitors find their way to other nodes.
pub(super) async fn run(event_loop: &LoopHandle, events: &mpsc::Sender<Event>, delay: Duration) {
    tracing::info!("the machine is shutting down; handing stateless tasks over to other nodes");
    // Otherwise systemd's own timeout could kill the daemon during the handover.
    let limit = (2 * HANDOVER_TIMEOUT + delay).as_micros();
    let _ = shoal_network::systemd::notify(&format!("EXTEND_TIMEOUT_USEC={limit}"));
    if events.send(Event::ShuttingDown).await.is_err() {
        return;
    }

    let handover = async {
        loop {
            sleep(POLL_INTERVAL).await;
            if pending(event_loop).await == 0 {
                return;
            }
        }
    };
    let (handed_over, ()) = tokio::join!(timeout(HANDOVER_TIMEOUT, handover), sleep(delay));
    match handed_over {
        Ok(()) => tracing::info!("no task is left to hand over"),
        Err(_) => tracing::warn!("failed to hand all tasks over within {HANDOVER_TIMEOUT:?}"),
    }
}

async fn pending(event_loop: &LoopHandle) -> usize {
    let read = event_loop.read_member(|member| Ok(member.control().tasks_to_hand_over()));
    read.await.unwrap_or(0)
}
