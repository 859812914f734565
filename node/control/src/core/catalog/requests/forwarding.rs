//! Forwards write requests to the holder of the catalog lease, and routes the replies back.

use shoal_protocol::peer::lease::LeaseId;
use shoal_protocol::peer::message::PeerMessage;
use shoal_protocol::spec::Availability;
use shoal_protocol::write::{Write, WriteError, Written};
use shoal_protocol::{Key, Time};
use tracing::debug;

use super::Requests;
use crate::core::catalog::disk_full;
use crate::core::catalog::origin::Origin;
use crate::core::catalog::proposer::Proposer;
use crate::core::event::{Action, RequestId};
use crate::core::leadership::Leadership;
use crate::core::membership::nodes::Nodes;
use crate::core::membership::roles::Roles;
use crate::core::outbox::Outbox;
use crate::core::replication::sync_sessions::SyncSessions;
use crate::lease::Leases;
use crate::state::store::Store;

impl Requests {
    /// Validates and queues a write of a local user.
    pub(crate) fn submit(
        &mut self,
        request: RequestId,
        write: Write,
        store: &Store,
        roles: Roles<'_>,
        outbox: &mut Outbox,
        now: Time,
    ) {
        let queued = self
            .check_locally(&write, store, roles, outbox)
            .and_then(|()| self.add(request, write, now));
        if let Err(error) = queued {
            debug!(%error, "refusing a write without asking the holder");
            outbox.push(Action::Reply {
                request,
                result: Err(error),
            });
        }
    }

    /// Runs the checks that do not need the holder of the catalog lease.
    fn check_locally(
        &self,
        write: &Write,
        store: &Store,
        roles: Roles<'_>,
        outbox: &Outbox,
    ) -> Result<(), WriteError> {
        if !roles.is_manager(self.me) {
            return Err(roles.not_manager());
        }

        // The other voters could store the write. But users of this node should learn of the full disk now, not when
        // this is the last voter left.
        if let Some(refusal) = outbox.disk_errors().full()
            && disk_full::write_needs_space(write, store)
        {
            return Err(WriteError::Storage(refusal.to_owned()));
        }

        write.check()
    }

    /// Sends users' writes to the holder of the catalog lease, which may be this node.
    pub(crate) fn send_due(
        &mut self,
        leadership: &Leadership,
        store: &Store,
        nodes: &Nodes,
        proposer: &mut Proposer,
        outbox: &mut Outbox,
        now: Time,
    ) {
        if self.waiting.is_empty() {
            return;
        }

        // Without a known holder, or without a route to it, the writes stay pending.
        let (holder, epoch, via) = match leadership.writable_epoch(LeaseId::CATALOG, store, now) {
            Some(epoch) => (self.me, epoch, self.me),
            None => {
                let Some((holder, epoch)) = leadership.leases().holder(LeaseId::CATALOG) else {
                    return;
                };
                let roles = Roles::new(store, nodes, leadership.voters());
                let Some(via) = self.next_hop(holder, nodes, roles) else {
                    return;
                };
                (holder, epoch, via)
            }
        };

        let node = self.me;
        for (request, write) in self.take_due((holder, epoch), via, now) {
            if via == self.me {
                let origin = Origin {
                    node,
                    via,
                    request,
                    epoch,
                };
                if !proposer.enqueue(origin, write) {
                    self.mark_returned(node, epoch, request);
                }
            } else {
                let message = PeerMessage::Write {
                    node,
                    request,
                    epoch,
                    write,
                };
                outbox.send(via, message);
            }
        }
    }

    /// Queues another manager's write at this node's proposer, or returns it to that manager if the queue is full.
    pub(crate) fn accept(
        &mut self,
        origin: Origin,
        write: Write,
        proposer: &mut Proposer,
        outbox: &mut Outbox,
    ) {
        if !proposer.enqueue(origin, write) {
            self.respond(origin, None, outbox);
        }
    }

    /// Forwards another manager's write to the holder, or returns it to that manager. A write is forwarded only once.
    pub(crate) fn forward(
        &mut self,
        origin: Origin,
        write: Write,
        leases: &Leases,
        nodes: &Nodes,
        outbox: &mut Outbox,
    ) {
        let Origin {
            node,
            via,
            request,
            epoch,
        } = origin;

        let is_first_hop = via == node;
        // The holder accepts a write only for its own epoch, so there is no point in forwarding one for another.
        if is_first_hop
            && let Some((holder, holder_epoch)) = leases.holder(LeaseId::CATALOG)
            && holder_epoch == epoch
            && holder != self.me
            && holder != node
            && nodes.is_connected(holder)
        {
            debug!(from = %node, %holder, "forwarding a write of another manager");
            let message = PeerMessage::Write {
                node,
                request,
                epoch,
                write,
            };
            outbox.send(holder, message);
        } else {
            self.respond(origin, None, outbox);
        }
    }

