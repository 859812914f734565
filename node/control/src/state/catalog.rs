//! The replicated log of the catalog as one node stores it, and its takeover by a new holder.
//!
//! `docs/design/catalog.md` describes the protocol and why it is safe; the model in `catalog/tests/model.rs` explores
//! it. In short:
//!
//! - A voter stores one proposal at a time, beside its replicated state, and only if its state ends with the write that
//!   the proposal names as its predecessor.
//! - A proposal enters the replicated state once it is known to be decided: because the holder says so, or because the
//!   next proposal names it as its predecessor.
//! - A new holder queries a majority of the voters, finishes the one proposal that may have been decided, and gets a
//!   write of its own decided before it accepts requests. After that, no older proposal can be decided.
//!
//! This module does no I/O and reads no clock.

use std::collections::VecDeque;

use shoal_protocol::peer::catalog::{HistoryReport, Position, Proposal};
use shoal_protocol::peer::message::AppendError;
use shoal_protocol::record::Record;

mod takeover;
#[cfg(test)]
mod tests;

pub use takeover::{Takeover, TakeoverStep};

/// Upper bound on the decided writes that are remembered while an earlier write is missing. If there are more, the node
/// catches up by anti-entropy.
const OUT_OF_ORDER_MAX: usize = 256;

/// The position up to which this node's replicated state has every write, and the proposal that it stores as a voter.
///
/// Invariant: the pending proposal directly follows the last applied write.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Default)]
pub struct History {
    report: HistoryReport,
    /// Decided writes whose records are in the replicated state although an earlier write is missing: pairs of the
    /// predecessor's position and their own.
    out_of_order: VecDeque<(Position, Position)>,
}

impl History {
    /// Resumes from the report that is on disk.
    pub fn new(report: HistoryReport) -> Self {
        Self {
            report,
            out_of_order: VecDeque::new(),
        }
    }

    /// Returns the report, which has to be persisted and which a new holder requests.
    pub fn report(&self) -> &HistoryReport {
        &self.report
    }

    /// Returns the position of the last write up to which the replicated state is complete.
    pub fn applied(&self) -> Position {
        self.report.applied
    }

    /// Stores a proposal as a voter; the caller has checked its lease. Returns the records that the proposal shows to
    /// be decided, which have to enter the replicated state at once, and whether the proposal may be acknowledged once
    /// the report is on disk.
    pub fn append(&mut self, proposal: Proposal) -> (Vec<Record>, Result<(), AppendError>) {
        let pending = self.report.pending.as_ref();
        // A delayed proposal must not replace one with a greater ballot, which may have been decided.
        if pending.is_some_and(|pending| proposal.ballot < pending.ballot) {
            return (Vec::new(), Err(AppendError::Fenced));
        }
        // The write is already applied or stored, as a ballot identifies one proposal. The holder may have missed the
        // first acknowledgement, so it gets another.
        if self.report.applied == proposal.at
            || pending.is_some_and(|pending| pending.ballot == proposal.ballot)
        {
            return (Vec::new(), Ok(()));
        }

        // A holder names only decided writes as predecessors.
        let predecessor = self
            .report
            .pending
            .take_if(|pending| pending.at == proposal.after);
        let decided = match predecessor {
            Some(pending) => {
                self.advance(pending.at);
                pending.records
            }
            None => Vec::new(),
        };

        if self.report.applied != proposal.after {
            return (decided, Err(AppendError::Behind));
        }
        self.report.pending = Some(proposal);
        (decided, Ok(()))
    }

    /// Records a decided write whose records are in the replicated state. Returns whether the report changed.
    pub fn decided(&mut self, after: Position, at: Position) -> bool {
        if at <= self.report.applied {
            return false;
        }

        let is_next = self.report.applied == after;
        let pending = self.report.pending.as_ref();
        if is_next || pending.is_some_and(|pending| pending.at == at) {
            self.advance(at);
            return true;
        }

        if self.out_of_order.len() >= OUT_OF_ORDER_MAX {
            self.out_of_order.pop_front();
        }
        self.out_of_order.push_back((after, at));
        false
    }

    /// Records that the replicated state now contains everything that another node's state had up to `applied`.
    /// Returns whether the report changed.
    pub fn caught_up(&mut self, applied: Position) -> bool {
        let is_newer = applied > self.report.applied;
        if is_newer {
            self.advance(applied);
        }
        is_newer
    }

    /// Forgets the pending proposal, because the cluster was recovered without it.
    pub fn restart(&mut self) {
        *self = Self::new(HistoryReport {
            pending: None,
            ..self.report.clone()
        });
    }

    /// Adopts the proposal that the replaced voters may have decided.
    pub fn inherit(&mut self, candidate: Option<Proposal>) {
        self.report.pending = candidate.filter(|proposal| proposal.after == self.report.applied);
    }

    /// Applies the write at `to`, and the writes that follow it but arrived out of order.
    fn advance(&mut self, to: Position) {
        self.report.applied = to;
        while let Some(next) = self
            .out_of_order
            .iter()
            .position(|(after, _)| *after == self.report.applied)
        {
            if let Some((_, at)) = self.out_of_order.remove(next) {
                self.report.applied = at;
            }
        }

        let applied = self.report.applied;
        self.out_of_order.retain(|(_, at)| *at > applied);
        // A proposal that follows an earlier write has lost against the write that was decided in its place.
        self.report
            .pending
            .take_if(|pending| pending.after != applied);
    }
}
