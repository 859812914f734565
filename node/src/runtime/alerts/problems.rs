//! Gathers the problems that `shoal status` shows, on this node and on the others.

use std::collections::BTreeMap;
use std::time::Duration;

use axum::body::{Body, to_bytes};
use futures::future::join_all;
use hyper::Request;
use hyper::header::HOST;
use shoal_api::snapshot::NodeState;
use shoal_api::snapshot::status::QUORUM;
use shoal_api::{ProxyBackend, SnapshotBackend, SnapshotQuery, SystemBackend};
use shoal_control::core::Control;
use shoal_control::scheduling::releases;
use shoal_control::status::alerts::{LocalProblems, crash_loops, naming_node};
use shoal_control::status::findings::{LOCAL, Problem};
use shoal_control::storage::volumes::health::recent_promotions;
use shoal_protocol::status::UnderReplicatedService;
use shoal_protocol::value::Alerts;
use shoal_protocol::{NodeId, Now};

use crate::runtime::backend::NodeBackend;
use crate::runtime::command::LoopHandle;

/// Limits on the response of another node. A node that exceeds them is asked again on its next turn.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);
const RESPONSE_BYTES_MAX: usize = 256 * 1024;

/// How long the states of two nodes must differ to count as a problem. They differ briefly after each change.
const DIVERGENCE_MIN: Duration = Duration::from_secs(30);

/// Returns all problems; `None` if this node has left its cluster or lost the quorum.
pub(super) async fn of_cluster(
    event_loop: &LoopHandle,
    backend: &NodeBackend,
    local: &mut LocalProblems,
    alerts: &Alerts,
) -> Option<Vec<Problem>> {
    let status = backend.status().await.ok().filter(|status| status.quorum)?;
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

    let query = SnapshotQuery {
        under_replicated_at: Some(backend.now()),
        ..SnapshotQuery::default()
    };
    let under_replicated = backend.snapshot(query).await.ok()?.under_replicated;
    problems.extend(under_replicated.iter().map(of_service));

    let history = event_loop.read_control(|control, now| Some(of_history(control?, now)));
    problems.extend(history.await.ok()??);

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
    Some(problems)
}

/// Returns the problem of a lost quorum. It names this node, which may be the one that is cut off.
pub(super) async fn of_quorum(backend: &NodeBackend) -> Vec<Problem> {
    let problems = backend
        .status()
        .await
        .map(|status| status.problems)
        .unwrap_or_default();
    let hostname = backend.node_status().hostname;

    let lost = problems.into_iter().filter(|problem| problem.key == QUORUM);
    lost.map(|Problem { key, message }| Problem {
        key,
        message: format!("on {hostname}: {message}"),
    })
    .collect()
}

fn of_service(
    UnderReplicatedService {
        id,
        name,
        running,
        desired,
        reason,
    }: &UnderReplicatedService,
) -> Problem {
    Problem {
        key: format!("service/{id}"),
        message: format!("service {name} runs {running} of {desired} tasks: {reason}"),
    }
}

/// Returns the problems that a single snapshot of the cluster may miss.
fn of_history(control: &Control, now: Now) -> Vec<Problem> {
    let mut problems: Vec<Problem> = crash_loops(control.store(), now.wall).collect();
    problems.extend(recent_promotions(control.store(), now.wall));
    problems.extend(releases::recent_failures(control.store(), now.wall));

    if control.diverged_for(now.time) >= DIVERGENCE_MIN {
        problems.push(Problem {
            key: "replication".to_owned(),
            message: "the nodes are not in sync; 'shoal status' shows whose digest differs"
                .to_owned(),
        });
    }
    problems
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
