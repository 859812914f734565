//! Handles transport events: links that come up or go down, and incoming messages and streams.

use std::net::SocketAddr;

use shoal_control::core::Event;
use shoal_control::membership::discovery;
use shoal_protocol::NodeId;
use shoal_protocol::credentials::token::{Role, RoleGrant};
use shoal_protocol::peer::message::PeerMessage;

use super::Member;
use crate::runtime::{clock, peer_api};
use crate::transport::{GracePeriod, PeerStream, Refusal, TransportEvent};

impl Member {
    pub(super) fn handle_transport_event(&mut self, event: TransportEvent) {
        match event {
            TransportEvent::Up {
                node,
                granted,
                address,
                incarnation,
            } => self.handle_link_up(node, granted, address, incarnation),
            TransportEvent::Down { node } => self.handle_link_down(node),
            TransportEvent::Incompatible { node } => self.handle(Event::Incompatible { node }),
            TransportEvent::Unknown { from, number } => self.telemetry.record_unknown(from, number),
            TransportEvent::Message { from, message } => self.handle_message(from, message),
            TransportEvent::DataReceived { from } => self.handle(Event::DataReceived { from }),
            TransportEvent::PathMeasured { node, sample } => {
                tracing::debug!(%node, round_trip = ?sample.round_trip, sample.is_outbound, "path measured");
                self.handle(Event::PathMeasured { node, sample });
                self.ingress.set_distance(node, sample.round_trip);
                self.links.table.mark_changed();
                self.update_grace_period(node);
            }
            TransportEvent::Join { request, reply } => self.handle_join_request(request, reply),
            TransportEvent::Peer { request, reply } => {
                let _ = reply.send(self.respond_to_peer(&request));
            }
            TransportEvent::Renew {
                from,
                public_key,
                reply,
            } => {
                let _ = reply.send(self.issue_renewal(from, &public_key));
            }
            TransportEvent::Refreshed { node, granted } => {
                // The connection may be gone by now. Then the next connection reports the role.
                if self.control.nodes().connected().contains_key(&node) {
                    self.handle(Event::PeerUp { node, granted });
                }
            }
            TransportEvent::Secret {
                from,
                task,
                what,
                reply,
            } => {
                let result = self.decrypt_for_task(from, task, what);
                if let Err(reason) = &result {
                    tracing::debug!(node = %from, %task, ?what, %reason, "refused a task's request for a secret");
                }
                let _ = reply.send(result);
            }
            TransportEvent::Tunnel { from, stream } => self.serve_tunnel(from, stream),
            TransportEvent::Trunk { stream } => {
                let ingress = self.ingress.clone();
                self.ingress
                    .links()
                    .spawn(async move { ingress.serve_trunk(stream).await });
            }
            TransportEvent::Datagrams { from, stream } => self.serve_datagrams(from, stream),
            TransportEvent::Packets { from, stream } => {
                self.shells.overlay.receive(from, Box::new(stream))
            }
            TransportEvent::Api { from, stream } => self.serve_peer(from, stream),
            // This call came before the node had joined. The caller tries again.
            TransportEvent::MemberCalled { .. } => {}
            TransportEvent::Refused {
                address,
                reason,
                by,
            } => self.handle_refusal(address, &reason, by),
        }
    }

    fn handle_link_up(
        &mut self,
        node: NodeId,
        granted: RoleGrant,
        address: SocketAddr,
        incarnation: u64,
    ) {
        tracing::info!(%node, role = %granted.role, %address, "connected");
        self.incarnations.insert(node, incarnation);
        self.handle(Event::Address { node, address });
        self.handle(Event::PeerUp { node, granted });
        self.handle_discovery(discovery::Event::Up(node));
        self.links.gossip.gossip_with(node);
        self.links.table.mark_changed();
    }

    fn handle_link_down(&mut self, node: NodeId) {
        tracing::info!(%node, "disconnected");
        self.incarnations.remove(&node);
        self.telemetry.record_disconnect(node);
        self.handle(Event::PeerDown { node });
        self.handle_discovery(discovery::Event::Down(node));
        self.links.table.mark_changed();
    }

    fn handle_message(&mut self, from: NodeId, message: PeerMessage) {
        // Gossip and link reports belong to the link state, which is kept outside `Control`.
        if let PeerMessage::Gossip(bytes) = message {
            return self.links.gossip.receive(from, bytes);
        }
        if let PeerMessage::LinkReport(json) = &message {
            return self.links.receive_report(from, json);
        }

        if let Some(round_trip) = self.telemetry.record_received(from, &message) {
            self.transport.record_round_trip(from, round_trip);
        }
        if matches!(message, PeerMessage::Ping { .. } | PeerMessage::Pong { .. }) {
            self.update_grace_period(from);
        }
        self.handle(Event::Message { from, message });
    }

    /// Keeps a silent link open for as long as the failure detector at either end waits.
    pub(super) fn update_grace_period(&self, node: NodeId) {
        let nodes = self.control.nodes();
        let timeout = nodes.link_timeout(node, clock::now().time);
        let is_gone = nodes.health(node).is_gone();
        self.transport
            .set_grace_period(node, GracePeriod { timeout, is_gone });
    }

    fn serve_tunnel(&self, from: NodeId, stream: PeerStream) {
        let ingress = self.ingress.clone();
        self.ingress.links().spawn(async move {
            let gone = stream.gone().cancelled_owned();
            if let Err(error) = ingress.serve_tunnel(stream, gone).await {
                tracing::debug!(node = %from, %error, "tunnel failed");
            }
        });
    }

    fn serve_datagrams(&self, from: NodeId, stream: PeerStream) {
        let ingress = self.ingress.clone();
        self.ingress.links().spawn(async move {
            if let Err(error) = ingress.serve_datagrams(stream).await {
                tracing::debug!(node = %from, %error, "datagram tunnel failed");
            }
        });
    }

    /// Serves this node's API to another node over one connection.
    fn serve_peer(&self, from: NodeId, stream: PeerStream) {
        // The transport knows the role before the event about the new connection is handled.
        let peer = self.transport.peer(from);
        let is_manager =
            peer.is_some_and(|peer| self.control.roles().is_manager_by(from, peer.granted));
        let role = if is_manager {
            Role::Manager
        } else {
            Role::Worker
        };

        tokio::spawn(peer_api::serve_peer(
            stream,
            self.router.clone(),
            from,
            role,
        ));
    }

    fn handle_refusal(
        &mut self,
        address: SocketAddr,
        reason: &Refusal,
        by: Option<(NodeId, Role)>,
    ) {
        tracing::warn!(%address, %reason, "refused by another node");
        if let (Refusal::Banned, Some((node, Role::Manager))) = (reason, by) {
            // A manager of this cluster reports the removal, over an authenticated connection.
            tracing::warn!(%node, "this node was removed from the cluster");
            self.handle(Event::Banned);
        }
    }
}
