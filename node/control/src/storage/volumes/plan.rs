//! Decides what one node does with its volumes and standby copies.
//!
//! No step removes a volume. A complete copy is removed only when its primary has just responded: immediately if
//! another node has a current copy, and otherwise a day after the last service stopped asking for one.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use shoal_protocol::docker_api::age_text;
use shoal_protocol::spec::Mount;
use shoal_protocol::spec::image_volumes::{are_kept, keeper};
use shoal_protocol::spec::schedule::SCHEDULE;
use shoal_protocol::spec::standby::StandbyPolicy;
use shoal_protocol::volume::{Identity, StandbyCopy, VolumeRecord};
use shoal_protocol::{NodeId, ServiceId, WallTime};

use super::{Group, copy_on, is_on_primary, users};
use crate::state::store::Store;
use crate::storage::data::{FIRST_SLOT, has_image_data};

mod catch_up;

/// How long a copy is kept after the last service stopped asking for it, unless the disk runs out of space.
pub const RETIRED_COPY_KEPT: Duration = Duration::from_hours(24);

/// Upper bound on how long a node reports the destination of a volume that has left it.
const DEPARTURE_REPORTED_MAX: Duration = Duration::from_secs(60);

/// What the replicated state says about volumes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Plan {
    /// This node.
    pub me: NodeId,
    /// All records, by volume name.
    pub records: BTreeMap<String, VolumeRecord>,
    /// The volumes that are copied together, with their policy.
    pub groups: Vec<(BTreeSet<String>, StandbyPolicy)>,
    /// The volumes that are promoted together. Their copies are always from the same point in time.
    pub parts: Vec<BTreeSet<String>>,
    /// True if the volume of an image may need a record: it holds files, or its service has a standby.
    pub has_image_volumes: bool,
    /// The volumes that need an identity, so that they can get a record.
    pub unrecorded: BTreeSet<String>,
    /// For each service, the volumes that it may only use as their records specify.
    pub bound: BTreeMap<ServiceId, BTreeSet<String>>,
    /// The volumes of which this node need not keep a copy.
    pub released: BTreeSet<String>,
    /// The volumes that this node is about to take over, and to which their former primary may still write.
    pub contested: BTreeSet<String>,
    /// The volumes that this node is about to take over from an unfit primary that can still read them.
    pub still_readable: BTreeSet<String>,
    /// For each job with a schedule and each copy that it mounts, the age from which that copy is late.
    pub late_after: BTreeMap<(ServiceId, String), Duration>,
    /// The volumes that services mount, and that each of these services has the sent files for.
    pub sent: BTreeSet<String>,
}

/// The contents of a node's disk, by volume name.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Inventory {
    /// The volumes that are kept for an image and hold a file.
    pub nonempty_image_volumes: BTreeSet<String>,
    /// The volumes that hold nothing but the files that a client has sent.
    pub unwritten_volumes: BTreeSet<String>,
    /// The volumes, each with its identity if it has one.
    pub volumes: BTreeMap<String, Option<Identity>>,
    /// The standby copies; `None` for one whose first replication cycle has not finished.
    pub copies: BTreeMap<String, Option<StandbyCopy>>,
    /// The volumes and copies whose state cannot be read, each with the reason. These are left untouched.
    pub unreadable: BTreeMap<String, String>,
    /// The copies that differ from what their primary sent, each with the reason.
    pub damaged: BTreeMap<String, String>,
    /// The copies that the machine received before it became this node.
    pub inherited: BTreeSet<String>,
    /// The copies for which [`Step::CatchUp`] has been tried, each with the identity that it asked for.
    pub caught_up: BTreeMap<String, Identity>,
    /// True if the disk of the copies is nearly full.
    pub needs_room: bool,
}

