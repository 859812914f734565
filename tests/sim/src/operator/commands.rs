//! The commands and faults that the random operator draws, and what each does to the simulated cluster.

use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IteratorRandom;
use serde_json::{Value, json};
use shoal_control::core::RequestId;
use shoal_control::storage::data::usage::Usage;
use shoal_control::storage::volumes::promotion::{self, Request};
use shoal_protocol::ServiceId;
use shoal_protocol::credentials::token::Role;
use shoal_protocol::spec::{Availability, LABEL_STACK};
use shoal_protocol::volume::set_aside_from;
use shoal_protocol::write::{CredentialsChange, Write};

use super::{MACHINES, MANAGERS, Membership, Operator, VOLUME};
use crate::Invariant;
use crate::volumes::Volume;

/// The service whose data the volume holds, that of a second stack with the same file, and one that only reads.
const DATABASE: &str = "live_db";
const STAGING: &str = "staging_db";
const READER: &str = "reader";

/// Something that an operator does, or that happens to a machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Command {
    Deploy,
    DeployStaging,
    DeployReader,
    RemoveStack,
    /// `stack rm` and `stack deploy` without a pause.
    Redeploy,
    Update,
    Rollback,
    Scale,
    Constrain,
    ToggleStandby,
    /// `--on-node-loss promote`, followed by a long cut of the node with the data.
    FailOver,
    MoveService,
    MoveVolume,
    Promote,
    Choose,
    /// `volume create` or `volume restore`.
    CreateVolume,
    RemoveVolume,
    Prune,
    ToggleDrain,
    Leave,
    RemoveNode,
    /// A machine that is gone joins again with its disk.
    Rejoin,
    /// A manager that is cut off is recovered by mistake, and promotes what it can.
    RecoverMinority,
    FillDisk,
    CrashMachine,
    CrashDaemon,
    PauseDaemon,
    Cut,
    EndFaults,
}

/// Each command with its weight.
const WEIGHTS: [(Command, usize); 29] = [
    (Command::Deploy, 5),
    (Command::DeployStaging, 1),
    (Command::DeployReader, 1),
    (Command::RemoveStack, 2),
    (Command::Redeploy, 2),
    (Command::Update, 2),
    (Command::Rollback, 2),
    (Command::Scale, 3),
    (Command::Constrain, 2),
    (Command::ToggleStandby, 4),
    (Command::FailOver, 3),
    (Command::MoveService, 1),
    (Command::MoveVolume, 3),
    (Command::Promote, 3),
    (Command::Choose, 2),
    (Command::CreateVolume, 2),
    (Command::RemoveVolume, 1),
    (Command::Prune, 1),
    (Command::ToggleDrain, 2),
    (Command::Leave, 1),
    (Command::RemoveNode, 2),
    (Command::Rejoin, 2),
    (Command::RecoverMinority, 1),
    (Command::FillDisk, 1),
    (Command::CrashMachine, 3),
    (Command::CrashDaemon, 1),
    (Command::PauseDaemon, 1),
    (Command::Cut, 2),
    (Command::EndFaults, 7),
];

impl Command {
    pub(super) fn draw(random: &mut StdRng) -> Self {
        let weighted = WEIGHTS.iter();
        let all = weighted.flat_map(|(command, weight)| std::iter::repeat_n(*command, *weight));
        all.choose(random).expect("there are commands")
    }
}

/// Returns true if the operator sends this kind of write.
///
/// A new kind does not compile until it is listed. If a user can send it, and it touches a service, a volume or a node,
/// give it a command.
pub(super) fn is_drawn(write: &Write) -> bool {
    match write {
        Write::CreateService { .. }
        | Write::UpdateService { .. }
        | Write::RemoveService { .. }
        | Write::AdmitNode { .. }
        | Write::UpdateNode { .. }
        | Write::DrainForShutdown { .. }
        | Write::RemoveNode { .. }
        | Write::UpdateCluster { .. }
        | Write::UpdateStandbyVolumes { .. }
        | Write::UpdateVolumes { .. } => true,
        // These start tasks of jobs, which are placed like all others, or move tasks that mount no volume.
        Write::AdvanceSchedule { .. }
        | Write::RunJob { .. }
        | Write::RunForIngressNodes { .. }
        | Write::RunForDnsChallenge { .. }
        | Write::ServiceBatch(_)
        | Write::Hold { .. }
        | Write::Stack { .. }
        | Write::PreviousStack { .. }
        | Write::Rebalance { .. } => false,
        // These touch no task and no volume.
        Write::ResealCredentials { .. }
        | Write::CreateObject { .. }
        | Write::ResealSecret { .. }
        | Write::UpdateObject { .. }
        | Write::RemoveObject { .. }
        | Write::UpdateTls { .. }
        | Write::RaiseLevel { .. }
        | Write::RecordAlerts { .. } => false,
    }
}

