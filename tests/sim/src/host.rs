//! One simulated machine: a disk, containers, and a daemon that is up, paused or dead.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use rand::RngExt;
use rand::rngs::StdRng;
use shoal_control::core::recovery::Recovered;
use shoal_control::core::{Action, Boot, Control, Event, LostChanges, Notice, PersistBatch};
use shoal_control::lease;
use shoal_control::store::Store;
use shoal_control::task::health::HealthStatus;
use shoal_control::task::readiness::PortState;
use shoal_control::task::{
    ContainerPlan, DriverCall, DriverReport, FoundContainer, FoundState, Running,
};
use shoal_protocol::catalog::{HistoryReport, Proposal};
use shoal_protocol::lease::LeaseId;
use shoal_protocol::record::{Record, SlotName};
use shoal_protocol::token::{Role, RoleGrant};
use shoal_protocol::value::NodeStatus;
use shoal_protocol::{
    ClusterId, Key, Level, NodeId, Now, ObjectId, ServiceId, TaskId, Time, WallTime,
};

use super::certificates::Credentials;
use super::{HostEvent, Options};

/// An image whose containers can be created but not started.
pub const BROKEN_IMAGE: &str = "broken";

/// An image whose containers end by themselves with exit code 0.
pub const JOB_IMAGE: &str = "job";

/// An image whose containers run for two seconds and then end with exit code 1.
pub const CRASHING_IMAGE: &str = "crashing";

/// An image whose containers pass their health check only after [`SLOW_START`].
pub const SLOW_IMAGE: &str = "slow";

const SLOW_START: Duration = Duration::from_secs(40);

/// Time after which a voter that is down loses its vote.
const VOTER_TIMEOUT: Duration = Duration::from_secs(30);

/// A container on a simulated machine. It survives a crash of the daemon.
#[derive(Debug, Clone)]
pub struct Container {
    plan: Box<ContainerPlan>,
    running: Option<Running>,
    exited: Option<i32>,
    /// The container's address in each of the cluster's networks.
    networks: BTreeMap<ObjectId, Ipv4Addr>,
    /// Number of the container on this machine. After a power failure a task gets a new container, with a new number.
    number: usize,
}

impl Container {
    fn is_checked(&self) -> bool {
        self.plan.spec.healthcheck.is_some()
    }

    fn keeps_data(&self) -> bool {
        let mut mounts = self.plan.spec.mounts.iter();
        mounts.any(|mount| mount.is_local_volume() && !mount.read_only)
    }
}

/// A copy of a machine's disk.
#[derive(Debug, Clone)]
pub struct DiskCopy {
    records: BTreeMap<Key, Record>,
    leases: Option<lease::Durable>,
    catalog: Option<HistoryReport>,
    left_behind: Option<LostChanges>,
    incarnation: u64,
}

/// A simulated machine.
pub struct Host {
    /// The machine's identity in the cluster.
    pub id: NodeId,
    /// The role and the key generation that the node's certificate proves.
    pub granted: RoleGrant,
    /// Generations of the managers' key that the node has.
    pub keys: BTreeSet<u64>,
    /// The rest of the node's certificate, and what it knows to judge those of others.
    pub(super) credentials: Credentials,
    /// Number of starts and crashes of the daemon. Events that were queued for an earlier life are dropped.
    pub life: u64,
    /// What the daemon's version can read. A change counts from the next start on.
    pub level: Level,
    /// True while the daemon is paused.
    pub paused: bool,
    pub(super) held_back: Vec<HostEvent>,
    /// The nodes to which the daemon keeps links; `None` for all, in a cluster that cannot become a star.
    pub(super) kept: Option<BTreeSet<NodeId>>,
    control: Option<Control>,
    records: BTreeMap<Key, Record>,
    leases: Option<lease::Durable>,
    catalog: Option<HistoryReport>,
    left_behind: Option<LostChanges>,
    incarnation: u64,
    containers: BTreeMap<TaskId, Container>,
    /// The named volumes and standby copies on the disk.
    pub storage: super::volumes::Storage,
    /// Number of containers that were ever created here.
    pub containers_created: usize,
    /// Number of containers that ended with exit code 0.
    pub containers_completed: usize,
    /// The lives of other hosts that the daemon has last been told of.
    pub(super) peer_lives: BTreeMap<usize, u64>,
    arrivals: BTreeMap<usize, Time>,
    wake_at: Option<Time>,
    pub(super) disk_free_at: Time,
    /// Drift of the machine's clock: parts per million by which it is faster than the simulation's, and the start of
    /// that rate.
    drift: (i64, Time),
    /// Hours by which the machine's wall clock is wrong.
    pub(super) hours: i64,
    /// True if the cluster was recovered from this machine since its daemon last ran.
    is_recovered: bool,
}

