//! Derives the health report of the cluster, with its warnings, for `shoal status`. Pure.

use std::net::SocketAddr;
use std::time::Duration;

use shoal_control::membership::renewal::Validity;
use shoal_control::status::findings::{Findings, Problem, keys_of_node, one_line};
use shoal_protocol::peer::lease::{LeaseId, VoterSet};
use shoal_protocol::status::{LeaseReport, LinkReport, NodeReport, StatusReport};
use shoal_protocol::value::{NodeStatus, UnfitnessKind};
use shoal_protocol::{ClusterId, Level, NodeId, WallTime};

use super::NodeState;
use crate::render::{INCOMPATIBLE, string_or_empty};

/// The facts from which a node judges the health of its cluster.
#[derive(Debug, Clone)]
pub struct StatusFacts {
    /// The cluster's identifier; `None` until it is known.
    pub cluster: Option<ClusterId>,
    /// The ID of this node.
    pub me: NodeId,
    /// True if a majority of the voters responds.
    pub quorum: bool,
    /// The managers whose grants count for leases.
    pub voters: VoterSet,
    /// All leases, held or not.
    pub leases: Vec<LeaseFacts>,
    /// All members of the cluster.
    pub nodes: Vec<NodeFacts>,
    /// The cluster's level: what all members can read.
    pub level: Level,
    /// Number of records that this node cannot read.
    pub quarantined: usize,
    /// Current failures of this node.
    pub failures: Vec<Problem>,
    /// Features that this node's setup lacks, as texts for users.
    pub notes: Vec<String>,
    /// The expiry of this node's certificate, and the lifetime of new ones.
    pub certificate: Validity,
    /// The current time, to compare with the certificate's expiry.
    pub now: WallTime,
}

/// How long before its expiry a certificate causes a warning. For a short-lived one, a twelfth of its lifetime is used
/// instead. By then it should have been renewed long ago.
const CERTIFICATE_WARNING: Duration = Duration::from_hours(7 * 24);

/// The state of a lease, as far as this node knows it.
#[derive(Debug, Clone, Copy)]
pub struct LeaseFacts {
    /// Identifies the lease among the cluster's leases.
    pub lease: LeaseId,
    /// The holder and its epoch; `None` if this node knows of no holder.
    pub holder: Option<(NodeId, u64)>,
    /// Time until the lease expires; `None` unless this node holds it.
    pub expires_in: Option<Duration>,
}

/// The state of a member of the cluster, as far as this node knows it.
#[derive(Debug, Clone)]
pub struct NodeFacts {
    /// Identifies the node in the cluster.
    pub id: NodeId,
    /// The node's state in this node's membership view.
    pub state: NodeState,
    /// The node's own status; `None` until it has arrived.
    pub status: Option<NodeStatus>,
    /// The last digest of its replicated state that the node reported.
    pub digest: Option<u128>,
    /// This node's link to the node; `None` if there is none, as for this node itself.
    pub link: Option<LinkFacts>,
}

/// The connection between this node and another one.
#[derive(Debug, Clone, Copy)]
pub struct LinkFacts {
    /// Address at the other end.
    pub address: SocketAddr,
    /// Round-trip time of the last ping; `None` until one has completed.
    pub round_trip: Option<Duration>,
    /// Grace period for which the node may be unresponsive before failed probes mark it as down.
    pub failure_timeout: Duration,
}

impl StatusFacts {
    /// Derives the report, with its warnings, from the facts. It has no services yet.
    pub fn report(&self) -> StatusReport {
        let mut notes = self.notes.clone();
        notes.extend(unfinished_upgrade(self));

        let report = StatusReport {
            cluster: string_or_empty(self.cluster),
            node: self.me.to_string(),
            quorum: self.quorum,
            voters: self.voters.members.iter().map(NodeId::to_string).collect(),
            losses_tolerated: losses_tolerated(self),
            leases: self.leases.iter().map(lease).collect(),
            nodes: self.nodes.iter().map(node).collect(),
            agree: digests_agree(self),
            warnings: Vec::new(),
            problems: Vec::new(),
            notes,
            services: Vec::new(),
            routes: Vec::new(),
            standbys: Vec::new(),
            releases: Vec::new(),
            quarantined: self.quarantined as u64,
        };
        with_findings(report, check(self))
    }
}