impl Operator {
    pub(super) fn perform(&mut self, command: Command) {
        let reachable = Vec::from_iter((0..MANAGERS).filter(|index| self.is_reachable(*index)));
        self.at = reachable
            .into_iter()
            .choose(&mut self.random)
            .unwrap_or(self.at);
        let index = self.draw_member();
        let id = self.sim.hosts[index].id;
        crate::trace::at(self.sim.now.0, index);
        self.log_record();
        tracing::info!(?command, "the operator");

        match command {
            Command::Deploy => self.deploy(DATABASE),
            Command::DeployStaging => self.deploy(STAGING),
            Command::DeployReader => self.deploy(READER),
            Command::RemoveStack => self.remove_services(),
            Command::Redeploy => {
                self.remove_services();
                self.deploy(DATABASE);
            }
            Command::Update => {
                let number: u32 = self.random.random();
                self.update(|spec| spec["TaskTemplate"]["ForceUpdate"] = number.into());
            }
            Command::Rollback => {
                self.roll_back();
                self.advance(1); // as after scaling
            }
            Command::Scale => {
                let replicas = [0, 1, 1, 2][self.random.random_range(0..4)];
                self.update(|spec| spec["Mode"]["Replicated"]["Replicas"] = replicas.into());
                // The model has to see two replicas before the service is removed, or it would judge them as one.
                self.advance(u64::from(replicas > 1));
            }
            Command::Constrain => {
                let is_wanted = self.model.is_established() && self.random.random();
                let constraints = Vec::from_iter(is_wanted.then(|| format!("node.id!={id}")));
                self.update(|spec| {
                    spec["TaskTemplate"]["Placement"] = json!({"Constraints": constraints});
                });
            }
            Command::ToggleStandby => self.toggle_standby(),
            Command::FailOver => self.fail_over(),
            Command::MoveService => self.move_service(index),
            Command::MoveVolume => self.move_volume(index),
            Command::Promote => {
                let force = self.random.random();
                let name = VOLUME.to_owned();
                self.promote(&Request::Volume {
                    name,
                    node: None,
                    force,
                });
            }
            Command::Choose => {
                if let Some(name) = self.draw_volume(index) {
                    self.choose(name, index);
                }
            }
            Command::CreateVolume => self.create_volume(index),
            Command::RemoveVolume => {
                if let Some(name) = self.draw_volume(index) {
                    self.remove_volume(index, &name);
                }
            }
            Command::Prune => self.prune(),
            Command::ToggleDrain => self.toggle_drain(index),
            Command::Leave | Command::RemoveNode if index < MANAGERS => {}
            Command::Leave => {
                self.send(Write::DrainForShutdown { id, is_back: false });
                self.advance(3);
                self.sim.leave(index);
                self.machines[index] = Membership::Gone;
            }
            Command::RemoveNode => {
                self.sim.crash_machine(index);
                self.machines[index] = Membership::Gone;
                self.remove_gone_nodes();
            }
            Command::Rejoin => self.rejoin(),
            Command::RecoverMinority => self.recover_minority(),
            Command::FillDisk => self.sim.hosts[index].storage.needs_room ^= true,
            Command::CrashMachine | Command::CrashDaemon => {
                self.sim.crash(index, command == Command::CrashMachine);
                self.sim.hosts[index].storage.leaving.clear();
            }
            Command::PauseDaemon if self.is_reachable(index) => self.sim.pause(index),
            Command::PauseDaemon => {}
            Command::Cut => {
                self.sim.cut(index);
                self.cut.insert(index);
            }
            Command::EndFaults => self.end_faults(),
        }
    }

    /// Creates a service as a stack does whose file gives the volume a name.
    fn deploy(&mut self, name: &str) {
        let mut spec = crate::spec(name, 1, 0);
        let mut mount = json!({"Type": "volume", "Source": VOLUME, "Target": "/data"});
        match name.split_once('_') {
            Some((stack, _)) => {
                spec["Labels"] = json!({LABEL_STACK: stack});
                mount["VolumeOptions"] = json!({"Labels": spec["Labels"]});
            }
            None => mount["ReadOnly"] = true.into(),
        }
        spec["TaskTemplate"]["ContainerSpec"]["Mounts"] = json!([mount]);
        let id = ServiceId(self.random.random());
        self.send(Write::CreateService {
            id,
            spec: spec.to_string(),
            credentials: None,
        });
    }

    fn remove_services(&mut self) {
        let services = self
            .manager()
            .into_iter()
            .flat_map(|control| control.store().services());
        for id in Vec::from_iter(services.map(|(id, ..)| id)) {
            self.send(Write::RemoveService { id });
        }
    }