/// A unit of work for a node. It may be interrupted and repeated.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Step {
    /// Give a volume an identity.
    Identify(String),
    /// Rename a superseded volume, once no container uses it.
    SetAside(String),
    /// Before a promotion, try one last cycle from the former primary, whose writers have stopped.
    CatchUp(Replication),
    /// Turn a copy into the volume with this identity. A volume of that name is set aside first.
    Promote(String, Identity),
    /// Give the volume `chosen` this name and identity. Another volume of that name is set aside first.
    Adopt {
        /// The name of the data.
        name: String,
        /// The current name of the volume.
        chosen: String,
        /// The identity in the record.
        identity: Identity,
    },
    /// Report whether anything was written to a volume since its promotion, which was recalled at this time.
    AnswerRecall(String, WallTime),
    /// Remove a copy whose first replication cycle has not finished.
    RemovePartialCopy(String),
    /// Ask the primary for the volume, and remove the copy only if the primary confirms that it has it.
    RemoveCopy(String, NodeId),
    /// Turn a copy that no record accounts for into a volume of another name: it may be the last copy of its data.
    SetCopyAside(String),
    /// Keep copies of a group up to date.
    Replicate(Replication),
}

/// A group of volumes that this node copies.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Replication {
    /// The node that has the volumes, which may be this one.
    pub primary: NodeId,
    /// The volumes, with the identity that they must have.
    pub volumes: BTreeMap<String, Identity>,
    /// The interval and the limits of replication cycles.
    pub policy: StandbyPolicy,
    /// The sets of volumes that are copied separately while a cycle for all of them fails.
    pub parts: Vec<BTreeSet<String>>,
}

impl Replication {
    /// Returns this replication, restricted to the volumes in `names`.
    #[must_use]
    pub fn only(&self, names: &BTreeSet<String>) -> Self {
        let mut part = self.clone();
        part.volumes.retain(|name, _| names.contains(name));
        for own in &mut part.parts {
            own.retain(|name| names.contains(name));
        }
        part.parts.retain(|own| !own.is_empty());
        part
    }
}

impl Step {
    /// Returns the names of the volumes that the step affects.
    pub fn volumes(&self) -> Vec<&String> {
        match self {
            Self::Identify(name)
            | Self::SetAside(name)
            | Self::Promote(name, _)
            | Self::AnswerRecall(name, _)
            | Self::RemovePartialCopy(name)
            | Self::RemoveCopy(name, _)
            | Self::SetCopyAside(name) => vec![name],
            Self::Adopt { name, .. } => vec![name],
            Self::Replicate(replication) | Self::CatchUp(replication) => {
                replication.volumes.keys().collect()
            }
        }
    }
}

impl Plan {
    /// Extracts the plan of node `me`.
    pub fn new(store: &Store, me: NodeId, contested: BTreeSet<String>) -> Self {
        let records: BTreeMap<_, _> = store
            .volumes()
            .map(|record| (record.name.clone(), record.clone()))
            .collect();

        let mut groups: Vec<(BTreeSet<String>, StandbyPolicy)> = Vec::new();
        for group in Group::copied_together(store) {
            let names = group.volumes.into_iter().map(str::to_owned).collect();
            groups.push((names, group.policy));
        }

        let mut parts: Vec<BTreeSet<String>> = Vec::new();
        let mut has_image_volumes = store.listed().any(|node| has_image_data(store, node));
        for group in Group::promoted_together(store) {
            let mut services = group.services.iter();
            has_image_volumes |= services.any(|(_, spec)| are_kept(&spec.labels, FIRST_SLOT));
            parts.push(group.volumes.into_iter().map(str::to_owned).collect());
        }

        let mut bound: BTreeMap<ServiceId, BTreeSet<String>> = BTreeMap::new();
        let mut unrecorded = BTreeSet::new();
        let mut sent = BTreeSet::new();
        for (name, users) in users::by_volume(store) {
            let mut mounts = users.iter().flat_map(|(_, spec)| spec.common_mounts());
            let is_sent = |mount: &Mount| mount.source != name || mount.archive().is_some();
            if keeper(name).is_none() && mounts.all(is_sent) {
                sent.insert(name.to_owned());
            }

            for (service, spec) in users {
                match records.get(name) {
                    Some(record) if users::binds(store, record, (service, spec)) => {
                        bound.entry(service).or_default().insert(name.to_owned());
                    }
                    None if users::keeps_data_in(store, spec, name) => {
                        unrecorded.insert(name.to_owned());
                    }
                    Some(_) | None => {}
                }
            }
        }

        let released = store
            .volumes()
            .filter(|record| is_released(store, record, me))
            .map(|record| record.name.clone())
            .collect();

        Self {
            me,
            records,
            groups,
            parts,
            has_image_volumes,
            unrecorded,
            sent,
            bound,
            released,
            contested,
            still_readable: catch_up::still_readable(store, me),
            late_after: backup_limits(store),
        }
    }

