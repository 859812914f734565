//! Simulated volumes: carries out the steps that a node plans for its volumes and standby copies.
//!
//! The data of a volume are a list of numbers. Each step takes effect at once, at a random time.

use std::collections::BTreeMap;
use std::time::Duration;

use rand::RngExt;
use shoal_control::core::Event;
use shoal_control::standby::plan::{Inventory, Plan, Replication, Step};
use shoal_control::task::ContainerPlan;
use shoal_protocol::value::NodeStatus;
use shoal_protocol::volume::{Identity, StandbyCopy, VolumeReports};

use super::{MemberEvent, Sim};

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
    /// The volumes by name.
    pub volumes: BTreeMap<String, Volume>,
    /// The standby copies by name, with their rows.
    pub copies: BTreeMap<String, (StandbyCopy, Vec<u64>)>,
    /// The rows of each volume that was set aside.
    pub aside: Vec<Vec<u64>>,
    /// The latest plan, with the life of the daemon that made it.
    pub(super) plan: Option<(u64, Box<Plan>)>,
}

impl Storage {
    /// Adds the volumes to a node's status.
    pub(super) fn report(&self, status: NodeStatus) -> NodeStatus {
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
        NodeStatus {
            volumes: self
                .volumes
                .keys()
                .map(|name| (name.clone(), None))
                .collect(),
            standby,
            ..status
        }
    }

    fn inventory(&self) -> Inventory {
        Inventory {
            unreadable: BTreeMap::new(),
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
        }
    }
}

fn mounted(plan: &ContainerPlan) -> impl Iterator<Item = &String> {
    plan.spec
        .mounts
        .iter()
        .filter(|mount| mount.is_local_volume())
        .map(|mount| &mount.source)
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

    /// Lets each daemon carry out some of its steps, and report its volumes.
    pub fn step_volumes(&mut self) {
        for index in 0..self.len() {
            let Some(plan) = self.standby_plan(index) else {
                continue;
            };
            for step in plan.steps(&self.hosts[index].storage.inventory()) {
                if self.random.random_ratio(1, 3) {
                    self.perform_step(index, step);
                }
            }
            let host = &self.hosts[index];
            let Some(control) = host.control() else {
                continue;
            };
            let event = Box::new(Event::Status(Box::new(
                host.storage.report(control.local_status().clone()),
            )));
            self.queue(
                Duration::ZERO,
                index,
                MemberEvent::Event {
                    life: host.life,
                    event,
                },
            );
        }
    }

    /// Returns true if a container may be created, and creates its missing volumes then, as a driver does.
    pub(super) fn admit_to_volumes(&mut self, index: usize, container: &ContainerPlan) -> bool {
        let identity = |name: &String| self.hosts[index].storage.volumes.get(name)?.identity;
        let admits = |name: &String| {
            self.standby_plan(index)
                .is_none_or(|plan| plan.admits(container.service, name, identity(name)))
        };
        let is_admitted = mounted(container).all(admits);
        for name in mounted(container).filter(|_| is_admitted) {
            self.hosts[index]
                .storage
                .volumes
                .entry(name.clone())
                .or_default();
        }
        is_admitted
    }

    fn standby_plan(&self, index: usize) -> Option<&Plan> {
        let host = &self.hosts[index];
        host.storage
            .plan
            .as_ref()
            .filter(|(life, _)| *life == host.life && !host.paused)
            .map(|(_, plan)| &**plan)
    }

    fn perform_step(&mut self, index: usize, step: Step) {
        let in_use = self.volumes_in_use(index);
        let Storage {
            volumes,
            copies,
            aside,
            ..
        } = &mut self.hosts[index].storage;
        match step {
            Step::SetAside(name) | Step::Promote(name, _) if in_use.contains(&name) => {}
            Step::Identify(name) => {
                volumes.entry(name).or_default().identity = Some(Identity {
                    id: self.random.random(),
                    generation: 1,
                });
            }
            Step::SetAside(name) => aside.extend(volumes.remove(&name).map(|volume| volume.rows)),
            Step::Promote(name, identity) => {
                let (_, rows) = copies.remove(&name).expect("only a copy is promoted");
                aside.extend(
                    volumes
                        .insert(
                            name,
                            Volume {
                                identity: Some(identity),
                                rows,
                            },
                        )
                        .map(|old| old.rows),
                );
            }
            Step::RemoveCopy(name) => drop(copies.remove(&name)),
            Step::SetCopyAside(name) => aside.extend(copies.remove(&name).map(|(_, rows)| rows)),
            Step::Replicate(replication) => self.replicate(index, replication),
        }
    }

    fn replicate(
        &mut self,
        index: usize,
        Replication {
            primary, volumes, ..
        }: Replication,
    ) {
        let from = self.places[&primary];
        let round = self.random.random();
        let taken = self.hosts[index].clock(self.now()).wall;
        let read = |(name, identity): (String, Identity)| {
            let plan = self
                .standby_plan(from)
                .filter(|_| from == index || self.linked(from, index))?;
            let volume = self.hosts[from].storage.volumes.get(&name)?;
            let is_sent =
                volume.identity == Some(identity) && plan.is_primary(&name, volume.identity);
            let copy = StandbyCopy {
                identity,
                round,
                taken,
                ..StandbyCopy::default()
            };
            is_sent.then(|| (name, (copy, volume.rows.clone())))
        };
        let copies: Option<Vec<_>> = volumes.into_iter().map(read).collect();
        self.hosts[index]
            .storage
            .copies
            .extend(copies.into_iter().flatten());
    }
}
