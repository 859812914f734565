//! The model of the random operator: knows which rows the database has written, and what its user has agreed to lose.
//!
//! It reads disks and containers, never the records by which the cluster decides.

use std::collections::BTreeSet;

use shoal_control::core::RequestId;
use shoal_protocol::record::SlotName;
use shoal_protocol::volume::Identity;
use shoal_protocol::write::WriteError;
use shoal_protocol::{ServiceId, TaskId};

use super::VOLUME;
use crate::volumes::Volume;
use crate::{Invariant, Sim, Situation};

/// Ticks without a fault after which the cluster has heard of all volumes.
const SETTLED_TICKS: u32 = 40;

/// The rows, and what a user has said about them.
#[derive(Debug, Default)]
pub(super) struct Model {
    /// The machine that is on the wrong side of a recovery.
    pub(super) stray: Option<usize>,
    /// The tasks that it started there, until the majority has had time to stop them.
    pub(super) stray_tasks: BTreeSet<TaskId>,
    /// True once a user has asked for promotions without an operator.
    pub(super) allows_failover: bool,
    /// The identities of the copies that were promoted so far.
    seen: Vec<Identity>,
    /// Those of them for which no user has asked.
    failovers: Vec<Identity>,
    last_row: u64,
    /// The newest row of the data. `None` while a user has given them up, or the cluster may not have heard of them.
    head: Option<u64>,
    /// The promotions that may yet take effect, each with the identity that it gives to the data.
    promotions: Vec<(Option<RequestId>, Identity)>,
    /// The first rows of the volumes that a user may have created to take the place of the data.
    creations: BTreeSet<u64>,
    /// The rows that tasks have written and no user has removed.
    kept: BTreeSet<u64>,
    /// The tasks whose start was checked, or needs no check.
    judged: BTreeSet<TaskId>,
    /// Ticks since the last fault or the last word about a volume.
    calm_ticks: u32,
}

/// A running task that writes to the volume of its machine.
struct Writer {
    host: usize,
    task: TaskId,
    service: ServiceId,
}

fn writers(sim: &Sim) -> Vec<Writer> {
    let mut writers = Vec::new();
    for (index, host) in sim.hosts.iter().enumerate() {
        for plan in host.plans() {
            let writes = plan.spec.mounts.iter().any(|mount| !mount.read_only);
            if writes && host.running().any(|task| task == plan.task) {
                writers.push(Writer {
                    host: index,
                    task: plan.task,
                    service: plan.service,
                });
            }
        }
    }
    writers
}

/// Returns the tasks of services with several replicas, each of which is meant to have the volume of its own node.
fn spread_tasks(sim: &Sim) -> Vec<TaskId> {
    let plans = sim.hosts.iter().flat_map(|host| host.plans());
    let further = plans.filter(|plan| plan.slot != SlotName::Replica(1));
    let mut tasks: Vec<TaskId> = further.map(|plan| plan.task).collect();
    for store in sim
        .hosts
        .iter()
        .filter_map(|host| Some(host.control()?.store()))
    {
        for (service, ..) in store.services().filter(|(.., spec)| !spec.shares_volumes()) {
            let slots = store.slots(service);
            tasks.extend(slots.flat_map(|(_, slot)| &slot.tasks).map(|task| task.id));
        }
    }
    tasks
}

impl Model {
    /// Returns true if there are data that the cluster has to remember.
    pub(super) fn is_established(&self) -> bool {
        self.head.is_some()
    }

    /// Returns true if a task writes to the data.
    pub(super) fn is_written(&self, sim: &Sim) -> bool {
        let volume = |writer: &Writer| &sim.hosts[writer.host].storage.volumes[VOLUME];
        let mut volumes = writers(sim).into_iter().map(|writer| volume(&writer));
        volumes.any(|volume| self.head.is_none() || self.has_head(volume))
    }

    /// Returns true if the volume of a machine holds the data.
    pub(super) fn is_on(&self, sim: &Sim, index: usize) -> bool {
        let volume = sim.hosts[index].storage.volumes.get(VOLUME);
        volume.is_some_and(|volume| self.has_head(volume))
    }

