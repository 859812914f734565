//! Certificates of simulated nodes, by the real rules: [`Members`] decides who is admitted, [`Renewal`] when a
//! node gets the next one and from whom, [`keys`] which managers may sign. Only the signatures are simulated: a
//! certificate names its root.
//!
//! Each machine has a wall clock of its own, which may be wrong by decades.

use std::collections::BTreeSet;
use std::time::Duration;

use rand::RngExt;
use shoal_control::core::{Event, Trust, keys};
use shoal_control::membership::certificates::{Members, Signer};
use shoal_control::membership::renewal::{Renewal, Source, Validity, may_replace};
use shoal_protocol::credentials::token::{Role, RoleGrant};
use shoal_protocol::settings::CERTIFICATE_DEFAULT;
use shoal_protocol::value::ClusterObject;
use shoal_protocol::{NodeId, Now, Time, WallTime};

use super::{HostEvent, Sim, Situation};

/// Interval at which two nodes dial each other again if one did not admit the other.
const DIAL_AGAIN_AFTER: Duration = Duration::from_secs(1);

/// The name of a cluster's first root.
pub(super) const FIRST_ROOT: &str = "1";

/// What a machine proves its membership with, and what it knows to judge others.
#[derive(Debug)]
pub(super) struct Credentials {
    /// The root that signed the certificate, as [`root_name`] returns it.
    root: String,
    expires: WallTime,
    renewal: Renewal,
    /// The part of the replicated state that counts for admission. A daemon that starts has none yet.
    trust: Trust,
}

impl Credentials {
    /// Returns those of a node that joins at `now`.
    pub(super) fn first(now: WallTime) -> Self {
        let expires = after(now, CERTIFICATE_DEFAULT);
        let renewal = Renewal::new(
            Validity {
                expires,
                lifetime: CERTIFICATE_DEFAULT,
            },
            0,
            Now::default(),
        );
        Self {
            root: FIRST_ROOT.to_owned(),
            expires,
            renewal,
            trust: Trust::default(),
        }
    }

    /// Begins again with what is on disk.
    pub(super) fn restart(&mut self, seed: u64, now: Now) {
        let valid = Validity {
            expires: self.expires,
            lifetime: CERTIFICATE_DEFAULT,
        };
        (self.renewal, self.trust) = (Renewal::new(valid, seed, now), Trust::default());
    }

    /// Returns the newest root that the machine knows.
    fn newest_root(&self) -> &str {
        let known = std::iter::once(&self.trust.root_pem)
            .chain(&self.trust.former_roots)
            .filter(|root| !root.is_empty());
        let newest = known.max_by_key(|root| generation(root));
        newest
            .filter(|root| generation(root) >= generation(&self.root))
            .unwrap_or(&self.root)
    }

    fn signer(&self, root: &str) -> Signer {
        match root {
            _ if root == self.newest_root() => Signer::Newest,
            _ if root == self.root || root == self.trust.root_pem => Signer::Former,
            _ if self.trust.former_roots.iter().any(|former| former == root) => Signer::Former,
            _ => Signer::Unknown,
        }
    }
}

/// Returns a name that no other root has. `maker` and `at` tell two roots of one generation apart.
pub(super) fn root_name(key_generation: u64, maker: NodeId, at: Time) -> String {
    format!("{key_generation} of {} at {}", maker.short(), at.0)
}

fn after(now: WallTime, lifetime: Duration) -> WallTime {
    WallTime(
        now.0
            .saturating_add(u64::try_from(lifetime.as_nanos()).unwrap_or(u64::MAX)),
    )
}

fn generation(root: &str) -> u64 {
    root.split(' ')
        .next()
        .and_then(|number| number.parse().ok())
        .unwrap_or_default()
}

