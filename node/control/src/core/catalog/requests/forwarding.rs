//! How a user's write travels: from the manager that took it to the holder of the catalog lease, and the answer back.

use shoal_protocol::lease::LeaseId;
use shoal_protocol::message::PeerMessage;
use shoal_protocol::spec::Availability;
use shoal_protocol::token::RoleGrant;
use shoal_protocol::write::{Write, WriteError, Written};
use shoal_protocol::{Key, NodeId, Now};

use super::Origin;
use crate::core::Control;
use crate::core::catalog::disk_full;
use crate::core::event::{Action, RequestId};
use crate::core::write_rules::level;

impl Control {
    /// Handles a write of a user of this node.
    pub(crate) fn handle_request(&mut self, request: RequestId, write: Write, now: Now) {
        let full = self.outbox.disk_errors().full();
        let refused = if !self.roles().is_manager(self.me) {
            Some(self.roles().not_manager())
        } else if let Some(refusal) = full.filter(|_| disk_full::is_needed_for(&write, self.replica.store())) {
            // The other voters could store the write. But users of this node should learn of the full disk now, not
            // when this is the last voter left.
            Some(WriteError::Storage(refusal.to_owned()))
        } else if let Write::RaiseLevel { to } = &write
            && let Err(refusal) = level::check(*to, self.replica.store())
        {
            // The holder would check the same, but a version that does not know this request could not answer.
            Some(refusal)
        } else {
            write.check().and_then(|()| self.requests.add(request, write, now.time)).err()
        };
        if let Some(error) = refused {
            self.outbox.push(Action::Reply { request, result: Err(error) });
        }
    }

    /// Sends users' writes to the holder of the catalog lease, which may be this node.
    pub(crate) fn send_requests(&mut self, now: Now) {
        // A start that was forgotten may have used the same numbers.
        if self.requests.is_empty() || self.past.is_unproven() {
            return;
        }
        let here = self.uses(LeaseId::CATALOG, now.time).map(|epoch| (self.me, epoch));
        let Some((holder, epoch)) = here.or_else(|| self.leadership.leases().holder(LeaseId::CATALOG)) else { return };
        let via =
            if here.is_some() { Some(self.me) } else { self.requests.next_hop(holder, &self.nodes, self.roles()) };
        let Some(via) = via else { return };
        for (request, write) in self.requests.take_due((holder, epoch), via, now.time) {
            let node = self.me;
            if via != self.me {
                self.outbox.send(via, PeerMessage::Write { node, request, epoch, write });
            } else if !self.proposer.enqueue(Origin { node, via, request, epoch }, write) {
                self.requests.returned(node, epoch, request);
            }
        }
    }

    /// Handles a write that another manager sends. That manager took the write from its own user, or forwards it once
    /// for a third manager.
    pub(crate) fn handle_write(&mut self, origin: Origin, write: Write, now: Now) {
        let Origin { node, via, request, epoch } = origin;
        if node == self.me {
            return;
        }
        // A delayed copy must not be carried out under a later epoch, because its sender may have given it up.
        if self.uses(LeaseId::CATALOG, now.time) == Some(epoch) {
            if !self.proposer.enqueue(origin, write) {
                self.requests.answer(origin, None, &mut self.outbox);
            }
            return;
        }
        let holder = self.leadership.leases().holder(LeaseId::CATALOG).filter(|(holder, known)| {
            *known == epoch && *holder != self.me && *holder != node && self.nodes.is_connected(*holder)
        });
        match holder {
            Some((holder, _)) if via == node => {
                self.outbox.send(holder, PeerMessage::Write { node, request, epoch, write });
            }
            _ => self.requests.answer(origin, None, &mut self.outbox),
        }
    }

