//! One simulated machine: a disk, containers, and a daemon that is up, paused or dead.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use shoal_control::core::recovery::Recovered;
use shoal_control::core::{Action, Boot, Control, Event, LostChanges, Notice, PersistBatch};
use shoal_control::lease;
use shoal_control::network::http::table::HttpTable;
use shoal_control::network::overlay;
use shoal_control::network::routes::EnginePorts;
use shoal_control::network::routes::RouteTable;
use shoal_control::state::store::Store;
use shoal_control::task::{ContainerPlan, FoundContainer};
use shoal_protocol::credentials::token::{Role, RoleGrant};
use shoal_protocol::peer::catalog::{HistoryReport, Proposal};
use shoal_protocol::peer::lease::LeaseId;
use shoal_protocol::record::{Record, SlotName};
use shoal_protocol::value::{NodeStatus, Verdict};
use shoal_protocol::{
    ClusterId, Key, Level, NodeId, Now, ObjectId, ServiceId, TaskId, Time, WallTime,
};

use super::certificates::Credentials;
use super::containers::{Container, State};
use super::{HostEvent, Options};

/// Time after which a voter that is down loses its vote.
const VOTER_TIMEOUT: Duration = Duration::from_secs(30);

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
    pub(super) containers: BTreeMap<TaskId, Container>,
    /// The tables that the daemon has last given to its proxy, its ingress and its overlay networks.
    pub http_table: Arc<HttpTable>,
    pub ports: RouteTable,
    pub overlay: overlay::Plan,
    /// The proxy's verdicts on new tasks.
    pub(super) verdicts: BTreeMap<TaskId, Verdict>,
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
            http_table: Arc::default(),
            ports: RouteTable::new(),
            overlay: overlay::Plan::default(),
            verdicts: BTreeMap::new(),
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
            engine_ports: EnginePorts::All,
            addresses: BTreeMap::new(),
            seed,
            faults: options.faults,
        };
        self.control = Some(Control::new(boot, self.clock(now)));
    }

    /// Returns the level of the cluster, as far as the daemon knows it.
    pub(super) fn cluster_level(&self) -> Level {
        self.control()
            .map_or(Level::OLDEST, |control| control.store().level())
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
            .unwrap_or(Level::OLDEST)
    }

    pub(super) fn crash(&mut self, all: bool) {
        self.control = None;
        self.life += 1;
        self.paused = false;
        self.held_back.clear();
        self.http_table = Arc::default();
        self.verdicts.clear();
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
    pub fn running(&self) -> impl Iterator<Item = TaskId> {
        self.running_containers()
            .map(|container| container.plan.task)
    }

    pub(super) fn running_containers(&self) -> impl Iterator<Item = &Container> {
        self.containers
            .values()
            .filter(|container| container.is_running())
    }

    pub(super) fn found_containers(&self) -> Vec<FoundContainer> {
        self.containers.values().map(Container::as_found).collect()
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
            .filter(|container| !matches!(container.state, State::Exited { .. }));
        let mut mounts = live.flat_map(|container| &container.plan.spec.mounts);
        mounts.any(|mount| mount.source == name)
    }

    /// Returns the plans of all containers, whether they run or not.
    pub fn plans(&self) -> impl Iterator<Item = &ContainerPlan> {
        self.containers.values().map(|container| &*container.plan)
    }

    /// Returns the running tasks with their slots.
    pub fn running_slots(&self) -> impl Iterator<Item = (TaskId, (ServiceId, SlotName))> {
        let plans = self.running_containers().map(|container| &container.plan);
        plans.map(|plan| (plan.task, (plan.service, plan.slot)))
    }

    /// Returns the running tasks with each network and the address that they have in it.
    pub(super) fn addresses(&self) -> impl Iterator<Item = (TaskId, (ObjectId, Ipv4Addr))> {
        self.running_containers().flat_map(|container| {
            container
                .addresses()
                .map(|address| (container.plan.task, address))
        })
    }

    /// Returns the number of a task's container on this machine, or 0 if it has none.
    pub(super) fn number(&self, task: TaskId) -> usize {
        self.containers
            .get(&task)
            .map_or(0, |container| container.number)
    }
}