    /// Returns the policy of a volume; `None` if no service wants a standby for it.
    pub fn policy(&self, name: &str) -> Option<StandbyPolicy> {
        self.groups
            .iter()
            .find(|(volumes, _)| volumes.contains(name))
            .map(|(_, policy)| *policy)
    }

    /// Returns true if the replicated state has to know the identity of a volume.
    pub fn is_watched(&self, name: &str) -> bool {
        self.records.contains_key(name)
            || self.unrecorded.contains(name)
            || self.policy(name).is_some()
    }

    /// Returns true if an existing service keeps its data in a volume of this name. Such a volume on any node may be
    /// the last copy, for example after a restore, or when a machine has rejoined.
    pub fn is_needed(&self, name: &str) -> bool {
        self.bound.values().any(|volumes| volumes.contains(name))
    }

    /// Returns true if a volume that left this node some time ago still has to be reported as leaving. A short move may
    /// finish between two reviews of the record, and the volume would count as removed until its destination reports
    /// it.
    pub fn is_departure_news(&self, name: &str, ago: Duration) -> bool {
        let record = self.records.get(name);
        ago < DEPARTURE_REPORTED_MAX && record.is_some_and(|record| record.primary == self.me)
    }

    /// Returns true if this node's volume with this identity is the data.
    pub fn is_primary(&self, name: &str, identity: Option<Identity>) -> bool {
        self.records
            .get(name)
            .is_some_and(|record| record.primary == self.me && Some(record.identity) == identity)
    }

    /// Returns true if a task of a service may start with this node's volume, which has this identity or none.
    pub fn admits(&self, service: ServiceId, name: &str, identity: Option<Identity>) -> bool {
        if self.is_primary(name, identity) {
            // While a promotion is recalled, no task may start: its writes would be lost if the promotion is undone.
            return self.recalled(name).is_none();
        }
        !self
            .bound
            .get(&service)
            .is_some_and(|volumes| volumes.contains(name))
    }

    /// Returns why a scheduled job must not run on a copy: its success would be mistaken for a good backup.
    pub fn refuses_backup(
        &self,
        service: ServiceId,
        name: &str,
        disk: &Inventory,
        now: WallTime,
    ) -> Option<String> {
        let late_after = *self.late_after.get(&(service, name.to_owned()))?;
        if let Some(damage) = disk.damaged.get(name) {
            return Some(format!(
                "the standby copy of volume {name} is damaged: {damage}"
            ));
        }

        let copy = (*disk.copies.get(name)?)?;
        let age = now.since(copy.taken);
        if age <= late_after {
            return None;
        }

        let age = age_text(age.as_secs());
        Some(format!(
            "the standby copy of volume {name} is late, at {age}; run 'shoal status' to see why"
        ))
    }

    /// Returns the time at which the promotion of a volume on this node was recalled.
    fn recalled(&self, name: &str) -> Option<WallTime> {
        let record = self.records.get(name)?;
        if record.primary != self.me {
            return None;
        }
        record.probation()?.recalled
    }

