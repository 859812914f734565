//! Disaster recovery after the loss of quorum: continuing from this node's state alone, backup, and restore.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use anyhow::Context;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use shoal_api::AddressOptions;
use shoal_control::core::recovery::{self, LineageStart, Recovered};
use shoal_control::core::{Event, PersistBatch};
use shoal_control::lease::Durable;
use shoal_control::membership::view::ProbeOutcome;
use shoal_identity::{Backup, ClusterSecrets, Membership, NodeKey, Root};
use shoal_protocol::credentials::token::{Role, RoleGrant};
use shoal_protocol::peer::catalog::HistoryReport;
use shoal_protocol::peer::message::PeerMessage;
use shoal_protocol::record::Record;
use shoal_protocol::spec::{Availability, NodeSpec};
use shoal_protocol::value::{NodeObject, Value};
use shoal_protocol::write::WriteError;
use shoal_protocol::{Key, NodeId};

use super::{InitialState, wall_clock};
use crate::runtime::command::MembershipError;
use crate::runtime::member::Member;
use crate::runtime::{Daemon, FLUSH_TIMEOUT, clock};
use crate::transport::{Priority, TransportHandle};

/// Timeout for managers to prove that they are still running, before a cluster continues without them.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// The token of a lineage's final batch. It cannot collide with those of `Control`, which count from 1.
const FINAL_TOKEN: u64 = u64::MAX;

fn failed(error: impl std::fmt::Display) -> MembershipError {
    MembershipError::Failed(error.to_string())
}

/// Converts the reason why `Control` refuses a recovery.
fn refused(error: WriteError) -> MembershipError {
    match error {
        WriteError::Precondition(text) => MembershipError::Invalid(text),
        other => failed(other),
    }
}

impl Daemon {
    /// Lets the cluster continue from this node's state alone, after a majority of the voters was permanently lost. The
    /// node resumes its membership as after a restart, with all its tasks. Returns the changes in the state that may
    /// never have been acknowledged.
    pub(in crate::runtime) async fn recover(&mut self) -> Result<Vec<String>, MembershipError> {
        let Some(member) = &self.member else {
            return Err(MembershipError::NotMember);
        };
        // Checked before dialling too, so that an obvious refusal does not wait for the probes.
        member
            .control
            .may_recover(&BTreeSet::new(), clock::now())
            .map_err(refused)?;

        // A daemon that has just started has not heard from any node yet, so the other voters are dialled.
        let majority = member.control.leases().voters().majority();
        let alive = probe_all(&member.transport, &member.other_voters(), majority)
            .await
            .into_keys()
            .collect();
        let recovered = member
            .control
            .recover(&alive, clock::now(), rand::random())
            .map_err(refused)?;

        let unsure = recovered.in_doubt.clone();
        self.begin_lineage(recovered)
            .await
            .map_err(|error| failed(format!("{error:#}")))?;
        tracing::warn!(
            ?unsure,
            "the cluster continues from this node's state alone; the changes in 'unsure' may not have been acknowledged"
        );
        Ok(unsure)
    }

    /// Starts a newer lineage, to overrule a manager that was recovered although a majority was still alive.
    pub(in crate::runtime) async fn overrule_recovery(&mut self) -> anyhow::Result<()> {
        let Some(member) = &self.member else {
            return Ok(());
        };

        match member
            .control
            .supersede_strays(clock::now(), rand::random())
        {
            Ok(recovered) => {
                tracing::warn!(
                    "a manager was recovered although a majority was alive; continuing in a newer lineage"
                );
                self.begin_lineage(recovered).await
            }
            Err(error) => {
                tracing::info!(%error, "failed to start a newer lineage; retrying");
                Ok(())
            }
        }
    }

