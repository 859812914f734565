//! Loads, stores and deletes this node's membership on disk.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use anyhow::Context;
use serde::de::DeserializeOwned;
use shoal_control::core::LostChanges;
use shoal_control::lease;
use shoal_identity::{KeysAtRest, Membership, NodeKey, UnlockKey};
use shoal_protocol::NodeId;
use shoal_protocol::codec;
use shoal_protocol::peer::catalog::HistoryReport;
use shoal_protocol::record::Record;

use super::{InitialState, departure};
use crate::disk::{Batch, DiskError, KnownPeer, Loaded};
use crate::runtime::{Daemon, clock};

/// The setting with the addresses of the members through which this node joined, for later lookups.
const SEEDS: &str = "seeds";

/// The error message for a stored state that cannot be decoded.
const DAMAGED: &str =
    "the store of this node is damaged: move its data directory away and join the cluster again";

/// A membership as it was stored on disk.
pub(in crate::runtime) struct StoredState {
    pub(super) key: NodeKey,
    pub(super) membership: Membership,
    pub(super) records: Vec<Record>,
    pub(super) leases: Option<lease::Durable>,
    pub(super) catalog: Option<HistoryReport>,
    pub(super) left_behind: Option<LostChanges>,
    pub(super) addresses: BTreeMap<NodeId, BTreeSet<SocketAddr>>,
}

impl StoredState {
    /// Decodes the stored state. Needs `unlock` if its keys are sealed.
    pub(in crate::runtime) fn read(
        loaded: Loaded,
        unlock: Option<&UnlockKey>,
    ) -> anyhow::Result<Self> {
        let identity = loaded.identity.context(DAMAGED)?;
        let membership = loaded.cluster.context(DAMAGED)?;
        let (key, membership) =
            KeysAtRest::open(&identity, &membership, unlock).context(DAMAGED)?;

        Ok(Self {
            key,
            membership,
            records: loaded.records,
            leases: decode_optional(loaded.leases.as_deref())?,
            catalog: decode_optional(loaded.catalog.as_deref())?,
            left_behind: decode_optional(loaded.left_behind.as_deref())?,
            addresses: loaded
                .peers
                .into_iter()
                .map(|peer| (peer.id, peer.addresses.into_iter().collect()))
                .collect(),
        })
    }

    /// Returns true if the certificate has expired and only a token can replace it. A manager signs its own.
    pub(in crate::runtime) fn needs_token(&self) -> anyhow::Result<bool> {
        let expires = self.membership.verify(&self.key.public_key())?.expires;
        Ok(expires <= clock::now().wall && self.membership.manager_key.is_none())
    }
}

fn decode_optional<T: DeserializeOwned>(bytes: Option<&[u8]>) -> anyhow::Result<Option<T>> {
    bytes.map(codec::decode).transpose().context(DAMAGED)
}

impl Daemon {
    /// Returns the addresses at which to look for members: those of `--join` or, without any, those through which the
    /// node joined.
    pub(super) fn seeds(&self) -> Vec<String> {
        if !self.config.join.is_empty() {
            return self.config.join.clone();
        }

        let stored = self.settings.get(SEEDS).map_or("", String::as_str);
        stored
            .split(',')
            .filter(|seed| !seed.is_empty())
            .map(str::to_owned)
            .collect()
    }

    /// Stores the membership if it is new, and writes the node's ID to a file for users.
    pub(super) async fn record_membership(
        &mut self,
        start: &InitialState,
        is_new: bool,
    ) -> anyhow::Result<()> {
        if is_new {
            self.store_membership(start).await?;
            departure::forget(&self.config);
        }
        self.store_addresses().await;

        let file = self.config.node_id_file();
        std::fs::write(file, format!("{}\n", start.key.node_id()))
            .context("failed to write node-id")
    }

    async fn store_membership(&mut self, start: &InitialState) -> anyhow::Result<()> {
        self.settings
            .insert(SEEDS.to_owned(), start.seeds.join(","));

        let leases = start.leases.as_ref().map(codec::encode).transpose()?;
        let catalog = start.catalog.as_ref().map(codec::encode).transpose()?;
        let peers = start.addresses.iter().map(|(id, addresses)| KnownPeer {
            id: *id,
            addresses: addresses.iter().copied().collect(),
        });
        let KeysAtRest {
            identity,
            membership,
        } = KeysAtRest::new(&start.key, &start.membership)?;

        let batch = Batch {
            forget_cluster: true,
            // A member that returned with a token may have had its keys unencrypted on disk.
            scrub: start.membership.lock.is_some(),
            identity: Some(identity),
            cluster: Some(membership),
            records: start.records.clone(),
            leases,
            catalog,
            peers: Some(peers.collect()),
            settings: self.settings.clone(),
            ..Batch::default()
        };
        self.disk
            .write(batch)
            .await
            .context("failed to store the membership")
    }

    /// Deletes the cluster's data from the disk.
    pub(super) async fn delete_cluster_data(&mut self) -> Result<(), DiskError> {
        self.settings.insert(SEEDS.to_owned(), String::new());
        self.forget_addresses();
        let batch = Batch {
            forget_cluster: true,
            // `forget_cluster` keeps the node's own keys, so they are erased explicitly.
            identity: Some(Vec::new()),
            settings: self.settings.clone(),
            ..Batch::default()
        };
        self.disk.write(batch).await?;

        let _ = std::fs::remove_file(self.config.node_id_file());
        shoal_containers::driver::sent_files::clear(&self.config.data_dir, &Default::default());
        self.log_archive.prune(|_| false);
        if let Err(error) = crate::certificates::key_cache::clear(&self.config.data_dir) {
            tracing::error!(
                %error,
                "failed to remove the keys for HTTPS; delete site-keys in the data directory"
            );
        }
        Ok(())
    }
}
