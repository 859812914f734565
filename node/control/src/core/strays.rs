//! Decides whether this node goes over to a later lineage that began without it.
//!
//! `shoal recover` begins a new lineage, which everyone follows: see `replica/lineage.rs`. That is the way back if a
//! majority of the voters is lost. But it may also be typed on a manager that is only cut off, while a majority goes
//! on. Such a lineage is *stray*. Who has a part in that majority does not follow, but has the cluster go on in a
//! lineage of its own, which is later than the stray one. So the recovered side comes back in the same way as anyone
//! who was away, and no restart, clock or old disk can revive the stray lineage. To lose no write, the voters first
//! shrink to the manager that orders writes. Then it alone can begin that lineage; the others follow and vote again.
//!
//! `shoal init --restore` begins a new lineage on a machine that the cluster does not list. If all managers are lost,
//! that is the way back, and what is left of the cluster follows. But people also try their backups, and some day such
//! a machine gets a cable. Who has heard a majority of its voters lately ignores that machine, and operators are told.
//!
//! Knows by `continuity.rs` whether a majority went on.
//!
//! The cluster has a single voter for some 0.3 s. So that the majority can meet first, a node that comes back alone
//! waits up to 10 s before it follows a recovered manager.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use shoal_protocol::lease::LeaseId;
use shoal_protocol::lineage::Lineage;
use shoal_protocol::message::PeerMessage;
use shoal_protocol::record::Record;
use shoal_protocol::token::Role;
use shoal_protocol::value::{STRAYS_MAX, Value};
use shoal_protocol::write::WriteError;
use shoal_protocol::{Key, NodeId, Now, Time};

use super::recovery::Recovered;
use super::{Action, Control};

/// Time after which a new lineage is asked for again, if the shells failed to begin it.
const ASK_AGAIN_AFTER: Duration = Duration::from_secs(5);

/// The lineages that this node does not follow, at least for now.
#[derive(Debug, Default)]
pub(super) struct Strays {
    /// The connected nodes that have such a state, with its lineage.
    ignored: BTreeMap<NodeId, Lineage>,
    /// The lineages of which this node's majority had no part, until the cluster has gone on in a later one.
    proven: BTreeSet<u64>,
    /// The stray lineages that connected nodes report. A daemon that restarts learns of them in this way.
    said: BTreeMap<NodeId, BTreeSet<u64>>,
    /// True while this node may go over to another manager's lineage in a moment.
    is_undecided: bool,
    ask_again: Time,
}

/// What this node does about a later lineage.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Course {
    /// It takes that state over.
    Follow,
    /// It keeps its own state for now, as it may hear a majority soon.
    Wait,
    /// It keeps its own state, because a majority went on all the time.
    Stay,
}

impl Strays {
    /// Returns whether a message of a node counts. Those that only tell whether the node is there do in any case.
    pub(super) fn is_ignored(&self, from: NodeId, message: &PeerMessage) -> bool {
        let is_about_state = !matches!(
            message,
            PeerMessage::Ping { .. }
                | PeerMessage::Pong { .. }
                | PeerMessage::Probe { .. }
                | PeerMessage::Probed { .. }
                | PeerMessage::Farewell { .. }
        );
        is_about_state && self.ignores(from)
    }

    /// Returns whether a node has a state that this node does not follow.
    pub(super) fn ignores(&self, node: NodeId) -> bool {
        self.ignored.contains_key(&node)
    }

    /// Returns the stray lineages, for this node's status.
    pub(super) fn proven(&self) -> BTreeSet<u64> {
        self.proven.iter().rev().take(STRAYS_MAX).copied().collect()
    }

    /// Notes which lineages a node reports as stray.
    pub(super) fn heard(&mut self, node: NodeId, strays: BTreeSet<u64>) {
        self.said.insert(node, strays);
    }

    /// Returns whether this node may go over to a later lineage in a moment. Until it knows, a daemon that has just
    /// started starts no task, as that may have been replaced long ago.
    pub(super) fn is_undecided(&self) -> bool {
        self.is_undecided
    }

    /// Forgets a node that is not connected any more.
    pub(super) fn forget(&mut self, node: NodeId) {
        self.ignored.remove(&node);
        self.said.remove(&node);
    }
}