/// Adds the results of further checks to a report.
#[must_use]
pub fn with_findings(mut report: StatusReport, findings: Findings) -> StatusReport {
    for problem in findings.problems {
        report.warnings.push(problem.message.clone());
        report.problems.push(problem);
    }
    report.notes.extend(findings.notes);
    report
}

/// Returns true if the ready nodes have the same replicated state. That of the other nodes is unknown.
fn digests_agree(facts: &StatusFacts) -> bool {
    let mut digests = facts
        .nodes
        .iter()
        .filter(|node| node.state == NodeState::Ready)
        .filter_map(|node| node.digest);
    let first = digests.next();
    digests.all(|digest| Some(digest) == first)
}

fn lease(facts: &LeaseFacts) -> LeaseReport {
    LeaseReport {
        lease: facts.lease.to_string(),
        holder: string_or_empty(facts.holder.map(|(node, _)| node)),
        epoch: facts.holder.map_or(0, |(_, epoch)| epoch),
        expires_in_ms: facts.expires_in.map_or(0, |left| {
            u64::try_from(left.as_millis()).unwrap_or(u64::MAX)
        }),
    }
}

fn node(facts: &NodeFacts) -> NodeReport {
    NodeReport {
        id: facts.id.to_string(),
        hostname: hostname(facts),
        state: facts.state.name().to_owned(),
        digest: facts
            .digest
            .map(|digest| format!("{digest:032x}"))
            .unwrap_or_default(),
        link: facts.link.map(|link| LinkReport {
            address: link.address.to_string(),
            round_trip_ms: link
                .round_trip
                .map(|round_trip| round_trip.as_micros() as f64 / 1000.0),
            patience_ms: Some(u64::try_from(link.failure_timeout.as_millis()).unwrap_or(u64::MAX)),
        }),
        disk: None,
    }
}

fn hostname(facts: &NodeFacts) -> String {
    string_or_empty(facts.status.as_ref().map(|status| &status.hostname))
}

/// Returns the node's host name or, if that is unknown, its ID.
fn name(facts: &NodeFacts) -> String {
    match hostname(facts) {
        name if name.is_empty() => facts.id.to_string(),
        name => name,
    }
}

/// Returns the names of the voters that do not respond, or whose disks have failed.
fn unreachable_voters(facts: &StatusFacts) -> Vec<String> {
    let mut names = Vec::new();
    for voter in &facts.voters.members {
        match facts.nodes.iter().find(|node| node.id == *voter) {
            Some(node) if can_vote(node) => {}
            Some(node) => names.push(name(node)),
            None => names.push(voter.to_string()),
        }
    }
    names
}

/// Returns how many of the responding voters may fail before writes are refused.
fn losses_tolerated(facts: &StatusFacts) -> u64 {
    let responding = facts.voters.members.len() - unreachable_voters(facts).len();
    responding.saturating_sub(new_voters(facts).len() + facts.voters.majority()) as u64
}

/// Returns the names of the responding voters that have not caught up with the previous voters yet.
fn new_voters(facts: &StatusFacts) -> Vec<String> {
    let mut names = Vec::new();
    for node in &facts.nodes {
        let has_caught_up = node
            .status
            .as_ref()
            .is_some_and(|status| status.votes >= facts.voters.version);
        if node.state == NodeState::Ready && facts.voters.contains(node.id) && !has_caught_up {
            names.push(name(node));
        }
    }
    names
}

/// Returns a reminder if all nodes were upgraded but the cluster is still at an earlier level.
fn unfinished_upgrade(facts: &StatusFacts) -> Option<String> {
    let (old, new) = (facts.level, Level::CURRENT);
    if old >= new
        || facts
            .nodes
            .iter()
            .any(|node| is_behind(node.status.as_ref()))
    {
        return None;
    }
    Some(format!(
        "all nodes run {new}; run 'shoal upgrade finish' to enable the new features, after which no node can be \
         downgraded to {old}"
    ))
}

