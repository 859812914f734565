//! A simulated cluster of any size: three managers and one worker run the real decisions, and stand-ins play the other
//! workers. Messages take a millisecond and are never lost.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use shoal_control::core::{Action, Boot, Control, Event};
use shoal_control::faults::Faults;
use shoal_control::membership::topology::{MESH_LIMIT_DEFAULT, Topology};
use shoal_control::membership::view::ProbeOutcome;
use shoal_control::network::routes::EnginePorts;
use shoal_protocol::credentials::token::{Role, RoleGrant};
use shoal_protocol::peer::message::PeerMessage;
use shoal_protocol::spec::Availability;
use shoal_protocol::value::{NodeStatus, Value};
use shoal_protocol::write::Write;
use shoal_protocol::{ClusterId, Key, Level, NodeId, Now, Time, WallTime};
use shoal_sim::bootstrap;

use super::stub_worker::StubWorker;

pub(super) const MANAGERS: usize = 3;

/// The real worker, which is measured. Like the managers, it is given no tasks.
pub(super) const WORKER: usize = MANAGERS;

/// Longest simulated time that anything may take.
const TIMEOUT: Duration = Duration::from_secs(120);

enum NodeModel {
    Real(Box<Control>),
    StandIn(Box<StubWorker>),
}

/// What a real node has done so far.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Meter {
    pub(super) sent: u64,
    /// Bytes of the received messages, except those that an idle node gets, too.
    pub(super) news_bytes: u64,
    pub(super) busy: Duration,
}

struct Machine {
    id: NodeId,
    model: NodeModel,
    wake_at: Time,
    is_cut: bool,
    is_dead: bool,
    meter: Meter,
}

pub(super) struct World {
    now: Time,
    machines: Vec<Machine>,
    places: BTreeMap<NodeId, usize>,
    queue: BTreeMap<(Time, u64), (usize, Event)>,
    serial: u64,
    unanswered: usize,
}

fn status(at: usize) -> NodeStatus {
    let hostname = format!("n{at}");
    let version = format!("{}.0", Level::CURRENT);
    let os = "linux".to_owned();
    let architecture = "x86_64".to_owned();
    NodeStatus {
        hostname,
        version,
        os,
        architecture,
        ..NodeStatus::default()
    }
}

fn granted(at: usize) -> RoleGrant {
    RoleGrant::first(if at < MANAGERS {
        Role::Manager
    } else {
        Role::Worker
    })
}

fn moment(time: Time) -> Now {
    Now {
        time,
        wall: WallTime(1_700_000_000_000_000_000 + time.0 * 1_000_000),
    }
}

impl World {
    /// Starts a cluster, and waits until it has three voters.
    pub(super) fn new(size: usize) -> Result<Self> {
        let mut random = StdRng::seed_from_u64(7);
        let now = moment(Time(1_000));
        let ids: Vec<NodeId> = (0..size).map(|_| NodeId(random.random())).collect();
        let (records, leases) = bootstrap::records(ids[0], ids[WORKER..].iter().copied(), now.wall);
        let managers = &ids[..MANAGERS];
        let topology = Topology::new(ids.iter().copied().collect(), MESH_LIMIT_DEFAULT, |id| {
            managers.contains(&id)
        });
        let model = |at: usize| {
            if at > WORKER {
                let turn = managers
                    .iter()
                    .copied()
                    .cycle()
                    .skip(at % MANAGERS)
                    .take(MANAGERS)
                    .collect();
                let listeners = ids[..=WORKER]
                    .iter()
                    .copied()
                    .filter(|id| topology.are_linked(*id, ids[at]))
                    .collect();
                return NodeModel::StandIn(Box::new(StubWorker::new(
                    ids[at],
                    topology.clone(),
                    turn,
                    listeners,
                    now.time,
                )));
            }
            let boot = Boot {
                me: ids[at],
                cluster: ClusterId(1),
                granted: granted(at),
                incarnation: 1,
                records: records.clone(),
                leases: (at == 0).then(|| leases.clone()),
                catalog: None,
                lost_changes: None,
                restarted: false,
                voter_timeout: Duration::from_secs(30),
                mesh_limit: MESH_LIMIT_DEFAULT,
                status: status(at),
                engine_ports: EnginePorts::All,
                addresses: BTreeMap::new(),
                seed: at as u64,
                faults: Faults::default(),
            };
            NodeModel::Real(Box::new(Control::new(boot, now)))
        };
        let machine = |(at, id): (usize, &NodeId)| Machine {
            id: *id,
            model: model(at),
            wake_at: Time(0),
            is_cut: false,
            is_dead: false,
            meter: Meter::default(),
        };
        let machines = ids.iter().enumerate().map(machine).collect();
        let places = ids.iter().copied().zip(0..).collect();
        let mut world = Self {
            now: now.time,
            machines,
            places,
            queue: BTreeMap::new(),
            serial: 0,
            unanswered: 0,
        };
        for at in 0..size {
            world.push(0, at, Event::ContainersFound(Vec::new()));
            for other in
                (0..size).filter(|other| *other != at && topology.are_linked(ids[at], ids[*other]))
            {
                world.push(
                    1,
                    at,
                    Event::PeerUp {
                        node: ids[other],
                        granted: granted(other),
                    },
                );
            }
        }
        world.found()?;
        Ok(world)
    }

