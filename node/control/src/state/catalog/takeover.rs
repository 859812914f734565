//! Decides what a new holder, or a new voter, has to do after it has the reports of other voters.

use std::collections::BTreeMap;

use shoal_protocol::NodeId;
use shoal_protocol::peer::catalog::{HistoryReport, Position, Proposal};

/// The reports of voters that no longer accept proposals of an earlier epoch.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Default)]
pub struct Takeover {
    reports: BTreeMap<NodeId, HistoryReport>,
}

/// The next step of a takeover.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TakeoverStep {
    /// More reports are needed.
    NeedReports,
    /// This node has applied more writes than the caller, which has to fetch the missing records from it first.
    CatchUp(NodeId),
    /// The caller's state is complete. The proposal that follows it, if there is one, may have been decided.
    Finish(Option<Proposal>),
}

impl Takeover {
    /// Adds a voter's report. Only the first report of each node counts.
    pub fn add_report(&mut self, node: NodeId, report: HistoryReport) {
        self.reports.entry(node).or_insert(report);
    }

    /// Returns whether a node has reported.
    pub fn has_report(&self, node: NodeId) -> bool {
        self.reports.contains_key(&node)
    }

    /// Decides the next step from at least `need` reports and from this node's last applied write.
    ///
    /// A write that was decided, or still can be, is in at least one report of any majority: it is applied there, or it
    /// is pending after the newest applied write. If there are several such proposals, the one with the greatest ballot
    /// counts, as in Paxos.
    pub fn next(&self, need: usize, applied: Position) -> TakeoverStep {
        if self.reports.len() < need {
            return TakeoverStep::NeedReports;
        }

        let newest = self.reports.iter().max_by_key(|(_, report)| report.applied);
        if let Some((&node, report)) = newest
            && report.applied > applied
        {
            return TakeoverStep::CatchUp(node);
        }

        let candidate = self
            .reports
            .values()
            .filter_map(|report| report.pending.as_ref())
            .filter(|proposal| proposal.after == applied)
            .max_by_key(|proposal| proposal.ballot);
        TakeoverStep::Finish(candidate.cloned())
    }
}
