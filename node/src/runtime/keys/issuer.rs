//! The certificate authority: a manager admits joining nodes and issues certificates. Also starts this node's own
//! renewal.

use std::fmt::Display;
use std::net::SocketAddr;

use shoal_control::core::{Trust, keys};
use shoal_control::membership::renewal::Source;
use shoal_identity::{Membership, Root};
use shoal_protocol::credentials::token::{Role, RoleGrant};
use shoal_protocol::settings::CERTIFICATE_DEFAULT;
use shoal_protocol::write::Write;
use shoal_protocol::{NodeId, Now};
use tokio::sync::oneshot;

use super::renewal::{Issuer, Requirements};
use crate::runtime::clock;
use crate::runtime::member::{Member, WriteWaiter};
use crate::transport::{
    self, JOIN_PEERS_MAX, JoinRefusal, JoinReply, JoinRequest, PeerRequest, PeerResponse, Renewed,
    Standing,
};

impl Member {
    /// Applies a change of the replicated state to the nodes that the transport admits.
    pub(in crate::runtime) fn set_trust(&self, trust: Trust) {
        if let Err(error) = self.transport.set_trust(trust) {
            tracing::error!(%error, "failed to parse this node's own root certificate");
        }
    }

    /// Handles a node's request to join. The token's secret determines the role. The node is admitted once its record
    /// is written.
    pub(in crate::runtime) fn handle_join_request(
        &mut self,
        request: JoinRequest,
        reply: oneshot::Sender<Result<JoinReply, JoinRefusal>>,
    ) {
        let role = match self.role_for_token(&request) {
            Ok(role) => role,
            Err(refusal) => {
                tracing::warn!(
                    node = %request.node,
                    source = %request.source,
                    %refusal,
                    "refused a node's request to join"
                );
                let _ = reply.send(Err(refusal));
                return;
            }
        };

        if self.control.store().is_banned(request.node) {
            tracing::debug!(node = %request.node, source = %request.source, "refused a node that was removed");
            let _ = reply.send(Err(JoinRefusal::Banned));
            return;
        }
        // The node could not read the data formats that the cluster already uses.
        if request.level < self.control.store().level() {
            tracing::warn!(node = %request.node, source = %request.source, "refused a node of an older version");
            let _ = reply.send(Err(JoinRefusal::Unavailable(transport::outdated_message())));
            return;
        }

        let write = Write::AdmitNode {
            id: request.node,
            role,
            availability: request.availability,
        };
        let waiter = WriteWaiter::Join {
            request,
            role,
            reply,
        };
        self.submit_write(write, waiter);
    }

    fn role_for_token(&self, request: &JoinRequest) -> Result<Role, JoinRefusal> {
        let (secrets, _) = self.secrets().map_err(unavailable)?;
        secrets
            .role_of(&request.secret)
            .ok_or(JoinRefusal::InvalidToken)
    }

    /// Responds with the managers' join token to a node that proves that it knows the cluster secret.
    pub(in crate::runtime) fn respond_to_peer(&self, request: &PeerRequest) -> PeerResponse {
        let (secrets, root) = match self.secrets() {
            Ok(opened) => opened,
            Err(error) => return PeerResponse::Refused(error.to_string()),
        };
        let Some(secret) = &secrets.peer_secret else {
            let reason =
                "its cluster has no cluster secret; run 'shoal cluster-secret --rotate' there";
            return PeerResponse::Refused(reason.to_owned());
        };

        let token = secrets.token(&root, Role::Manager).to_string();
        request.answer(secret, Standing::Member(token))
    }

    /// Issues the membership of a node whose admission was written at `index`.
    pub(in crate::runtime) fn join_reply(
        &self,
        request: &JoinRequest,
        role: Role,
        index: u64,
    ) -> Result<JoinReply, JoinRefusal> {
        let (secrets, root) = self.secrets().map_err(unavailable)?;
        let (key, cluster) = self.managers_key().map_err(unavailable)?;

        let granted = RoleGrant {
            role,
            index,
            key_generation: root.key_generation(),
        };
        let valid = (clock::now().wall, cluster.settings.certificate());
        let certificate = secrets
            .issue(&root, &request.public_key, granted, valid)
            .map_err(unavailable)?;

        // The node was just admitted as a manager, which also records that it has the key.
        let (manager_key, lock) = match role {
            Role::Manager => (Some(key), secrets.lock(cluster)),
            Role::Worker => (None, None),
        };
        let membership = Membership {
            root_pem: root.pem().to_owned(),
            certificate,
            granted,
            manager_key,
            lock,
        };

        let peers = self.initial_peers();
        Ok(JoinReply { membership, peers })
    }

