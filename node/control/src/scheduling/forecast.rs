//! Predicts what the loss of a node would do to each service. It runs the code that would make the real decision: the
//! planner if the other nodes keep a quorum, and otherwise the placement of provisional tasks.
//!
//! It skips all waits that time out, so it predicts the final outcome but not when that is reached.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use shoal_protocol::docker_api::{LossReason, NodeLoss, ServiceLoss};
use shoal_protocol::peer::lease::VoterSet;
use shoal_protocol::record::SlotName;
use shoal_protocol::spec::data_class::{DataClass, Event};
use shoal_protocol::spec::{OnNodeLoss, ServiceSpec};
use shoal_protocol::value::{Slot, SlotTask};
use shoal_protocol::{NodeId, Now, ServiceId, TaskId, TaskState};

use crate::membership::fitness;
use crate::membership::partition::is_at_least_half;
use crate::membership::topology::{FALLBACK_MESH_MAX, Topology};
use crate::scheduler::{self, Cluster, Request};
use crate::scheduling::orchestrator::{Observations, Stored};
use crate::scheduling::provisional::eligibility::{Excluded, Original};
use crate::scheduling::provisional::placement::Survivors;
use crate::state::store::Store;
use crate::storage::data;
use crate::storage::volumes::{Facts, Liveness, fence, promotion};
use fate::Fate;
use needs::Needs;
pub use needs::{Inventory, bind_sources};

mod fate;
mod groups;
mod needs;

/// A duration after which every limited wait for a lost node has timed out.
const LONG_AFTER: Duration = Duration::from_hours(36500 * 24);

/// The remedy for a service that stays down because the quorum is lost.
const MORE_MANAGERS: &str = "run 'shoal node promote' to get at least three managers";

/// A snapshot of a cluster.
#[derive(Debug, Clone)]
pub struct Scene {
    /// The replicated state.
    pub store: Store,
    /// The nodes, with their health and the resources that tasks use on them.
    pub cluster: Cluster,
    /// The voters.
    pub voters: VoterSet,
    /// The links between the nodes.
    pub topology: Topology,
    /// The pairs of nodes that reach each other only through a relay, or not at all. The lower ID comes first.
    pub indirect: BTreeSet<[NodeId; 2]>,
    /// What the nodes have on their disks. A node without an entry is assumed to have everything.
    pub inventories: BTreeMap<NodeId, Inventory>,
    /// The time of the snapshot.
    pub now: Now,
}

/// The cluster after the loss of one node.
struct Loss<'a> {
    scene: &'a Scene,
    lost: NodeId,
    survivors: BTreeSet<NodeId>,
    keeps_quorum: bool,
    /// The nodes, with the tasks that were placed so far.
    cluster: Cluster,
}

/// A service that has tasks on the lost node.
#[derive(Clone, Copy)]
struct Affected<'a> {
    id: ServiceId,
    spec: &'a ServiceSpec,
    /// Those tasks, by slot.
    tasks: &'a BTreeMap<SlotName, TaskId>,
}

impl Scene {
    /// Predicts what would happen if a node were lost now.
    pub fn if_lost(&self, lost: NodeId) -> NodeLoss {
        let mut loss = Loss::new(self, lost);

        let mut affected: BTreeMap<ServiceId, BTreeMap<SlotName, TaskId>> = BTreeMap::new();
        for (service, name, task) in self.store.slots_on(lost) {
            if self.runs(task) {
                affected.entry(service).or_default().insert(name, task.id);
            }
        }

        let mut services = Vec::new();
        for (&id, tasks) in &affected {
            if let Some(spec) = self.store.service_spec(id) {
                services.push(loss.of_service(Affected { id, spec, tasks }));
            }
        }
        if !loss.keeps_quorum {
            services.extend(loss.fenced_services());
        }
        services.sort_by(|one, other| one.service.cmp(&other.service));

        NodeLoss {
            node: self.store.hostname_or_id(lost),
            node_id: lost.to_string(),
            keeps_quorum: loss.keeps_quorum,
            services,
        }
    }

    /// Returns whether a task should run on its node, and has not ended.
    fn runs(&self, task: &SlotTask) -> bool {
        let report = task.node.and_then(|node| self.store.report(node, task.id));
        task.desired == TaskState::Running
            && report.is_none_or(|report| !report.state.is_terminal())
    }

