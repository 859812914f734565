//! Notices that this node has forgotten something: its disk is an earlier copy, as a restored virtual machine has it,
//! or another daemon runs with a copy of its disk.
//!
//! Each start has a number, which is on disk before anything else happens, and in the stamps of this node's own
//! records. So nobody knows of a later start than the disk does, unless the disk is not the one of that start. A node
//! that starts again promises nothing, neither as a voter nor to users, until it has heard from a majority of the
//! voters. Its first status has the lowest stamp of the start, so that it replaces no status from a forgotten start
//! with the same number.
//!
//! Does not know what was forgotten: [`crate::lease`] has the node vote again only under voters that were chosen since.
//!
//! If a yet later start answers, another machine has this node's identity: this node does not vote, and names the
//! other.

use std::time::Duration;

use shoal_protocol::value::Value;
use shoal_protocol::{Key, Now, Time};

use super::event::PersistBatch;
use super::outbox::Promise;
use super::telemetry::Notice;
use super::{Boot, Control};
use crate::lease::{self, Recollection};

/// Time after which a voter takes the next number although it was not started again. A copy that is older than this is
/// noticed even if its original was never started again since.
const RENUMBER_EVERY: Duration = Duration::from_secs(3600);

/// What this node knows of its own past.
#[derive(Debug)]
pub(super) struct OwnPast {
    memory: Recollection,
    /// The number that is on disk, and whether another one is on its way there.
    saved: u64,
    is_saving: bool,
    /// The time at which the present number was taken.
    since: Time,
    /// True if this node heard of a later start although it had heard from a majority of the voters before.
    was_overtaken: bool,
    /// The machine of that start.
    elsewhere: String,
    /// Never doubts its memory: see [`super::Faults`].
    is_trusting: bool,
}

impl OwnPast {
    /// A node that never ran before has nothing to forget.
    pub(super) fn new(boot: &Boot, now: Time) -> Self {
        let is_trusting = boot.faults.no_doubt;
        let memory = if boot.restarted && !is_trusting { Recollection::Unproven } else { Recollection::Whole };
        Self {
            memory,
            saved: boot.incarnation,
            is_saving: false,
            since: now,
            was_overtaken: false,
            elsewhere: String::new(),
            is_trusting,
        }
    }

    /// Returns whether this node may still hear of a later start.
    pub(super) fn is_unproven(&self) -> bool {
        self.memory == Recollection::Unproven
    }

    /// Notes that the disk did not take a number.
    pub(super) fn number_refused(&mut self) {
        self.is_saving = false;
    }

    /// Returns the description for operators, if something was forgotten.
    pub(super) fn trouble(&self) -> Option<String> {
        match self.memory {
            Recollection::Whole | Recollection::Unproven => None,
            Recollection::Partial => Some(
                "this node's data directory is an earlier copy: it votes again once it has caught up with the other voters".to_owned(),
            ),
            Recollection::Shared => Some(format!(
                "another daemon runs with a copy of this node's data directory, on {}: end one of the two for good, then restart \
                 the other; until then this node does not vote",
                self.elsewhere
            )),
        }
    }
}

impl Control {
    /// Begins to vote and to send users' writes once a majority of the voters knows of no later start of this node.
    /// Returns whether it did.
    pub(super) fn prove_memory(&mut self, now: Now) -> bool {
        if !self.past.is_unproven() || !(self.votes_alone() || self.catch_up.is_synced()) {
            return false;
        }
        self.remember(Recollection::Whole, now);
        // From now on this start differs from a forgotten one with the same number.
        self.report_status();
        true
    }

    /// Looks at this node's status in the replicated state. If it is of a later start than this one, takes a higher
    /// number.
    pub(super) fn hear_of_self(&mut self, now: Now) {
        let store = self.replica.store();
        let Some(heard) = store.stamp(&Key::NodeStatus(self.me)).filter(|heard| *heard > self.own.written()) else {
            return;
        };
        let memory = match self.past.memory {
            _ if self.past.is_trusting => return,
            Recollection::Shared => return,
            // Nobody else can know what the only voter granted.
            _ if self.votes_alone() => Recollection::Whole,
            // Another machine answers the higher numbers of this one with yet higher ones.
            _ if self.past.was_overtaken => Recollection::Shared,
            Recollection::Whole | Recollection::Unproven | Recollection::Partial => Recollection::Partial,
        };
        self.past.was_overtaken |= self.catch_up.is_synced();
        if let Some(status) = store.node_status(self.me) {
            let address = status.address.map(|address| format!(" ({address})")).unwrap_or_default();
            self.past.elsewhere = format!("{}{address}", status.hostname);
        }
        self.remember(memory, now);
        self.past.trouble().into_iter().for_each(|trouble| self.outbox.notify(Notice::Trouble(trouble)));
        if memory == Recollection::Shared {
            return; // The other machine keeps the last word.
        }
        let number = heard.epoch.saturating_add(1);
        self.own.renumber(number);
        self.requests.renumber(number);
        self.report_status();
        self.tasks.report_again();
        if let Some(demand) = self.replica.store().demand(self.me).cloned() {
            self.write_own(Key::Demand(self.me), Value::Demand(demand));
        }
    }

    /// Writes the number of this start to the disk once nothing depends any more on what was forgotten: a start before
    /// that has to hear of it again. Takes the next number now and then.
    pub(super) fn keep_number(&mut self, now: Now) {
        let is_voter = self.leadership.voters().contains(self.me);
        let is_whole = self.leadership.leases().recollection() == Recollection::Whole;
        if self.past.memory == Recollection::Partial && self.catch_up.is_synced() && (is_whole || !is_voter) {
            self.past.memory = Recollection::Whole;
        }
        if self.past.memory != Recollection::Whole || self.past.is_saving {
            return;
        }
        let is_old = is_voter && now.time.since(self.past.since) >= RENUMBER_EVERY;
        let number = self.own.incarnation() + u64::from(is_old);
        if self.past.saved < number {
            (self.past.is_saving, self.past.since) = (true, now.time);
            self.outbox.persist(
                PersistBatch { incarnation: Some(number), ..PersistBatch::default() },
                Promise::Number(number),
            );
        }
    }

