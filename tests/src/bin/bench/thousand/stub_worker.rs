//! A worker without a replicated state: a thousand real ones would not fit into memory. It watches other nodes with the
//! real [`View`], follows a manager, and reports the tasks that it is given.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use anyhow::Result;
use shoal_control::core::{Action, Event};
use shoal_control::membership::topology::Topology;
use shoal_control::membership::view::{self, Health, View};
use shoal_control::state::store::Store;
use shoal_control::task::lifecycle::Lifecycle;
use shoal_protocol::peer::message::PeerMessage;
use shoal_protocol::record::SlotName;
use shoal_protocol::value::{NodeStatus, SlotTask, TaskReport, Value};
use shoal_protocol::{Key, NodeId, Now, ServiceId, Stamp, TaskId, TaskState, Time};

/// Interval at which a worker asks the manager that it follows, in milliseconds.
const FOLLOW_EVERY_MS: u64 = 3_000;

pub(super) struct StubWorker {
    me: NodeId,
    view: View,
    /// The managers in the order in which this node would follow them, and all linked nodes that have a state.
    managers: Vec<NodeId>,
    listeners: Vec<NodeId>,
    /// The manager that this node follows, the number of its last list, and when to ask it again.
    home: Option<(NodeId, u64, Time)>,
    /// Probes for other nodes, by their number here.
    probes: BTreeMap<u64, (NodeId, u64)>,
    tasks: BTreeMap<TaskId, TaskReport>,
    /// The last number of a record or a probe.
    serial: u64,
    pub(super) actions: Vec<Action>,
}

impl StubWorker {
    pub(super) fn new(
        me: NodeId,
        topology: Topology,
        managers: Vec<NodeId>,
        listeners: Vec<NodeId>,
        now: Time,
    ) -> Self {
        let mut view = View::new(me, now);
        view.handle_event(view::Event::Members(topology), now);
        let probes = BTreeMap::new();
        let tasks = BTreeMap::new();
        Self {
            me,
            view,
            managers,
            listeners,
            home: None,
            probes,
            tasks,
            serial: 0,
            actions: Vec::new(),
        }
    }

    pub(super) fn poll_timeout(&self) -> Time {
        self.view.poll_timeout().unwrap_or_default()
    }

    /// Handles an event. `digest` is what a real node would say of its state.
    pub(super) fn handle(&mut self, event: Event, digest: u128, now: Now) {
        let event = match event {
            Event::Tick => Some(view::Event::Tick),
            Event::PeerUp { node, .. } => Some(view::Event::Connected { node }),
            Event::PeerDown { node } => Some(view::Event::Disconnected { node }),
            Event::Probed {
                node,
                request,
                outcome,
            } => match self.probes.remove(&request) {
                Some((asker, request)) => self.send(
                    asker,
                    PeerMessage::Probed {
                        request,
                        target: node,
                        alive: outcome == view::ProbeOutcome::Answered,
                    },
                ),
                None => Some(view::Event::ProbeResult {
                    node,
                    request,
                    outcome,
                }),
            },
            Event::Message { from, message } => self.receive(from, message, digest, now.time),
            _ => None,
        };
        event
            .into_iter()
            .for_each(|event| self.view.handle_event(event, now.time));
        while let Some(action) = self.view.poll_action() {
            match action {
                view::Action::Ping { node } => drop(self.send(
                    node,
                    PeerMessage::Ping {
                        digest,
                        clock: now.wall,
                    },
                )),
                view::Action::Probe {
                    node,
                    request,
                    timeout,
                } => self.actions.push(Action::Probe {
                    node,
                    address: None,
                    request,
                    timeout,
                }),
                view::Action::IndirectProbe { via, node, request } => {
                    self.send(
                        via,
                        PeerMessage::Probe {
                            request,
                            target: node,
                        },
                    );
                }
                view::Action::ReportSilent { node } => {
                    self.actions.push(Action::Broadcast {
                        to: self.managers.clone(),
                        message: PeerMessage::Silent { node },
                    });
                }
                view::Action::Health { .. } | view::Action::MeasurePath { .. } => {}
            }
        }
        self.follow(now.time);
    }

