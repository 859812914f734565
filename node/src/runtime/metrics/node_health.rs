//! Logs and counts changes in the health of other nodes, as `control` determines them.

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::registry::Registry;
use shoal_control::membership::view::Health;
use shoal_protocol::NodeId;

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct HealthLabels {
    health: &'static str,
}

/// Counts the changes of other nodes' health since the daemon started. Clones share the counters.
#[derive(Debug, Clone, Default)]
pub(in crate::runtime) struct HealthMetrics {
    changes: Family<HealthLabels, Counter>,
}

impl HealthMetrics {
    /// Creates the counters and registers them.
    pub(in crate::runtime) fn register(registry: &mut Registry) -> Self {
        let metrics = Self::default();
        let help = "Changes in the health of other nodes as seen by this node, by new health";
        registry.register("shoal_health_changes", help, metrics.changes.clone());
        metrics
    }

    /// Records a change in a node's health.
    pub(in crate::runtime) fn record(&self, node: NodeId, health: Health) {
        let name = match health {
            Health::Unknown => "unknown",
            Health::Alive => "alive",
            Health::Suspect => "suspect",
            Health::Failed => "failed",
            Health::Restarting { .. } => "restarting",
            Health::Left => "left",
            Health::Incompatible => "incompatible",
        };
        self.changes
            .get_or_create(&HealthLabels { health: name })
            .inc();

        match health {
            Health::Failed => tracing::warn!(%node, "node failed; its tasks are placed elsewhere"),
            Health::Incompatible => {
                tracing::warn!(%node, "node runs a version that this one cannot talk to: upgrade it");
            }
            Health::Unknown
            | Health::Alive
            | Health::Suspect
            | Health::Restarting { .. }
            | Health::Left => {
                tracing::debug!(%node, health = name, "node health changed");
            }
        }
    }
}
