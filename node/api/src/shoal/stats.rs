//! `GET /shoal/stats`: the resource usage of the tasks of all nodes.

use std::time::Duration;

use axum::extract::State;
use axum::{Extension, Json};
use futures::{StreamExt, stream};
use shoal_protocol::docker_api::{ContainerStats, InterfaceStats, NodeUsage, TaskUsage};
use shoal_protocol::{NodeId, TaskState, WallTime};
use tokio::time::timeout;

use crate::server::caller::FromPeer;
use crate::server::fan_out::{CONCURRENT_NODES_MAX, hostname, query_node, target_nodes};
use crate::snapshot::{SnapshotQuery, TaskSelector, TaskView};
use crate::{Api, ApiError, Snapshot};

/// Timeout for a node to return the usage of its tasks.
const NODE_TIMEOUT: Duration = Duration::from_secs(5);

/// Timeout for the driver to return the usage of one task. Then the task is left out.
const TASK_TIMEOUT: Duration = Duration::from_secs(3);

/// Upper bound on tasks that are measured at once.
const CONCURRENT_TASKS_MAX: usize = 16;

/// `GET /shoal/stats`: answers for all nodes, or for this node alone if another node asks.
pub(crate) async fn list(
    State(api): State<Api>,
    peer: Option<Extension<FromPeer>>,
) -> Result<Json<Vec<NodeUsage>>, ApiError> {
    usage_by_node(&api, peer.is_some()).await.map(Json)
}

/// Returns the usage of the tasks of all nodes, or of this node alone.
pub(crate) async fn usage_by_node(api: &Api, local_only: bool) -> Result<Vec<NodeUsage>, ApiError> {
    let nodes = target_nodes(api, local_only).await?;
    let found = stream::iter(nodes).map(async |(node, is_me)| {
        let response = async {
            if is_me {
                let tasks = local_task_usage(api, node.id).await?;
                return Ok(NodeUsage {
                    tasks,
                    ..NodeUsage::default()
                });
            }
            query_node::<NodeUsage>(api, &node, "/shoal/stats").await
        };
        let timed_out = |_| Err(ApiError::unavailable("timed out waiting for a response"));
        let usage = timeout(NODE_TIMEOUT, response)
            .await
            .unwrap_or_else(timed_out);
        let usage = usage.unwrap_or_else(|error| NodeUsage {
            error: error.message,
            ..NodeUsage::default()
        });
        NodeUsage {
            id: node.id.to_string(),
            hostname: hostname(&node),
            ..usage
        }
    });
    Ok(found.buffered(CONCURRENT_NODES_MAX).collect().await)
}

/// Returns the usage of the running tasks of this node, sorted by service and slot.
pub(crate) async fn local_task_usage(api: &Api, me: NodeId) -> Result<Vec<TaskUsage>, ApiError> {
    let tasks = TaskSelector::Filtered {
        services: Vec::new(),
        nodes: vec![me.to_string()],
    };
    let mut snapshot = api
        .backend
        .snapshot(SnapshotQuery {
            tasks,
            ..SnapshotQuery::default()
        })
        .await?;
    let tasks = std::mem::take(&mut snapshot.tasks)
        .into_iter()
        .filter(|task| task.state() == TaskState::Running);
    let snapshot = &snapshot;
    let queries = tasks.map(|task| async move {
        let stats = timeout(TASK_TIMEOUT, api.backend.stats(task.task.id)).await;
        match stats {
            Ok(Ok(stats)) => usage(snapshot, &task, &stats),
            // The task has ended meanwhile, or its engine is too busy.
            Ok(Err(_)) | Err(_) => None,
        }
    });
    Ok(stream::iter(queries)
        .buffered(CONCURRENT_TASKS_MAX)
        .filter_map(std::future::ready)
        .collect()
        .await)
}

/// Selects from a container's statistics what is reported for a task; `None` if they were not measured or the service
/// is gone.
fn usage(snapshot: &Snapshot, task: &TaskView, stats: &ContainerStats) -> Option<TaskUsage> {
    let traffic = |direction: fn(&InterfaceStats) -> u64| {
        stats
            .networks
            .as_ref()
            .map(|interfaces| interfaces.values().map(direction).sum())
    };
    Some(TaskUsage {
        id: task.task.id.to_string(),
        service: snapshot
            .services
            .iter()
            .find(|service| service.id == task.service)?
            .spec
            .name
            .clone(),
        name: snapshot.task_name(task),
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
