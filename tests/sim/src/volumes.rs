//! Simulated volumes: carries out the steps that a node plans for its volumes and standby copies.
//!
//! The data of a volume are a list of numbers. Each step takes effect at once, at a random time.

use std::collections::BTreeMap;
use std::time::Duration;

use rand::RngExt;
use shoal_control::core::Event;
use shoal_control::storage::volumes::plan::{Inventory, Plan, Replication, Step};
use shoal_control::task::ContainerPlan;
use shoal_protocol::spec::image_volumes::keeper;
use shoal_protocol::value::NodeStatus;
use shoal_protocol::volume::{
    Identity, Recall, SET_ASIDE_INFIX, StandbyCopy, VolumeChecks, VolumeReports,
};
use shoal_protocol::{NodeId, Time};

use super::containers::mounted;
use super::watchdog::Watchdog;
use super::{Sim, Situation};

/// A volume on a simulated disk.
#[derive(Debug, Clone, Default)]
pub struct Volume {
    /// What its marker says.
    pub identity: Option<Identity>,
    /// What tasks have written.
    pub rows: Vec<u64>,
}

/// The volumes of a machine.
#[derive(Debug, Default)]
pub struct Storage {
    /// See [`crate::Bug::VolumesAreUnknown`].
    pub(super) is_unreported: bool,
    /// The volumes by name, those that were set aside too.
    pub volumes: BTreeMap<String, Volume>,
    /// The standby copies by name, with their rows.
    pub copies: BTreeMap<String, (StandbyCopy, Vec<u64>)>,
    /// The least time from one replication cycle to the next.
    pub(super) cycle_time: Duration,
    next_cycle: Time,
    caught_up: BTreeMap<String, Identity>,
    /// True while the disk is nearly full.
    pub needs_room: bool,
    /// True if no task with a volume can start, for a reason that the node does not foresee.
    pub refuses_tasks: bool,
    /// What the node has found out about its copies.
    pub checks: VolumeChecks,
    /// The identity that each promoted copy got, and the number of its rows then.
    pub(super) promoted: Vec<(Identity, usize)>,
    pub(super) watchdog: Watchdog,
    /// The rows of each whole copy that a step has removed.
    pub removed_copies: Vec<Vec<u64>>,
    /// The volumes that are being moved away, with their destinations.
    pub leaving: BTreeMap<String, NodeId>,
    /// The volumes that were moved away, with the time and their destinations.
    departed: BTreeMap<String, (Time, NodeId)>,
    /// The latest plan, with the life of the daemon that made it.
    pub(super) plan: Option<(u64, Box<Plan>)>,
}

impl Storage {
    /// Adds the volumes to a node's status.
    pub(super) fn report(&self, status: NodeStatus) -> NodeStatus {
        if self.is_unreported {
            return status;
        }

        let mut standby = VolumeReports::new();
        for (name, volume) in self
            .volumes
            .iter()
            .filter(|(_, volume)| volume.identity.is_some())
        {
            standby.entry(name.clone()).or_default().identity = volume.identity;
        }
        for (name, (copy, _)) in &self.copies {
            standby.entry(name.clone()).or_default().copy = Some(*copy);
        }
        let mut volume_checks = self.checks.clone();
        for (name, fence) in &self.watchdog.fences {
            volume_checks.entry(name.clone()).or_default().fence = Some(*fence);
        }

        let nonempty = self
            .volumes
            .iter()
            .filter(|(name, volume)| keeper(name).is_some() && !volume.rows.is_empty());
        let departed = self.departed.iter();
        let departed = departed.map(|(name, (_, to))| (name.clone(), Some(*to)));
        NodeStatus {
            volumes: self
                .volumes
                .keys()
                .map(|name| (name.clone(), self.leaving.get(name).copied()))
                .chain(departed)
                .collect(),
            standby,
            volume_checks,
            nonempty_image_volumes: nonempty.map(|(name, _)| name.clone()).collect(),
            ..status
        }
    }

    /// Keeps rows under the first free name of the form `NAME.aside-N`, and returns that.
    pub(super) fn set_aside(&mut self, name: &str, rows: Vec<u64>) -> String {
        let mut names = (1..).map(|number| format!("{name}{SET_ASIDE_INFIX}{number}"));
        let aside = names.find(|aside| !self.volumes.contains_key(aside));
        let aside = aside.expect("there are more names than volumes");
        let identity = None;
        self.volumes
            .insert(aside.clone(), Volume { identity, rows });
        aside
    }

    /// Gives a volume these rows, and sets aside those that it had.
    fn replace(&mut self, name: &str, identity: Identity, rows: Vec<u64>) {
        let identity = Some(identity);
        let former = self
            .volumes
            .insert(name.to_owned(), Volume { identity, rows });
        if let Some(former) = former {
            self.set_aside(name, former.rows);
        }
    }