    /// Returns whether enough of the `survivors` can vote to form a majority.
    fn has_quorum(&self, survivors: &BTreeSet<NodeId>) -> bool {
        let voters = self
            .voters
            .members
            .iter()
            .filter(|voter| survivors.contains(voter) && self.has_caught_up(**voter))
            .filter(|voter| fitness::can_vote(&self.store, **voter))
            .count();
        voters >= self.voters.majority()
    }

    /// Returns whether a voter reports that it is ready to vote in the current voter set. A new voter is ready only
    /// once it has reached a majority of the previous voters, which a loss may prevent.
    fn has_caught_up(&self, voter: NodeId) -> bool {
        let status = self.store.node_status(voter);
        status.is_some_and(|status| status.votes >= self.voters.version)
    }
}

impl<'a> Loss<'a> {
    /// Simulates the loss on a copy of the cluster: marks `lost` as failed, and finds the nodes that stay connected.
    fn new(scene: &'a Scene, lost: NodeId) -> Self {
        let mut cluster = scene.cluster.clone();
        if let Some(node) = cluster.nodes.get_mut(&lost) {
            node.ready = false;
            node.failed = true;
            node.failed_since = Some(scene.now.time);
        }

        // Without a quorum, a node that is gone is never declared failed. So suspect nodes do not count as survivors.
        let alive: BTreeSet<NodeId> = cluster
            .nodes
            .iter()
            .filter(|(_, node)| node.ready && !node.suspect)
            .map(|(id, _)| *id)
            .collect();
        let survivors = groups::largest(&alive, &scene.indirect, &scene.voters.members);
        // Live nodes outside that group are cut off from it, so they can take no tasks.
        set_ready(&mut cluster, alive.difference(&survivors).copied(), false);

        Self {
            scene,
            lost,
            keeps_quorum: scene.has_quorum(&survivors),
            survivors,
            cluster,
        }
    }

    /// Predicts the outcome for one service. Its new tasks stay in `cluster`, so later services see the capacity used.
    fn of_service(&mut self, service: Affected<'_>) -> ServiceLoss {
        let store = &self.scene.store;
        let needs = Needs::find(self.scene, service.spec, &self.survivors);
        let is_global = service
            .tasks
            .keys()
            .any(|name| matches!(name, SlotName::Node(_)));

        // A node that lacks what the tasks need rejects them, and they are tried elsewhere.
        let mut cluster = std::mem::take(&mut self.cluster);
        set_ready(&mut cluster, needs.unfit(), false);
        let (fates, mut cluster) = if is_global {
            (vec![Fate::Continues], cluster)
        } else if self.keeps_quorum {
            (self.plan(service, &needs, &mut cluster), cluster)
        } else {
            self.cover(service, &needs, cluster)
        };
        // The nodes were excluded for this service only.
        set_ready(&mut cluster, needs.unfit(), true);
        self.cluster = cluster;

        let untouched = store
            .slots(service.id)
            .filter(|(name, slot)| !service.tasks.contains_key(name) && self.runs_on_survivor(slot))
            .count() as u64;
        fate::summarize(
            store,
            service.spec,
            self.lost,
            untouched,
            fates,
            &needs.pulling,
        )
    }

    fn runs_on_survivor(&self, slot: &Slot) -> bool {
        slot.tasks.iter().any(|task| {
            self.scene.runs(task) && task.node.is_some_and(|node| self.survivors.contains(&node))
        })
    }

    /// Describes the services on other nodes that stop because they lose both their standby and the quorum.
    fn fenced_services(&self) -> Vec<ServiceLoss> {
        let store = &self.scene.store;
        let fate = Fate::down(
            LossReason::Quorum,
            "its node reaches neither a quorum nor its standby, and stops it".to_owned(),
            "use at least three managers, or give it '--on-node-loss wait'",
        );

        fence::stopped_services(store, &self.survivors)
            .into_iter()
            .filter_map(|service| store.service_spec(service))
            .map(|spec| {
                fate::summarize(
                    store,
                    spec,
                    self.lost,
                    0,
                    vec![fate.clone()],
                    &BTreeSet::new(),
                )
            })
            .collect()
    }

