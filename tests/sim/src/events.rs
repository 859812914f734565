//! The event loop: delivers queued events to hosts in the order of simulated time, and performs their actions.

use std::cmp::Ordering;
use std::time::Duration;

use rand::RngExt;
use shoal_control::core::{Action, Event, Notice, PersistBatch};
use shoal_control::membership::renewal::Source;
use shoal_protocol::{TaskId, Time};

use crate::{Sim, Situation, trace};

/// Upper bound on the duration of a write to a healthy disk.
const DISK_WRITE_MS_MAX: u64 = 5;

/// An event at a host. `life` is the daemon's life for which it was queued; a later life ignores it.
#[derive(Debug, Clone)]
pub(crate) enum HostEvent {
    /// The node's next timeout is due.
    Wake,
    /// An event reaches the node.
    Event { life: u64, event: Box<Event> },
    /// The node learns of a connection with one life of another host.
    Connected {
        life: u64,
        peer: (usize, u64),
        event: Box<Event>,
    },
    /// A message arrives over a connection. It is lost if that connection has ended since.
    Message {
        life: u64,
        link: u64,
        from: usize,
        event: Box<Event>,
    },
    /// The node's request for a new certificate is answered, by a manager or by the node itself.
    Renewed { life: u64, source: Source },
    /// A container ends, because its work is done or because it was stopped.
    ContainerExit {
        task: TaskId,
        number: usize,
        code: i32,
    },
    /// A batch of records is written to the node's disk.
    Disk {
        life: u64,
        token: u64,
        batch: Box<PersistBatch>,
    },
}

/// An entry of the queue, which is ordered by time and then by the order of insertion.
#[derive(Debug)]
pub(crate) struct Queued {
    at: Time,
    order: u64,
    node: usize,
    event: HostEvent,
}

impl PartialEq for Queued {
    fn eq(&self, other: &Self) -> bool {
        (self.at, self.order) == (other.at, other.order)
    }
}

impl Eq for Queued {}

impl PartialOrd for Queued {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Queued {
    fn cmp(&self, other: &Self) -> Ordering {
        (other.at, other.order).cmp(&(self.at, self.order))
    }
}

impl Sim {
    /// Lets simulated time pass.
    pub fn run_for(&mut self, duration: Duration) {
        let end = self.now + duration;
        while self.queue.peek().is_some_and(|queued| queued.at <= end) {
            self.step();
        }
        self.now = end;
    }

    /// Lets simulated time pass until `condition` holds. Returns false if it does not hold within `deadline`.
    pub fn run_until(
        &mut self,
        deadline: Duration,
        mut condition: impl FnMut(&Self) -> bool,
    ) -> bool {
        let end = self.now + deadline;
        while self.now < end {
            if condition(self) {
                return true;
            }
            self.run_for(Duration::from_millis(50));
        }
        condition(self)
    }

    /// Passes an event to a host's present daemon.
    pub fn send_event(&mut self, index: usize, event: Event) {
        self.queue_event(Duration::ZERO, index, event);
    }

    pub(crate) fn queue_event(&mut self, after: Duration, index: usize, event: Event) {
        let life = self.hosts[index].life;
        let event = Box::new(event);
        self.queue(after, index, HostEvent::Event { life, event });
    }

    pub(crate) fn queue(&mut self, after: Duration, node: usize, event: HostEvent) {
        self.order += 1;
        self.queue.push(Queued {
            at: self.now + after,
            order: self.order,
            node,
            event,
        });
    }

    fn step(&mut self) {
        let Some(Queued {
            at, node, event, ..
        }) = self.queue.pop()
        else {
            return;
        };
        self.now = self.now.max(at);

        // Containers exit whatever their daemon does.
        if let HostEvent::ContainerExit { task, number, code } = event {
            return self.exit_container(node, task, number, code);
        }
        if matches!(event, HostEvent::Disk { .. })
            && let Some(backlog) = self.disks.backlog(node)
        {
            return backlog.writes.push(event);
        }
        if self.hosts[node].paused {
            if !matches!(event, HostEvent::Wake) {
                self.hosts[node].held_back.push(event);
            }
            return;
        }

        if self.is_current(node, &event) {
            trace::at(self.now.0, node);
            self.deliver(node, event);
            self.perform_actions(node);
            self.check_event(node);
        }
    }