    /// Returns the nodes that a new member dials until it has the replicated state, beginning with this one.
    fn initial_peers(&self) -> Vec<(NodeId, SocketAddr)> {
        let own_address = self
            .control
            .local_status()
            .address
            .unwrap_or_else(|| self.transport.advertise_address());
        let mut peers = vec![(self.control.me(), own_address)];

        let topology = self.control.nodes().topology();
        for peer in self.transport.peers() {
            // In a star a worker is linked only to the hubs, so the other nodes are of no use as first contacts.
            if !topology.is_star() || topology.is_hub(peer.node) {
                peers.push((peer.node, peer.address));
            }
        }

        peers.truncate(JOIN_PEERS_MAX);
        peers
    }

    /// Renews this node's own certificate if that is due.
    pub(in crate::runtime) fn renew_if_due(&mut self) {
        let now = clock::now();
        let lock = self.control.roles().wanted_lock();
        let has_current_lock = self.membership.lock.as_ref().map(|lock| lock.number) == lock;
        let lifetime = self
            .control
            .store()
            .cluster()
            .map_or(CERTIFICATE_DEFAULT, |cluster| {
                cluster.settings.certificate()
            });
        // A manager receives the unlock key together with a certificate, so a change of that key needs a renewal too.
        let is_outdated = self.control.roles().is_outdated() || !has_current_lock;
        if !self.renewer.is_due(is_outdated, lifetime, now) {
            return;
        }

        let role = self.control.roles().wanted();
        let Some(root) = self.wanted_root() else {
            return;
        };
        let Some(issuer) = self.choose_issuer(role, now) else {
            return;
        };

        let wanted = Requirements {
            role,
            root,
            lock,
            current_lock: self.membership.lock.clone(),
            expires: *self.renewer.expires().borrow(),
        };
        self.renewer
            .spawn_attempt(self.transport.clone(), wanted, issuer, now.wall);
    }

    /// Chooses who issues this node's next certificate. If that is the node itself, it signs the certificate now.
    fn choose_issuer(&mut self, role: Role, now: Now) -> Option<Issuer> {
        // A manager does not sign a change of its own role. Another manager has to.
        let can_sign = role == self.membership.role() && self.managers_key().is_ok();
        let managers = self
            .transport
            .peers()
            .into_iter()
            .filter(|peer| peer.granted.role == Role::Manager)
            .map(|peer| peer.node)
            .collect();

        match self.renewer.next_source(&managers, can_sign, now)? {
            Source::Manager(manager) => Some(Issuer::Manager(manager)),
            Source::Local => {
                let signed = self.issue_renewal(self.control.me(), &self.renewer.key.public_key());
                Some(Issuer::Itself(signed))
            }
        }
    }

    /// Returns the root under which this node's certificate must be issued.
    fn wanted_root(&self) -> Option<Root> {
        let replicated = self
            .control
            .store()
            .cluster()
            .and_then(|cluster| Root::from_pem(&cluster.root_pem).ok());
        // A node that has just joined has no cluster object yet, only the root from its admission.
        replicated.or_else(|| self.membership.root().ok())
    }

    /// Issues a member's next certificate, for the role in which the cluster lists it.
    pub(in crate::runtime) fn issue_renewal(
        &self,
        node: NodeId,
        public_key: &[u8; 32],
    ) -> Result<Renewed, String> {
        let store = self.control.store();
        let (Some(record), Some(spec)) = (store.node(node), store.node_spec(node)) else {
            return Err("the cluster does not list this node".to_owned());
        };

        let (secrets, root) = self.secrets().map_err(|error| error.to_string())?;
        let granted = RoleGrant {
            role: spec.role,
            index: record.index,
            key_generation: root.key_generation(),
        };

        // A manager's certificate comes with the managers' key, which goes only to the nodes that are listed as its
        // owners.
        let may_have_key =
            node == self.control.me() || keys::may_have_key(self.control.store(), node);
        let (key, cluster) = self.managers_key().map_err(|error| error.to_string())?;
        let (manager_key, lock) = match granted.role {
            Role::Worker => (None, None),
            Role::Manager if may_have_key => (Some(key), secrets.lock(cluster)),
            Role::Manager => {
                return Err(
                    "the manager has not yet learned that this node may have the managers' key"
                        .to_owned(),
                );
            }
        };

        let valid = (clock::now().wall, cluster.settings.certificate());
        let certificate = secrets
            .issue(&root, public_key, granted, valid)
            .map_err(|error| error.to_string())?;
        Ok(Renewed {
            certificate,
            manager_key,
            lock,
        })
    }
}

fn unavailable(error: impl Display) -> JoinRefusal {
    JoinRefusal::Unavailable(error.to_string())
}