    /// Returns the steps that are due. No two of them affect the same volume.
    pub fn steps(&self, disk: &Inventory, now: WallTime) -> Vec<Step> {
        let on_disk = disk.volumes.keys().chain(disk.copies.keys());
        let names: BTreeSet<&String> = on_disk.chain(self.records.keys()).collect();

        let mut steps: Vec<Step> = Vec::new();
        for name in names {
            match self.volume_step(name, disk) {
                Some(step) => steps.push(step),
                None => steps.extend(self.copy_step(name, disk, now)),
            }
        }

        self.catch_up_first(&mut steps, disk);

        // Volumes are copied only while none of them has another step.
        let busy: BTreeSet<String> = steps.iter().flat_map(Step::volumes).cloned().collect();
        for (volumes, policy) in &self.groups {
            let replications = self.replications(volumes, *policy, disk);
            for replication in replications {
                if replication.volumes.keys().all(|name| !busy.contains(name)) {
                    steps.push(Step::Replicate(replication));
                }
            }
        }

        steps.retain(|step| {
            step.volumes()
                .iter()
                .all(|name| !disk.unreadable.contains_key(*name))
        });
        steps
    }

    /// Returns what this node copies of a group. New volumes join the others only after their first copy, which may
    /// take long or may not fit. They are copied in one cycle, so that they are from the same point in time, and one by
    /// one only if that fails.
    fn replications(
        &self,
        volumes: &BTreeSet<String>,
        policy: StandbyPolicy,
        disk: &Inventory,
    ) -> Vec<Replication> {
        let Some(all) = self.replication(volumes, policy, disk) else {
            return Vec::new();
        };

        let names = all.volumes.keys().cloned();
        let (copied, new): (BTreeSet<String>, BTreeSet<String>) =
            names.partition(|name| matches!(disk.copies.get(name), Some(Some(_))));

        let mut first = all.only(&new);
        first.parts = new.into_iter().map(|name| [name].into()).collect();

        let mut replications = vec![first, all.only(&copied)];
        replications.retain(|replication| !replication.volumes.is_empty());
        replications
    }

    /// Returns the volumes of a group of which this node is the standby, if they have one primary.
    fn replication(
        &self,
        volumes: &BTreeSet<String>,
        policy: StandbyPolicy,
        disk: &Inventory,
    ) -> Option<Replication> {
        let records: Vec<&VolumeRecord> = volumes
            .iter()
            .filter_map(|name| self.records.get(name))
            .filter(|record| record.standby.is_some())
            .collect();
        let primary = records.first()?.primary;

        let mut identities = BTreeMap::new();
        for record in records {
            if record.primary != primary || record.standby != Some(self.me) {
                return None;
            }
            // Wait for the end of a probation: once the former volume is set aside, it is used to fill the copy.
            if is_on_hold(record, disk) {
                return None;
            }
            identities.insert(record.name.clone(), record.identity);
        }

        Some(Replication {
            primary,
            volumes: identities,
            policy,
            parts: self.parts.clone(),
        })
    }