    fn found(&mut self) -> Result<()> {
        let admit = |at: usize| Write::AdmitNode {
            id: self.machines[at].id,
            role: Role::Manager,
            availability: Availability::Active,
        };
        self.write((1..MANAGERS).map(admit).collect())?;
        for at in WORKER + 1..self.machines.len() {
            self.with_stand_in(at, |stand_in| stand_in.report_status(status(at)))?;
        }
        let drain = |at: usize| {
            let id = self.machines[at].id;
            let store = self.control(0).store();
            let mut spec = store.node_spec(id).context("a node is not listed")?.clone();
            spec.availability = Availability::Drain;
            let version = store.node(id).context("a node is not listed")?.index;
            Ok(Write::UpdateNode {
                id,
                version,
                spec: serde_json::to_string(&spec)?,
            })
        };
        self.write((0..=WORKER).map(drain).collect::<Result<_>>()?)?;
        self.run_until("three managers vote", |world| {
            world.control(0).leases().voters().members.len() == MANAGERS
        })?;
        Ok(())
    }

    /// Returns the decisions of a real node.
    pub(super) fn control(&self, at: usize) -> &Control {
        match &self.machines[at].model {
            NodeModel::Real(control) => control,
            NodeModel::StandIn(_) => unreachable!("the first nodes are real"),
        }
    }

    pub(super) fn id(&self, at: usize) -> NodeId {
        self.machines[at].id
    }

    pub(super) fn meter(&self, at: usize) -> Meter {
        self.machines[at].meter
    }

    pub(super) fn now(&self) -> Time {
        self.now
    }

    /// Sends writes to the first manager, and waits for their answers.
    pub(super) fn write(&mut self, writes: Vec<Write>) -> Result<()> {
        for write in writes {
            self.unanswered += 1;
            self.push(
                0,
                0,
                Event::Request {
                    request: self.serial,
                    write,
                },
            );
        }
        self.run_until("the writes are answered", |world| world.unanswered == 0)
            .map(drop)
    }

    /// Has a stand-in do something.
    pub(super) fn with_stand_in<T>(
        &mut self,
        at: usize,
        act: impl FnOnce(&mut StubWorker) -> Result<T>,
    ) -> Result<T> {
        let NodeModel::StandIn(stand_in) = &mut self.machines[at].model else {
            bail!("node {at} is real")
        };
        let result = act(stand_in)?;
        let actions = std::mem::take(&mut stand_in.actions);
        actions
            .into_iter()
            .try_for_each(|action| self.perform(at, action))?;
        Ok(result)
    }

    pub(super) fn cut(&mut self, at: usize) {
        self.machines[at].is_cut = true;
    }

    /// Kills a daemon, whose connections end at once.
    pub(super) fn kill(&mut self, at: usize) {
        self.machines[at].is_dead = true;
        (0..self.machines.len())
            .for_each(|other| self.push(1, other, Event::PeerDown { node: self.id(at) }));
    }

    pub(super) fn run_for(&mut self, time: Duration) -> Result<()> {
        let end = self.now + time;
        while let Some(entry) = self
            .queue
            .first_entry()
            .filter(|entry| entry.key().0 <= end)
        {
            self.now = entry.key().0;
            let (at, event) = entry.remove();
            self.handle(at, event)?;
        }
        self.now = end;
        Ok(())
    }

    /// Lets time pass until a condition holds, and returns that time.
    pub(super) fn run_until(
        &mut self,
        what: &str,
        is_so: impl Fn(&Self) -> bool,
    ) -> Result<Duration> {
        let began = self.now;
        while !is_so(self) {
            ensure!(
                self.now.since(began) < TIMEOUT,
                "{what}: not within {TIMEOUT:?} of simulated time"
            );
            self.run_for(Duration::from_millis(10))?;
        }
        Ok(self.now.since(began))
    }