    /// Returns the identifier, the version and the spec of the database.
    fn database(&self) -> Option<(ServiceId, u64, Value)> {
        let mut services = self.manager()?.store().services();
        let (id, object, _) = services.find(|(.., spec)| spec.name == DATABASE)?;
        Some((id, object.index, serde_json::from_str(&object.spec).ok()?))
    }

    fn update(&mut self, change: impl FnOnce(&mut Value)) {
        if let Some((id, version, mut spec)) = self.database() {
            change(&mut spec);
            self.send_update(id, version, Some(spec));
        }
    }

    fn roll_back(&mut self) {
        if let Some((id, version, _)) = self.database() {
            self.send_update(id, version, None);
        }
    }

    fn send_update(&mut self, id: ServiceId, version: u64, spec: Option<Value>) {
        self.send(Write::UpdateService {
            id,
            version,
            rollback: spec.is_none(),
            spec: spec.unwrap_or_default().to_string(),
            credentials: CredentialsChange::Keep,
        });
    }

    fn toggle_standby(&mut self) {
        self.update(|spec| {
            let labels = spec["Labels"].as_object_mut().expect("it is in a stack");
            labels.remove("shoal.on-node-loss");
            labels.remove("shoal.patience");
            if labels.remove("shoal.standby").is_none() {
                labels.insert("shoal.standby".to_owned(), "1s".into());
            }
        });
    }

    /// The cut may come before the primary has heard of the policy.
    fn fail_over(&mut self) {
        self.model.allows_failover = true;
        self.update(|spec| {
            spec["Labels"]["shoal.standby"] = "1s".into();
            spec["Labels"]["shoal.on-node-loss"] = "promote".into();
            spec["Labels"]["shoal.patience"] = "2s".into();
        });
        let seconds = self.random.random_range(0..10);
        self.advance(seconds);

        let is_primary =
            |index: &usize| self.is_reachable(*index) && self.sim.hosts[*index].uses_volume(VOLUME);
        let Some(primary) = self.members().find(is_primary) else {
            return;
        };
        self.sim.cut(primary);
        self.cut.insert(primary);
        match self.random.random_range(0..3) {
            0 => self.sim.pause(primary),
            1 => {
                self.sim.crash_daemon(primary);
                self.sim.hosts[primary].storage.leaving.clear();
            }
            _ => {}
        }
        let seconds = self.random.random_range(5..30);
        self.advance(seconds);
    }

    fn toggle_drain(&mut self, index: usize) {
        self.sim.change_node(self.at, index, |node| {
            node.availability = match node.availability {
                Availability::Active => Availability::Drain,
                Availability::Drain | Availability::Pause => Availability::Active,
            };
        });
    }

    /// Sends the promotion that a request leads to, which is the user's word about those data.
    fn promote(&mut self, request: &Request) -> Option<RequestId> {
        let now = self.sim.now().wall;
        let planned = self.decide(|facts| promotion::by_request(facts, request, now));
        let (_, changes) = planned?.ok()?;
        let records = changes.iter().filter_map(|change| change.to.as_ref());
        let identities = Vec::from_iter(records.map(|record| record.identity));
        let sent = self.send(Write::UpdateVolumes { changes });
        self.model.note_promotion(sent, &identities);
        Some(sent)
    }

    pub(super) fn choose(&mut self, name: String, index: usize) {
        let node = Some(self.sim.hosts[index].id);
        self.promote(&Request::Volume {
            name,
            node,
            force: false,
        });
    }

    /// `service move --leave-data`.
    fn move_service(&mut self, index: usize) {
        let Some((id, _, spec)) = self.database().filter(|_| self.is_reachable(index)) else {
            return;
        };
        if spec["Labels"]["shoal.standby"].is_null() {
            self.create_volume(index);
            let node = self.sim.hosts[index].id;
            self.promote(&Request::Service {
                id,
                node,
                leave_data: true,
            });
        }
    }

    fn move_volume(&mut self, from: usize) {
        let to = self.draw_member();
        let has_volume = |index: usize| self.sim.hosts[index].storage.volumes.contains_key(VOLUME);
        if self.is_reachable(from) && self.is_reachable(to) && has_volume(from) && !has_volume(to) {
            let to = self.sim.hosts[to].id;
            self.sim.hosts[from]
                .storage
                .leaving
                .insert(VOLUME.to_owned(), to);
        }
    }

    fn draw_volume(&mut self, index: usize) -> Option<String> {
        let names = self.sim.hosts[index].storage.volumes.keys();
        names.choose(&mut self.random).cloned()
    }

    fn create_volume(&mut self, index: usize) {
        let exists = self.sim.hosts[index].storage.volumes.contains_key(VOLUME);
        if self.is_reachable(index) && !exists {
            let volume = Volume {
                identity: None,
                rows: vec![self.model.note_creation()],
            };
            self.sim.hosts[index]
                .storage
                .volumes
                .insert(VOLUME.to_owned(), volume);
        }
    }