    /// Returns the step that brings this node's volume of a name in line with its record, if one is needed and safe.
    fn volume_step(&self, name: &str, disk: &Inventory) -> Option<Step> {
        let volume = disk.volumes.get(name).copied();
        let Some(record) = self.records.get(name) else {
            let lacks_identity = volume == Some(None);
            if lacks_identity && self.is_watched(name) {
                return Some(Step::Identify(name.to_owned()));
            }
            return None;
        };

        if let Some(at) = self.recalled(name) {
            return Some(Step::AnswerRecall(name.to_owned(), at));
        }
        // Nothing is changed while the former primary may still write, or while a promotion may still be undone.
        if self.contested.contains(name) || is_on_hold(record, disk) {
            return None;
        }

        // A volume that is ahead of its record has just been moved here, and the record will follow.
        let current = record.identity;
        let own = volume.flatten();
        let is_ahead = own.is_some_and(|own| precedes(current, own));
        if self.is_primary(name, own) || is_ahead {
            return None;
        }

        // This node should have the data but lacks it. Use the volume that a user chose, or else the copy.
        if record.primary == self.me {
            if let Some(chosen) = &record.chosen {
                if !disk.volumes.contains_key(chosen) {
                    return None;
                }
                return Some(Step::Adopt {
                    name: name.to_owned(),
                    chosen: chosen.clone(),
                    identity: current,
                });
            }

            if record.promoted_from.is_some()
                && let Some(Some(copy)) = disk.copies.get(name)
                && precedes(copy.identity, current)
            {
                return Some(Step::Promote(name.to_owned(), current));
            }
        }

        if own.is_some_and(|own| precedes(own, current)) {
            return Some(Step::SetAside(name.to_owned()));
        }
        None
    }

    /// Returns the step that removes this node's copy of a volume or sets it aside, if it is no longer to be kept.
    fn copy_step(&self, name: &str, disk: &Inventory, now: WallTime) -> Option<Step> {
        let record = self.records.get(name);
        let Some(copy) = *disk.copies.get(name)? else {
            let is_wanted = record.is_some_and(|record| record.standby == Some(self.me));
            if is_wanted {
                return None;
            }
            return Some(Step::RemovePartialCopy(name.to_owned()));
        };

        // A copy from an earlier cluster stays as it is until the managers have given it a record.
        if record.is_none() && disk.inherited.contains(name) {
            return None;
        }
        let Some(record) = record.filter(|record| record.identity.id == copy.identity.id) else {
            return Some(Step::SetCopyAside(name.to_owned()));
        };

        // A released copy whose record still names a standby has been replaced by the copy on that node.
        let is_replaced = record.standby.is_some();
        // A record that version 0.3 has stored lacks `retired`, so the time of the copy stands in for it.
        let has_expired = now.since(record.retired.max(copy.taken)) >= RETIRED_COPY_KEPT;
        let is_due =
            self.released.contains(name) && (is_replaced || has_expired || disk.needs_room);
        is_due.then(|| Step::RemoveCopy(name.to_owned(), record.primary))
    }
}

/// Returns true if `earlier` is an earlier generation of the same data as `later`.
fn precedes(earlier: Identity, later: Identity) -> bool {
    earlier.id == later.id && earlier.generation < later.generation
}

/// Returns true if `me` need not keep a copy: the primary has the volume, and either no standby is wanted or a third
/// node has a copy of the current generation.
fn is_released(store: &Store, record: &VolumeRecord, me: NodeId) -> bool {
    if !is_on_primary(store, record) {
        return false;
    }
    let Some(standby) = record.standby else {
        return true;
    };

    standby != me
        && standby != record.primary
        && copy_on(store, standby, record).is_some_and(|copy| copy.identity == record.identity)
}

/// Returns true if a disk has the former volume, to which a promotion on probation may still revert.
fn is_on_hold(record: &VolumeRecord, disk: &Inventory) -> bool {
    let own = disk.volumes.get(&record.name).copied().flatten();
    record
        .probation()
        .is_some_and(|probation| own == Some(probation.former))
}

/// Returns [`Plan::late_after`].
fn backup_limits(store: &Store) -> BTreeMap<(ServiceId, String), Duration> {
    let groups = Group::promoted_together(store);
    let mut limits = BTreeMap::new();
    for (service, _, spec) in store.services() {
        if !spec.labels.contains_key(SCHEDULE) {
            continue;
        }
        for name in spec.mounted_copies() {
            if let Some(group) = groups.iter().find(|group| group.volumes.contains(name)) {
                limits.insert((service, name.to_owned()), group.policy.late_after());
            }
        }
    }
    limits
}
