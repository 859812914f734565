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
use crate::snapshot::{NodeView, SnapshotQuery, TaskSelector, TaskView};
use crate::{Api, ApiError, Snapshot};

/// Timeout for a node to return the usage of its tasks.
const NODE_TIMEOUT: Duration = Duration::from_secs(5);

/// Timeout for the driver to return the usage of one task. A task that exceeds it is omitted.
const TASK_TIMEOUT: Duration = Duration::from_secs(3);

/// Upper bound on tasks that are measured at once.
const CONCURRENT_TASKS_MAX: usize = 16;

/// `GET /shoal/stats`: responds for all nodes, or for this node alone if the request is from another node.
pub(crate) async fn list(
    State(api): State<Api>,
    peer: Option<Extension<FromPeer>>,
) -> Result<Json<Vec<NodeUsage>>, ApiError> {
    usage_by_node(&api, peer.is_some()).await.map(Json)
}

/// Returns the usage of the tasks of all nodes, or of this node alone.
pub(crate) async fn usage_by_node(api: &Api, local_only: bool) -> Result<Vec<NodeUsage>, ApiError> {
    let nodes = target_nodes(api, local_only).await?;
    let entries = stream::iter(nodes).map(|(node, is_me)| usage_of(api, node, is_me));
    Ok(entries.buffered(CONCURRENT_NODES_MAX).collect().await)
}

/// Returns the usage of one node's tasks, or the reason why it is unknown.
async fn usage_of(api: &Api, node: NodeView, is_me: bool) -> NodeUsage {
    let response = timeout(NODE_TIMEOUT, query_usage(api, &node, is_me))
        .await
        .unwrap_or_else(|_| Err(ApiError::unavailable("timed out waiting for a response")));

    let usage = response.unwrap_or_else(|error| NodeUsage {
        error: error.message,
        ..NodeUsage::default()
    });
    NodeUsage {
        id: node.id.to_string(),
        hostname: hostname(&node),
        ..usage
    }
}

async fn query_usage(api: &Api, node: &NodeView, is_me: bool) -> Result<NodeUsage, ApiError> {
    if !is_me {
        return query_node(api, node, "/shoal/stats").await;
    }
    Ok(NodeUsage {
        tasks: local_task_usage(api, node.id).await?,
        ..NodeUsage::default()
    })
}

/// Returns the usage of the running tasks of this node, sorted by service and slot.
pub(crate) async fn local_task_usage(api: &Api, me: NodeId) -> Result<Vec<TaskUsage>, ApiError> {
    let selection = SnapshotQuery {
        tasks: TaskSelector::Filtered {
            services: Vec::new(),
            nodes: vec![me.to_string()],
        },
        ..SnapshotQuery::default()
    };
    let mut snapshot = api.backend.snapshot(selection).await?;
    let tasks = std::mem::take(&mut snapshot.tasks)
        .into_iter()
        .filter(|task| task.state() == TaskState::Running);

    let snapshot = &snapshot;
    let queries = tasks.map(|task| async move {
        let stats = timeout(TASK_TIMEOUT, api.backend.stats(task.task.id)).await;
        match stats {
            Ok(Ok(stats)) => usage(snapshot, &task, &stats),
            // The task has exited in the meantime, or its engine is too busy.
            Ok(Err(_)) | Err(_) => None,
        }
    });
    Ok(stream::iter(queries)
        .buffered(CONCURRENT_TASKS_MAX)
        .filter_map(std::future::ready)
        .collect()
        .await)
}

/// Extracts a task's usage from its container's statistics; `None` if they were not measured or the service is gone.
fn usage(snapshot: &Snapshot, task: &TaskView, stats: &ContainerStats) -> Option<TaskUsage> {
    let service = snapshot
        .services
        .iter()
        .find(|service| service.id == task.service)?;

    Some(TaskUsage {
        id: task.task.id.to_string(),
        service: service.spec.name.clone(),
        name: snapshot.task_name(task),
        container_id: stats.id.clone(),
        time_ns: WallTime::parse(&stats.read)?.0,
        processor_ns: stats.cpu_stats.cpu_usage.total_usage,
        memory_bytes: stats.memory_stats.used(),
        memory_limit_bytes: stats.memory_stats.limit,
        received_bytes: traffic(stats, |interface| interface.rx_bytes),
        sent_bytes: traffic(stats, |interface| interface.tx_bytes),
        read_bytes: stats.blkio_stats.bytes("read"),
        written_bytes: stats.blkio_stats.bytes("write"),
        processes: stats.pids_stats.current,
    })
}

/// Sums a counter over a container's network interfaces; `None` if they were not measured.
fn traffic(stats: &ContainerStats, counter: fn(&InterfaceStats) -> u64) -> Option<u64> {
    let interfaces = stats.networks.as_ref()?;
    Some(interfaces.values().map(counter).sum())
}
