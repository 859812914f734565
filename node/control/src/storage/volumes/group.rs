//! Consistency groups. Volumes that are connected through services with a standby are promoted together. Such groups of
//! the same stack on the same node are also copied at the same point in time, to the same standby.

use std::collections::BTreeSet;
use std::time::Duration;

use shoal_protocol::NodeId;
use shoal_protocol::spec::OnNodeLoss;
use shoal_protocol::spec::standby::StandbyPolicy;
use shoal_protocol::volume::VolumeRecord;

use super::users::{self, User};
use super::{has_copy, is_oversized};
use crate::state::store::Store;

/// Volumes with a standby, and the services that ask for it.
pub(super) struct Group<'a> {
    pub(super) volumes: BTreeSet<&'a str>,
    pub(super) services: Vec<User<'a>>,
    pub(super) policy: StandbyPolicy,
}

impl<'a> Group<'a> {
    /// Returns the groups that are promoted as a unit.
    pub(super) fn promoted_together(store: &'a Store) -> Vec<Self> {
        let mut groups: Vec<Self> = Vec::new();

        for (id, _, spec) in store.services() {
            let Some(policy) = spec.standby() else {
                continue;
            };

            let own = users::volumes_of(store, (id, spec));
            let mut group = Self {
                volumes: own.clone(),
                services: vec![(id, spec)],
                policy,
            };
            for other in groups.extract_if(.., |other| !other.volumes.is_disjoint(&own)) {
                group.absorb(other, StandbyPolicy::strictest);
            }
            groups.push(group);
        }
        groups
    }

    /// Returns the groups that are copied as a unit.
    pub(super) fn copied_together(store: &'a Store) -> Vec<Self> {
        let mut groups: Vec<Self> = Vec::new();
        for part in Self::promoted_together(store) {
            match groups.iter_mut().find(|group| group.can_join(&part, store)) {
                Some(group) => group.absorb(part, StandbyPolicy::joined),
                None => groups.push(part),
            }
        }
        groups
    }

    fn absorb(&mut self, other: Self, combine: fn(StandbyPolicy, StandbyPolicy) -> StandbyPolicy) {
        self.volumes.extend(other.volumes);
        self.services.extend(other.services);
        self.policy = combine(self.policy, other.policy);
    }

    /// Returns true if two groups can be copied in one replication cycle: they have a stack and their primary in
    /// common, and sharing a standby would not cost either of them its own.
    fn can_join(&self, other: &Self, store: &'a Store) -> bool {
        let shares_stack = self
            .stacks()
            .any(|own| other.stacks().any(|stack| stack == own));
        if !shares_stack {
            return false;
        }

        let Some(primary) = self.primary(store) else {
            return false;
        };
        if other.primary(store) != Some(primary) {
            return false;
        }

        if self.is_too_large_for(other, store) || other.is_too_large_for(self, store) {
            return false;
        }

        // A common point in time is not worth losing the second node that either group could have on its own.
        let own = self.other_places(store, primary);
        let theirs = other.other_places(store, primary);
        own == theirs || !own.is_disjoint(&theirs)
    }

    /// Returns true if the standby of `other` has no disk space for a volume of this group.
    fn is_too_large_for(&self, other: &Self, store: &'a Store) -> bool {
        let records = other.records(store);
        let mut standbys = records.iter().filter_map(|record| record.standby);
        standbys.any(|node| !self.has_space_on(store, node))
    }

    /// Returns false if a node has reported that a copy of this group does not fit on its disk.
    pub(super) fn has_space_on(&self, store: &Store, node: NodeId) -> bool {
        !self
            .volumes
            .iter()
            .any(|name| is_oversized(store, node, name))
    }

    /// Returns the volumes of which no member has a copy.
    pub(super) fn uncopied(&self, store: &Store) -> Vec<&'a str> {
        let mut names = Vec::from_iter(self.volumes.iter().copied());
        names.retain(|name| {
            !store
                .volume(name)
                .is_some_and(|record| has_copy(store, record))
        });
        names
    }

    fn stacks(&self) -> impl Iterator<Item = &str> {
        self.services.iter().filter_map(|(_, spec)| spec.stack())
    }

    /// Returns the members other than the primary that satisfy the constraints of all services.
    fn other_places(&self, store: &Store, primary: NodeId) -> BTreeSet<NodeId> {
        let mut places: BTreeSet<NodeId> = store.listed().collect();
        places.remove(&primary);
        for user in &self.services {
            places.retain(|node| users::may_run_on(store, *user, *node));
        }
        places
    }

    /// Returns the records of the volumes. A volume has none until a task has created it.
    pub(super) fn records(&self, store: &'a Store) -> Vec<&'a VolumeRecord> {
        self.volumes
            .iter()
            .filter_map(|name| store.volume(name))
            .collect()
    }

    /// Returns the primary, if all records name the same one.
    pub(super) fn primary(&self, store: &'a Store) -> Option<NodeId> {
        let records = self.records(store);
        let primary = records.first()?.primary;
        records
            .iter()
            .all(|record| record.primary == primary)
            .then_some(primary)
    }

    pub(super) fn service_names(&self) -> Vec<String> {
        self.services
            .iter()
            .map(|(_, spec)| spec.name.clone())
            .collect()
    }

    /// Returns the grace period of each service that asks for a promotion after the loss of its node.
    pub(super) fn grace_periods(&self) -> impl Iterator<Item = Duration> {
        let services = self.services.iter();
        services.filter_map(
            |(_, spec)| match OnNodeLoss::effective(&spec.labels, true) {
                OnNodeLoss::Promote(grace_period) => Some(grace_period),
                OnNodeLoss::Reschedule(_) | OnNodeLoss::Wait | OnNodeLoss::WaitForData => None,
            },
        )
    }

    /// Returns the grace period after which the copies take over from a lost node; `None` unless all services ask for
    /// a promotion.
    pub(super) fn grace_period(&self) -> Option<Duration> {
        if self.grace_periods().count() < self.services.len() {
            return None;
        }
        self.grace_periods().max()
    }

    /// Returns true if a node could run all services once it is up and has no other tasks.
    pub(super) fn fits(&self, store: &Store, id: NodeId) -> bool {
        users::fit(store, &self.services, id)
    }
}