    /// Makes the volume `chosen` the data of `name`. The former data never takes over the name `chosen`.
    fn adopt(&mut self, name: &str, chosen: &str, identity: Identity) {
        let volume = self
            .volumes
            .get_mut(chosen)
            .expect("it is in the inventory");
        if chosen == name {
            volume.identity = Some(identity);
            return;
        }

        let rows = std::mem::take(&mut volume.rows);
        self.replace(name, identity, rows);
        self.volumes.remove(chosen);
    }

    fn is_written_since_promotion(&self, name: &str) -> bool {
        let Some(volume) = self.volumes.get(name) else {
            return false;
        };
        let mut promoted = self.promoted.iter();
        promoted
            .any(|(identity, rows)| volume.identity == Some(*identity) && volume.rows.len() > *rows)
    }

    fn inventory(&self) -> Inventory {
        Inventory {
            needs_room: self.needs_room,
            caught_up: self.caught_up.clone(),
            volumes: self
                .volumes
                .iter()
                .map(|(name, volume)| (name.clone(), volume.identity))
                .collect(),
            copies: self
                .copies
                .iter()
                .map(|(name, (copy, _))| (name.clone(), Some(*copy)))
                .collect(),
            inherited: self
                .checks
                .iter()
                .filter(|(_, check)| check.is_inherited)
                .map(|(name, _)| name.clone())
                .collect(),
            ..Inventory::default()
        }
    }
}

impl Sim {
    /// Returns the volumes of a machine, for a test to change them.
    pub fn storage_mut(&mut self, index: usize) -> &mut Storage {
        &mut self.hosts[index].storage
    }

    /// Returns the names of the volumes that running containers of a machine use.
    pub fn volumes_in_use(&self, index: usize) -> Vec<String> {
        let host = &self.hosts[index];
        host.plans()
            .filter(|plan| host.running().any(|task| task == plan.task))
            .flat_map(mounted)
            .cloned()
            .collect()
    }

    /// Lets each daemon carry out some of its steps, and report its status.
    pub fn step_volumes(&mut self) {
        for index in 0..self.len() {
            self.step_watchdog(index);
            let Some(plan) = self.standby_plan(index) else {
                continue;
            };
            let host = &self.hosts[index];
            for step in plan.steps(&host.storage.inventory(), host.clock(self.now()).wall) {
                if self.random.random_ratio(1, 3) && !self.needs_hung_disk(index, &step) {
                    self.perform_step(index, step);
                }
            }
            self.step_moves(index);

            let host = &self.hosts[index];
            if let Some(control) = host.control() {
                let mut status = host.storage.report(control.local_status().clone());
                status.verdicts.clone_from(&host.verdicts);
                self.send_event(index, Event::Status(Box::new(status)));
            }
        }
    }

    fn needs_hung_disk(&self, index: usize, step: &Step) -> bool {
        let primary = match step {
            Step::Replicate(replication) => {
                let mut hosts = self.hosts.iter();
                hosts.position(|host| host.id == replication.primary)
            }
            _ => None,
        };
        self.disks.is_hung(index) || primary.is_some_and(|at| self.disks.is_hung(at))
    }

    /// Returns true if the volumes of a container allow its creation.
    pub(super) fn may_mount_volumes(&self, index: usize, container: &ContainerPlan) -> bool {
        mounted(container).all(|name| self.may_mount(index, container, name))
    }

    fn may_mount(&self, index: usize, container: &ContainerPlan, name: &str) -> bool {
        let host = &self.hosts[index];
        let mut sources = self.hosts.iter().filter(|source| source.is_running());
        let is_arriving = sources.any(|source| source.storage.leaving.get(name) == Some(&host.id));
        if is_arriving || host.storage.refuses_tasks || !self.holds_leases(index, container) {
            return false;
        }

        let identity = host
            .storage
            .volumes
            .get(name)
            .and_then(|volume| volume.identity);
        self.standby_plan(index)
            .is_none_or(|plan| plan.admits(container.service, name, identity))
    }

    pub(super) fn standby_plan(&self, index: usize) -> Option<&Plan> {
        let host = &self.hosts[index];
        host.storage
            .plan
            .as_ref()
            .filter(|(life, _)| *life == host.life && !host.paused)
            .map(|(_, plan)| &**plan)
    }

