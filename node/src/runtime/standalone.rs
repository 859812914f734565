//! Connects standalone containers (`docker run`) to the cluster: reports their network attachments to `Control`,
//! reserves their addresses, and gives the embedded driver access to ports, events and volumes.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use futures::{FutureExt, StreamExt};
use shoal_api::events::{self, Scope};
use shoal_api::{AddressReservation, ApiError, EventBus};
use shoal_containers::driver::container_manager::{DaemonHooks, LocalEvent};
use shoal_containers::driver::standalone::StandaloneContainers;
use shoal_containers::driver::{Driver, secrets, sent_files};
use shoal_control::core::Event;
use shoal_control::network::overlay::Attachment;
use shoal_control::task::FoundState;
use shoal_network::overlay::ipv6_of;
use shoal_protocol::{NodeId, ObjectId, TaskId};
use shoal_volumes::moves::Moves;
use tokio::sync::{mpsc, watch};
use tokio::time::{sleep, timeout};

use super::clock;
use super::command::LoopHandle;
use super::shells::Shells;
use crate::ingress::IngressHandle;

/// Interval at which the engine's containers are listed without an event. The engine sends none when a stopped
/// container is connected.
const POLL_INTERVAL: Duration = Duration::from_secs(20);

/// Debounce delay after a change.
const DEBOUNCE: Duration = Duration::from_millis(50);

/// Delay before reconnecting to an unreachable engine.
const RETRY_DELAY: Duration = Duration::from_secs(2);

/// Timeout for reserving addresses.
const RESERVE_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns the startup events that list the existing containers. Also removes leftover secret and config files of tasks
/// that are not running, as those tasks are prepared again.
pub(super) async fn startup_events(
    node: NodeId,
    driver: &Arc<dyn Driver>,
    data_dir: &std::path::Path,
) -> anyhow::Result<[Event; 2]> {
    let tasks = driver
        .list()
        .await
        .context("failed to list this node's containers")?;

    let running: BTreeSet<TaskId> = tasks
        .iter()
        .filter(|found| matches!(found.state, FoundState::Running(_)))
        .map(|found| found.task)
        .collect();
    sent_files::clear(data_dir, &running);
    secrets::clear(node, &running);

    let standalone = match driver.clone().standalone() {
        Some(engine) => engine
            .standalone()
            .await
            .context("failed to list containers in the cluster's networks")?,
        None => BTreeMap::new(),
    };
    Ok([Event::Standalone(standalone), Event::ContainersFound(tasks)])
}

/// Reports the standalone containers to `Control` until the member stops.
pub(super) fn watch(driver: Arc<dyn Driver>, events: mpsc::Sender<Event>) {
    let Some(engine) = driver.standalone() else {
        return;
    };
    tokio::spawn(async move {
        tokio::select! {
            () = events.closed() => {}
            () = report_changes(engine.as_ref(), &events) => {}
        }
    });
}

/// Runs the embedded driver's management of standalone containers until the member stops.
pub(super) fn manage(
    shells: &Shells,
    ingress: &IngressHandle,
    hub: Arc<EventBus>,
    socket: Option<PathBuf>,
) {
    let Some(manager) = shells.driver.clone().container_manager() else {
        return;
    };

    let moves = shells.moves.clone();
    let serving = manager.serve(DaemonHooks {
        ports: Box::new(ingress.clone()),
        emit: Box::new(move |event| publish_local(&hub, event)),
        admit_volumes: Box::new(move |volumes| wait_for_volumes(moves.clone(), volumes).boxed()),
        socket,
    });

    let events = shells.events.clone();
    tokio::spawn(async move {
        tokio::select! {
            () = events.closed() => {}
            () = serving => {}
        }
    });
}

fn publish_local(hub: &EventBus, event: LocalEvent) {
    hub.publish(events::Event {
        kind: event.kind,
        action: event.action,
        id: event.id,
        attributes: event.attributes,
        scope: Scope::Local,
        time: clock::now().wall,
    });
}

/// Waits until volumes may be used on this node. Returns a guard that keeps them from being moved.
async fn wait_for_volumes(
    moves: Option<Arc<Moves>>,
    volumes: BTreeSet<String>,
) -> Result<Box<dyn Send>, String> {
    let Some(moves) = moves else {
        return Ok(Box::new(()));
    };
    if volumes.is_empty() {
        return Ok(Box::new(()));
    }

    let guard = moves
        .admit(volumes)
        .await
        .map_err(|error| error.to_string())?;
    Ok(Box::new(guard))
}

/// Lists the standalone containers after each change and at each poll, and reports them to `Control`.
async fn report_changes(engine: &dyn StandaloneContainers, events: &mpsc::Sender<Event>) {
    // Repeated empty listings are not reported. The first one is, as the startup events may have named containers.
    let mut had_any = true;
    loop {
        let mut changes = engine.changes();
        // The first listing picks up changes that happened before the subscription.
        loop {
            match engine.standalone().await {
                Ok(found) if found.is_empty() && !had_any => {}
                Ok(found) => {
                    had_any = !found.is_empty();
                    // If the receiver is gone, this task is about to be cancelled.
                    let _ = events.send(Event::Standalone(found)).await;
                }
                Err(error) => {
                    tracing::warn!(%error, "failed to look for containers in the cluster's networks")
                }
            }

            // The stream ends when the connection to the engine closes, and the outer loop then subscribes again.
            if let Ok(None) = timeout(POLL_INTERVAL, changes.next()).await {
                break;
            }
            sleep(DEBOUNCE).await;
            // The next listing covers all changes that have queued up.
            while let Some(Some(())) = changes.next().now_or_never() {}
        }
        sleep(RETRY_DELAY).await;
    }
}

/// Reserves an address in each of these networks for a container, and sets the networks up in the engine.
pub(super) async fn reserve(
    event_loop: &LoopHandle,
    shells: Shells,
    networks: BTreeSet<ObjectId>,
) -> Result<AddressReservation, ApiError> {
    let Some(engine) = shells.driver.standalone() else {
        return Err(ApiError::unsupported(
            "connecting containers to networks with this node's driver",
        ));
    };

    let id = TaskId(rand::random());
    let attachments = wait_for_attachments(event_loop, id, networks).await?;

    let mut opened = Vec::with_capacity(attachments.len());
    for mut attachment in attachments {
        attachment.ipv6 = ipv6_of(&attachment);
        let name = engine
            .open_network(&attachment)
            .await
            .map_err(|error| ApiError::internal(error.to_string()))?;
        opened.push((attachment, name));
    }

    Ok(AddressReservation {
        id,
        node: shells.node,
        attachments: opened,
    })
}

async fn wait_for_attachments(
    event_loop: &LoopHandle,
    id: TaskId,
    networks: BTreeSet<ObjectId>,
) -> Result<Vec<Attachment>, ApiError> {
    let (sender, mut attachments) =
        watch::channel(Err("this node is busy or is leaving its cluster".to_owned()));
    let submitted = event_loop.call_member(move |member, reply| {
        member.reserve(id, networks, sender);
        // The caller may have gone away meanwhile.
        let _ = reply.send(Ok(()));
    });
    submitted.await?;

    // After a timeout, the last reason for waiting becomes the error.
    let _ = timeout(RESERVE_TIMEOUT, attachments.wait_for(Result::is_ok)).await;
    attachments.borrow().clone().map_err(ApiError::unavailable)
}