fn certificate_warning(facts: &StatusFacts) -> Option<String> {
    let Validity { expires, lifetime } = facts.certificate;
    let now = facts.now;
    let soon = CERTIFICATE_WARNING.min(lifetime / 12);

    if expires <= now {
        Some(format!(
            "this node's certificate expired at {expires} and no manager has renewed it; check the clocks; if none \
             of this node's former managers is left, start it with 'shoald --join ADDRESS --token TOKEN'"
        ))
    } else if Duration::from_nanos(expires.0 - now.0) < soon {
        Some(format!(
            "this node's certificate expires at {expires} and no manager has renewed it"
        ))
    } else {
        None
    }
}

/// Describes a node that is not ready. If a ready one has its name, only the ID tells them apart.
fn absence_warning(facts: &StatusFacts, node: &NodeFacts) -> String {
    let own_name = name(node);
    let warning = format!("node {own_name} is {}", node.state.name());
    let has_successor = facts
        .nodes
        .iter()
        .any(|other| other.state == NodeState::Ready && name(other) == own_name);
    if node.state != NodeState::Down || !has_successor {
        return warning;
    }

    format!(
        "{warning}, and another node has its name; if the machine was reinstalled, run 'shoal node rm {}'",
        node.id
    )
}

/// Describes a live node that reports that it cannot work.
fn unfit_warning(node: &NodeFacts) -> Option<String> {
    let unfitness = node.status.as_ref()?.unfitness.as_ref()?;
    if node.state == NodeState::Down {
        return None;
    }

    let remedy = match unfitness.kind {
        UnfitnessKind::DiskFailed => "; repair the disk, or remove the node",
        UnfitnessKind::DiskFull => "; free disk space there, for example with 'shoal image prune'",
        UnfitnessKind::Runtime | UnfitnessKind::ShuttingDown => "",
    };
    let cause = one_line(&unfitness.detail);
    Some(format!(
        "node {} is unfit for tasks: {cause}{remedy}",
        name(node)
    ))
}

/// Returns whether a node responds, and has a disk on which it can store its votes.
fn can_vote(node: &NodeFacts) -> bool {
    let unfitness = node
        .status
        .as_ref()
        .and_then(|status| status.unfitness.as_ref());
    node.state == NodeState::Ready && !unfitness.is_some_and(|unfitness| unfitness.blocks_store)
}

fn check(facts: &StatusFacts) -> Findings {
    let mut findings = Findings::default();
    if !facts.quorum {
        findings.problem(Problem::QUORUM, quorum_warning(facts));
    }

    let new = new_voters(facts);
    if !new.is_empty() {
        findings.problem(
            "voters",
            format!(
                "new voters have not caught up yet: {}; keep all other voters running until they have",
                new.join(", ")
            ),
        );
    }

    let unheld: Vec<String> = facts
        .leases
        .iter()
        .filter(|lease| lease.holder.is_none())
        .map(|lease| lease.lease.to_string())
        .collect();
    if !unheld.is_empty() && facts.quorum {
        let problem = Problem::new(
            "leases",
            format!("leases without a holder: {}", unheld.join(", ")),
        );
        let voters = facts.voters.members.iter().copied();
        findings
            .problems
            .push(problem.caused_by(voters.flat_map(keys_of_node)));
    }

    for node in &facts.nodes {
        check_node(facts, node, &mut findings);
    }

    if facts.quarantined > 0 {
        findings.problem(
            "records",
            format!(
                "{} records cannot be read by this version",
                facts.quarantined
            ),
        );
    }
    findings.problems.extend(facts.failures.iter().cloned());
    findings.local("certificate", certificate_warning(facts));
    findings
}

fn quorum_warning(facts: &StatusFacts) -> String {
    let missing = match facts.voters.members.len() {
        1 => "the only voter".to_owned(),
        voters => format!("a majority of the {voters} voters"),
    };
    let unreachable = unreachable_voters(facts);
    let names = if unreachable.is_empty() {
        String::new()
    } else {
        format!(" ({})", unreachable.join(", "))
    };

    // Voters of another version are not lost: they have writes that this node lacks.
    let has_incompatible_voter = facts
        .nodes
        .iter()
        .any(|node| node.state == NodeState::Incompatible && facts.voters.contains(node.id));
    let remedy = if has_incompatible_voter {
        ""
    } else {
        "; if they are permanently lost, run 'shoal recover' on a remaining manager"
    };

    format!(
        "no quorum: {missing} is not responding{names}; reads work and tasks keep running, but writes are \
         refused{remedy}"
    )
}