impl Control {
    /// Returns whether the records of a node belong to a lineage that this node does not follow. The record of the
    /// lineage comes first.
    pub(super) fn declines(&mut self, from: NodeId, records: &[Record], now: Now) -> bool {
        let present = self.replica.store().lineage_id();
        let is_later = |record: &&Record| record.key == Key::Lineage && record.stamp.lineage > present;
        let Some(Ok(Some(Value::Lineage(lineage)))) = records.first().filter(is_later).map(Value::open) else {
            return false;
        };
        if !self.roles().is_manager(from) {
            return false; // the record is refused anyway
        }
        let course = self.course(&lineage, now);
        if course == Course::Follow {
            return false;
        }
        tracing::warn!(node = %from, recovered = %lineage.since, by = %lineage.from, ?course, "does not follow a later lineage");
        self.strays.is_undecided |= self.is_open(&lineage, course);
        self.strays.ignored.insert(from, lineage);
        true
    }

    /// Returns whether this node may still follow a lineage. It waits for ever beside a restored backup.
    fn is_open(&self, lineage: &Lineage, course: Course) -> bool {
        course == Course::Wait && self.replica.store().node(lineage.from).is_some()
    }

    fn course(&self, lineage: &Lineage, now: Now) -> Course {
        let store = self.replica.store();
        let continuity = &self.continuity;
        let mine = store.lineage_id();
        let is_successor = lineage.is_against(mine) || lineage.has_majority_of(mine);
        // A node without a state of its own has nothing to give up.
        if store.cluster().is_none() || lineage.id <= mine || is_successor {
            return Course::Follow;
        }
        if store.node(lineage.from).is_none() || self.role() == Role::Worker {
            return if continuity.has_voters(now.time) { Course::Wait } else { Course::Follow };
        }
        if continuity.name().0 == 0 {
            return if continuity.may_last(now.time) { Course::Wait } else { Course::Follow };
        }
        // A manager that was away when the majority came together has no part in its name. Then the time of the
        // recovery decides, by that manager's own clock.
        let clock = self.clocks.time_of(lineage.from, now.wall);
        let is_younger = lineage.since <= clock && clock.since(lineage.since) < continuity.age(now.time);
        // A single voter needs nobody for a majority, so the other managers may not have said yet that they went on.
        let is_alone = self.leadership.voters().members == [self.me];
        let of_majority = self.strays.said.iter().filter(|(node, _)| continuity.has_seen(**node));
        let is_known = of_majority.flat_map(|(_, strays)| strays).any(|stray| *stray == lineage.id);
        match is_known || continuity.has_seen(lineage.from) || is_younger {
            true => Course::Stay,
            false if is_alone && continuity.is_new(now.time) => Course::Wait,
            false => Course::Follow,
        }
    }

    /// Looks again at the lineages that this node does not follow.
    pub(super) fn watch_strays(&mut self, now: Now) {
        let mine = self.replica.store().lineage_id();
        let before = self.strays.proven.clone();
        self.strays.proven.retain(|stray| *stray > mine);
        self.strays.is_undecided = false;
        for (node, lineage) in std::mem::take(&mut self.strays.ignored) {
            let course = self.course(&lineage, now);
            self.strays.is_undecided |= self.is_open(&lineage, course);
            match course {
                Course::Follow => {
                    self.repair.want(node);
                    continue;
                }
                Course::Wait => {}
                Course::Stay => drop(self.strays.proven.insert(lineage.id)),
            }
            self.strays.ignored.insert(node, lineage);
        }
        if self.continuity.name().0 == 0 {
            self.strays.proven.clear();
        }
        if self.strays.proven != before {
            self.report_status();
        }
    }

    /// Has the cluster go on in a later lineage than the stray ones, if there are any and this node orders writes.
    /// Returns whether this node has to be the only voter for that.
    pub(super) fn outlive_strays(&mut self, now: Now) -> bool {
        if self.strays.proven.is_empty() {
            return false;
        }
        if self.may_succeed(now) && self.strays.ask_again <= now.time {
            self.strays.ask_again = now.time + ASK_AGAIN_AFTER;
            self.outbox.push(Action::Succeed);
        }
        true
    }

    fn may_succeed(&self, now: Now) -> bool {
        let leases = self.leadership.leases();
        leases.voters().members == [self.me] && leases.is_ready() && self.uses(LeaseId::CATALOG, now.time).is_some()
    }

    /// Returns the state with which this node begins the lineage that [`Action::Succeed`] asks for.
    pub fn succeed(&self, now: Now, random: u64) -> Result<Recovered, WriteError> {
        if self.strays.proven.is_empty() || !self.may_succeed(now) {
            return Err(WriteError::NoQuorum("this node does not order writes alone any more".to_owned()));
        }
        self.begin_lineage(self.strays.proven.clone(), now, random)
    }

