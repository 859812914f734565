//! Gathers the problems that `shoal status` shows, on this node and on the others.

use std::collections::BTreeMap;
use std::time::Duration;

use axum::body::{Body, to_bytes};
use futures::future::join_all;
use hyper::Request;
use hyper::header::HOST;
use shoal_api::snapshot::NodeState;
use shoal_api::{ProxyBackend, SnapshotBackend, SystemBackend, ungrouped_status};
use shoal_control::core::Control;
use shoal_control::scheduling::releases;
use shoal_control::status::alerts::{LocalProblems, naming_node};
use shoal_control::status::findings::{LOCAL, Problem};
use shoal_control::status::problems::by_cause;
use shoal_control::storage::volumes::health::recent_promotions;
use shoal_protocol::value::Alerts;
use shoal_protocol::{NodeId, Now};

use crate::runtime::backend::NodeBackend;
use crate::runtime::command::LoopHandle;

/// Limits on the response of another node. A node that exceeds them is asked again on its next turn.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);
const RESPONSE_BYTES_MAX: usize = 256 * 1024;

/// Returns all problems; `None` if this node has left its cluster or lost the quorum.
pub(super) async fn of_cluster(
    event_loop: &LoopHandle,
    backend: &NodeBackend,
    local: &mut LocalProblems,
    alerts: &Alerts,
) -> Option<Vec<Problem>> {
    let status = ungrouped_status(backend)
        .await
        .ok()
        .filter(|status| status.quorum)?;
    let me: NodeId = status.node.parse().ok()?;
    let hostnames: BTreeMap<NodeId, &str> = status
        .nodes
        .iter()
        .filter_map(|node| Some((node.id.parse::<NodeId>().ok()?, node.hostname.as_str())))
        .collect();
    let hostname = hostnames.get(&me)?;

    // Problems that only this node knows of are added below, together with those of the other nodes.
    let shared = status
        .problems
        .iter()
        .filter(|problem| !problem.key.starts_with(LOCAL));
    let mut problems: Vec<Problem> = shared
        .map(|problem| naming_node(problem, hostname))
        .collect();

    let events = event_loop.read_control(|control, now| Some(events(control?, now)));
    problems.extend(events.await.ok()??);

    let others = status
        .nodes
        .iter()
        .filter(|node| node.state == NodeState::Ready.name() && node.id != status.node)
        .filter_map(|node| node.id.parse::<NodeId>().ok());
    let asked = local.next_round(&others.collect());
    let queries: Vec<_> = asked
        .into_iter()
        .map(|node| of_node(backend, node))
        .collect();
    for (node, reported) in join_all(queries).await.into_iter().flatten() {
        local.record(node, hostnames.get(&node)?, &reported);
    }

    local.record(me, hostname, &status.problems);
    problems.extend(local.all(alerts, |node| hostnames.contains_key(&node)));
    Some(by_cause(problems))
}

/// Returns the problem of a lost quorum. It names this node, which may be the one that is cut off.
pub(super) async fn of_quorum(backend: &NodeBackend) -> Vec<Problem> {
    let problems = backend
        .status()
        .await
        .map(|status| status.problems)
        .unwrap_or_default();
    let hostname = backend.node_status().hostname;

    let lost = problems
        .into_iter()
        .filter(|problem| problem.key == Problem::QUORUM);
    lost.map(|problem| Problem::new(problem.key, format!("on {hostname}: {}", problem.message)))
        .collect()
}

fn events(control: &Control, now: Now) -> Vec<Problem> {
    let mut events = Vec::from_iter(recent_promotions(control.store(), now.wall));
    events.extend(releases::recent_failures(control.store(), now.wall));
    events
}

/// Asks another node for its problems. Returns `None` if that fails or times out.
async fn of_node(backend: &NodeBackend, node: NodeId) -> Option<(NodeId, Vec<Problem>)> {
    let request = request_problems(backend, node);
    let problems = tokio::time::timeout(RESPONSE_TIMEOUT, request)
        .await
        .ok()??;
    Some((node, problems))
}

async fn request_problems(backend: &NodeBackend, node: NodeId) -> Option<Vec<Problem>> {
    let request = Request::get("/shoal/problems")
        .header(HOST, "node")
        .body(Body::empty())
        .ok()?;
    let response = backend.forward(node, request).await.ok()?;
    let body = to_bytes(response.into_body(), RESPONSE_BYTES_MAX)
        .await
        .ok()?;
    serde_json::from_slice(&body).ok()
}