    fn push(&mut self, after_ms: u64, at: usize, event: Event) {
        self.serial += 1;
        self.queue
            .insert((Time(self.now.0 + after_ms), self.serial), (at, event));
    }

    fn handle(&mut self, at: usize, event: Event) -> Result<()> {
        let now = moment(self.now);
        let digest = self.control(WORKER).store().digest();
        let machine = &mut self.machines[at];
        if machine.is_dead || event == Event::Tick && machine.wake_at != now.time {
            return Ok(());
        }
        let (actions, due): (Vec<Action>, _) = match &mut machine.model {
            NodeModel::Real(control) => {
                let began = Instant::now();
                control.handle_event(event, now);
                let actions = std::iter::from_fn(|| control.poll_action()).collect();
                control.take_telemetry();
                let due = control.poll_timeout();
                machine.meter.busy += began.elapsed();
                (actions, due)
            }
            NodeModel::StandIn(stand_in) => {
                stand_in.handle(event, digest, now);
                (
                    std::mem::take(&mut stand_in.actions),
                    stand_in.poll_timeout(),
                )
            }
        };
        let after_ms = due.0.saturating_sub(now.time.0).max(1);
        if machine.wake_at <= now.time || Time(now.time.0 + after_ms) < machine.wake_at {
            machine.wake_at = Time(now.time.0 + after_ms);
            self.push(after_ms, at, Event::Tick);
        }
        actions
            .into_iter()
            .try_for_each(|action| self.perform(at, action))
    }

    fn perform(&mut self, at: usize, action: Action) -> Result<()> {
        match action {
            Action::Send { to, message, .. } => self.send(at, &[to], &message)?,
            Action::Broadcast { to, message } => self.send(at, &to, &message)?,
            Action::Persist { token, .. } => self.push(1, at, Event::Persisted { token }),
            Action::Reply { result, .. } => self.unanswered -= result.map(|_| 1)?,
            Action::Probe { node, request, .. } => {
                let target = &self.machines[self.places[&node]];
                let is_silent = target.is_cut || self.machines[at].is_cut;
                let outcome = match (is_silent, target.is_dead) {
                    (true, _) => ProbeOutcome::Silent,
                    (false, true) => ProbeOutcome::Refused,
                    (false, false) => ProbeOutcome::Answered,
                };
                self.push(
                    if is_silent { 600 } else { 3 },
                    at,
                    Event::Probed {
                        node,
                        request,
                        outcome,
                    },
                );
            }
            _ => {}
        }
        Ok(())
    }

    fn send(&mut self, at: usize, to: &[NodeId], message: &PeerMessage) -> Result<()> {
        self.machines[at].meter.sent += to.len() as u64;
        if self.machines[at].is_cut {
            return Ok(());
        }
        let is_state = matches!(message, PeerMessage::Delta(_) | PeerMessage::Decided { .. });
        let is_routine = matches!(
            message,
            PeerMessage::Ping { .. } | PeerMessage::Pong { .. } | PeerMessage::Lease(_)
        );
        for receiver in to.iter().map(|id| self.places[id]).collect::<Vec<_>>() {
            if self.machines[receiver].is_cut || receiver > WORKER && is_state {
                continue;
            }
            if receiver <= WORKER && !is_routine {
                self.machines[receiver].meter.news_bytes +=
                    shoal_protocol::codec::encode(message)?.len() as u64;
            }
            self.push(
                1,
                receiver,
                Event::Message {
                    from: self.id(at),
                    message: message.clone(),
                },
            );
        }
        match message {
            PeerMessage::Delta(records) if to.contains(&self.id(WORKER)) => self.hand_out(records),
            _ => Ok(()),
        }
    }

    /// Gives stand-ins the tasks that slots name for them.
    fn hand_out(&mut self, records: &[shoal_protocol::record::Record]) -> Result<()> {
        for record in records {
            let Key::Slot(service, name) = record.key else {
                continue;
            };
            let Some(Value::Slot(slot)) = Value::from_record(record)? else {
                continue;
            };
            for task in &slot.tasks {
                let (Some(node), now) = (task.node, moment(self.now)) else {
                    continue;
                };
                self.with_stand_in(self.places[&node], |stand_in| {
                    stand_in.run(service, name, task, now)
                })?;
            }
        }
        Ok(())
    }
}