    /// Uses a number that is on disk.
    pub(super) fn number_saved(&mut self, number: u64) {
        (self.past.is_saving, self.past.saved) = (false, number);
        if self.own.incarnation() < number {
            self.own.renumber(number);
            self.report_status();
        }
    }

    fn remember(&mut self, memory: Recollection, now: Now) {
        self.past.memory = memory;
        self.leadership.tell_leases(lease::Event::Recollection(memory), now.time);
    }

    fn votes_alone(&self) -> bool {
        self.leadership.voters().members == [self.me]
    }
}

#[cfg(test)]
mod tests {
    use shoal_protocol::lease::VoterSet;
    use shoal_protocol::message::PeerMessage;
    use shoal_protocol::token::{Role, RoleGrant};
    use shoal_protocol::value::NodeStatus;
    use shoal_protocol::{NodeId, Stamp};

    use super::*;
    use crate::core::Event;
    use crate::core::testing::{Disk, ME, at, boot, run};
    use crate::store::Store;

    const OTHER: NodeId = NodeId(2);

    /// Returns one of three voters, started for the fifth time and connected to another one.
    fn voter() -> Control {
        let mut boot = boot(NodeStatus::default());
        (boot.restarted, boot.incarnation) = (true, 5);
        let leases = boot.leases.as_mut().unwrap();
        leases.voters = VoterSet { version: 2, members: vec![ME, OTHER, NodeId(3)], previous: vec![ME] };
        leases.ready = 2;
        let mut control = Control::new(boot, at(0));
        control.handle_event(Event::PeerUp { node: OTHER, granted: RoleGrant::first(Role::Manager) }, at(1));
        control
    }

    /// Has the other voter send a status of this node.
    fn hear(control: &mut Control, epoch: u64, seq: u64) {
        let status = NodeStatus { hostname: "copy".to_owned(), ..NodeStatus::default() };
        let stamp = Stamp { lineage: 0, epoch, seq };
        let record = Store::seal(Key::NodeStatus(ME), stamp, ME, Some(&Value::NodeStatus(status))).unwrap();
        control.handle_event(Event::Message { from: OTHER, message: PeerMessage::Delta(vec![record]) }, at(10));
    }

    fn state(control: &Control) -> (Recollection, u64, u64) {
        let said = control.store().stamp(&Key::NodeStatus(ME)).unwrap();
        (control.leadership.leases().recollection(), control.own.incarnation(), said.epoch)
    }

    #[test]
    fn a_restarted_voter_votes_once_it_knows_that_it_forgot_nothing() {
        let mut control = voter();
        assert_eq!(state(&control), (Recollection::Unproven, 5, 5));
        assert!(!control.leadership.leases().is_ready());
        hear(&mut control, 4, 99);
        assert_eq!(state(&control), (Recollection::Unproven, 5, 5), "that was an earlier start");
        control.catch_up.set_synced();
        run(&mut control, &mut Disk::default(), 20, 200);
        assert_eq!(state(&control), (Recollection::Whole, 5, 5));
        assert!(control.leadership.leases().is_ready() && control.troubles().is_empty(), "{:?}", control.troubles());
    }

    #[test]
    fn a_start_that_was_forgotten_is_noticed_even_if_it_had_the_same_number() {
        for (epoch, seq, want) in [(5, 1, 6), (5, 700, 6), (9, 1, 10)] {
            let mut control = voter();
            hear(&mut control, epoch, seq);
            assert_eq!(state(&control), (Recollection::Partial, want, want), "{epoch}.{seq}");
            hear(&mut control, epoch + 3, seq);
            assert_eq!(
                state(&control),
                (Recollection::Partial, epoch + 4, epoch + 4),
                "another node knew of a later one"
            );
            control.catch_up.set_synced();
            run(&mut control, &mut Disk::default(), 20, 200);
            assert!(!control.leadership.leases().is_ready(), "no new voters were chosen yet");
            assert!(control.troubles().join(" ").contains("earlier copy"), "{:?}", control.troubles());
        }
    }

    #[test]
    fn another_machine_with_the_same_identity_is_named() {
        let mut control = voter();
        control.catch_up.set_synced();
        run(&mut control, &mut Disk::default(), 20, 200);
        hear(&mut control, 6, 0);
        assert_eq!(state(&control), (Recollection::Partial, 7, 7), "a copy was started");
        hear(&mut control, 8, 1);
        assert_eq!(state(&control), (Recollection::Shared, 7, 8), "it answers, so it runs");
        assert!(control.troubles().join(" ").contains("on copy:"), "{:?}", control.troubles());
        hear(&mut control, 9, 1);
        assert_eq!(state(&control), (Recollection::Shared, 7, 9), "it has the last word");
    }

    #[test]
    fn a_voter_takes_the_next_number_now_and_then() {
        let mut control = crate::core::testing::alone(NodeStatus::default());
        let mut disk = Disk::default();
        run(&mut control, &mut disk, 0, 4_000);
        assert_eq!(state(&control).1, 1);
        let later = RENUMBER_EVERY.as_millis() as u64;
        run(&mut control, &mut disk, later, 300);
        assert_eq!(state(&control), (Recollection::Whole, 2, 2));
    }
}
