//! The simulated driver: responds to a node's calls, and lets containers exit.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use rand::RngExt;
use rand::rngs::StdRng;
use shoal_control::core::Event;
use shoal_control::task::health::HealthStatus;
use shoal_control::task::readiness::PortState;
use shoal_control::task::{
    ContainerPlan, DriverCall, DriverReport, FoundContainer, FoundState, Running,
};
use shoal_protocol::spec::image_volumes::Owner;
use shoal_protocol::{ObjectId, TaskId, Time, WallTime};

use crate::program::{SLOW_START, SLOW_STOP};
use crate::{HostEvent, Program, Sim};

/// Upper bound on the time that a container takes to exit after its stop signal.
const STOP_MS_MAX: u64 = 1_500;

/// Time that the driver takes to refuse a call.
const REFUSAL_DELAY: Duration = Duration::from_millis(20);

/// Time for which the driver tries to connect to a closed port.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// The `VOLUME` of [`Program::WithImageVolume`].
const IMAGE_VOLUME_TARGET: &str = "/data";

/// The address of each container on its own machine. Nodes do not scan the ports of one with a loopback address.
const ADDRESS: IpAddr = IpAddr::V4(Ipv4Addr::new(172, 17, 0, 2));

/// The exit codes after SIGKILL and SIGTERM.
const KILLED: i32 = 137;
const TERMINATED: i32 = 143;

/// A container on a simulated machine. It survives a crash of the daemon.
#[derive(Debug, Clone)]
pub(crate) struct Container {
    pub(crate) plan: Box<ContainerPlan>,
    pub(crate) state: State,
    /// Number of the container on this machine. After a power failure a task gets a new container, with a new number.
    pub(crate) number: usize,
    /// Time of the start, by the machine's clock.
    started: WallTime,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum State {
    Created,
    Running { since: Time },
    Exited { code: i32 },
}

impl Container {
    pub(crate) fn program(&self) -> Program {
        Program::of_image(&self.plan.spec.image)
    }

    pub(crate) fn is_running(&self) -> bool {
        matches!(self.state, State::Running { .. })
    }

    pub(crate) fn is_listening(&self, now: Time) -> bool {
        matches!(self.state, State::Running { since } if self.program().is_listening(now.since(since)))
    }

    /// Returns the container's address in each of the cluster's networks.
    pub(crate) fn addresses(&self) -> impl Iterator<Item = (ObjectId, Ipv4Addr)> {
        let attachments = self.plan.attachments.iter();
        attachments.map(|attachment| (attachment.network, attachment.address))
    }

    /// Returns the first volume that the container writes to.
    pub(crate) fn data_volume(&self) -> Option<String> {
        self.named_volume().or_else(|| self.image_volume())
    }

    fn named_volume(&self) -> Option<String> {
        let mut mounts = self.plan.spec.mounts.iter();
        let mount = mounts.find(|mount| mount.is_local_volume() && !mount.read_only)?;
        Some(mount.source.clone())
    }

    fn image_volume(&self) -> Option<String> {
        if self.program() != Program::WithImageVolume {
            return None;
        }

        let plan = &self.plan;
        let owner = Owner::of_slot(
            plan.service,
            &plan.service_name,
            &plan.context.service_labels,
            plan.slot,
        )?;
        Some(owner.volume(IMAGE_VOLUME_TARGET))
    }

    /// Ends the container without a report.
    pub(crate) fn kill(&mut self) {
        if matches!(self.state, State::Running { .. }) {
            self.state = State::Exited { code: KILLED };
        }
    }

    /// Describes the container to a daemon that has just started.
    pub(crate) fn as_found(&self) -> FoundContainer {
        let state = match self.state {
            State::Created => FoundState::Created,
            // Health checks continued while the daemon was down.
            State::Running { .. } => FoundState::Running(self.as_running(HealthStatus::Healthy)),
            State::Exited { code } => FoundState::exited(code),
        };
        FoundContainer {
            task: self.plan.task,
            service: self.plan.service,
            slot: self.plan.slot,
            state,
            networks: self.addresses().collect(),
        }
    }