    fn remove_volume(&mut self, index: usize, name: &str) {
        if self.is_reachable(index)
            && !self.sim.hosts[index].uses_volume(name)
            && let Some(volume) = self.sim.hosts[index].storage.volumes.remove(name)
        {
            self.model.note_removal(&volume);
        }
    }

    /// `volume prune`, which says nothing about the data of a service that exists.
    fn prune(&mut self) {
        self.end_faults();
        self.advance(15);
        let is_single = self
            .database()
            .is_some_and(|(.., spec)| spec["Mode"]["Replicated"]["Replicas"].as_u64() <= Some(1));
        for index in Vec::from_iter(self.members()) {
            let plan = self.sim.standby_plan(index);
            let is_protected = self.sim.hosts[index].control().is_none_or(|control| {
                Usage::new(control.store()).is_protected(control.me(), VOLUME)
            });
            let is_needed = is_protected || plan.is_none_or(|plan| plan.is_needed(VOLUME));
            let is_kept =
                is_needed && self.sim.options.bug != Some(crate::Bug::PruneIgnoresServices);
            let names = Vec::from_iter(self.sim.hosts[index].storage.volumes.keys().cloned());
            for name in names
                .iter()
                .filter(|name| set_aside_from(name).is_none() && !is_kept)
            {
                let host = &self.sim.hosts[index];
                if is_single
                    && !host.uses_volume(name)
                    && self.model.is_needed(&host.storage.volumes[name])
                {
                    self.sim.violate(
                        Invariant::PruneKeepsData,
                        format!("{name} is pruned on n{index}"),
                    );
                }
                self.remove_volume(index, name);
            }
        }
    }

    pub(super) fn remove_gone_nodes(&mut self) {
        for index in 0..MACHINES {
            if self.machines[index] == Membership::Gone {
                let id = self.sim.hosts[index].id;
                self.send(Write::RemoveNode { id, force: true });
            }
        }
    }

    fn rejoin(&mut self) {
        let find = |wanted: Membership| self.machines.iter().rposition(|each| *each == wanted);
        let (Some(gone), Some(spare)) = (find(Membership::Gone), find(Membership::Spare)) else {
            return;
        };
        self.end_faults();
        self.advance(10);
        let sent = self.send(Write::AdmitNode {
            id: self.sim.hosts[spare].id,
            role: Role::Worker,
            availability: Availability::Active,
        });
        self.advance(2);
        if self.sim.response(sent).is_some_and(Result::is_ok) {
            let mut disk = std::mem::take(&mut self.sim.hosts[gone].storage);
            disk.plan = None;
            disk.leaving.clear();
            self.sim.hosts[spare].storage = disk;
            self.machines[spare] = Membership::Member;
            self.sim.start(spare);
        }
    }

    /// The majority wins, so the promotion on the other side counts only if the machine of the data is gone.
    fn recover_minority(&mut self) {
        self.end_faults();
        self.advance(20);
        let has_copy = |index: &usize| {
            let storage = &self.sim.hosts[*index].storage;
            storage.copies.contains_key(VOLUME) && !storage.volumes.contains_key(VOLUME)
        };
        let Some(index) = (0..MANAGERS).find(has_copy) else {
            return;
        };
        self.sim.cut(index);
        self.cut.insert(index);
        self.model.stray = Some(index);
        self.advance(20);
        if self.sim.recover_alone(index).is_ok() {
            self.advance(20);
            self.at = index;
            let name = VOLUME.to_owned();
            let request = Request::Volume {
                name,
                node: None,
                force: true,
            };
            let has_data = |index: usize| self.model.is_on(&self.sim, index);
            let is_overruled = self.members().any(has_data);
            if let Some(sent) = self.promote(&request).filter(|_| is_overruled) {
                self.model.forget_promotion(sent);
            }
            self.advance(15);
        }
        self.end_faults();
        (0..MACHINES).for_each(|peer| self.sim.reset(index, peer));

        // The machine acts on its own decisions until it rejoins the majority. No task that it starts later is excused.
        for _ in 0..45 {
            if self.has_one_lineage() {
                self.model.end_stray(&self.sim);
            }
            self.advance(1);
        }
        self.model.end_stray(&self.sim);
        self.model.stray_tasks.clear();
    }

    fn has_one_lineage(&self) -> bool {
        let controls = self
            .members()
            .filter_map(|index| self.sim.hosts[index].control());
        let mut lineages: Vec<u64> = controls
            .map(|control| control.store().lineage_id())
            .collect();
        lineages.dedup();
        lineages.len() == 1
    }
}
