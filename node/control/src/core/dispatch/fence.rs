//! Passes volume leases between their holder, their grantors and the watchdog: see [`crate::storage::volumes::fence`].

use shoal_protocol::peer::fence::FenceMessage;
use shoal_protocol::peer::lease::SetVersion;
use shoal_protocol::peer::message::PeerMessage;
use shoal_protocol::volume::VOLUME_TAG;
use shoal_protocol::{Key, NodeId, Time};

use crate::core::Control;
use crate::core::event::Action;
use crate::storage::volumes::fence::{Grant, Grantor, Holder, VolumeLeases};

/// This node's two roles for volume leases: holder and grantor.
#[derive(Debug)]
pub(in crate::core) struct Fencing {
    pub(in crate::core) holder: Holder,
    grantor: Grantor,
    /// The leases that were last sent to the watchdog.
    sent: VolumeLeases,
    is_stale: bool,
}

impl Fencing {
    pub(in crate::core) fn new(me: NodeId, now: Time) -> Self {
        Self {
            holder: Holder::new(me),
            grantor: Grantor::new(me, now),
            sent: VolumeLeases::default(),
            is_stale: true,
        }
    }

    /// Marks the leases as stale if they depend on the record that has changed.
    pub(super) fn mark(&mut self, key: Key, me: NodeId) {
        let is_volume = matches!(
            key,
            Key::Other {
                tag: VOLUME_TAG,
                ..
            }
        );
        self.is_stale |= is_volume || key == Key::NodeStatus(me);
    }
}

impl Control {
    /// Renews this node's volume leases, and passes them to the watchdog.
    ///
    /// This does not wait for the managers: a primary and its standby keep running without them, even after a restart.
    pub(super) fn run_fence(&mut self, now: Time) {
        self.note_expired_leases(now);
        self.fencing.grantor.set_voters(self.voting_set(), now);
        if self.fencing.is_stale {
            self.fencing
                .holder
                .update(self.replica.store(), self.status.get(), now);
        }

        let requests = self
            .fencing
            .holder
            .take_requests(self.leadership.voters(), now);
        for (node, claims) in requests {
            let request = FenceMessage::Request {
                sent_ms: now.0,
                claims,
            };
            self.send_fence_message(node, request, now);
        }

        let is_complete = self.catch_up.is_synced();
        let was_stale = std::mem::take(&mut self.fencing.is_stale);
        if !was_stale && self.fencing.sent.is_complete == is_complete {
            return;
        }

        self.volumes.set_contested(self.fencing.holder.contested());
        let leases = self.fencing.holder.leases(is_complete);
        if leases != self.fencing.sent {
            self.fencing.sent.clone_from(&leases);
            self.outbox.push(Action::VolumeLeases(leases));
        }
    }

    /// Notifies the agent if a lease has expired, in which case the watchdog kills the volume's writers.
    pub(in crate::core) fn note_expired_leases(&mut self, now: Time) {
        if self.fencing.sent.has_expired(now) {
            self.tasks.note_expired_lease(now);
        }
    }

    pub(super) fn handle_fence_message(&mut self, from: NodeId, message: FenceMessage, now: Time) {
        match message {
            FenceMessage::Request { sent_ms, claims } => {
                let voters = self.voting_set();
                let grantor = &mut self.fencing.grantor;
                grantor.set_voters(voters, now);
                let claims =
                    grantor.grant(from, claims, self.replica.store(), self.status.get(), now);

                let grant = FenceMessage::Grant {
                    sent_ms,
                    voters,
                    claims,
                };
                self.send_fence_message(from, grant, now);
            }
            FenceMessage::Grant {
                sent_ms,
                voters,
                claims,
            } => {
                // A lease counts from its request, so a delayed grant cannot extend it. The peer echoes that time,
                // which must not lie in the future.
                let requested = Time(sent_ms).min(now);
                for (claim, predecessor) in claims {
                    let grant = Grant {
                        requested,
                        voters,
                        predecessor,
                    };
                    self.fencing
                        .holder
                        .handle_grant(from, &claim, grant, self.leadership.voters());
                }
                self.fencing.is_stale = true;
            }
        }
    }

    fn send_fence_message(&mut self, to: NodeId, message: FenceMessage, now: Time) {
        if to == self.me {
            self.handle_fence_message(to, message, now);
        } else if self.nodes.is_connected(to) {
            self.outbox.send(to, PeerMessage::Fence(message));
        }
    }

    /// Returns the version of the voter set under which this node's grants count. Returns 0 if its records may predate
    /// a promotion that it once knew of, or if other voters may have taken over.
    fn voting_set(&self) -> SetVersion {
        let leases = self.leadership.leases();
        if self.catch_up.is_synced() && leases.is_ready() && !leases.is_sealed() {
            leases.voters().version
        } else {
            0
        }
    }
}