    /// Returns the messages for operators about lineages that this node does not follow.
    pub(super) fn told_of_strays(&self) -> impl Iterator<Item = String> {
        let store = self.replica.store();
        let lineages: BTreeMap<u64, &Lineage> = self.strays.ignored.values().map(|it| (it.id, it)).collect();
        lineages.into_values().filter_map(|lineage| {
            if store.node(lineage.from).is_none() {
                return Some(format!(
                    "a backup of this cluster was restored at {} on a machine that is connected now (node {}); this cluster \
                     lives and keeps its own state: stop shoald there, or run 'shoal leave --force'",
                    lineage.since, lineage.from
                ));
            }
            let name = store.hostname_or_id(lineage.from);
            self.strays.proven.contains(&lineage.id).then(|| {
                format!(
                    "the cluster was recovered from {name} at {} while a majority of the managers went on: {name} gives up what \
                     was written there as soon as it reaches the manager that orders writes",
                    lineage.since
                )
            })
        })
    }
}

#[cfg(test)]
mod tests {
    use shoal_protocol::catalog::Report;
    use shoal_protocol::message::SyncMessage;
    use shoal_protocol::spec::Availability;
    use shoal_protocol::token::{Role, RoleGrant};
    use shoal_protocol::value::NodeStatus;
    use shoal_protocol::{ClusterId, WallTime};

    use super::*;
    use crate::core::testing::{Disk, ME, alone, at, boot, run, watch};
    use crate::core::{Action, Event, recovery};
    use crate::lease::Durable;

    /// The machine on which the backup was restored.
    const OTHER: NodeId = NodeId(9);

    /// Returns the records of a cluster that was restored from a backup of the test's cluster.
    fn restored() -> Vec<Record> {
        let records = boot(NodeStatus::default()).records;
        let records = recovery::admitted(records, OTHER, Availability::Active, WallTime(5)).unwrap();
        let now = WallTime(5);
        let strays = BTreeSet::new();
        let beginning = recovery::Beginning { now, latest: now, random: 7, strays };
        recovery::recover(OTHER, records, &Durable::default(), Report::default(), &beginning).unwrap().records
    }

    /// Connects that machine, which sends its state.
    fn meet(control: &mut Control, ms: u64) {
        control.handle_event(Event::PeerUp { node: OTHER, granted: RoleGrant::first(Role::Manager) }, at(ms));
        let message = PeerMessage::Sync(SyncMessage::Records(restored()));
        control.handle_event(Event::Message { from: OTHER, message }, at(ms));
    }

    #[test]
    fn a_cluster_that_lives_keeps_its_state() {
        let mut control = alone(NodeStatus::default());
        let mut disk = Disk::default();
        run(&mut control, &mut disk, 0, 5_000);
        meet(&mut control, 5_000);
        assert_eq!((control.store().lineage_id(), control.store().nodes().count()), (0, 1));
        assert!(control.troubles()[0].contains("a backup of this cluster was restored"), "{:?}", control.troubles());
        run(&mut control, &mut disk, 5_001, 100);
        let (_, actions) = watch(&mut control, &mut disk, 5_101, 20_000);
        let talks = |action: &Action| {
            matches!(action, Action::Send { to: OTHER, message: PeerMessage::Sync(_) | PeerMessage::Lease(_), .. })
        };
        assert!(!actions.iter().any(talks), "nothing of its state concerns the other node");
        assert!(control.has_quorum(at(25_101).time) && control.leases().voters().contains(ME));
        control.handle_event(Event::PeerDown { node: OTHER }, at(25_200));
        assert!(control.troubles().is_empty());
    }

    #[test]
    fn the_rest_of_a_lost_cluster_follows() {
        // A worker that hears no manager any more.
        let mut boot = boot(NodeStatus::default());
        (boot.me, boot.leases, boot.granted) = (NodeId(2), None, RoleGrant::first(Role::Worker));
        let mut control = Control::new(boot, at(0));
        let mut disk = Disk::default();
        run(&mut control, &mut disk, 0, 1_000);
        meet(&mut control, 1_000);
        assert_eq!(control.store().lineage_id(), 0, "it may hear the others in a moment");
        run(&mut control, &mut disk, 1_001, 12_000);
        meet(&mut control, 13_100);
        assert_ne!(control.store().lineage_id(), 0);
        assert_eq!(control.store().cluster().map(|cluster| cluster.id), Some(ClusterId(1)));
    }
}