    /// Runs the planner, and derives the fate of each task from its plan.
    fn plan(&self, service: Affected<'_>, needs: &Needs, cluster: &mut Cluster) -> Vec<Fate> {
        let Scene { store, now, .. } = self.scene;
        let stored = Stored {
            store,
            service: service.id,
            is_gone: false,
            waits_for_data: store.waits_for_data(),
        };
        // Plan at a time when all grace periods have expired, to get the final outcome.
        let later = Now {
            time: now.time + LONG_AFTER,
            ..*now
        };

        // The plan is never applied, so any distinct IDs will do.
        let mut ids = (1..).map(TaskId);
        let plan = stored.plan(
            cluster,
            &mut Observations::default(),
            &mut || ids.next().unwrap_or_default(),
            later,
        );
        let planned: BTreeMap<SlotName, Option<Slot>> = plan.slots.into_iter().collect();

        let mut fates = Vec::new();
        for (&name, &task) in service.tasks {
            let slot = match planned.get(&name) {
                Some(slot) => slot.as_ref(),
                None => store.written_slot(service.id, name),
            };
            let next = slot
                .and_then(|slot| slot.current().next())
                .map(|task| task.node);
            let class = self.class_of(service.id, name, task).unwrap_or_default();
            let has_data = !class.moves_on(Event::Drain);

            fates.push(match next {
                // The planner has left the task on the lost node.
                Some(Some(node)) if node == self.lost => self.wait(service, has_data, cluster),
                Some(Some(node)) => Fate::Moves {
                    node,
                    leaves_data: has_data,
                    is_provisional: false,
                },
                // No task was placed. If the scheduler would find a node, the task is assumed to be held back for its
                // data; otherwise the refusals say why it stays down.
                Some(None) | None => match scheduler::place(&service.request(store), cluster) {
                    Err(refusals) => needs.explain(&refusals),
                    Ok(_) => Fate::Waits {
                        has_data: true,
                        copy: None,
                    },
                },
            });
        }
        fates
    }

    fn class_of(&self, service: ServiceId, name: SlotName, id: TaskId) -> Option<DataClass> {
        let store = &self.scene.store;
        let task = store
            .slot(service, name)?
            .current()
            .find(|task| task.id == id)?;
        Some(data::class::of_task(store, service, name, task))
    }

    /// Returns the fate of a task whose node the planner waits for. The standby copy of its volume may be promoted.
    fn wait(&self, service: Affected<'_>, has_data: bool, cluster: &mut Cluster) -> Fate {
        let Scene { store, now, .. } = self.scene;
        let facts = Facts {
            store,
            liveness: &|node| self.liveness(node),
        };
        let Some(copy) = promotion::forecast(facts, service.id, now.wall) else {
            return Fate::Waits {
                has_data,
                copy: None,
            };
        };
        if !copy.is_automatic {
            return Fate::Waits {
                has_data,
                copy: Some(copy),
            };
        }

        let request = service.request(store);
        match request.refusal(copy.node, cluster) {
            Some(filter) => Fate::down(
                LossReason::Room,
                format!(
                    "{}, which has its standby copy, cannot run it: {}",
                    store.hostname_or_id(copy.node),
                    scheduler::Refusals::from(filter)
                ),
                "free up capacity on that node, and give it the image and the sources of bind mounts",
            ),
            None => {
                scheduler::assign(&request, copy.node, cluster);
                Fate::Promoted(copy)
            }
        }
    }

    fn liveness(&self, node: NodeId) -> Liveness {
        if self.survivors.contains(&node) {
            Liveness::Up
        } else {
            Liveness::Down(Duration::ZERO)
        }
    }

    /// Places provisional tasks as the survivors would.
    fn cover(
        &self,
        service: Affected<'_>,
        needs: &Needs,
        cluster: Cluster,
    ) -> (Vec<Fate>, Cluster) {
        let store = &self.scene.store;
        let group = &self.survivors - &needs.unfit().collect();
        let mut survivors = Survivors::new(store, cluster, &group);

        let is_reached = store.slots(service.id).any(|(_, slot)| {
            let mut nodes = slot.current().filter_map(|task| task.node);
            nodes.any(|node| self.survivors.contains(&node))
        });

        let mut fates = Vec::new();
        for (&name, &task) in service.tasks {
            // The lost task may itself be provisional. The rules then apply to the task that it replaced.
            let provisional = store
                .provisional_in_slot(service.id, name)
                .iter()
                .find(|provisional| provisional.id == task);
            let replaced = provisional.map_or(task, |provisional| provisional.task.replaces);
            if let Some(original) = Original::find(store, service.id, name, replaced) {
                // A minority starts only one replica of a service, so the first task handled here counts as that one.
                let is_served = is_reached || !fates.is_empty();
                fates.push(self.cover_task(&original, is_served, needs, &mut survivors));
            }
        }
        (fates, survivors.cluster)
    }