impl Host {
    pub(super) fn new(id: NodeId, role: Role, now: WallTime) -> Self {
        let granted = RoleGrant::first(role);
        Self {
            id,
            granted,
            keys: if role == Role::Manager {
                BTreeSet::from([1])
            } else {
                BTreeSet::new()
            },
            credentials: Credentials::first(now),
            life: 0,
            level: Level::CURRENT,
            paused: false,
            held_back: Vec::new(),
            kept: None,
            control: None,
            records: BTreeMap::new(),
            leases: None,
            catalog: None,
            left_behind: None,
            incarnation: 0,
            containers: BTreeMap::new(),
            storage: Default::default(),
            containers_created: 0,
            containers_completed: 0,
            peer_lives: BTreeMap::new(),
            arrivals: BTreeMap::new(),
            wake_at: None,
            disk_free_at: Time(0),
            drift: (0, Time(0)),
            hours: 0,
            is_recovered: false,
        }
    }

    pub(super) fn disk_init(&mut self, records: Vec<Record>, leases: lease::Durable) {
        self.records = records
            .into_iter()
            .map(|record| (record.key, record))
            .collect();
        self.leases = Some(leases);
    }

    /// Returns a copy of the disk, as a snapshot of a virtual machine has it.
    pub(super) fn copy_disk(&self) -> DiskCopy {
        DiskCopy {
            records: self.records.clone(),
            leases: self.leases.clone(),
            catalog: self.catalog.clone(),
            left_behind: self.left_behind.clone(),
            incarnation: self.incarnation,
        }
    }

    /// Replaces the disk by a copy.
    pub(super) fn restore_disk(&mut self, copy: DiskCopy) {
        let DiskCopy {
            records,
            leases,
            catalog,
            left_behind,
            incarnation,
        } = copy;
        (self.records, self.leases, self.catalog) = (records, leases, catalog);
        (self.left_behind, self.incarnation) = (left_behind, incarnation);
    }

    /// Erases the disk. The machine keeps only its identity.
    pub fn lose_disk(&mut self) {
        self.records.clear();
        (self.leases, self.catalog) = (None, None);
    }

    /// Writes the state from which the cluster is recovered to the disk.
    pub(super) fn disk_recovered(&mut self, recovered: Recovered) {
        self.disk_init(recovered.records, recovered.leases);
        (self.catalog, self.is_recovered) = (Some(recovered.catalog), true);
    }

    pub(super) fn start(&mut self, seed: u64, options: Options, now: Now) {
        // It dials nobody before it has told the transport whom to dial.
        self.kept = (options.nodes > options.mesh_limit).then(BTreeSet::new);
        self.life += 1;
        self.incarnation += 1;
        self.paused = false;
        self.held_back.clear();
        self.credentials.restart(seed, self.clock(now));
        self.peer_lives.clear();
        self.arrivals.clear();
        self.wake_at = None;

        let status = NodeStatus {
            hostname: format!("host-{}", self.id.short()),
            os: "linux".to_owned(),
            architecture: "x86_64".to_owned(),
            nano_cpus: 4_000_000_000,
            memory_bytes: 8 << 30,
            version: format!("{}.0", self.level),
            ..NodeStatus::default()
        };
        let boot = Boot {
            me: self.id,
            cluster: ClusterId(1),
            granted: self.granted,
            incarnation: self.incarnation,
            records: self.records.values().cloned().collect(),
            leases: self.leases.clone(),
            catalog: self.catalog.clone(),
            lost_changes: self.left_behind.clone(),
            restarted: !std::mem::take(&mut self.is_recovered) && self.incarnation > 1,
            voter_timeout: VOTER_TIMEOUT,
            mesh_limit: options.mesh_limit,
            status: self.storage.report(status),
            serves_host_ports: false,
            addresses: BTreeMap::new(),
            seed,
            faults: options.faults,
        };
        self.control = Some(Control::new(boot, self.clock(now)));
    }