    /// Hands a leaving volume over once its containers have ended. A move ends if the two nodes lose each other.
    fn step_moves(&mut self, index: usize) {
        let now = self.now;
        let Storage {
            volumes,
            departed,
            plan,
            ..
        } = &mut self.hosts[index].storage;
        departed.retain(|name, (since, _)| {
            let is_news =
                |(_, plan): &(u64, Box<Plan>)| plan.is_departure_news(name, now.since(*since));
            !volumes.contains_key(name) && plan.as_ref().is_some_and(is_news)
        });

        for (name, id) in self.hosts[index].storage.leaving.clone() {
            let to = self.indices[&id];
            let is_possible =
                self.responds_to(index, to) && !self.hosts[to].storage.volumes.contains_key(&name);
            if is_possible && (self.hosts[index].uses_volume(&name) || self.random.random()) {
                continue;
            }
            let source = &mut self.hosts[index].storage;
            source.leaving.remove(&name);
            if is_possible && let Some(mut volume) = source.volumes.remove(&name) {
                volume.identity = volume.identity.map(Identity::next);
                source.departed.insert(name.clone(), (now, id));
                self.hosts[to].storage.volumes.insert(name, volume);
                self.cover(Situation::VolumeMoved);
            }
        }
    }

    /// Returns true if the daemon of `peer` answers a request of `index`.
    fn responds_to(&self, index: usize, peer: usize) -> bool {
        self.standby_plan(peer).is_some() && (peer == index || self.linked(peer, index))
    }

    fn perform_step(&mut self, index: usize, step: Step) {
        let is_possible = match &step {
            Step::Adopt { name, chosen, .. } if name == chosen => true,
            Step::SetAside(name)
            | Step::Promote(name, _)
            | Step::AnswerRecall(name, _)
            | Step::Adopt { name, .. } => !self.hosts[index].uses_volume(name),
            Step::RemoveCopy(name, primary) => {
                let primary = self.indices[primary];
                self.responds_to(index, primary)
                    && self.hosts[primary].storage.volumes.contains_key(name)
            }
            Step::Replicate(_) => self.hosts[index].storage.next_cycle <= self.now,
            Step::Identify(_)
            | Step::CatchUp(_)
            | Step::RemovePartialCopy(_)
            | Step::SetCopyAside(_) => true,
        };
        if !is_possible {
            return;
        }

        let storage = &mut self.hosts[index].storage;
        match step {
            Step::Identify(name) => {
                storage.volumes.entry(name).or_default().identity = Some(Identity {
                    id: self.random.random(),
                    generation: 1,
                });
            }
            Step::SetAside(name) => {
                let volume = storage
                    .volumes
                    .remove(&name)
                    .expect("it is in the inventory");
                storage.set_aside(&name, volume.rows);
                self.cover(Situation::VolumeSetAside);
            }
            Step::Promote(name, identity) => {
                let (_, rows) = storage
                    .copies
                    .remove(&name)
                    .expect("only a copy is promoted");
                storage.promoted.push((identity, rows.len()));
                storage.replace(&name, identity, rows);
                self.cover(Situation::CopyPromoted);
            }
            Step::AnswerRecall(name, at) => {
                let is_written = storage.is_written_since_promotion(&name);
                storage.checks.entry(name).or_default().recall = Some(Recall { at, is_written });
            }
            Step::Adopt {
                name,
                chosen,
                identity,
            } => {
                storage.adopt(&name, &chosen, identity);
                self.cover(Situation::VolumeAdopted);
            }
            Step::RemovePartialCopy(name) | Step::RemoveCopy(name, _) => {
                let copy = storage.copies.remove(&name);
                storage.removed_copies.extend(copy.map(|(_, rows)| rows));
                self.cover(Situation::CopyRemoved);
            }
            Step::SetCopyAside(name) => {
                let (_, rows) = storage
                    .copies
                    .remove(&name)
                    .expect("it is in the inventory");
                storage.set_aside(&name, rows);
            }
            Step::CatchUp(replication) => {
                storage.caught_up.extend(replication.volumes.clone());
                self.replicate(index, replication);
            }
            Step::Replicate(replication) => self.replicate(index, replication),
        }
    }

    /// Copies all volumes of a replication from their primary, or none.
    fn replicate(&mut self, index: usize, replication: Replication) {
        let primary = self.indices[&replication.primary];
        let cycle = self.random.random();
        let taken = self.hosts[index].clock(self.now()).wall;

        let mut copies = Vec::new();
        for (name, identity) in replication.volumes {
            let Some(rows) = self.rows_to_send(primary, index, &name, identity) else {
                return;
            };
            let copy = StandbyCopy {
                identity,
                cycle,
                taken,
                ..StandbyCopy::default()
            };
            copies.push((name, (copy, rows)));
        }

        if self.responds_to(index, primary) {
            let storage = &mut self.hosts[index].storage;
            storage.copies.extend(copies);
            storage.next_cycle = self.now + storage.cycle_time;
        }
    }

    /// Returns the rows of a volume, if a host has it with this identity and may send it.
    fn rows_to_send(
        &self,
        from: usize,
        to: usize,
        name: &str,
        identity: Identity,
    ) -> Option<Vec<u64>> {
        let volume = self.hosts[from].storage.volumes.get(name)?;
        let may_send = self
            .standby_plan(from)?
            .may_send(name, identity, self.hosts[to].id);
        (may_send && volume.identity == Some(identity)).then(|| volume.rows.clone())
    }
}