    /// Returns false for an event that was meant for an earlier daemon, connection or timeout.
    fn is_current(&self, index: usize, event: &HostEvent) -> bool {
        let host = &self.hosts[index];
        match *event {
            HostEvent::Wake => host.is_awaited(self.now),
            HostEvent::Message {
                life, link, from, ..
            } => life == host.life && link == self.link(from, index),
            HostEvent::Event { life, .. }
            | HostEvent::Connected { life, .. }
            | HostEvent::Renewed { life, .. }
            | HostEvent::Disk { life, .. } => life == host.life,
            HostEvent::ContainerExit { .. } => true,
        }
    }

    fn deliver(&mut self, index: usize, event: HostEvent) {
        let now = self.now();
        let host = &mut self.hosts[index];
        match event {
            HostEvent::Wake => host.wake(now),
            HostEvent::Event { event, .. } | HostEvent::Message { event, .. } => {
                host.handle(*event, now)
            }
            HostEvent::Connected {
                peer: (peer, life),
                event,
                ..
            } => {
                host.peer_lives.insert(peer, life);
                host.handle(*event, now);
            }
            HostEvent::Disk { token, batch, .. } => {
                let needs_space = batch.space.is_refused_when_full(!batch.records.is_empty());
                if needs_space && self.full_disks.contains(&index) {
                    let error = "full".to_owned();
                    host.handle(Event::PersistFailed { token, error }, now);
                } else {
                    host.write_disk(*batch);
                    host.handle(Event::Persisted { token }, now);
                }
            }
            HostEvent::Renewed { source, .. } => self.renew(index, source),
            HostEvent::ContainerExit { .. } => unreachable!("an exit does not wait for the daemon"),
        }
    }

    /// Performs the actions that a node's decisions returned, and queues its next timeout.
    pub(crate) fn perform_actions(&mut self, index: usize) {
        for notice in self.hosts[index].take_notices() {
            if let Notice::Health { node, health } = notice {
                self.history
                    .record_health(self.hosts[index].id, node, health, self.now);
                if health.is_gone() {
                    self.cover(Situation::NodeDeclaredLost);
                }
            }
        }

        while let Some(action) = self.hosts[index].poll_action() {
            self.perform(index, action);
        }
        self.watch_certificate(index);

        let now = self.now();
        if let Some(at) = self.hosts[index].next_wake(now) {
            self.queue(at.since(self.now), index, HostEvent::Wake);
        }
    }

    fn perform(&mut self, index: usize, action: Action) {
        let life = self.hosts[index].life;
        match action {
            Action::Send { to, message, .. } if self.is_connected_to(index, to) => {
                self.send(index, to, message)
            }
            Action::Broadcast { to, message } => {
                for node in to {
                    self.send(index, node, message.clone());
                }
            }
            Action::Peers { known, far, .. } => {
                self.keep_links(index, known.into_keys().collect(), &far)
            }
            Action::Persist { token, batch } => self.queue_disk_write(index, token, batch),
            Action::Reply { request, result } => {
                self.responses.insert(request, result);
            }
            Action::Driver { task, call } => self.drive(index, task, call),
            Action::Send { .. }
            | Action::Adopt { .. }
            | Action::OpenNetworks(_)
            | Action::Reseal { .. }
            | Action::ResealCredentials { .. } => {}
            Action::Trust(trust) => {
                self.disconnect_older_versions(index, trust.level);
                self.trust(index, trust);
            }
            Action::Probe {
                node,
                request,
                timeout,
                ..
            } => self.probe(index, node, request, timeout),
            Action::MeasurePath { node, .. } => self.measure_path(index, node),
            Action::HttpRoutes(table) => self.hosts[index].http_table = table,
            Action::Routes { ingress, .. } => self.hosts[index].ports = ingress,
            Action::Overlay(plan) => self.hosts[index].overlay = *plan,
            Action::Volumes(mut plan) => {
                let storage = &mut self.hosts[index].storage;
                plan.unrecorded.retain(|_| !storage.is_unreported);
                storage.plan = Some((life, plan));
            }
            Action::VolumeLeases(leases) => self.set_volume_leases(index, leases),
            Action::RotateKeys => self.rotate(index),
            Action::BeginLineage => self.supersede_strays(index),
            Action::Removed => self.hosts[index].crash(true),
        }
    }

    fn queue_disk_write(&mut self, index: usize, token: u64, batch: Box<PersistBatch>) {
        let longest = *self.slow_disks.get(&index).unwrap_or(&DISK_WRITE_MS_MAX);
        let duration = Duration::from_millis(self.random.random_range(0..longest));

        // A disk completes its writes in order.
        let host = &mut self.hosts[index];
        host.disk_free_at = host.disk_free_at.max(self.now + duration);

        let after = host.disk_free_at.since(self.now);
        let life = host.life;
        self.queue(after, index, HostEvent::Disk { life, token, batch });
    }
}
