//! `stack rm --volumes`: finds the volumes of a stack, asks for confirmation, and deletes them.
//!
//! It deletes only what the stack's services mount, and the standby copies of that. External volumes, host directories,
//! volumes that were set aside and those that another service mounts stay.

use shoal_plan::{Cluster, belongs};
use std::collections::BTreeSet;
use std::time::Duration;

use shoal_protocol::docker_api::{NodeVolume, NodeVolumes};
use shoal_protocol::spec::image_volumes::keeper;
use shoal_protocol::spec::mount::COPY_SUFFIX;
use shoal_protocol::volume::LABEL_SET_ASIDE;
use tokio::time::{Instant, sleep};

use crate::client::Client;
use crate::commands::stack::stages::plan::read_cluster;
use crate::commands::volume;
use crate::error::CliError;
use crate::output::{print, warn};
use crate::progress::POLL_INTERVAL;
use crate::prompt::confirm;

/// How long a volume may stay in use after the tasks of its stack have ended, while nodes remove their containers.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(30);

/// A volume or a standby copy that is to be deleted.
#[derive(Debug)]
pub(super) struct StackVolume {
    name: String,
    node_id: String,
    hostname: String,
}

impl StackVolume {
    fn new(volume: &NodeVolume, node: &NodeVolumes) -> Self {
        Self {
            name: volume.name.clone(),
            node_id: node.id.clone(),
            hostname: node.hostname.clone(),
        }
    }
}

/// Returns the volumes to delete, once the user has agreed. It changes nothing.
pub(super) async fn choose(
    client: &Client,
    stack: &str,
    is_confirmed: bool,
) -> Result<Vec<StackVolume>, CliError> {
    let cluster = read_cluster(client, stack).await?;
    let nodes: Vec<NodeVolumes> = client.get("/shoal/volumes").await?;

    let mut chosen = Vec::new();
    for node in &nodes {
        for volume in node
            .volumes
            .iter()
            .filter(|volume| is_own(volume, stack, &cluster))
        {
            match reason_to_keep(volume, stack, &cluster) {
                Some(reason) => warn(&[format!(
                    "volume {} on {} stays, as {reason}",
                    volume.name, node.hostname
                )]),
                None => chosen.push(StackVolume::new(volume, node)),
            }
        }
    }

    for node in nodes.iter().filter(|node| !node.error.is_empty()) {
        let unreachable = Vec::from_iter(possible_volumes(node, stack, &cluster));
        if !unreachable.is_empty() {
            return Err(CliError::Failed(format!(
                "nothing was removed, as node {} does not respond, and may have {}; try again when it is back or \
                 removed, or leave out --volumes",
                node.hostname,
                unreachable.join(", ")
            )));
        }
    }

    // The copies go first, because a node sets aside a copy whose volume has gone.
    chosen.splice(..0, copies_of(&chosen, &nodes));

    let list = String::from_iter(
        chosen
            .iter()
            .map(|volume| format!("  {} on {}\n", volume.name, volume.hostname)),
    );
    if chosen.is_empty()
        || is_confirmed
        || confirm(&format!(
            "These volumes will be deleted with their data:\n{list}Continue?"
        ))?
    {
        return Ok(chosen);
    }
    Err(CliError::Failed("nothing was removed".to_owned()))
}

/// Returns the names of the stack's volumes and standby copies that a node which does not respond may have.
fn possible_volumes(node: &NodeVolumes, stack: &str, cluster: &Cluster) -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    for volume in &cluster.known_volumes {
        let name = &volume.name;
        if !name.starts_with(&format!("{stack}_")) && !is_declared(name, stack, cluster) {
            continue;
        }

        // Another node takes over as the standby, so the cluster does not say whether this one has a copy.
        let mut specs = volume
            .mounted_by
            .iter()
            .filter_map(|name| cluster.spec(name));
        if volume.node_id == node.id {
            names.insert(name.clone());
        } else if specs.any(|spec| spec.stack() == Some(stack) && spec.standby().is_some()) {
            names.insert(format!("{name}{COPY_SUFFIX}"));
        }
    }
    names
}