fn check_node(facts: &StatusFacts, node: &NodeFacts, findings: &mut Findings) {
    let name = name(node);
    let [absent, unfit] = keys_of_node(node.id);
    if node.state != NodeState::Ready {
        let warning = if node.state == NodeState::Incompatible {
            format!("{name} {INCOMPATIBLE}")
        } else {
            absence_warning(facts, node)
        };
        // The voters that are missing are listed with the quorum that they have cost.
        let quorum = facts
            .voters
            .contains(node.id)
            .then(|| Problem::QUORUM.to_owned());
        findings
            .problems
            .push(Problem::new(&absent, warning).caused_by(quorum));
    }

    if let Some(warning) = unfit_warning(node) {
        findings
            .problems
            .push(Problem::new(unfit, warning).caused_by([absent]));
    }
    for (port, error) in node.status.iter().flat_map(|status| &status.port_errors) {
        findings.problem(
            format!("port/{}/{port}", node.id),
            format!("node {name} cannot publish port {port}: {error}"),
        );
    }
}

/// Returns true if a node with this status runs an older version than this one, or one that is not known.
pub(crate) fn is_behind(status: Option<&NodeStatus>) -> bool {
    status
        .and_then(|status| Level::from_version(&status.version))
        .is_none_or(|level| level < Level::CURRENT)
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: u64 = 86_400 * 1_000_000_000;

    fn facts() -> StatusFacts {
        let node = |id: u128, state, digest| NodeFacts {
            id: NodeId(id),
            state,
            status: Some(NodeStatus {
                hostname: format!("n{id}"),
                votes: 1,
                ..NodeStatus::default()
            }),
            digest,
            link: None,
        };
        StatusFacts {
            cluster: Some(ClusterId(9)),
            me: NodeId(1),
            quorum: true,
            voters: VoterSet::first(NodeId(1)),
            leases: vec![LeaseFacts {
                lease: LeaseId::CATALOG,
                holder: Some((NodeId(1), 4)),
                expires_in: Some(Duration::from_millis(2500)),
            }],
            nodes: vec![
                node(1, NodeState::Ready, Some(5)),
                node(2, NodeState::Ready, Some(5)),
            ],
            level: Level::CURRENT,
            quarantined: 0,
            failures: Vec::new(),
            notes: Vec::new(),
            certificate: Validity {
                expires: WallTime(90 * DAY),
                lifetime: Duration::from_nanos(90 * DAY),
            },
            now: WallTime(0),
        }
    }

    #[test]
    fn a_healthy_cluster_has_no_warnings() {
        let mut facts = facts();
        let link = LinkFacts {
            address: "192.0.2.2:2377".parse().unwrap(),
            round_trip: Some(Duration::from_micros(432)),
            failure_timeout: Duration::from_secs(15),
        };
        facts.nodes[1].link = Some(link);
        let report = facts.report();
        assert!(
            report.agree && report.quorum && report.warnings.is_empty(),
            "{report:?}"
        );
        let json = serde_json::to_value(&report).unwrap();
        let keys: Vec<&String> = json.as_object().unwrap().keys().collect();
        let names =
            "Agree Cluster Leases LossesTolerated Node Nodes Notes Quorum Services Voters Warnings";
        assert_eq!(keys, names.split(' ').collect::<Vec<_>>());
        assert_eq!(json["Leases"][0]["ExpiresInMs"], 2500);
        assert_eq!(json["Leases"][0]["Lease"], "catalog");
        assert_eq!(json["Nodes"][0]["State"], "ready");
        assert!(json["Nodes"][0]["Link"].is_null());
        assert_eq!(
            json["Nodes"][1]["Link"],
            serde_json::json!({"Address": "192.0.2.2:2377", "RoundTripMs": 0.432, "PatienceMs": 15_000})
        );
    }

    #[test]
    fn faults_of_the_cluster_become_warnings() {
        let mut facts = facts();
        facts.nodes[1].digest = Some(6);
        assert!(!facts.report().agree);
        facts.nodes[1].state = NodeState::Down;
        facts.leases[0].holder = None;
        facts.quarantined = 1;
        let report = facts.report();
        assert!(report.agree, "a node that is gone is not asked");
        let want = [
            "leases without a holder: catalog",
            "node n2 is down",
            "1 records cannot be read by this version",
        ];
        assert_eq!(report.warnings, want);
        facts.quorum = false;
        facts.voters.members = vec![NodeId(1), NodeId(2)];
        let report = facts.report();
        assert!(
            report.warnings[0]
                .starts_with("no quorum: a majority of the 2 voters is not responding (n2); ")
        );
    }

    #[test]
    fn nodes_of_another_version_are_named_and_no_recovery_is_suggested() {
        let mut facts = facts();
        facts.voters.members = vec![NodeId(1), NodeId(2)];
        (facts.quorum, facts.nodes[1].state) = (false, NodeState::Incompatible);
        let warnings = facts.report().warnings;
        assert_eq!(warnings.len(), 2, "{warnings:?}");
        assert!(
            warnings[0]
                .ends_with("(n2); reads work and tasks keep running, but writes are refused"),
            "{warnings:?}"
        );
        assert_eq!(
            warnings[1],
            "n2 runs a version that this one cannot talk to: upgrade it"
        );
    }

    #[test]
    fn an_upgrade_that_can_be_finished_is_a_note() {
        let mut facts = facts();
        facts.level = Level::OLDEST;
        for (versions, want) in [
            (["0.8.0", "0.7.0"], 0),
            (["0.8.0", ""], 0),
            (["0.8.0", "0.8.1"], 1),
        ] {
            for (node, version) in facts.nodes.iter_mut().zip(versions) {
                node.status.as_mut().unwrap().version = version.to_owned();
            }
            let report = facts.report();
            assert_eq!(
                (report.notes.len(), report.warnings.len()),
                (want, 0),
                "{versions:?}: {report:?}"
            );
        }
    }

    #[test]
    fn voters_that_have_not_caught_up_are_named() {
        let mut facts = facts();
        facts.voters = facts.voters.successor([NodeId(1), NodeId(2), NodeId(3)]);
        facts.nodes[0].status.as_mut().unwrap().votes = 2;
        let want = [
            "new voters have not caught up yet: n2; keep all other voters running until they have",
        ];
        assert_eq!(facts.report().warnings, want);
        facts.nodes[1].status.as_mut().unwrap().votes = 2;
        assert!(facts.report().warnings.is_empty());
    }

    #[test]
    fn faults_of_this_node_become_warnings() {
        let mut facts = facts();
        let full = "this node's disk refuses writes: full";
        facts.failures = vec![Problem::new("local/disk", full)];
        facts.nodes[1]
            .status
            .as_mut()
            .unwrap()
            .port_errors
            .insert(80, "address in use".to_owned());
        facts.nodes[1].state = NodeState::Suspect;
        let want = [
            "node n2 is suspect",
            "node n2 cannot publish port 80: address in use",
            full,
        ];
        assert_eq!(facts.report().warnings, want);
        for (days, want) in [
            (82, None),
            (84, Some("no manager has renewed it")),
            (90, Some("--join ADDRESS --token")),
        ] {
            facts.now = WallTime(days * DAY);
            let warnings = facts.report().warnings;
            let found = warnings
                .iter()
                .find(|warning| warning.contains("certificate"));
            assert_eq!(found.is_some(), want.is_some(), "{days}: {warnings:?}");
            assert!(
                found.is_none_or(|found| found.contains(want.unwrap())),
                "{days}: {found:?}"
            );
        }
        // Certificates with a life of one hour are renewed in its last third.
        facts.certificate.lifetime = Duration::from_hours(1);
        for (minutes, want) in [(10, false), (4, true)] {
            facts.now = WallTime(90 * DAY - minutes * 60_000_000_000);
            let warnings = facts.report().warnings;
            assert_eq!(
                warnings
                    .iter()
                    .any(|warning| warning.contains("no manager has renewed it")),
                want,
                "{warnings:?}"
            );
        }
    }
}
