//! Read-your-writes consistency: delays the response to a write until this node's replica contains it.

use std::time::Duration;

use shoal_protocol::{Kind, NodeId, ObjectId, ServiceId};
use tokio::time::timeout;

use crate::Api;
use crate::snapshot::{Pick, Want};

/// Upper bound on the time that a response waits until a write has reached this node's own state.
const OWN_REPLICA_TIMEOUT: Duration = Duration::from_secs(1);

impl Api {
    /// Waits until this node's own state contains a write, so that the client can read it here. Index 0 waits for a
    /// removal.
    ///
    /// The write is already durable. So the response is sent even if it does not arrive in time.
    pub(crate) async fn wait_for_service(&self, id: ServiceId, index: u64) {
        let want = Want { services: Pick::Named(vec![id.to_string()]), ..Want::default() };
        self.wait_for(want, index, |snapshot| snapshot.services.first().map(|service| service.object.index)).await;
    }

    /// Waits for a write of a node, as [`Self::wait_for_service`] does.
    pub(crate) async fn wait_for_node(&self, id: NodeId, index: u64) {
        let want = Want { nodes: Pick::Named(vec![id.to_string()]), ..Want::default() };
        self.wait_for(want, index, |snapshot| snapshot.nodes.first().map(|node| node.object.index)).await;
    }

    /// Waits for a write of a secret, config or network, as [`Self::wait_for_service`] does.
    pub(crate) async fn wait_for_object(&self, kind: Kind, id: ObjectId, index: u64) {
        let want = Want { objects: Some((kind, Pick::Named(vec![id.to_string()]))), ..Want::default() };
        self.wait_for(want, index, |snapshot| snapshot.objects.first().map(|object| object.head.index)).await;
    }

    async fn wait_for(&self, want: Want, index: u64, index_of: impl Fn(&crate::Snapshot) -> Option<u64>) {
        let Ok(mut changes) = self.backend.watch_changes().await else { return };
        let arrives = async {
            while let Ok(snapshot) = self.backend.snapshot(want.clone()).await {
                let has_arrived = match index_of(&snapshot) {
                    Some(known) => index > 0 && known >= index,
                    None => index == 0,
                };
                if has_arrived || changes.changed().await.is_err() {
                    return;
                }
            }
        };
        let _ = timeout(OWN_REPLICA_TIMEOUT, arrives).await;
    }
}