impl Sim {
    /// Lets a node request its next certificate if that is due, and dial those again that did not admit it.
    pub(super) fn watch_certificate(&mut self, index: usize) {
        let now = self.hosts[index].clock(self.now());
        if let Some(source) = self.next_source(index, now) {
            let after = Duration::from_millis(self.random.random_range(1..200));
            let life = self.hosts[index].life;
            self.queue(after, index, HostEvent::Renewed { life, source });
        }
        let is_due =
            |((a, b), at): (&(usize, usize), &Time)| [*a, *b].contains(&index) && *at <= self.now;
        let due: Vec<_> = self
            .refused
            .iter()
            .filter(|refused| is_due(*refused))
            .map(|(pair, _)| *pair)
            .collect();
        for (a, b) in due {
            self.refused.remove(&(a, b));
            let is_up = |at: usize| self.hosts[at].is_running();
            let is_linked = self.linked(a, b) && self.linked(b, a);
            match is_up(a) && is_up(b) {
                true if is_linked => self.open_link(a, b),
                true => drop(self.refused.insert((a, b), self.now + DIAL_AGAIN_AFTER)),
                false => {} // a daemon that starts meets all others
            }
        }
    }

    fn next_source(&mut self, index: usize, now: Now) -> Option<Source> {
        let control = self.hosts[index].control()?;
        let roles = control.roles();
        let cluster = control.store().cluster();
        let lifetime = cluster.map_or(CERTIFICATE_DEFAULT, |cluster| {
            cluster.settings.certificate()
        });
        let signs = roles.wanted() == self.hosts[index].granted.role
            && cluster.is_some_and(|it| self.opens(index, it));
        let is_outdated = roles.is_outdated();
        let managers: BTreeSet<NodeId> = control.nodes().managers().collect();
        let renewal = &mut self.hosts[index].credentials.renewal;
        renewal.observe(is_outdated, lifetime, now);
        renewal.poll(&managers, signs, now)
    }

    /// Gives a node its next certificate if the source grants it, and shows it to the node's peers.
    pub(super) fn renew(&mut self, index: usize, source: Source) {
        let id = self.hosts[index].id;
        let now = self.hosts[index].clock(self.now());
        let Some((granted, root, expires)) = self.issued(index, source, now.wall) else {
            return self.hosts[index].credentials.renewal.failed(now.time);
        };
        let host = &mut self.hosts[index];
        (
            host.granted,
            host.credentials.root,
            host.credentials.expires,
        ) = (granted, root, expires);
        host.credentials.renewal.renewed(expires, now);
        if granted.role == Role::Manager {
            host.keys.insert(granted.key_generation);
        }
        let life = host.life;
        self.queue(
            Duration::ZERO,
            index,
            HostEvent::Event {
                life,
                event: Box::new(Event::CertificateChanged(granted)),
            },
        );
        for peer in 0..self.hosts.len() {
            if peer != index
                && self.hosts[peer].is_running()
                && self.linked(index, peer)
                && self.is_connected(peer, id)
            {
                let life = self.hosts[peer].life;
                let shown = Box::new(Event::PeerUp {
                    node: id,
                    granted: self.shown(peer, index),
                });
                self.queue(
                    Duration::from_millis(5),
                    peer,
                    HostEvent::Event { life, event: shown },
                );
            }
        }
    }

    /// Returns the certificate that a node gets from a source, if it is of any use.
    fn issued(
        &self,
        index: usize,
        source: Source,
        now: WallTime,
    ) -> Option<(RoleGrant, String, WallTime)> {
        let host = &self.hosts[index];
        let by = match source {
            Source::Local => index,
            Source::Manager(manager) => self.hosts.iter().position(|host| host.id == manager)?,
        };
        if by != index
            && (self.hosts[by].paused || !self.linked(index, by) || !self.linked(by, index))
        {
            return None;
        }
        let control = host.control()?;
        let store = self.hosts[by].control()?.store();
        let cluster = store.cluster()?;
        let record = store.node(host.id)?;
        let spec = store.node_spec(host.id)?;
        let may = spec.role == Role::Worker || by == index || keys::may_have_key(store, host.id);
        let granted = RoleGrant {
            role: spec.role,
            index: record.index,
            key_generation: cluster.key_generation,
        };
        let clock = self.hosts[by].clock(self.now()).wall;
        let expires = after(clock, cluster.settings.certificate());
        let wanted = control
            .store()
            .cluster()
            .map_or(host.credentials.root.as_str(), |cluster| &cluster.root_pem);
        let is_wanted = control.roles().wanted() == granted.role && cluster.root_pem == wanted;
        let is_useful = may_replace(expires, host.credentials.expires, now);
        (may && self.opens(by, cluster) && is_wanted && is_useful)
            .then(|| (granted, cluster.root_pem.clone(), expires))
    }