    /// Restarts the member as the only voter of a new lineage. No event may be handled between computing `recovered`
    /// and this call, because anything stored or acknowledged in between would be lost.
    async fn begin_lineage(&mut self, recovered: Recovered) -> anyhow::Result<()> {
        let Some(member) = &mut self.member else {
            return Ok(());
        };

        // Earlier statuses of this node were written under the last incarnation. The next ones have to be newer.
        self.incarnation += 1;
        member.persist_lineage(&recovered, self.incarnation).await?;

        let Recovered {
            records,
            leases,
            catalog,
            ..
        } = recovered;
        let nodes = member.control.store().listed();
        let start = InitialState {
            key: member.renewer.key.clone(),
            membership: member.membership.clone(),
            addresses: nodes
                .map(|node| (node, member.control.nodes().addresses_of(node)))
                .collect(),
            records,
            leases: Some(leases),
            catalog: Some(catalog),
            left_behind: member.control.lost_changes().cloned(),
            // This voter list was created just now, so there are no earlier leases whose expiry it has to wait for.
            restarted: false,
            transport: None,
            seeds: self.seeds(),
        };

        if let Some(mut member) = self.member.take() {
            member.disconnect_for_restart().await;
        }
        self.start_member(start, false)
            .await
            .context("failed to start in the new lineage; restart shoald")
    }

    /// Restores a cluster from a backup, with this node as its only manager. The cluster's remaining members follow it.
    pub(in crate::runtime) async fn restore(
        &mut self,
        backup: Backup,
        availability: Availability,
        force: bool,
    ) -> Result<(), MembershipError> {
        self.ensure_no_membership()?;
        self.choose_addresses(AddressOptions::default())?;

        let key = NodeKey::generate();
        let membership = manager_membership(&backup, &key)?;
        let Backup {
            applied,
            records,
            created: made,
            ..
        } = backup;

        let managers = addresses(&records, Some(Role::Manager));
        let (transport, events) = self
            .open_transport(key.clone(), &membership, None)
            .await
            .map_err(failed)?;
        // One live manager is enough to refuse: the restored cluster has a newer lineage, which all nodes would follow.
        if !force
            && let Some((node, address)) = probe_all(&transport, &managers, 1).await.pop_first()
        {
            transport.shutdown().await;
            return Err(MembershipError::Invalid(format!(
                "manager {node} of this cluster responds at {address}, and a restored cluster would take its nodes \
                 away; run 'shoal recover' there, or use --force-new-cluster"
            )));
        }

        let known = addresses(&records, None);
        let catalog = HistoryReport {
            applied,
            pending: None,
        };
        let recovered = restored_state(key.node_id(), availability, records, catalog)?;

        let start = InitialState {
            key,
            membership,
            records: recovered.records,
            leases: Some(recovered.leases),
            catalog: Some(recovered.catalog),
            left_behind: None,
            restarted: false,
            addresses: known,
            transport: Some((transport, events)),
            seeds: Vec::new(),
        };
        tracing::info!(%made, "restoring the cluster from a backup");
        self.start_member(start, true)
            .await
            .map_err(|error| failed(format!("{error:#}")))
    }
}

/// Returns the state of a backup in a new lineage, with `node` added as a manager and as the only voter.
fn restored_state(
    node: NodeId,
    availability: Availability,
    records: Vec<Record>,
    catalog: HistoryReport,
) -> Result<Recovered, MembershipError> {
    let records =
        recovery::with_manager(records, node, availability, wall_clock()).map_err(failed)?;

    let now = wall_clock();
    let start = LineageStart {
        now,
        latest: now,
        random: rand::random(),
        strays: BTreeSet::new(),
    };
    recovery::recover(node, records, &Durable::default(), catalog, &start).map_err(failed)
}

/// Creates the membership of a new manager in the cluster of a backup.
fn manager_membership(backup: &Backup, key: &NodeKey) -> Result<Membership, MembershipError> {
    let cluster = backup.cluster().map_err(failed)?;
    let root = Root::from_pem(&cluster.root_pem).map_err(failed)?;
    let secrets = ClusterSecrets::open(&cluster.sealed, &backup.key, cluster.id).map_err(failed)?;

    let granted = RoleGrant {
        role: Role::Manager,
        index: 0,
        key_generation: root.key_generation(),
    };
    let valid = (wall_clock(), cluster.settings.certificate());
    let certificate = secrets
        .issue(&root, &key.public_key(), granted, valid)
        .map_err(failed)?;

    Ok(Membership {
        root_pem: cluster.root_pem.clone(),
        certificate,
        granted,
        manager_key: Some(backup.key.clone()),
        lock: secrets.lock(&cluster),
    })
}

