//! Builds the report of `shoal status` from the state of the decisions.

use std::collections::BTreeMap;
use std::time::Duration;

use shoal_api::snapshot::status::{LeaseFacts, LinkFacts, NodeFacts, StatusFacts, with_findings};
use shoal_control::core::Control;
use shoal_control::core::volumes::with_facts;
use shoal_control::membership::renewal::Validity;
use shoal_control::network::http;
use shoal_control::network::overlay::paths;
use shoal_control::scheduling::releases;
use shoal_control::status::findings::Findings;
use shoal_control::storage::volumes::health;
use shoal_protocol::peer::lease::LeaseId;
use shoal_protocol::settings::CERTIFICATE_DEFAULT;
use shoal_protocol::status::StatusReport;
use shoal_protocol::{NodeId, Now, WallTime};

use crate::runtime::node_state::{live_holder, node_state};
use crate::transport::PeerInfo;

/// How long the states of two nodes must differ to count as a problem. They differ briefly after each change.
const DIVERGENCE_MIN: Duration = Duration::from_secs(30);

pub(super) fn link_facts(
    control: &Control,
    peers: Vec<PeerInfo>,
    now: Now,
) -> BTreeMap<NodeId, LinkFacts> {
    peers
        .into_iter()
        .map(|peer| {
            let facts = LinkFacts {
                address: peer.remote,
                round_trip: peer.round_trip,
                failure_timeout: control.nodes().failure_timeout(peer.node, now.time),
            };
            (peer.node, facts)
        })
        .collect()
}

/// Returns the status of the nodes, the leases and this node's certificate.
pub(super) fn base_report(
    control: &Control,
    links: &BTreeMap<NodeId, LinkFacts>,
    Findings { problems, notes }: Findings,
    expires: WallTime,
    now: Now,
) -> StatusReport {
    let store = control.store();
    let lifetime = store.cluster().map_or(CERTIFICATE_DEFAULT, |cluster| {
        cluster.settings.certificate()
    });

    let leases = LeaseId::all().map(|lease| LeaseFacts {
        lease,
        holder: live_holder(control, lease),
        expires_in: control.leases().expires_in(lease, now.time),
    });
    let nodes = store.nodes().map(|(id, _, _)| NodeFacts {
        id,
        state: node_state(control, id),
        status: store.node_status(id).cloned(),
        digest: control.digest_of(id),
        link: links.get(&id).copied(),
    });
    let mut failures = control.findings().problems;
    failures.extend(problems);

    let facts = StatusFacts {
        cluster: store.cluster().map(|cluster| cluster.id),
        me: control.me(),
        quorum: control.has_quorum(now.time),
        voters: control.leases().voters().clone(),
        leases: leases.collect(),
        nodes: nodes.collect(),
        level: store.level(),
        quarantined: store.quarantined().len(),
        failures,
        notes,
        certificate: Validity { expires, lifetime },
        now: now.wall,
    };
    facts.report()
}

/// Completes a report with `findings` and the checks of services, keys, overlay paths, routes, standbys and releases.
pub(super) fn with_cluster_checks(
    control: &Control,
    mut report: StatusReport,
    mut findings: Findings,
    now: Now,
) -> StatusReport {
    let store = control.store();
    let nodes = control.nodes();

    control.check_services(now, &mut findings);
    if let Some(message) = control.overdue_rotation(now.time) {
        findings.problem("key-rotation", message);
    }
    if control.diverged_for(now.time) >= DIVERGENCE_MIN {
        let message =
            "the nodes are not in sync; 'shoal status --verbose' shows whose digest differs";
        findings.problem("replication", message);
    }
    paths::notes::check(store, |node| nodes.reachability(node), &mut findings);

    report.routes = http::status::check(
        store,
        |node| nodes.reachability(node),
        control.cluster_time(now),
        &mut findings,
    );
    report.standbys = with_facts(store, nodes, now.time, |facts| {
        health::check(facts, now.wall, &mut findings)
    });
    report.releases = releases::notable(store, report.quorum, now.wall);
    with_findings(report, findings)
}
