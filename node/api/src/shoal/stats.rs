//! `GET /shoal/stats`: the resource usage of the tasks of all nodes.

use std::time::Duration;

use axum::extract::State;
use axum::{Extension, Json};
use futures::{StreamExt, stream};
use shoal_protocol::docker_api::{ContainerStats, InterfaceStats, NodeUsage, TaskUsage};
use shoal_protocol::{NodeId, TaskState, WallTime};
use tokio::time::timeout;

use crate::server::caller::FromPeer;
use crate::server::fan_out::{NODES_AT_ONCE, hostname, nodes_to_ask, query_node};
use crate::snapshot::{PickTasks, TaskView, Want};
use crate::{Api, ApiError, Snapshot};

/// Timeout for a node to return the usage of its tasks.
const ANSWER_MAX: Duration = Duration::from_secs(5);

/// Timeout for the driver to return the usage of one task. Then the task is left out.
const TASK_MAX: Duration = Duration::from_secs(3);

/// Upper bound on tasks that are measured at once.
const TASKS_AT_ONCE: usize = 16;

/// `GET /shoal/stats`: answers for all nodes, or for this node alone if another node asks.
pub(crate) async fn of_tasks(
    State(api): State<Api>,
    peer: Option<Extension<FromPeer>>,
) -> Result<Json<Vec<NodeUsage>>, ApiError> {
    of_nodes(&api, peer.is_some()).await.map(Json)
}

/// Returns the usage of the tasks of all nodes, or of this node alone.
pub(crate) async fn of_nodes(api: &Api, is_alone: bool) -> Result<Vec<NodeUsage>, ApiError> {
    let nodes = nodes_to_ask(api, is_alone).await?;
    let found = stream::iter(nodes).map(async |(node, is_me)| {
        let answer = async {
            if is_me {
                let tasks = of_own_tasks(api, node.id).await?;
                return Ok(NodeUsage { tasks, ..NodeUsage::default() });
            }
            query_node::<NodeUsage>(api, &node, "/shoal/stats").await
        };
        let late = |_| Err(ApiError::unavailable("no answer in time"));
        let usage = timeout(ANSWER_MAX, answer).await.unwrap_or_else(late);
        let usage = usage.unwrap_or_else(|error| NodeUsage { error: error.message, ..NodeUsage::default() });
        NodeUsage { id: node.id.to_string(), hostname: hostname(&node), ..usage }
    });
    Ok(found.buffered(NODES_AT_ONCE).collect().await)
}

/// Returns the usage of the running tasks of this node, sorted by service and slot.
pub(crate) async fn of_own_tasks(api: &Api, me: NodeId) -> Result<Vec<TaskUsage>, ApiError> {
    let tasks = PickTasks::Of { services: Vec::new(), nodes: vec![me.to_string()] };
    let mut snapshot = api.backend.snapshot(Want { tasks, ..Want::default() }).await?;
    let tasks = std::mem::take(&mut snapshot.tasks).into_iter().filter(|task| task.state() == TaskState::Running);
    let snapshot = &snapshot;
    let asked = tasks.map(|task| async move {
        let stats = timeout(TASK_MAX, api.backend.stats(task.task.id)).await;
        match stats {
            Ok(Ok(stats)) => usage(snapshot, &task, &stats),
            // The task has ended meanwhile, or its engine is too busy.
            Ok(Err(_)) | Err(_) => None,
        }
    });
    Ok(stream::iter(asked).buffered(TASKS_AT_ONCE).filter_map(std::future::ready).collect().await)
}

/// Selects from a container's statistics what is reported for a task; `None` if they were not measured or the service
/// is gone.
fn usage(snapshot: &Snapshot, task: &TaskView, stats: &ContainerStats) -> Option<TaskUsage> {
    let traffic = |direction: fn(&InterfaceStats) -> u64| {
        stats.networks.as_ref().map(|interfaces| interfaces.values().map(direction).sum())
    };
    Some(TaskUsage {
        id: task.task.id.to_string(),
        service: snapshot.services.iter().find(|service| service.id == task.service)?.spec.name.clone(),
        name: snapshot.name_of(task),
        container_id: stats.id.clone(),
        time_ns: WallTime::parse(&stats.read)?.0,
        processor_ns: stats.cpu_stats.cpu_usage.total_usage,
        memory_bytes: stats.memory_stats.used(),
        memory_limit_bytes: stats.memory_stats.limit,
        received_bytes: traffic(|interface| interface.rx_bytes),
        sent_bytes: traffic(|interface| interface.tx_bytes),
        read_bytes: stats.blkio_stats.bytes("read"),
        written_bytes: stats.blkio_stats.bytes("write"),
        processes: stats.pids_stats.current,
    })
}