    fn has_head(&self, volume: &Volume) -> bool {
        self.head.is_some_and(|head| volume.rows.contains(&head))
    }

    fn next_row(&mut self) -> u64 {
        self.last_row += 1;
        self.last_row
    }

    pub(super) fn note_promotion(&mut self, request: RequestId, identities: &[Identity]) {
        let promotions = identities.iter().map(|identity| (Some(request), *identity));
        self.promotions.extend(promotions);
        self.calm_ticks = 0;
    }

    pub(super) fn forget_promotion(&mut self, request: RequestId) {
        self.promotions.retain(|(sent, _)| *sent != Some(request));
    }

    /// Returns the first row of a volume that a user creates.
    pub(super) fn note_creation(&mut self) -> u64 {
        let row = self.next_row();
        self.creations.insert(row);
        self.calm_ticks = 0;
        row
    }

    pub(super) fn note_removal(&mut self, volume: &Volume) {
        if self.has_head(volume) || self.is_agreed(volume) {
            self.head = None;
        }
        self.kept.retain(|row| !volume.rows.contains(row));
        self.calm_ticks = 0;
    }

    /// Checks the stray machine again from now on, except for the tasks that it has already started.
    pub(super) fn end_stray(&mut self, sim: &Sim) {
        if let Some(stray) = self.stray.take() {
            self.stray_tasks = sim.hosts[stray].plans().map(|plan| plan.task).collect();
            self.judged.extend(&self.stray_tasks);
        }
    }

    /// Returns true if a task was started on the wrong side of a recovery, which the manual warns of.
    fn is_stray(&self, writer: &Writer) -> bool {
        self.stray == Some(writer.host) || self.stray_tasks.contains(&writer.task)
    }

    /// Returns true if a user has said that the service may continue with this volume.
    fn is_agreed(&self, volume: &Volume) -> bool {
        let is_promoted = self.promotions.iter().any(|(_, promoted)| {
            volume
                .identity
                .is_some_and(|own| own.id == promoted.id && own.generation >= promoted.generation)
        });
        is_promoted
            || volume
                .rows
                .first()
                .is_some_and(|row| self.creations.contains(row))
    }

    /// Checks the cluster after a tick, and lets each running task write a row.
    pub(super) fn observe(&mut self, sim: &mut Sim, is_calm: bool) {
        let is_refused = |request: RequestId| {
            matches!(sim.response(request), Some(Err(WriteError::OutOfSequence)))
        };
        self.promotions
            .retain(|(request, _)| !request.is_some_and(is_refused));
        self.note_failovers(sim);

        let spread = spread_tasks(sim);
        self.judged.extend(&spread);
        self.calm_ticks = if is_calm && spread.is_empty() {
            self.calm_ticks + 1
        } else {
            0
        };

        let writers = writers(sim);
        for writer in &writers {
            let is_rival =
                |other: &Writer| other.host == writer.host && other.service != writer.service;
            if writers.iter().any(is_rival) {
                let text = format!("two services write to the volume of node {}", writer.host);
                sim.violate(Invariant::OneWriterPerVolume, text);
            }
            self.check_fence(sim, writer);
            self.write(sim, writer);
        }
        for index in 0..sim.len() {
            self.check_removed_copies(sim, index);
        }
    }

    fn note_failovers(&mut self, sim: &mut Sim) {
        for (identity, _) in sim.hosts.iter().flat_map(|host| &host.storage.promoted) {
            if self.seen.contains(identity) {
                continue;
            }
            self.seen.push(*identity);
            if self.allows_failover
                && self.stray.is_none()
                && self.promotions.iter().all(|(_, asked)| asked != identity)
            {
                sim.report.coverage.record(Situation::FailedOver);
                self.failovers.push(*identity);
                self.promotions.push((None, *identity));
            }
        }
    }

