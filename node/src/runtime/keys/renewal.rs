//! Renews this node's certificate. Performs what [`shoal_control::membership::renewal`] decides.
//!
//! The new certificate is stored before it is used. Open connections continue with it.

use std::collections::BTreeSet;
use std::time::Duration;

use shoal_control::membership::renewal::{Renewal, Source, Validity, may_replace};
use shoal_identity::{IdentityError, KeysAtRest, Lock, Membership, NodeKey, Root};
use shoal_protocol::credentials::token::Role;
use shoal_protocol::settings::CERTIFICATE_DEFAULT;
use shoal_protocol::{NodeId, Now, Time, WallTime};
use tokio::sync::{mpsc, watch};

use crate::disk::{Batch, Disk, DiskError};
use crate::transport::{RenewError, Renewed, TransportError, TransportHandle};

/// The reason why a certificate was not renewed. The current one stays in use.
#[derive(Debug, thiserror::Error)]
pub(in crate::runtime) enum RenewalError {
    /// This node failed to sign its own certificate.
    #[error("{0}")]
    Unsigned(String),
    /// The manager failed to issue a certificate.
    #[error(transparent)]
    Manager(#[from] RenewError),
    /// The new certificate is not valid for this node.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// The new certificate has already expired, and earlier than the current one.
    #[error(
        "the new certificate expired at {0}: compare this node's clock with that of the manager"
    )]
    Expired(WallTime),
    /// The new certificate is for a different role than requested.
    #[error("the new certificate is for a {0}")]
    Role(Role),
    /// The new certificate is a manager's, but came without the managers' key.
    #[error("the new certificate is a manager's but comes without the managers' key")]
    NoKey,
    /// The received unlock key is not the expected one. Either this node or the manager has stale state.
    #[error("the unlock key that came with the new certificate is not the cluster's current one")]
    Lock,
    /// The new certificate could not be stored.
    #[error(transparent)]
    Disk(#[from] DiskError),
    /// The transport did not accept the new certificate. It is stored and will be used after the next start.
    #[error(transparent)]
    Transport(#[from] TransportError),
}

/// The result of an attempt to renew the certificate.
pub(in crate::runtime) type Outcome = Result<(Membership, WallTime), RenewalError>;

/// The state of this node's certificate and its renewal.
pub(in crate::runtime) struct Renewer {
    state: Renewal,
    pub(in crate::runtime) key: NodeKey,
    pub(in crate::runtime) disk: Disk,
    results: mpsc::Receiver<Outcome>,
    sender: mpsc::Sender<Outcome>,
    /// The certificate's expiry time, for the API.
    expires: watch::Sender<WallTime>,
}

impl Renewer {
    pub(in crate::runtime) fn start(
        key: NodeKey,
        expires: WallTime,
        disk: Disk,
        seed: u64,
        now: Now,
    ) -> Self {
        // There is one attempt at a time.
        let (sender, results) = mpsc::channel(1);
        let validity = Validity {
            expires,
            lifetime: CERTIFICATE_DEFAULT,
        };
        Self {
            state: Renewal::new(validity, seed, now),
            key,
            disk,
            results,
            sender,
            expires: watch::Sender::new(expires),
        }
    }

    pub(in crate::runtime) fn expires(&self) -> watch::Receiver<WallTime> {
        self.expires.subscribe()
    }

    pub(in crate::runtime) fn timeout(&self) -> Option<Time> {
        self.state.poll_timeout()
    }

    /// Waits for an attempt to finish. Cancel safe.
    pub(in crate::runtime) async fn next(&mut self) -> Outcome {
        match self.results.recv().await {
            Some(renewed) => renewed,
            None => std::future::pending().await,
        }
    }

    /// Returns true if a renewal is due. `outdated` is true if the certificate no longer matches the cluster's state,
    /// and `lifetime` is how long new ones last.
    pub(in crate::runtime) fn is_due(
        &mut self,
        outdated: bool,
        lifetime: Duration,
        now: Now,
    ) -> bool {
        self.state.observe(outdated, lifetime, now);
        self.state.poll_timeout().is_some_and(|due| due <= now.time)
    }

    /// Returns the source of the next certificate if a renewal is due. `managers` are connected; `can_sign` is true if
    /// this node can sign its own.
    pub(in crate::runtime) fn next_source(
        &mut self,
        managers: &BTreeSet<NodeId>,
        can_sign: bool,
        now: Now,
    ) -> Option<Source> {
        self.state.poll(managers, can_sign, now)
    }

    /// Obtains and stores a certificate in a background task.
    pub(in crate::runtime) fn spawn_attempt(
        &self,
        transport: TransportHandle,
        wanted: Requirements,
        from: Issuer,
        wall: WallTime,
    ) {
        let sender = self.sender.clone();
        let disk = self.disk.clone();
        let key = self.key.clone();
        tokio::spawn(async move {
            let renewed = obtain(&transport, &disk, wanted, &key, from, wall).await;
            // The membership may have ended meanwhile.
            let _ = sender.send(renewed).await;
        });
    }

    /// Handles the result of an attempt. Returns the membership to use from now on.
    pub(in crate::runtime) fn handle_result(
        &mut self,
        renewed: Outcome,
        now: Now,
    ) -> Option<Membership> {
        match renewed {
            Ok((membership, expires)) => {
                tracing::info!(%expires, "renewed this node's certificate");
                self.expires.send_replace(expires);
                self.state.renewed(expires, now);
                Some(membership)
            }
            Err(error) => {
                tracing::warn!(%error, "failed to renew this node's certificate; retrying");
                self.state.failed(now.time);
                None
            }
        }
    }
}

/// The properties that the next certificate must have.
#[derive(Debug, Clone)]
pub(in crate::runtime) struct Requirements {
    /// The role of this node.
    pub(in crate::runtime) role: Role,
    /// The root under which the certificate must be issued.
    pub(in crate::runtime) root: Root,
    /// Number of the unlock key for a manager's disk; `None` if managers are not locked.
    pub(in crate::runtime) lock: Option<u64>,
    /// The unlock key that currently seals this node's keys on its disk.
    pub(in crate::runtime) current_lock: Option<Lock>,
    /// The expiry time of the current certificate.
    pub(in crate::runtime) expires: WallTime,
}

/// The source of the next certificate.
pub(in crate::runtime) enum Issuer {
    /// This node has signed it, or has failed to.
    Itself(Result<Renewed, String>),
    /// A connected manager issues it.
    Manager(NodeId),
}

/// Obtains a certificate, verifies it against `wanted`, stores it and passes it to the transport.
async fn obtain(
    transport: &TransportHandle,
    disk: &Disk,
    wanted: Requirements,
    key: &NodeKey,
    from: Issuer,
    wall: WallTime,
) -> Outcome {
    let Requirements {
        role,
        root,
        lock: wanted_lock,
        current_lock,
        expires,
    } = wanted;
    let Renewed {
        certificate,
        manager_key,
        lock,
    } = match from {
        Issuer::Itself(signed) => signed.map_err(RenewalError::Unsigned)?,
        Issuer::Manager(manager) => transport.renew(manager).await?,
    };

    // A node that is no longer a manager keeps none of a manager's secrets.
    let (manager_key, lock) = if role == Role::Manager {
        (manager_key, lock)
    } else {
        (None, None)
    };
    if role == Role::Manager && manager_key.is_none() {
        return Err(RenewalError::NoKey);
    }

    let verified = root
        .verify(&certificate, &key.public_key())
        .map_err(IdentityError::from)?;
    if !may_replace(verified.expires, expires, wall) {
        return Err(RenewalError::Expired(verified.expires));
    }
    if verified.granted.role != role {
        return Err(RenewalError::Role(verified.granted.role));
    }
    if lock.as_ref().map(|lock| lock.number) != wanted_lock {
        return Err(RenewalError::Lock);
    }

    let is_new_lock = lock != current_lock;
    let renewed = Membership {
        root_pem: root.pem().to_owned(),
        certificate,
        granted: verified.granted,
        manager_key,
        lock,
    };
    store(disk, key, &renewed, is_new_lock).await?;
    transport.set_membership(Some(renewed.clone()))?;
    Ok((renewed, verified.expires))
}

/// Stores a renewed membership. If its unlock key has changed, the node's own key is stored again too.
async fn store(
    disk: &Disk,
    key: &NodeKey,
    renewed: &Membership,
    is_new_lock: bool,
) -> Result<(), RenewalError> {
    let KeysAtRest {
        identity,
        membership,
    } = KeysAtRest::new(key, renewed)?;
    let identity = is_new_lock.then_some(identity);

    // The disk may still contain the keys unencrypted, or sealed with a key that has leaked. So the old data is
    // overwritten.
    disk.write(Batch {
        identity,
        cluster: Some(membership),
        scrub: is_new_lock,
        ..Batch::default()
    })
    .await?;

    if is_new_lock {
        match &renewed.lock {
            Some(lock) => tracing::info!(
                unlock_key = lock.number,
                "sealed this node's keys on its disk"
            ),
            None => tracing::info!("unsealed this node's keys on its disk"),
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::assert_matches;
    use std::net::{Ipv4Addr, SocketAddr};
    use std::sync::atomic::{AtomicU64, Ordering};

    use shoal_identity::{ClusterSecrets, NodeKey, create_cluster};
    use shoal_protocol::credentials::token::RoleGrant;
    use shoal_protocol::peer::message::PeerMessage;
    use shoal_protocol::settings::ClusterSettings;

    use super::*;
    use crate::disk;
    use crate::transport::{self, Priority, TransportConfig, TransportEvent};

    const DEADLINE: Duration = Duration::from_secs(20);
    const DAY: u64 = 86_400 * 1_000_000_000;
    const START: WallTime = WallTime(1_795_398_702_000_000_000);
    static CLOCK: AtomicU64 = AtomicU64::new(START.0);

    fn wall() -> WallTime {
        WallTime(CLOCK.load(Ordering::SeqCst))
    }

    fn wanted(role: Role, present: &Membership) -> Requirements {
        Requirements {
            role,
            root: present.root().unwrap(),
            lock: None,
            current_lock: present.lock.clone(),
            expires: START,
        }
    }

    async fn start(
        key: &NodeKey,
        membership: Membership,
    ) -> (TransportHandle, mpsc::Receiver<TransportEvent>) {
        let (sender, events) = mpsc::channel(64);
        let listen = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
        let config = TransportConfig {
            key: key.clone(),
            listen,
            advertise: listen,
            membership: Some(membership),
            clock: wall,
        };
        (transport::spawn(config, sender).await.unwrap(), events)
    }

    async fn up(events: &mut mpsc::Receiver<TransportEvent>) {
        let up =
            async { while !matches!(events.recv().await.unwrap(), TransportEvent::Up { .. }) {} };
        tokio::time::timeout(DEADLINE, up).await.unwrap();
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_worker_gets_stores_and_uses_a_new_certificate() {
        let manager_key = NodeKey::generate();
        let worker_key = NodeKey::generate();
        let (of_manager, cluster) =
            create_cluster(&manager_key, &Default::default(), START).unwrap();
        let root = of_manager.root().unwrap();
        let opened = ClusterSecrets::open(
            &cluster.sealed,
            of_manager.manager_key.as_ref().unwrap(),
            cluster.id,
        );
        let secrets = opened.unwrap();
        let issue = move |key: &[u8; 32], role| {
            secrets
                .issue(
                    &root,
                    key,
                    RoleGrant::first(role),
                    (wall(), CERTIFICATE_DEFAULT),
                )
                .unwrap()
        };
        let of_worker = Membership {
            certificate: issue(&worker_key.public_key(), Role::Worker),
            granted: RoleGrant::first(Role::Worker),
            manager_key: None,
            ..of_manager.clone()
        };
        // These are the last days of the old certificates. The manager has renewed its own.
        CLOCK.store(START.0 + 80 * DAY, Ordering::SeqCst);
        let certificate = issue(&manager_key.public_key(), Role::Manager);
        let (manager, mut manager_events) = start(
            &manager_key,
            Membership {
                certificate,
                ..of_manager
            },
        )
        .await;
        let (worker, mut worker_events) = start(&worker_key, of_worker.clone()).await;
        worker.set_peers([(manager_key.node_id(), vec![manager.listen_address()])].into());
        up(&mut worker_events).await;
        up(&mut manager_events).await;

        let dir = tempfile::tempdir().unwrap();
        let (disk, _) = disk::open(dir.path()).unwrap();
        let now = Now {
            time: Time(1),
            wall: wall(),
        };
        let expires = of_worker.verify(&worker_key.public_key()).unwrap().expires;
        let mut renewing = Renewer::start(worker_key.clone(), expires, disk.clone(), 7, now);
        let managers = BTreeSet::from([manager_key.node_id()]);
        assert!(renewing.is_due(false, CERTIFICATE_DEFAULT, now));
        assert_eq!(
            renewing.next_source(&managers, false, now),
            Some(Source::Manager(manager_key.node_id()))
        );
        renewing.spawn_attempt(
            worker.clone(),
            wanted(Role::Worker, &of_worker),
            Issuer::Manager(manager_key.node_id()),
            now.wall,
        );
        let serving = async {
            loop {
                if let TransportEvent::Renew {
                    public_key, reply, ..
                } = manager_events.recv().await.unwrap()
                {
                    let certificate = issue(&public_key, Role::Worker);
                    return reply
                        .send(Ok(Renewed {
                            certificate,
                            manager_key: None,
                            lock: None,
                        }))
                        .unwrap();
                }
            }
        };
        tokio::time::timeout(DEADLINE, serving).await.unwrap();
        let renewed = tokio::time::timeout(DEADLINE, renewing.next())
            .await
            .unwrap();
        let membership = renewing.handle_result(renewed, now).unwrap();
        assert_eq!(renewing.expires().borrow().0, wall().0 + 90 * DAY);
        assert_eq!(worker.peers().len(), 1, "the link continues");

        // The old certificate expires. The connection continues, because the new one was shown on it.
        let shown = async {
            while !matches!(
                manager_events.recv().await.unwrap(),
                TransportEvent::Refreshed { .. }
            ) {}
        };
        tokio::time::timeout(DEADLINE, shown).await.unwrap();
        CLOCK.store(START.0 + 91 * DAY, Ordering::SeqCst);
        manager.set_banned(BTreeSet::new());
        let next = async {
            loop {
                worker.send(
                    manager_key.node_id(),
                    &PeerMessage::Gossip(Vec::new()),
                    Priority::High,
                );
                // A connection that is no longer admitted is closed at once, long before this timeout.
                if let Ok(event) =
                    tokio::time::timeout(Duration::from_secs(1), manager_events.recv()).await
                    && !matches!(
                        event,
                        Some(
                            TransportEvent::DataReceived { .. }
                                | TransportEvent::PathMeasured { .. }
                        )
                    )
                {
                    return event.unwrap();
                }
            }
        };
        let next = tokio::time::timeout(DEADLINE, next).await.unwrap();
        assert_matches!(next, TransportEvent::Message { .. }, "{next:?}");

        disk.close().await;
        let (_, loaded) = disk::open(dir.path()).unwrap();
        assert_eq!(
            Membership::from_bytes(&loaded.cluster.unwrap()).unwrap(),
            membership
        );
        assert!(expires < wall(), "the old one is of no use any more");
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_certificate_that_does_not_fit_changes_nothing() {
        let key = NodeKey::generate();
        let (membership, _) = create_cluster(&key, &Default::default(), wall()).unwrap();
        let (transport, _events) = start(&key, membership.clone()).await;
        let dir = tempfile::tempdir().unwrap();
        let (disk, _) = disk::open(dir.path()).unwrap();
        for from in [
            Issuer::Itself(Err("no key".to_owned())),
            Issuer::Itself(Ok(Renewed {
                certificate: vec![1, 2, 3],
                manager_key: None,
                lock: None,
            })),
            Issuer::Manager(NodeId(9)),
        ] {
            let renewed = obtain(
                &transport,
                &disk,
                wanted(Role::Manager, &membership),
                &key,
                from,
                wall(),
            )
            .await;
            assert!(renewed.is_err());
        }
        disk.close().await;
        assert_eq!(disk::open(dir.path()).unwrap().1.cluster, None);
    }

    /// Checks that the keys on disk are sealed, sealed again and unsealed together with the new certificate.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn keys_on_disk_follow_the_lock() {
        let key = NodeKey::generate();
        let settings = ClusterSettings {
            auto_lock: true,
            ..Default::default()
        };
        let (locked, cluster) = create_cluster(&key, &settings, wall()).unwrap();
        let manager_key = locked.manager_key.clone().unwrap();
        let first = locked.lock.clone().unwrap();
        let mut secrets = ClusterSecrets::open(&cluster.sealed, &manager_key, cluster.id).unwrap();
        secrets.rotate_unlock_key().unwrap();
        let second = Lock {
            number: 2,
            ..secrets.lock(&cluster).unwrap()
        };
        let (transport, _events) = start(&key, locked.clone()).await;
        let dir = tempfile::tempdir().unwrap();
        let (disk, _) = disk::open(dir.path()).unwrap();
        let mut present = Membership {
            lock: None,
            ..locked.clone()
        };
        let shows = |secret: &[u8]| {
            let files = std::fs::read_dir(dir.path())
                .unwrap()
                .map(|file| std::fs::read(file.unwrap().path()).unwrap());
            files
                .into_iter()
                .any(|bytes| bytes.windows(secret.len()).any(|window| window == secret))
        };
        let private = key.to_bytes()[..32].to_vec();
        for (wanted_lock, given) in [
            (Some(1), Some(&first)),
            (Some(2), Some(&second)),
            (Some(3), Some(&second)),
            (None, Some(&second)),
            (None, None),
            (Some(2), Some(&second)),
        ] {
            let wanted = Requirements {
                lock: wanted_lock,
                ..wanted(Role::Manager, &present)
            };
            let renewed = Renewed {
                certificate: locked.certificate.clone(),
                manager_key: Some(manager_key.clone()),
                lock: given.cloned(),
            };
            let outcome = obtain(
                &transport,
                &disk,
                wanted,
                &key,
                Issuer::Itself(Ok(renewed)),
                wall(),
            )
            .await;
            let fits = wanted_lock == given.map(|lock| lock.number);
            assert_eq!(
                outcome.is_ok(),
                fits,
                "{wanted_lock:?}: {:?}",
                outcome.as_ref().err()
            );
            if let Ok((membership, _)) = outcome {
                present = membership;
            }
            assert_eq!(shows(&private), present.lock.is_none(), "{wanted_lock:?}");
        }
        disk.close().await;
        let (_, loaded) = disk::open(dir.path()).unwrap();
        let identity = loaded.identity.unwrap();
        let membership = loaded.cluster.unwrap();
        assert!(
            KeysAtRest::open(&identity, &membership, Some(&first.key)).is_err(),
            "the former key opens nothing"
        );
        assert_eq!(
            KeysAtRest::open(&identity, &membership, Some(&second.key))
                .unwrap()
                .1,
            present
        );
    }
}