    /// Handles the answer to a write of this node, or forwards the answer to the manager that waits for it.
    pub(crate) fn handle_write_reply(&mut self, origin: Origin, result: Option<Result<Written, WriteError>>) {
        let Origin { node, via: from, request, epoch } = origin;
        if node != self.me {
            if self.roles().is_manager(from) {
                self.outbox.send(node, PeerMessage::WriteReply { node, request, epoch, result });
            }
            return;
        }
        let holder = self.leadership.leases().holder(LeaseId::CATALOG);
        if result.is_some() && holder.is_some_and(|(holder, _)| holder != from) {
            // The holder cannot reach this node, so the written records have to come from the manager that sent the
            // answer.
            self.repair.want(from);
        }
        self.requests.take_answer(from, epoch, request, result, &mut self.outbox);
    }

    /// Adds members again that have a valid certificate but are missing in the state. That happens after a recovery
    /// from an older state.
    pub(crate) fn readmit_members(&mut self, now: Now) {
        let store = self.replica.store();
        if store.lineage_id() == 0 || self.uses(LeaseId::CATALOG, now.time).is_none() {
            return;
        }
        let key_generation = store.cluster().map_or(0, |cluster| cluster.key_generation);
        let is_unknown = |node: NodeId| store.stamp(&Key::Node(node)).is_none();
        let admit = |(&id, &RoleGrant { role, key_generation: proved, .. }): (&NodeId, &RoleGrant)| {
            let write = Write::AdmitNode { id, role, availability: Availability::Active };
            (is_unknown(id) && proved == key_generation).then_some(write)
        };
        for write in self.nodes.connected().iter().filter_map(admit) {
            self.requests.add_own(write, now.time);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::Event;
    use crate::core::testing::{Disk, at, run};
    use shoal_protocol::ServiceId;
    use shoal_protocol::value::NodeStatus;

    const SPEC: &str = r#"{"Name": "web", "TaskTemplate": {"ContainerSpec": {"Image": "x"}}}"#;

    fn alone() -> Control {
        crate::core::testing::alone(NodeStatus::default())
    }

    #[test]
    fn a_write_that_a_disk_refused_is_stored_later_for_every_waiting_caller() {
        let mut disk = Disk { is_full: true, ..Disk::default() };
        let mut control = alone();
        run(&mut control, &mut disk, 0, 4_000);
        let shards = || LeaseId::all().filter(|lease| *lease != LeaseId::CATALOG);
        let claimed = |control: &Control| shards().all(|lease| control.store().claim(lease).is_some());
        assert!(claimed(&control), "a disk that is full of records still lets a node hold leases");
        assert!(disk.keys.is_empty());
        disk.is_full = false;
        run(&mut control, &mut disk, 4_000, 1_500);
        let durable = LeaseId::all().map(Key::Claim).filter(Key::is_durable);
        let lacking: Vec<Key> = durable.filter(|key| !disk.keys.contains(key)).collect();
        assert!(lacking.is_empty(), "{lacking:?}");
        assert!(!disk.keys.is_empty());
    }

    #[test]
    fn a_node_without_room_refuses_writes_until_it_has_some() {
        let mut control = alone();
        let mut disk = Disk::default();
        run(&mut control, &mut disk, 0, 4_000);
        let write = || Write::CreateService { id: ServiceId(7), spec: SPEC.to_owned(), credentials: None };
        control.handle_event(Event::Storage(Some("no space left: /data".to_owned())), at(4_000));
        control.handle_event(Event::Request { request: 1, write: write() }, at(4_000));
        let refused = Err(WriteError::Storage("no space left: /data".to_owned()));
        assert_eq!(run(&mut control, &mut disk, 4_000, 1), [(1, refused)]);
        assert_eq!(control.storage_refusal(), Some("no space left: /data"));
        assert!(control.store().service_spec(ServiceId(7)).is_none());

        control.handle_event(Event::Storage(None), at(4_001));
        control.handle_event(Event::Request { request: 2, write: write() }, at(4_001));
        let answers = run(&mut control, &mut disk, 4_001, 100);
        assert!(matches!(answers[..], [(2, Ok(_))]), "{answers:?}");
        assert!(control.store().service_spec(ServiceId(7)).is_some());
    }
}