    fn as_running(&self, health: HealthStatus) -> Running {
        Running {
            container_id: self.plan.task.to_string(),
            pid: 1,
            address: Some(ADDRESS),
            started: self.started,
            health: self.plan.spec.healthcheck.is_some().then_some(health),
            keeps_data: self.named_volume().is_some(),
            unnamed_volumes: self
                .image_volume()
                .map(|name| BTreeMap::from([(IMAGE_VOLUME_TARGET.to_owned(), name)])),
        }
    }
}

impl Sim {
    /// Kills the container of a task.
    pub fn kill_container(&mut self, index: usize, task: TaskId) {
        self.queue_exit(Duration::ZERO, index, task, KILLED);
    }

    fn queue_exit(&mut self, after: Duration, index: usize, task: TaskId, code: i32) {
        let number = self.hosts[index].number(task);
        self.queue(
            after,
            index,
            HostEvent::ContainerExit { task, number, code },
        );
    }

    /// Ends a container, and tells the daemon, unless it has ended before.
    pub(crate) fn exit_container(&mut self, index: usize, task: TaskId, number: usize, code: i32) {
        let host = &mut self.hosts[index];
        if let Some(container) = host.containers.get_mut(&task)
            && container.number == number
            && container.is_running()
        {
            container.state = State::Exited { code };
            host.containers_completed += usize::from(code == 0);

            let report = DriverReport::Exited {
                code,
                error: String::new(),
            };
            self.send_event(index, Event::Driver { task, report });
        }
    }

    /// Performs a driver call at once. Its report arrives a little later.
    pub(crate) fn drive(&mut self, index: usize, task: TaskId, call: DriverCall) {
        if let DriverCall::Check { plan, .. } | DriverCall::Prepare(plan) = &call {
            self.note_provisional(index, plan);
        }
        if let Some(backlog) = self.disks.backlog(index) {
            return backlog.calls.push((self.hosts[index].life, task, call));
        }
        if let Some(report) = self.refusal(index, task, &call) {
            return self.queue_event(REFUSAL_DELAY, index, Event::Driver { task, report });
        }

        let mut delay = Duration::from_millis(self.random.random_range(1..50));
        let report = match call {
            DriverCall::Check { .. } => DriverReport::Checked,
            DriverCall::Prepare(plan) => self.create_container(index, plan),
            DriverCall::Start(_) => self.start_container(index, task, delay),
            DriverCall::Stop { .. } => {
                let container = self.hosts[index].containers.get(&task);
                let grace = match container.filter(|container| container.is_running()) {
                    Some(container) if container.program() == Program::Worker => SLOW_STOP,
                    Some(_) | None => {
                        Duration::from_millis(self.random.random_range(0..STOP_MS_MAX))
                    }
                };
                self.queue_exit(grace, index, task, TERMINATED);
                delay += grace;
                DriverReport::Stopped
            }
            DriverCall::Remove(_) => {
                self.hosts[index].containers.remove(&task);
                DriverReport::Removed
            }
            DriverCall::ProbePort { .. } => match self.hosts[index].containers.get(&task) {
                Some(container) if container.is_listening(self.now) => {
                    DriverReport::PortProbed(PortState::Open)
                }
                Some(_) | None => {
                    delay += PROBE_TIMEOUT;
                    DriverReport::PortProbed(PortState::Closed(Vec::new()))
                }
            },
            DriverCall::ScanPorts { .. } => {
                let container = self.hosts[index].containers.get(&task);
                let is_listening =
                    container.is_some_and(|container| container.is_listening(self.now));
                let listener = is_listening.then(|| ([0, 0, 0, 0], 80).into());
                DriverReport::PortsScanned(Some(Vec::from_iter(listener)))
            }
            // No pull takes long here.
            DriverCall::CancelPull(_) => return,
        };
        self.queue_event(delay, index, Event::Driver { task, report });
    }