    /// Returns the fate of one task without a quorum. `is_served` is true if the survivors have another replica.
    fn cover_task(
        &self,
        original: &Original<'_>,
        is_served: bool,
        needs: &Needs,
        survivors: &mut Survivors<'_>,
    ) -> Fate {
        if let Err(excluded) = original.grace_period() {
            return self.excluded_fate(original, excluded);
        }
        if let Some(fate) = self.cover_refusal(original, is_served) {
            return fate;
        }

        match survivors.place(original, BTreeSet::new(), 0) {
            Err(refusals) => needs.explain(&refusals),
            Ok(cover) if !cover.has_addresses => Fate::down(
                LossReason::Room,
                "without a quorum, no node has an address for it in its networks".to_owned(),
                "give the network a larger subnet",
            ),
            Ok(_) if needs.lacks_secrets => Fate::down(
                LossReason::Secret,
                "no manager is left to decrypt its secrets".to_owned(),
                MORE_MANAGERS,
            ),
            Ok(cover) => Fate::Moves {
                node: cover.placed.node,
                leaves_data: false,
                is_provisional: true,
            },
        }
    }

    /// Returns the fate of a task that is not eligible for a provisional replacement.
    fn excluded_fate(&self, original: &Original<'_>, excluded: Excluded) -> Fate {
        let policy =
            OnNodeLoss::effective(&original.spec.labels, self.scene.store.waits_for_data());
        // A task that would wait for its node even with a quorum is reported as waiting, as more managers would not
        // help it.
        let waits =
            !matches!(policy, OnNodeLoss::Promote(_)) && policy.timeout(DataClass::Local).is_none();

        match excluded {
            Excluded::Policy => Fate::Waits {
                has_data: false,
                copy: None,
            },
            Excluded::Data if waits => Fate::Waits {
                has_data: true,
                copy: None,
            },
            Excluded::Data => {
                without_quorum("a stateful task cannot move without one", MORE_MANAGERS)
            }
            Excluded::Job | Excluded::Global => without_quorum("a job needs one", MORE_MANAGERS),
        }
    }

    /// Returns the fate of an eligible task if the survivors would not replace it, or `None` if they would try to.
    fn cover_refusal(&self, original: &Original<'_>, is_served: bool) -> Option<Fate> {
        let Scene {
            store, topology, ..
        } = self.scene;
        if !store.covers_lost_nodes() {
            let remedy = "run 'shoal swarm update --provisional-tasks'";
            return Some(without_quorum("provisional tasks are off", remedy));
        }

        // Members are counted before the loss: without a quorum, the lost node is never declared failed.
        let nodes = self.scene.cluster.nodes.values();
        let members = nodes.filter(|node| !node.failed).count();
        let is_minority = !is_at_least_half(self.survivors.len(), members);
        if is_minority && (is_served || original.is_singleton()) {
            return Some(without_quorum(
                "less than half of the nodes stay connected",
                "add nodes, and let all reach each other directly",
            ));
        }

        // Spokes that hear no hub link to each other, but only in clusters of up to `FALLBACK_MESH_MAX` nodes.
        let has_hub = !topology.is_star()
            || topology
                .hubs()
                .iter()
                .any(|hub| self.survivors.contains(hub));
        if !has_hub && topology.size() > FALLBACK_MESH_MAX {
            return Some(without_quorum(
                "there are too many nodes to stay connected without a manager",
                MORE_MANAGERS,
            ));
        }
        None
    }
}

impl<'a> Affected<'a> {
    /// Returns the scheduler's request for a new task of the service.
    fn request(&self, store: &'a Store) -> Request<'a> {
        Request::new(self.id, &self.spec.task_template, ports(store, self.id))
    }
}

/// Returns the fate of a task that stays down because the quorum is lost.
fn without_quorum(why: &str, remedy: &str) -> Fate {
    Fate::down(
        LossReason::Quorum,
        format!("there is no quorum, and {why}"),
        remedy,
    )
}

fn set_ready(cluster: &mut Cluster, nodes: impl Iterator<Item = NodeId>, is_ready: bool) {
    for id in nodes {
        if let Some(node) = cluster.nodes.get_mut(&id) {
            node.ready = is_ready;
        }
    }
}

fn ports(store: &Store, service: ServiceId) -> &[shoal_protocol::spec::PortConfig] {
    store.service(service).map_or(&[], |object| &object.ports)
}