/// Returns the last known addresses of the nodes in a state; only those with the role, if one is given.
fn addresses(records: &[Record], role: Option<Role>) -> BTreeMap<NodeId, BTreeSet<SocketAddr>> {
    let mut listed = BTreeSet::new();
    for record in records {
        if let Key::Node(node) = record.key
            && is_node_with_role(record, role)
        {
            listed.insert(node);
        }
    }

    let mut addresses = BTreeMap::new();
    for record in records {
        if let Key::NodeStatus(node) = record.key
            && listed.contains(&node)
            && let Ok(Some(Value::NodeStatus(status))) = Value::from_record(record)
            && let Some(address) = status.address
        {
            addresses.insert(node, BTreeSet::from([address]));
        }
    }
    addresses
}

/// Returns true if a record is that of a node, and the node has the role if one is given.
fn is_node_with_role(record: &Record, role: Option<Role>) -> bool {
    let Ok(Some(Value::Node(NodeObject { spec, .. }))) = Value::from_record(record) else {
        return false;
    };
    role.is_none_or(|role| NodeSpec::read(&spec).is_ok_and(|spec| spec.role == role))
}

/// Dials nodes, and returns those that respond and prove their identity, up to `enough`.
async fn probe_all(
    transport: &TransportHandle,
    nodes: &BTreeMap<NodeId, BTreeSet<SocketAddr>>,
    enough: usize,
) -> BTreeMap<NodeId, SocketAddr> {
    let mut probes = FuturesUnordered::new();
    for (&node, addresses) in nodes {
        for &address in addresses {
            probes.push(async move {
                let outcome = transport.probe(node, address, PROBE_TIMEOUT).await;
                (node, address, outcome)
            });
        }
    }

    let mut alive = BTreeMap::new();
    while alive.len() < enough
        && let Some((node, address, outcome)) = probes.next().await
    {
        if outcome == ProbeOutcome::Answered {
            alive.insert(node, address);
        }
    }
    alive
}

impl Member {
    /// Persists the initial state of a new lineage after all queued batches. If that fails, the member continues in the
    /// old lineage.
    async fn persist_lineage(
        &mut self,
        recovered: &Recovered,
        incarnation: u64,
    ) -> anyhow::Result<()> {
        let batch = PersistBatch {
            records: recovered.records.clone(),
            leases: Some(recovered.leases.clone()),
            catalog: Some(recovered.catalog.clone()),
            incarnation: Some(incarnation),
            ..PersistBatch::default()
        };
        self.persist.push(FINAL_TOKEN, batch).await?;

        // Other events are held back, and handled only if the old lineage continues.
        let mut deferred = Vec::new();
        loop {
            match self.events.recv().await.context("the store is closed")? {
                Event::Persisted { token: FINAL_TOKEN } => return Ok(()),
                Event::PersistFailed {
                    token: FINAL_TOKEN,
                    error,
                } => {
                    for event in deferred {
                        self.handle(event);
                    }
                    anyhow::bail!(error);
                }
                other => deferred.push(other),
            }
        }
    }

    /// Announces a restart to the peers, and releases the links and networks. This bypasses `Control`, which would hand
    /// over its leases.
    async fn disconnect_for_restart(&mut self) {
        for peer in self.transport.peers() {
            self.transport.send(
                peer.node,
                &PeerMessage::Departure { restarting: true },
                Priority::High,
            );
        }
        tokio::time::sleep(FLUSH_TIMEOUT).await;
        self.close().await;

        if let Err(error) = self.shells.overlay.stop().await {
            tracing::warn!(%error, "failed to release the networks; restart shoald if containers lose connectivity");
        }
    }

    /// Returns the addresses of the other managers that vote.
    fn other_voters(&self) -> BTreeMap<NodeId, BTreeSet<SocketAddr>> {
        let mut voters = BTreeMap::new();
        for &voter in &self.control.leases().voters().members {
            if voter == self.control.me() {
                continue;
            }
            let mut addresses = self.control.nodes().addresses_of(voter);
            let status = self.control.store().node_status(voter);
            addresses.extend(status.and_then(|status| status.address));
            voters.insert(voter, addresses);
        }
        voters
    }

    /// Returns a backup of the cluster as this node knows it.
    pub(in crate::runtime) fn backup(&self) -> Result<Backup, WriteError> {
        let (key, _) = self.managers_key()?;
        let store = self.control.store();
        let keys = store.keys().filter(|key| key.is_durable());
        let records = keys.filter_map(|key| store.record(key)).collect();

        Ok(Backup {
            created: clock::now().wall,
            key,
            applied: self.control.applied(),
            records,
        })
    }
}