    fn receive(
        &mut self,
        from: NodeId,
        message: PeerMessage,
        digest: u128,
        now: Time,
    ) -> Option<view::Event> {
        self.view
            .handle_event(view::Event::FrameReceived { node: from }, now);
        match message {
            PeerMessage::Ping { .. } => self.send(from, PeerMessage::Pong { digest }),
            PeerMessage::Probe { request, target } => {
                self.serial += 1;
                let own = self.serial | 1 << 63;
                self.probes.insert(own, (from, request));
                self.actions.push(Action::Probe {
                    node: target,
                    address: None,
                    request: own,
                    timeout: view::PROBE_TIMEOUT,
                });
                None
            }
            PeerMessage::Probed {
                request,
                target,
                alive,
            } => Some(view::Event::IndirectProbeResult {
                by: from,
                node: target,
                request,
                alive,
            }),
            PeerMessage::Silent { node } => Some(view::Event::Silent { by: from, node }),
            PeerMessage::Absent { number, nodes } => {
                self.home.as_mut()?.1 = number;
                Some(view::Event::Reported(nodes))
            }
            _ => None,
        }
    }

    fn follow(&mut self, now: Time) {
        let is_alive = |manager: &NodeId| self.view.health(*manager) == Health::Alive;
        if !self.home.is_some_and(|(home, ..)| is_alive(&home)) {
            self.home = self
                .managers
                .iter()
                .copied()
                .find(is_alive)
                .map(|home| (home, 0, now));
        }
        if let Some((home, seen, _)) = self
            .home
            .filter(|(.., due)| *due <= now && self.view.is_spoke())
        {
            self.home = Some((home, seen, Time(now.0 + FOLLOW_EVERY_MS)));
            self.send(home, PeerMessage::Follow { seen });
        }
    }

    fn send(&mut self, to: NodeId, message: PeerMessage) -> Option<view::Event> {
        self.actions.push(Action::Send {
            to,
            message,
            bulk: false,
        });
        None
    }

    pub(super) fn report_status(&mut self, status: NodeStatus) -> Result<()> {
        self.write(Key::NodeStatus(self.me), &Value::NodeStatus(status))
    }

    /// Starts or ends a task at once.
    pub(super) fn run(
        &mut self,
        service: ServiceId,
        slot: SlotName,
        task: &SlotTask,
        now: Now,
    ) -> Result<()> {
        let state = task.desired.min(TaskState::Shutdown);
        if self
            .tasks
            .get(&task.id)
            .is_some_and(|report| report.state == state)
        {
            return Ok(());
        }
        let container_id = format!("{:064x}", task.id.0);
        let address = Some(Ipv4Addr::LOCALHOST.into());
        let report = TaskReport {
            state,
            container_id,
            address,
            ..Lifecycle::assigned(service, slot, now).status
        };
        self.tasks.insert(task.id, report.clone());
        self.write(
            Key::TaskStatus(self.me, task.id),
            &Value::TaskReport(report),
        )
    }

    /// Reports one of its tasks again. Returns false if it has none.
    pub(super) fn report_again(&mut self) -> Result<bool> {
        let Some((task, report)) = self
            .tasks
            .iter()
            .nth(self.serial as usize % self.tasks.len().max(1))
        else {
            return Ok(false);
        };
        self.write(
            Key::TaskStatus(self.me, *task),
            &Value::TaskReport(report.clone()),
        )
        .map(|()| true)
    }

    fn write(&mut self, key: Key, value: &Value) -> Result<()> {
        self.serial += 1;
        let record = Store::seal(
            key,
            Stamp {
                lineage: 0,
                epoch: 1,
                seq: self.serial,
            },
            self.me,
            Some(value),
        )?;
        self.actions.push(Action::Broadcast {
            to: self.listeners.clone(),
            message: PeerMessage::Delta(vec![record]),
        });
        Ok(())
    }
}