    /// Returns whether a node can decrypt what is encrypted with the cluster's key generation.
    pub(super) fn opens(&self, index: usize, cluster: &ClusterObject) -> bool {
        let host = &self.hosts[index];
        host.keys.contains(&cluster.key_generation)
            || cluster
                .keys
                .get(&host.id)
                .is_some_and(|key| !key.is_empty())
    }

    /// Returns what the certificate of a node proves to another one. Of a root that is not known, that is no key
    /// generation.
    pub(super) fn shown(&self, to: usize, by: usize) -> RoleGrant {
        let granted = self.hosts[by].granted;
        let signer = self.hosts[to]
            .credentials
            .signer(&self.hosts[by].credentials.root);
        if signer == Signer::Unknown {
            RoleGrant {
                key_generation: 0,
                ..granted
            }
        } else {
            granted
        }
    }

    /// Returns whether two nodes admit each other. Otherwise they try again in a second.
    pub(super) fn admit_each_other(&mut self, a: usize, b: usize) -> bool {
        let admits = |by: usize, other: usize| {
            let credentials = &self.hosts[by].credentials;
            let peer = &self.hosts[other];
            let members = Members(credentials.trust.listed.clone());
            let now = self.hosts[by].clock(self.now()).wall;
            members.admit(peer.id, credentials.signer(&peer.credentials.root))
                && members.accepts_expiry(peer.id, peer.credentials.expires, now)
        };
        let is_admitted = admits(a, b) && admits(b, a);
        if !is_admitted {
            self.cover(Situation::ConnectionRefused);
            self.refused
                .insert((a.min(b), a.max(b)), self.now + DIAL_AGAIN_AFTER);
            self.notify_if_removed(a, b);
            self.notify_if_removed(b, a);
        }
        is_admitted
    }

    /// A manager tells a node that it refuses whether that was removed from the cluster.
    fn notify_if_removed(&mut self, by: usize, other: usize) {
        let manager = &self.hosts[by];
        let node = &self.hosts[other];
        let is_removed = manager
            .control()
            .is_some_and(|control| control.store().is_banned(node.id));
        if is_removed && manager.granted.role == Role::Manager {
            let life = node.life;
            let event = Box::new(Event::Banned);
            self.queue(
                Duration::from_millis(5),
                other,
                HostEvent::Event { life, event },
            );
        }
    }

    /// Adopts what a node's replicated state says about members and roots, and ends the links that do not fit any more.
    pub(super) fn trust(&mut self, index: usize, trust: Trust) {
        let members = Members(trust.listed.clone());
        self.hosts[index].credentials.trust = trust;
        let now = self.hosts[index].clock(self.now()).wall;
        for peer in (0..self.hosts.len()).filter(|peer| *peer != index) {
            let credentials = &self.hosts[index].credentials;
            let other = &self.hosts[peer];
            let is_newest = other.granted.key_generation == generation(credentials.newest_root());
            let stays = members.may_stay(other.id, is_newest, other.credentials.expires, now);
            if !stays && self.is_connected(index, other.id) {
                self.reset(index, peer);
            }
        }
    }

    fn is_connected(&self, index: usize, node: NodeId) -> bool {
        self.hosts[index]
            .control()
            .is_some_and(|control| control.nodes().connected().contains_key(&node))
    }
}
