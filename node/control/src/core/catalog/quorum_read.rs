//! Quorum read: asks a majority of the voters for their positions in the catalog and their pending proposals.
//!
//! This is the first phase of Paxos, in which the voters' grants of the lease are the promises. A new holder of the
//! catalog lease needs the reports before it proposes anything, and a new voter before it stores any proposal.

use std::time::Duration;

use shoal_protocol::peer::catalog::HistoryReport;
use shoal_protocol::peer::message::PeerMessage;
use shoal_protocol::{NodeId, Time};

use crate::core::outbox::Outbox;
use crate::core::replication::replica::Replica;
use crate::core::replication::sync_sessions::SyncSessions;
use crate::state::catalog::{Takeover, TakeoverStep};

/// Time after which a node that did not report is asked again.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// A quorum read in progress.
#[derive(Debug)]
pub(crate) struct QuorumRead {
    me: NodeId,
    /// Distinguishes the reports of this read from those of earlier ones.
    number: u64,
    reports: Takeover,
    sent_at: Option<Time>,
}

impl QuorumRead {
    /// Begins a read. `number` must be unique among the reads of this node.
    pub(crate) fn new(me: NodeId, number: u64) -> Self {
        Self {
            me,
            number,
            reports: Takeover::default(),
            sent_at: None,
        }
    }

    /// Adds a report if it belongs to the read with this number.
    pub(crate) fn handle_report(&mut self, from: NodeId, number: u64, report: &HistoryReport) {
        if number == self.number {
            self.reports.add_report(from, report.clone());
        }
    }

    /// Requests the missing reports of the nodes in `from`, and returns the step that follows from the reports of
    /// `need` nodes.
    pub(crate) fn advance(
        &mut self,
        (from, need): (&[NodeId], usize),
        replica: &Replica,
        sessions: &mut SyncSessions,
        outbox: &mut Outbox,
        now: Time,
    ) -> TakeoverStep {
        if from.contains(&self.me) {
            self.reports.add_report(self.me, replica.report().clone());
        }

        let next = self.reports.next(need, replica.applied());
        let is_request_due = self
            .sent_at
            .is_none_or(|sent_at| now.since(sent_at) >= RETRY_INTERVAL);
        match next {
            TakeoverStep::NeedReports if is_request_due => {
                self.sent_at = Some(now);
                for &node in from.iter().filter(|node| !self.reports.has_report(**node)) {
                    outbox.send(node, PeerMessage::ReportRequest { round: self.number });
                }
            }
            TakeoverStep::CatchUp(node) => sessions.request(node),
            TakeoverStep::NeedReports | TakeoverStep::Finish(_) => {}
        }
        next
    }
}
