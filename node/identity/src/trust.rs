//! The trust store: verifies peers' certificates against the cluster's current and former roots.
//!
//! [`shoal_control::membership::certificates`] has the rules. This module adds the cryptography: it finds which root signed a
//! certificate.

use shoal_control::membership::certificates::{Members, Signer};
use shoal_protocol::{ClusterId, NodeId, WallTime};

use super::{Certificate, CertificateError, IdentityError, Membership, Root};

/// The roots and members that a node trusts when it admits peers.
#[derive(Debug)]
pub struct Trust {
    newest: Root,
    /// Former roots, newest first.
    former: Vec<Root>,
    members: Members,
}

impl Trust {
    /// Returns the trust store of a node that knows only its own membership.
    pub fn from_membership(membership: &Membership) -> Result<Self, IdentityError> {
        Ok(Self {
            newest: membership.root()?,
            former: Vec::new(),
            members: Members::default(),
        })
    }

    /// Returns the trust store of a node with this membership and the given part of the replicated state. Roots that
    /// are malformed or belong to another cluster are ignored.
    pub fn from_state(
        membership: &Membership,
        state: &shoal_control::core::Trust,
    ) -> Result<Self, IdentityError> {
        let own = membership.root()?;
        let cluster = own.cluster();
        let members = Members(state.listed.clone());

        let mut roots: Vec<Root> = std::iter::once(&state.root_pem)
            .chain(&state.former_roots)
            .filter_map(|pem| Root::from_pem(pem).ok())
            .filter(|root| root.cluster() == cluster)
            .collect();
        if !roots.contains(&own) {
            roots.push(own);
        }

        roots.sort_by_key(|root| std::cmp::Reverse(root.key_generation()));
        let newest = roots.remove(0);
        Ok(Self {
            newest,
            former: roots,
            members,
        })
    }

    pub fn cluster(&self) -> ClusterId {
        self.newest.cluster()
    }

    /// Returns the newest known root.
    pub fn newest(&self) -> &Root {
        &self.newest
    }

    /// Verifies that `certificate` makes the owner of `public_key` a member at the time `now`.
    pub fn verify(
        &self,
        certificate: &[u8],
        public_key: &[u8; 32],
        now: WallTime,
    ) -> Result<Certificate, CertificateError> {
        let verified = self.verify_ignoring_expiry(certificate, public_key)?;
        let is_current = self
            .members
            .accepts_expiry(verified.node, verified.expires, now);
        if is_current {
            Ok(verified)
        } else {
            Err(CertificateError::Expired(verified.expires))
        }
    }

    /// Verifies a certificate without checking its expiry.
    fn verify_ignoring_expiry(
        &self,
        certificate: &[u8],
        public_key: &[u8; 32],
    ) -> Result<Certificate, CertificateError> {
        let verified = self.newest.verify(certificate, public_key);
        let Err(CertificateError::NotIssuedHere) = verified else {
            return verified;
        };

        let node = NodeId::from_public_key(public_key);
        if !self.members.admit(node, Signer::Former) {
            return verified;
        }
        for root in &self.former {
            let by_former = root.verify(certificate, public_key);
            if by_former != Err(CertificateError::NotIssuedHere) {
                return by_former;
            }
        }

        if self.members.admit(node, Signer::Unknown) {
            self.newest.read_unverified(certificate, public_key)
        } else {
            Err(CertificateError::NotIssuedHere)
        }
    }