    /// Checks that nothing writes to a volume whose copy has taken over without an operator.
    fn check_fence(&self, sim: &mut Sim, writer: &Writer) {
        let own = sim.hosts[writer.host].storage.volumes[VOLUME].identity;
        let is_superseded = self.failovers.iter().any(|next| {
            own.is_some_and(|own| own.id == next.id && own.generation < next.generation)
        });
        if is_superseded && !self.is_stray(writer) {
            sim.violate(
                Invariant::FormerPrimaryIsFenced,
                format!(
                    "node {} writes after the promotion of its copy",
                    writer.host
                ),
            );
        }
    }

    fn write(&mut self, sim: &mut Sim, writer: &Writer) {
        let volumes = &mut sim.hosts[writer.host].storage.volumes;
        let volume = volumes.get_mut(VOLUME).expect("a volume in use stays");
        let is_new = self.judged.insert(writer.task) && !self.is_stray(writer);
        let row = self.next_row();
        if is_new {
            let Writer { host, .. } = writer;
            let (identity, last) = (volume.identity, volume.rows.last());
            tracing::info!(host, ?identity, ?last, head = ?self.head, "a task starts");
        }
        if self.is_agreed(volume) && (is_new || self.has_head(volume)) {
            self.accept(volume);
            self.head = self.head.and(Some(row));
        } else if self.has_head(volume) && !self.is_stray(writer) {
            self.head = Some(row);
        } else if is_new && self.head.is_some() {
            let (host, head, last) = (writer.host, self.head, volume.rows.last());
            let invariant = match last {
                None => Invariant::NoStartOnEmptyVolume,
                Some(_) => Invariant::NoStartOnOlderData,
            };
            let detail = format!("node {host} starts a task on row {last:?}, not {head:?}");
            sim.report.add(invariant, sim.now, detail);
        }
        volume.rows.push(row);
        self.kept.insert(row);

        if self.calm_ticks >= SETTLED_TICKS && self.head.is_none() {
            self.head = Some(row);
        }
        // A volume that was created beside available data is no replacement for them.
        if self.calm_ticks >= SETTLED_TICKS && self.head == Some(row) {
            self.creations.clear();
        }
    }

    /// Uses up what a user has said about a volume, now that the service runs on it.
    fn accept(&mut self, volume: &Volume) {
        if let Some(own) = volume.identity {
            self.promotions.retain(|(_, promoted)| {
                promoted.id != own.id || promoted.generation > own.generation
            });
        }
        if volume
            .rows
            .first()
            .is_some_and(|row| self.creations.remove(row))
        {
            self.head = None;
            self.calm_ticks = 0;
        }
    }

    /// Checks that a machine has removed no copy while the data had no volume on a live machine, and none that was the
    /// only copy unless its disk needed the room. No run takes a day.
    fn check_removed_copies(&mut self, sim: &mut Sim, index: usize) {
        for rows in std::mem::take(&mut sim.hosts[index].storage.removed_copies) {
            let mut live = sim.hosts.iter().filter(|host| host.is_running());
            let has_volume = live.any(|host| host.storage.volumes.contains_key(VOLUME));
            let has_copy = sim.hosts.iter().any(|host| !host.storage.copies.is_empty());
            if !has_volume || !has_copy && !sim.hosts[index].storage.needs_room {
                let last = rows.last();
                sim.violate(
                    Invariant::NeededCopyIsKept,
                    format!("node {index} removed its copy of row {last:?}"),
                );
            }
        }
    }

    /// Returns true if a volume holds the data, and no user has agreed to continue without it.
    pub(super) fn is_needed(&self, volume: &Volume) -> bool {
        self.has_head(volume) && self.promotions.is_empty() && self.creations.is_empty()
    }

    /// Checks that each row which no user has removed is on some disk.
    pub(super) fn check_rows(&self, sim: &mut Sim) {
        let volumes = sim
            .hosts
            .iter()
            .flat_map(|host| host.storage.volumes.values());
        let stored: BTreeSet<u64> = volumes.flat_map(|volume| &volume.rows).copied().collect();
        if let Some(row) = self.kept.difference(&stored).next().copied() {
            sim.violate(Invariant::RowsAreKept, format!("no disk has row {row}"));
        }
    }
}