    /// Returns the level of the cluster, as far as the daemon knows it.
    pub(super) fn cluster_level(&self) -> Level {
        self.control()
            .map_or(Level::FIRST, |control| control.store().level())
    }

    /// Returns the lowest level at which a version can open the machine's disk.
    pub fn disk_level(&self) -> Level {
        let pending = self
            .catalog
            .as_ref()
            .and_then(|report| report.pending.as_ref())
            .map(Proposal::level);
        self.records
            .values()
            .map(Record::level)
            .chain(pending)
            .max()
            .unwrap_or(Level::FIRST)
    }

    pub(super) fn crash(&mut self, all: bool) {
        self.control = None;
        self.life += 1;
        self.paused = false;
        self.held_back.clear();
        self.storage.watchdog.crash(all);
        if all {
            self.containers.clear();
        }
    }

    /// Returns true if the daemon exists, paused or not.
    pub fn is_running(&self) -> bool {
        self.control.is_some()
    }

    /// Returns the decisions of the daemon, or `None` while it is down.
    pub fn control(&self) -> Option<&Control> {
        self.control.as_ref()
    }

    /// Returns the daemon's replicated state.
    ///
    /// # Panics
    /// Panics if the daemon is down.
    pub fn store(&self) -> &Store {
        self.control().expect("the daemon runs").store()
    }

    /// Returns true if the daemon exists and is not paused.
    pub fn is_responsive(&self) -> bool {
        self.is_running() && !self.paused
    }

