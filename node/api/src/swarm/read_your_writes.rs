//! Read-your-writes consistency: delays the response to a write until this node's replica contains it.

use std::time::Duration;

use shoal_protocol::value::ServiceObject;
use shoal_protocol::{Kind, NodeId, ObjectId, ServiceId};
use tokio::time::timeout;

use crate::snapshot::{Selector, SnapshotQuery};
use crate::{Api, Snapshot};

/// Upper bound on the time that a response waits until a write has reached this node's own state.
const REPLICATION_TIMEOUT: Duration = Duration::from_secs(1);

impl Api {
    /// Waits until this node's own state contains a write, so that the client can read it here. Index 0 waits for a
    /// removal.
    ///
    /// The write is already durable, so this returns after a timeout even if the write has not arrived.
    pub(crate) async fn wait_for_service(&self, id: ServiceId, index: u64) {
        let selection = SnapshotQuery {
            services: Selector::Named(vec![id.to_string()]),
            ..SnapshotQuery::default()
        };
        self.wait_for(selection, index, |snapshot| {
            snapshot
                .services
                .first()
                .map(|service| service.object.index)
        })
        .await;
    }

    /// Waits as [`Self::wait_for_service`] does, for a write that does not change the service's index.
    pub(crate) async fn wait_until_service(
        &self,
        id: ServiceId,
        has_arrived: impl Fn(&ServiceObject) -> bool,
    ) {
        let selection = SnapshotQuery {
            services: Selector::Named(vec![id.to_string()]),
            ..SnapshotQuery::default()
        };
        self.wait_until(selection, |snapshot| {
            snapshot
                .services
                .iter()
                .all(|service| has_arrived(&service.object))
        })
        .await;
    }

    /// Waits for a write of a node, as [`Self::wait_for_service`] does.
    pub(crate) async fn wait_for_node(&self, id: NodeId, index: u64) {
        let selection = SnapshotQuery {
            nodes: Selector::Named(vec![id.to_string()]),
            ..SnapshotQuery::default()
        };
        self.wait_for(selection, index, |snapshot| {
            snapshot.nodes.first().map(|node| node.object.index)
        })
        .await;
    }

    /// Waits for a write of a secret, config or network, as [`Self::wait_for_service`] does.
    pub(crate) async fn wait_for_object(&self, kind: Kind, id: ObjectId, index: u64) {
        let selection = SnapshotQuery {
            objects: Some((kind, Selector::Named(vec![id.to_string()]))),
            ..SnapshotQuery::default()
        };
        self.wait_for(selection, index, |snapshot| {
            snapshot.objects.first().map(|object| object.head.index)
        })
        .await;
    }

    async fn wait_for(
        &self,
        selection: SnapshotQuery,
        index: u64,
        index_of: impl Fn(&Snapshot) -> Option<u64>,
    ) {
        self.wait_until(selection, move |snapshot| match index_of(snapshot) {
            Some(stored) => index > 0 && stored >= index,
            None => index == 0,
        })
        .await;
    }

    /// Waits until the history of a stack has the command with this identifier.
    pub(crate) async fn wait_for_command(&self, stack: &str, id: &str) {
        self.wait_while(|| async {
            let releases = self.backend.stack_releases(stack.to_owned()).await;
            releases.is_ok_and(|releases| releases.history.iter().all(|entry| entry.id != id))
        })
        .await;
    }

    async fn wait_until(&self, selection: SnapshotQuery, has_arrived: impl Fn(&Snapshot) -> bool) {
        self.wait_while(|| async {
            let snapshot = self.backend.snapshot(selection.clone()).await;
            snapshot.is_ok_and(|snapshot| !has_arrived(&snapshot))
        })
        .await;
    }

    async fn wait_while<F: Future<Output = bool>>(&self, is_missing: impl Fn() -> F) {
        let Ok(mut changes) = self.backend.watch_changes().await else {
            return;
        };

        let arrives = async { while is_missing().await && changes.changed().await.is_ok() {} };
        if timeout(REPLICATION_TIMEOUT, arrives).await.is_err() {
            tracing::debug!("timed out waiting for a write to reach this node; responding anyway");
        }
    }
}