    /// Returns the report for a call that a machine cannot perform, for lack of an image, of data or of a lease.
    fn refusal(&self, index: usize, task: TaskId, call: &DriverCall) -> Option<DriverReport> {
        if let DriverCall::Check { plan, .. } | DriverCall::Prepare(plan) = call
            && self.missing_images.contains(&*plan.spec.image)
        {
            let error = format!("No such image: {}", plan.spec.image);
            return Some(DriverReport::Rejected { error });
        }

        if let DriverCall::Prepare(plan) = call
            && !self.may_mount_volumes(index, plan)
        {
            let reason = "no data".to_owned();
            return Some(DriverReport::RetryLater { reason });
        }

        let container = self.hosts[index].containers.get(&task)?;
        if matches!(call, DriverCall::Start(_)) && !self.holds_leases(index, &container.plan) {
            let error = "no lease".to_owned();
            return Some(DriverReport::Rejected { error });
        }
        None
    }

    /// Creates a container and its missing volumes.
    fn create_container(&mut self, index: usize, plan: Box<ContainerPlan>) -> DriverReport {
        let host = &mut self.hosts[index];
        let container = host.containers.entry(plan.task).or_insert_with(|| {
            host.containers_created += 1;
            Container {
                plan,
                state: State::Created,
                number: host.containers_created,
                started: WallTime(0),
            }
        });

        for name in mounted(&container.plan)
            .cloned()
            .chain(container.image_volume())
        {
            host.storage.volumes.entry(name).or_default();
        }
        DriverReport::Prepared {
            container_id: container.plan.task.to_string(),
        }
    }

    /// Starts a container, and queues its health reports and its exit. The daemon hears of the start after `delay`.
    fn start_container(&mut self, index: usize, task: TaskId, delay: Duration) -> DriverReport {
        let wall = self.hosts[index].clock(self.now()).wall;
        let Some(container) = self.hosts[index].containers.get_mut(&task) else {
            let error = "no such container".to_owned();
            return DriverReport::Failed { error };
        };
        let program = container.program();
        if program == Program::Broken {
            let error = "no such program".to_owned();
            return DriverReport::Failed { error };
        }

        container.state = State::Running { since: self.now };
        container.started = wall;
        let running = container.as_running(HealthStatus::Starting);
        self.check_start(index, task);

        if running.health.is_some() {
            for (after, status) in draw_health(program, delay, &mut self.random) {
                let report = DriverReport::Health {
                    status,
                    output: String::new(),
                };
                self.queue_event(after, index, Event::Driver { task, report });
            }
        }
        if let Some((after, code)) = program.draw_exit(&mut self.random) {
            self.queue_exit(after, index, task, code);
        }
        DriverReport::Started(running)
    }
}

/// Returns the names of the volumes that a container's spec mounts.
pub(crate) fn mounted(plan: &ContainerPlan) -> impl Iterator<Item = &String> {
    let volumes = plan
        .spec
        .mounts
        .iter()
        .filter(|mount| mount.is_local_volume());
    volumes.map(|mount| &mount.source)
}

/// Returns the results of a container's health check, each with its time. Most containers become healthy and stay so,
/// some never do, and some become unhealthy again.
fn draw_health(
    program: Program,
    started: Duration,
    random: &mut StdRng,
) -> Vec<(Duration, HealthStatus)> {
    if program == Program::Slow {
        return vec![(SLOW_START, HealthStatus::Healthy)];
    }

    let first = started + Duration::from_millis(random.random_range(50..3_000));
    let second = first + Duration::from_millis(random.random_range(50..5_000));
    match random.random_range(0..10) {
        0 => vec![(first, HealthStatus::Unhealthy)],
        1 => vec![
            (first, HealthStatus::Healthy),
            (second, HealthStatus::Unhealthy),
        ],
        _ => vec![(first, HealthStatus::Healthy)],
    }
}