/// Returns the standby copies that the nodes have of these volumes.
fn copies_of(volumes: &[StackVolume], nodes: &[NodeVolumes]) -> Vec<StackVolume> {
    let names: BTreeSet<&str> = volumes.iter().map(|volume| &*volume.name).collect();

    let mut copies = Vec::new();
    for node in nodes {
        for volume in &node.volumes {
            let original = volume.name.strip_suffix(COPY_SUFFIX);
            if original.is_some_and(|original| names.contains(original)) {
                copies.push(StackVolume::new(volume, node));
            }
        }
    }
    copies
}

fn is_own(volume: &NodeVolume, stack: &str, cluster: &Cluster) -> bool {
    // A volume that was restored, filled by a client or set aside lacks the stack's label.
    let name = volume.labels.get(LABEL_SET_ASIDE).unwrap_or(&volume.name);
    volume.copy_age_seconds.is_none()
        && (belongs(&volume.labels, stack) || is_declared(name, stack, cluster))
}

/// Returns true if a service of the stack keeps a volume for its image, or mounts one that is not external.
fn is_declared(name: &str, stack: &str, cluster: &Cluster) -> bool {
    for service in cluster.services_of(stack) {
        let mut mounted = cluster.volumes_mounted_by(&service.spec.name);
        if keeper(name).is_some() && mounted.any(|volume| volume.name == name) {
            return true;
        }

        let mounts = service.spec.task_template.container_spec.mounts.iter();
        let mut options = mounts
            .filter(|mount| mount.source == name)
            .filter_map(|mount| mount.volume_options.as_ref());
        if options.any(|options| belongs(&options.labels, stack)) {
            return true;
        }
    }
    false
}

fn reason_to_keep(volume: &NodeVolume, stack: &str, cluster: &Cluster) -> Option<String> {
    if volume.labels.contains_key(LABEL_SET_ASIDE) {
        return Some("it was set aside".to_owned());
    }

    for (name, service) in &cluster.services {
        let mut mounts = service.spec.task_template.container_spec.mounts.iter();
        if !mounts.any(|mount| mount.source.trim_end_matches(COPY_SUFFIX) == volume.name) {
            continue;
        }
        if !belongs(&service.spec.labels, stack) {
            return Some(format!("service {name} mounts it"));
        }
        if !is_declared(&volume.name, stack, cluster) {
            return Some("it is external".to_owned());
        }
    }

    // Its label only says which stack has created it. It may have become external since, or another stack's.
    if !is_mounted(&volume.name, stack, cluster) {
        return Some("no service of the stack mounts it; 'shoal volume rm' deletes it".to_owned());
    }
    None
}

/// Returns true if a service of the stack mounts a volume, also by a name with a template.
fn is_mounted(name: &str, stack: &str, cluster: &Cluster) -> bool {
    let mut mounted = cluster
        .services_of(stack)
        .flat_map(|service| cluster.volumes_mounted_by(&service.spec.name));
    mounted.any(|volume| volume.name == name) || is_declared(name, stack, cluster)
}

/// Deletes volumes and their standby copies.
pub(super) async fn remove(client: &Client, volumes: &[StackVolume]) -> Result<(), CliError> {
    if volumes.is_empty() {
        return Ok(());
    }
    delete(client, volumes).await?;

    // A first copy is listed only once it is complete, which may have been after the question.
    let nodes: Vec<NodeVolumes> = client.get("/shoal/volumes").await?;
    delete(client, &copies_of(volumes, &nodes)).await
}

/// Deletes volumes, and continues after a failure. Fails if some are left.
async fn delete(client: &Client, volumes: &[StackVolume]) -> Result<(), CliError> {
    let deadline = Instant::now() + RELEASE_TIMEOUT;
    let mut failures = Vec::new();

    for StackVolume {
        name,
        node_id,
        hostname,
    } in volumes
    {
        print(&format!("Removing volume {name} on {hostname}\n"))?;
        loop {
            match client.delete(&volume::path(name, "", node_id)).await {
                Err(CliError::Daemon { status: 409, .. }) if Instant::now() < deadline => {
                    sleep(POLL_INTERVAL).await
                }
                Ok(()) | Err(CliError::Daemon { status: 404, .. }) => break,
                Err(error) => {
                    failures.push(format!(
                        "Failed to remove volume {name} on {hostname}: {error}"
                    ));
                    break;
                }
            }
        }
    }
    if failures.is_empty() {
        Ok(())
    } else {
        Err(CliError::Failed(failures.join("\n")))
    }
}