    /// Returns true if a peer that was admitted with this certificate may stay.
    pub fn still_admits(&self, certificate: &Certificate, now: WallTime) -> bool {
        let is_newest = certificate.granted.key_generation == self.newest.key_generation();
        certificate.cluster == self.cluster()
            && self
                .members
                .may_stay(certificate.node, is_newest, certificate.expires, now)
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use shoal_protocol::credentials::token::{Role, RoleGrant};
    use shoal_protocol::settings::CERTIFICATE_DEFAULT;
    use shoal_protocol::value::ClusterObject;

    use super::*;
    use crate::{ClusterSecrets, ManagerKey, NodeKey, create_cluster, rotate_keys};

    const NOW: WallTime = WallTime(1_795_398_702_000_000_000);

    /// One generation of a cluster's keys.
    struct KeyGeneration {
        cluster: ClusterObject,
        key: ManagerKey,
    }

    impl KeyGeneration {
        fn issue(&self, node: &NodeKey, role: Role) -> Vec<u8> {
            let secrets =
                ClusterSecrets::open(&self.cluster.sealed, &self.key, self.cluster.id).unwrap();
            let root = Root::from_pem(&self.cluster.root_pem).unwrap();
            let granted = RoleGrant {
                role,
                index: 9,
                key_generation: root.key_generation(),
            };
            secrets
                .issue(
                    &root,
                    &node.public_key(),
                    granted,
                    (NOW, CERTIFICATE_DEFAULT),
                )
                .unwrap()
        }
    }

    fn replicated_trust(
        cluster: &ClusterObject,
        listed: &[(&NodeKey, Role)],
    ) -> shoal_control::core::Trust {
        shoal_control::core::Trust {
            level: Default::default(),
            key_generation: cluster.key_generation,
            root_pem: cluster.root_pem.clone(),
            former_roots: cluster.former_roots.clone(),
            listed: listed
                .iter()
                .map(|(key, role)| (key.node_id(), *role))
                .collect(),
        }
    }

    #[test]
    fn a_former_root_admits_only_listed_members() {
        let [me, member, stranger] = [(); 3].map(|()| NodeKey::generate());
        let (membership, cluster) = create_cluster(&me, &Default::default(), NOW).unwrap();
        let first = KeyGeneration {
            key: membership.manager_key.clone().unwrap(),
            cluster,
        };
        let managers = [(me.node_id(), Some(me.public_key()))].into();
        let next = rotate_keys(&first.cluster, Some(&first.key), &managers, NOW).unwrap();
        let second = KeyGeneration {
            key: ManagerKey::sealed_to(&me, &next).unwrap().unwrap(),
            cluster: next,
        };
        assert_eq!(
            Root::from_pem(&second.cluster.root_pem).unwrap().cluster(),
            first.cluster.id,
            "it is the same one"
        );

        // Before the change, everyone with a certificate of the present root is admitted.
        let before = Trust::from_state(
            &membership,
            &replicated_trust(&first.cluster, &[(&member, Role::Worker)]),
        )
        .unwrap();
        let old = |key| first.issue(key, Role::Manager);
        assert!(
            before
                .verify(&old(&stranger), &stranger.public_key(), NOW)
                .is_ok()
        );
        // With a certificate of an unknown root, only nodes known as managers are admitted, with the role in their
        // records.
        let new = |key| second.issue(key, Role::Manager);
        let refused = Err(CertificateError::NotIssuedHere);
        assert_eq!(
            before.verify(&new(&stranger), &stranger.public_key(), NOW),
            refused
        );
        assert_eq!(
            before.verify(&new(&member), &member.public_key(), NOW),
            refused,
            "a worker is not enough"
        );
        let before = Trust::from_state(
            &membership,
            &replicated_trust(&first.cluster, &[(&member, Role::Manager)]),
        )
        .unwrap();
        let unknown = before
            .verify(&new(&member), &member.public_key(), NOW)
            .unwrap();
        assert_eq!(
            (unknown.granted.key_generation, unknown.node),
            (0, member.node_id())
        );
        assert_eq!(
            before.verify(&new(&member), &stranger.public_key(), NOW),
            refused,
            "another one's certificate"
        );

        // After the change, certificates of the former root admit only listed members.
        let after = Trust::from_state(
            &membership,
            &replicated_trust(&second.cluster, &[(&member, Role::Worker)]),
        )
        .unwrap();
        assert_eq!(
            after.verify(&old(&stranger), &stranger.public_key(), NOW),
            refused
        );
        assert_eq!(
            after
                .verify(&old(&member), &member.public_key(), NOW)
                .unwrap()
                .granted
                .key_generation,
            1
        );
        assert_eq!(
            after
                .verify(&new(&stranger), &stranger.public_key(), NOW)
                .unwrap()
                .granted
                .key_generation,
            2
        );
        let ended = WallTime(NOW.0 + 91 * 86_400 * 1_000_000_000);
        assert!(
            after
                .verify(&old(&member), &member.public_key(), ended)
                .is_ok(),
            "a member is known without it"
        );
        let of_stranger = after.verify(&new(&stranger), &stranger.public_key(), ended);
        assert_matches!(of_stranger, Err(CertificateError::Expired(_)));

        // Existing links: a listed member's stays, another node's does not.
        let link = |key: &NodeKey, key_generation| Certificate {
            node: key.node_id(),
            cluster: first.cluster.id,
            granted: RoleGrant {
                role: Role::Manager,
                index: 9,
                key_generation,
            },
            expires: WallTime(NOW.0 + 1),
        };
        assert!(
            after.still_admits(&link(&member, 1), NOW)
                && !after.still_admits(&link(&stranger, 1), NOW)
        );
        assert!(
            after.still_admits(&link(&stranger, 2), NOW)
                && !after.still_admits(&link(&stranger, 2), ended)
        );
        assert!(
            after.still_admits(&link(&member, 2), ended),
            "its clock or this one may be wrong"
        );
    }

    #[test]
    fn malformed_roots_in_the_state_are_ignored() {
        let me = NodeKey::generate();
        let (membership, cluster) = create_cluster(&me, &Default::default(), NOW).unwrap();
        let (other, _) = create_cluster(&me, &Default::default(), NOW).unwrap();
        for text in [String::new(), "nonsense".to_owned(), other.root_pem] {
            let mut state = replicated_trust(&cluster, &[]);
            state.root_pem = text;
            let trust = Trust::from_state(&membership, &state).unwrap();
            assert_eq!(trust.newest(), &membership.root().unwrap());
            assert!(
                trust
                    .verify(&membership.certificate, &me.public_key(), NOW)
                    .is_ok()
            );
        }
    }
}