    /// Ends the proposer's term because the catalog lease is lost, and returns its queued writes to their managers.
    pub(crate) fn handle_lease_lost(&mut self, proposer: &mut Proposer, outbox: &mut Outbox) {
        let (in_flight, queued) = proposer.end_term();
        // The write in flight is not returned, as that would promise that it was not started. If it is from another
        // manager, that manager sends it again on its own.
        if let Some(origin) = in_flight
            && origin.node == self.me
        {
            self.mark_in_doubt(origin.request);
        }
        for origin in queued {
            self.respond(origin, None, outbox);
        }
    }

    /// Handles the response to a write of this node, or forwards the response to the manager that waits for it.
    pub(crate) fn handle_reply(
        &mut self,
        origin: Origin,
        result: Option<Result<Written, WriteError>>,
        leases: &Leases,
        roles: Roles<'_>,
        sessions: &mut SyncSessions,
        outbox: &mut Outbox,
    ) {
        let Origin {
            node,
            via: from,
            request,
            epoch,
        } = origin;

        if node != self.me {
            if roles.is_manager(from) {
                let reply = PeerMessage::WriteReply {
                    node,
                    request,
                    epoch,
                    result,
                };
                outbox.send(node, reply);
            }
            return;
        }

        let holder = leases.holder(LeaseId::CATALOG);
        if result.is_some() && holder.is_some_and(|(holder, _)| holder != from) {
            // The holder cannot reach this node, so the written records have to come from the manager that sent the
            // response.
            sessions.request(from);
        }
        self.handle_response(from, epoch, request, result, outbox);
    }

    /// Readmits members that have a valid certificate but are missing from the state. That happens after a recovery
    /// from an older state.
    pub(crate) fn readmit_members(
        &mut self,
        leadership: &Leadership,
        store: &Store,
        nodes: &Nodes,
        now: Time,
    ) {
        // Lineage 0 means that the cluster was never recovered.
        if store.lineage_id() == 0
            || leadership
                .writable_epoch(LeaseId::CATALOG, store, now)
                .is_none()
        {
            return;
        }

        let key_generation = store.cluster().map_or(0, |cluster| cluster.key_generation);
        for (&id, grant) in nodes.connected() {
            // A removed node is not unknown, as its tombstone has a stamp. A certificate of a former root is not proof
            // enough, because that root's key may be compromised.
            let is_unknown = store.stamp(&Key::Node(id)).is_none();
            if is_unknown && grant.key_generation == key_generation {
                let write = Write::AdmitNode {
                    id,
                    role: grant.role,
                    availability: Availability::Active,
                };
                self.add_internal(write, now);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use shoal_protocol::ServiceId;
    use shoal_protocol::value::NodeStatus;

    use super::*;
    use crate::core::testing::{Disk, at, run};
    use crate::core::{Control, Event};

    const SPEC: &str = r#"{"Name": "web", "TaskTemplate": {"ContainerSpec": {"Image": "x"}}}"#;

    fn single_manager() -> Control {
        crate::core::testing::single_manager(NodeStatus::default())
    }

    #[test]
    fn a_write_that_a_disk_refused_is_stored_later_for_every_waiting_caller() {
        let mut disk = Disk {
            is_full: true,
            ..Disk::default()
        };
        let mut control = single_manager();
        run(&mut control, &mut disk, 0, 4_000);
        let shards = || LeaseId::all().filter(|lease| *lease != LeaseId::CATALOG);
        let claimed =
            |control: &Control| shards().all(|lease| control.store().claim(lease).is_some());
        assert!(
            claimed(&control),
            "a disk that is full of records still lets a node hold leases"
        );
        assert!(disk.keys.is_empty());
        disk.is_full = false;
        run(&mut control, &mut disk, 4_000, 1_500);
        let durable = LeaseId::all().map(Key::Claim).filter(Key::is_durable);
        let missing: Vec<Key> = durable.filter(|key| !disk.keys.contains(key)).collect();
        assert!(missing.is_empty(), "{missing:?}");
        assert!(!disk.keys.is_empty());
    }

    #[test]
    fn a_node_without_room_refuses_writes_until_it_has_some() {
        let mut control = single_manager();
        let mut disk = Disk::default();
        run(&mut control, &mut disk, 0, 4_000);
        let write = || Write::CreateService {
            id: ServiceId(7),
            spec: SPEC.to_owned(),
            credentials: None,
        };
        control.handle_event(
            Event::Storage(Some("no space left: /data".to_owned())),
            at(4_000),
        );
        control.handle_event(
            Event::Request {
                request: 1,
                write: write(),
            },
            at(4_000),
        );
        let refused = Err(WriteError::Storage("no space left: /data".to_owned()));
        assert_eq!(run(&mut control, &mut disk, 4_000, 1), [(1, refused)]);
        assert_eq!(control.storage_refusal(), Some("no space left: /data"));
        assert!(control.store().service_spec(ServiceId(7)).is_none());

        control.handle_event(Event::Storage(None), at(4_001));
        control.handle_event(
            Event::Request {
                request: 2,
                write: write(),
            },
            at(4_001),
        );
        let answers = run(&mut control, &mut disk, 4_001, 100);
        assert_matches!(answers[..], [(2, Ok(_))], "{answers:?}");
        assert!(control.store().service_spec(ServiceId(7)).is_some());
    }
}