    /// Returns the tasks whose containers run here, whether the daemon is up or not.
    pub fn running(&self) -> impl Iterator<Item = TaskId> + '_ {
        self.containers
            .iter()
            .filter(|(_, container)| container.running.is_some())
            .map(|(&task, _)| task)
    }

    pub(super) fn containers(&self) -> Vec<FoundContainer> {
        let found = self.containers.iter().map(|(&task, container)| {
            let state = match (&container.running, container.exited) {
                // Health checks continued while the daemon was down.
                (Some(running), _) => FoundState::Running(Running {
                    health: container.is_checked().then_some(HealthStatus::Healthy),
                    ..running.clone()
                }),
                (None, Some(code)) => FoundState::exited(code),
                (None, None) => FoundState::Created,
            };
            let networks = container.networks.clone();
            FoundContainer {
                task,
                service: container.plan.service,
                slot: container.plan.slot,
                state,
                networks,
            }
        });
        found.collect()
    }

    /// Makes the clock run faster by `parts` per million from now on. A negative value makes it slower, but it never
    /// goes back.
    pub(super) fn set_drift(&mut self, parts: i64, now: Time) {
        self.drift = (parts, now);
    }

    /// Returns the time according to this machine's clocks.
    pub(super) fn clock(&self, now: Now) -> Now {
        let (parts, since) = self.drift;
        let gained = now.time.0.saturating_sub(since.0) as i64 * parts / 1_000_000;
        let offset = self.hours * 3_600_000_000_000;
        Now {
            time: Time(now.time.0.saturating_add_signed(gained)),
            wall: WallTime(now.wall.0.saturating_add_signed(offset)),
        }
    }

    /// Returns the epoch under which the daemon uses a lease at this moment, or `None` if it does not use it.
    pub fn uses(&self, lease: LeaseId, now: Now) -> Option<u64> {
        self.control
            .as_ref()?
            .writable_epoch(lease, self.clock(now).time)
    }

    pub(super) fn handle(&mut self, event: Event, now: Now) {
        let now = self.clock(now);
        if let Some(control) = &mut self.control {
            control.handle_event(event, now);
        }
    }

    /// Makes the daemon's next timeout due at once.
    pub(super) fn wake_now(&mut self, now: Time) {
        self.wake_at = Some(now);
    }

    /// Returns true if the daemon's next timeout is due. Wake-ups that were queued for an earlier plan are ignored.
    pub(super) fn is_awaited(&self, now: Time) -> bool {
        self.wake_at.is_some_and(|at| at <= now)
    }

    pub(super) fn wake(&mut self, now: Now) {
        self.wake_at = None;
        let time = self.clock(now).time;
        if self
            .control
            .as_ref()
            .is_some_and(|control| control.poll_timeout() <= time)
        {
            self.handle(Event::Tick, now);
        }
    }

    pub(super) fn take_notices(&mut self) -> Vec<Notice> {
        self.control
            .as_mut()
            .map_or_else(Vec::new, |control| control.take_telemetry().notices)
    }

    pub(super) fn poll_action(&mut self) -> Option<Action> {
        self.control.as_mut()?.poll_action()
    }

    /// Returns the time of the daemon's next timeout, or `None` if a wake-up for it is queued already.
    pub(super) fn next_wake(&mut self, now: Now) -> Option<Time> {
        // The remaining time is measured by the machine's own clock. If that is slow, the daemon wakes once more.
        let left = self
            .control
            .as_ref()?
            .poll_timeout()
            .since(self.clock(now).time);
        let wanted = now.time + left.max(Duration::from_millis(1));
        if self.wake_at.is_some_and(|at| at <= wanted) {
            return None;
        }
        self.wake_at = Some(wanted);
        Some(wanted)
    }

    pub(super) fn write_disk(&mut self, batch: PersistBatch) {
        for key in batch.removed {
            self.records.remove(&key);
        }

        // Like the real disk, keeps a stored record that is newer.
        let place = |record: &Record| (record.stamp, record.author, record.hash());
        for record in batch.records {
            if self
                .records
                .get(&record.key)
                .is_none_or(|stored| place(stored) < place(&record))
            {
                self.records.insert(record.key, record);
            }
        }

        if let Some(leases) = batch.leases {
            self.leases = Some(leases);
        }
        if let Some(catalog) = batch.catalog {
            self.catalog = Some(catalog);
        }
        if let Some(left_behind) = batch.lost_changes {
            self.left_behind = Some(left_behind);
        }
        self.incarnation = batch.incarnation.unwrap_or_default().max(self.incarnation);
    }

    pub(super) fn last_arrival(&self, peer: usize) -> Time {
        self.arrivals.get(&peer).copied().unwrap_or_default()
    }

    pub(super) fn set_last_arrival(&mut self, peer: usize, at: Time) {
        self.arrivals.insert(peer, at);
    }

    /// Returns true if a container that has not ended mounts a volume.
    pub(super) fn uses_volume(&self, name: &str) -> bool {
        let live = self
            .containers
            .values()
            .filter(|container| container.exited.is_none());
        let mut mounts = live.flat_map(|container| &container.plan.spec.mounts);
        mounts.any(|mount| mount.source == name)
    }

    /// Returns the plans of all containers, whether they run or not.
    pub fn plans(&self) -> impl Iterator<Item = &ContainerPlan> {
        self.containers.values().map(|container| &*container.plan)
    }

    /// Returns the time after which a started container ends by itself, and its exit code; `None` if it does not.
    pub(super) fn planned_exit(
        &self,
        task: TaskId,
        random: &mut StdRng,
    ) -> Option<(Duration, i32)> {
        let container = self
            .containers
            .get(&task)
            .filter(|container| container.running.is_some())?;
        match container.plan.spec.image.as_str() {
            JOB_IMAGE => Some((Duration::from_millis(random.random_range(100..3_000)), 0)),
            CRASHING_IMAGE => Some((Duration::from_secs(2), 1)),
            _ => None,
        }
    }

    /// Returns the running tasks with their slots.
    pub fn running_slots(&self) -> impl Iterator<Item = (TaskId, (ServiceId, SlotName))> + '_ {
        let running = self
            .containers
            .iter()
            .filter(|(_, container)| container.running.is_some());
        running.map(|(&task, container)| (task, (container.plan.service, container.plan.slot)))
    }

    /// Returns the running tasks with each network and the address that they have in it.
    pub(super) fn addresses(&self) -> impl Iterator<Item = (TaskId, (ObjectId, Ipv4Addr))> + '_ {
        let running = self
            .containers
            .iter()
            .filter(|(_, container)| container.running.is_some());
        running.flat_map(|(&task, container)| {
            container
                .networks
                .iter()
                .map(move |(id, address)| (task, (*id, *address)))
        })
    }

    /// Returns the number of a task's container on this machine, or 0 if it has none.
    pub(super) fn number(&self, task: TaskId) -> usize {
        self.containers
            .get(&task)
            .map_or(0, |container| container.number)
    }

    /// Ends a container, also while the daemon is down. Returns false if it did not run.
    pub(super) fn end(&mut self, task: TaskId, number: usize, code: i32) -> bool {
        let Some(container) = self
            .containers
            .get_mut(&task)
            .filter(|container| container.number == number)
        else {
            return false;
        };
        let ran = container.running.take().is_some();
        if ran {
            container.exited = Some(code);
            self.containers_completed += usize::from(code == 0);
        }
        ran
    }

    /// Performs a driver call at once. Returns its reports, each with the delay after which it arrives.
    pub(super) fn drive(
        &mut self,
        task: TaskId,
        call: DriverCall,
        random: &mut StdRng,
    ) -> Vec<(Duration, DriverReport)> {
        let after = Duration::from_millis(random.random_range(1..50));
        let report = match call {
            DriverCall::Check { .. } => DriverReport::Checked,
            DriverCall::Prepare(plan) => {
                self.containers_created += usize::from(!self.containers.contains_key(&task));
                let number = self.containers_created;
                self.containers.entry(task).or_insert(Container {
                    running: None,
                    exited: None,
                    networks: plan
                        .attachments
                        .iter()
                        .map(|place| (place.network, place.address))
                        .collect(),
                    number,
                    plan,
                });
                DriverReport::Prepared {
                    container_id: task.to_string(),
                }
            }
            DriverCall::Start(_) => {
                let running = Running {
                    container_id: task.to_string(),
                    pid: 1,
                    address: Some(IpAddr::V4(Ipv4Addr::LOCALHOST)),
                    started: WallTime(1),
                    health: None,
                    keeps_data: self
                        .containers
                        .get(&task)
                        .is_some_and(Container::keeps_data),
                    unnamed_volumes: None,
                };
                match self.containers.get_mut(&task) {
                    Some(container) if container.plan.spec.image == BROKEN_IMAGE => {
                        DriverReport::Failed {
                            error: "no such program".to_owned(),
                        }
                    }
                    Some(container) if container.is_checked() => {
                        let running = Running {
                            health: Some(HealthStatus::Starting),
                            ..running
                        };
                        container.running = Some(running.clone());
                        return [(after, DriverReport::Started(running))]
                            .into_iter()
                            .chain(checks(&container.plan.spec.image, after, random))
                            .collect();
                    }
                    Some(container) => {
                        container.running = Some(running.clone());
                        DriverReport::Started(running)
                    }
                    None => DriverReport::Failed {
                        error: "no such container".to_owned(),
                    },
                }
            }
            // The container itself ends slightly earlier.
            DriverCall::Stop { .. } => DriverReport::Stopped,
            DriverCall::Remove(_) => {
                self.containers.remove(&task);
                DriverReport::Removed
            }
            DriverCall::ProbePort { .. } => DriverReport::PortProbed(PortState::Open),
            // No pull takes long here.
            DriverCall::CancelPull(_) => return Vec::new(),
        };
        vec![(after, report)]
    }
}

/// Returns the health reports of a container after its start. Most containers become healthy and stay so, some never
/// do, and some become unhealthy again.
fn checks(image: &str, started: Duration, random: &mut StdRng) -> Vec<(Duration, DriverReport)> {
    let report = |after, status| {
        (
            after,
            DriverReport::Health {
                status,
                output: String::new(),
            },
        )
    };
    if image == SLOW_IMAGE {
        return vec![report(SLOW_START, HealthStatus::Healthy)];
    }

    let first = started + Duration::from_millis(random.random_range(50..3_000));
    let second = first + Duration::from_millis(random.random_range(50..5_000));
    match random.random_range(0..10) {
        0 => vec![report(first, HealthStatus::Unhealthy)],
        1 => vec![
            report(first, HealthStatus::Healthy),
            report(second, HealthStatus::Unhealthy),
        ],
        _ => vec![report(first, HealthStatus::Healthy)],
    }
}
