//! Lets the replicas of a service share its volumes, as they do on Compose's single host. Pure.

use std::collections::BTreeSet;

use shoal_compose::Stack;
use shoal_protocol::spec::volume_sharing::{PER_REPLICA, SHARED, VOLUMES, label_value};
use shoal_protocol::spec::{NodeNetwork, PublishMode, ServiceSpec};

use crate::cluster::Cluster;

/// The reason why the user has to say whether replicas share a volume.
#[derive(Debug, thiserror::Error)]
pub enum SharingError {
    #[error(
        "the replicas of {service} share volume {volume}, which is on one node, but {key} asks for several nodes; \
         remove that, or add 'deploy: {{labels: {{{VOLUMES}: {PER_REPLICA}}}}}' to give each node files of its own. \
         Files of the project that they only read need :ro instead"
    )]
    Spread {
        service: String,
        volume: String,
        key: &'static str,
    },
    #[error(
        "the replicas of {service} have a separate volume {volume} on each node; to keep these, add 'deploy: {{labels: \
         {{{VOLUMES}: {PER_REPLICA}}}}}'. To share the files of the first replica, deploy with one replica, and then \
         with all and '{VOLUMES}: {SHARED}'"
    )]
    Separate { service: String, volume: String },
}

/// Adds the label for sharing to each service with replicas and a volume. Returns the names of the services for which
/// that is new.
pub(super) fn label(
    stack: &mut Stack,
    cluster: &Cluster,
) -> Result<BTreeSet<String>, SharingError> {
    let mut implied = BTreeSet::new();

    for spec in stack.services.iter_mut().map(|service| &mut service.spec) {
        let running = cluster.spec(&spec.name);
        if let Some(volume) = separate_volume(spec, running, cluster) {
            return Err(SharingError::Separate {
                service: spec.name.clone(),
                volume: volume.to_owned(),
            });
        }
        let Some(volume) = spec.split_volumes().pop_first() else {
            continue;
        };
        if let Some(key) = spreading_key(spec) {
            return Err(SharingError::Spread {
                service: spec.name.clone(),
                volume: volume.to_owned(),
                key,
            });
        }

        spec.labels.insert(VOLUMES.to_owned(), SHARED.to_owned());
        if running.and_then(|running| label_value(&running.labels)) != Some(SHARED) {
            implied.insert(spec.name.clone());
        }
    }
    Ok(implied)
}

/// Returns a volume of which replicas have one on each node, although the file does not say so.
fn separate_volume<'a>(
    spec: &'a ServiceSpec,
    running: Option<&ServiceSpec>,
    cluster: &Cluster,
) -> Option<&'a str> {
    let label = label_value(&spec.labels);
    let has_replicas = spec.tasks_at_once().is_some_and(|tasks| tasks > 1);
    if !has_replicas
        || label == Some(PER_REPLICA)
        || running.is_some_and(ServiceSpec::shares_volumes)
    {
        return None;
    }

    let mut volumes = spec.common_mounts().map(|mount| mount.source.as_str());
    volumes.find(|name| {
        let known = cluster.known_volumes.iter();
        let holders = known.filter(|volume| volume.name == *name && !volume.is_unwritten);
        let mut deployed = running.into_iter().flat_map(ServiceSpec::common_mounts);
        // The label `shared` settles the matter as long as only one node has the volume.
        holders.count() > 1 || label.is_none() && deployed.any(|mount| mount.source == *name)
    })
}

/// Returns the key of the Compose file that keeps the replicas of a service from running on one node.
fn spreading_key(spec: &ServiceSpec) -> Option<&'static str> {
    let placement = &spec.task_template.placement;
    let replicas = spec.tasks_at_once()?;
    let mut ports = spec.endpoint_spec.ports.iter();

    if (1..replicas).contains(&placement.max_replicas) {
        Some("max_replicas_per_node")
    } else if !placement.preferences.is_empty() {
        Some("its placement preference")
    } else if ports.any(|port| port.publish_mode == PublishMode::Host && port.published_port != 0) {
        Some("its port with 'mode: host'")
    } else if spec.task_template.node_network() == NodeNetwork::Host {
        Some("'network_mode: host'")
    } else {
        None
    }
}
