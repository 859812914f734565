//! Waits until the managers know a new volume. Nodes report their volumes in the background, and a manager that has not
//! heard of one would start its service on another node, with an empty volume of the same name.

use std::time::Duration;

use futures::{StreamExt, stream};
use shoal_containers::driver::volumes::{LABEL_ANONYMOUS, VolumeSettings};
use shoal_protocol::NodeId;
use shoal_protocol::credentials::token::Role;
use shoal_protocol::docker_api::KnownVolume;
use tokio::time::{sleep, timeout};

use crate::Api;
use crate::server::fan_out::{CONCURRENT_NODES_MAX, query_node, target_nodes};
use crate::snapshot::{NodeState, NodeView};

/// Upper bound on the wait. It covers a daemon that has just restarted, and has yet to reconnect.
const TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

impl Api {
    /// Returns once each manager that has not failed knows that this node has the volume, or after [`TIMEOUT`].
    pub(crate) async fn announce_volume(&self, name: &str, settings: &VolumeSettings) {
        // Neither an anonymous volume nor one on other storage decides where a task runs.
        if settings.labels.contains_key(LABEL_ANONYMOUS) || !settings.options.is_empty() {
            return;
        }
        // Outside a cluster there is nobody to tell.
        let Ok(moves) = self.backend.volume_moves().await else {
            return;
        };
        moves.refresh();

        let announced = timeout(TIMEOUT, async {
            while !self.do_managers_know(name).await {
                sleep(POLL_INTERVAL).await;
            }
        });
        if announced.await.is_err() {
            tracing::warn!(volume = name, "not all managers know a new volume yet");
        }
    }

    async fn do_managers_know(&self, name: &str) -> bool {
        let Ok(nodes) = target_nodes(self, false).await else {
            return true;
        };
        let Some(me) = nodes
            .iter()
            .find(|(_, is_me)| *is_me)
            .map(|(node, _)| node.id)
        else {
            return true;
        };

        let managers = nodes.into_iter().filter(|(node, _)| {
            node.spec.role == Role::Manager
                && !matches!(node.state, NodeState::Down | NodeState::Incompatible)
        });
        let answers = stream::iter(managers).map(|(node, _)| self.knows_volume(node, me, name));
        answers
            .buffer_unordered(CONCURRENT_NODES_MAX)
            .all(std::future::ready)
            .await
    }

    async fn knows_volume(&self, manager: NodeView, me: NodeId, name: &str) -> bool {
        if manager.id == me {
            let known = self.backend.known_volumes().await.unwrap_or_default();
            return known
                .iter()
                .any(|volume| volume.name == name && volume.node_id == me.to_string());
        }

        // The name of a volume needs no escaping.
        let path = format!("/shoal/data?name={name}&node={me}");
        query_node::<KnownVolume>(self, &manager, &path)
            .await
            .is_ok()
    }
}
