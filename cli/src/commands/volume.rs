//! `shoal volume …`: manages the named volumes of all nodes.

mod archive;
mod create;
mod inspect;
mod ls;
mod mv;
mod pause;
mod promote;
mod prune;
pub(crate) mod replace;
mod restore;
mod rm;

use clap::Subcommand;
use shoal_protocol::docker_api::{KnownVolume, NodeVolume, NodeVolumes, StandbyStatus};
use shoal_protocol::text::natural_sort::sort_by_name;
use shoal_protocol::text::units::human_size;

use crate::client::{Client, escape};
use crate::error::CliError;
use crate::table::printable;

pub(crate) use self::mv::follow;
pub(crate) use self::pause::estimate_pause;

/// The subcommands of `shoal volume`.
#[derive(Debug, Subcommand)]
pub(crate) enum VolumeCommand {
    /// Write a volume to STDOUT as a tar archive
    Backup(archive::BackupArgs),
    /// Create a volume
    Create(create::CreateArgs),
    /// Display detailed information on one or more volumes
    Inspect(inspect::InspectArgs),
    /// List volumes on all nodes
    #[command(visible_alias = "list")]
    Ls(ls::LsArgs),
    /// Move a volume and the tasks that use it to another node
    Move(mv::MoveArgs),
    /// Fail over to the standby copy of a volume, or to a volume that was set aside
    Promote(promote::PromoteArgs),
    /// Remove unused anonymous volumes on all nodes
    Prune(prune::PruneArgs),
    /// Create or replace a volume from a tar archive on STDIN
    Restore(restore::RestoreArgs),
    /// Remove one or more volumes
    #[command(visible_alias = "remove")]
    Rm(rm::RmArgs),
}

impl VolumeCommand {
    /// Runs the subcommand.
    pub(crate) async fn run(self, client: &Client) -> Result<(), CliError> {
        match self {
            Self::Backup(args) => archive::back_up(client, args).await,
            Self::Create(args) => create::run(client, args).await,
            Self::Inspect(args) => inspect::run(client, args).await,
            Self::Ls(args) => ls::run(client, args).await,
            Self::Move(args) => mv::run(client, args).await,
            Self::Promote(args) => promote::run(client, args).await,
            Self::Prune(args) => prune::run(client, args).await,
            Self::Restore(args) => restore::run(client, args).await,
            Self::Rm(args) => rm::run(client, args).await,
        }
    }
}

/// Returns the table of standby copies for `shoal status`; empty if there are none.
pub(super) fn standby_table(copies: &[StandbyStatus]) -> String {
    if copies.is_empty() {
        return String::new();
    }
    let rows: Vec<_> = copies.iter().map(standby_row).collect();
    let headings = ["VOLUME", "NODE", "STANDBY", "COPY AGE", "LAST ROUND"];
    format!("\n{}\n", crate::table::render(headings, &rows))
}

fn standby_row(copy: &StandbyStatus) -> [String; 5] {
    let last_cycle = if copy.error.is_empty() && copy.age_seconds.is_some() {
        format!(
            "paused {} ms, sent {}",
            copy.pause_ms,
            human_size(copy.sent_bytes)
        )
    } else {
        copy.error.clone()
    };

    [
        copy.volume.clone(),
        copy.primary.clone(),
        copy.node.clone(),
        copy.age(),
        last_cycle,
    ]
}

/// Returns a warning for each volume with a service's data on a node that is about to leave the cluster.
pub(super) async fn left_behind(client: &Client, node_id: &str) -> Vec<String> {
    let known: Vec<KnownVolume> = match client.get("/shoal/data").await {
        Ok(known) => known,
        // A daemon that is locked or not in a cluster has nothing to report.
        Err(CliError::Daemon { status: 503, .. }) => return Vec::new(),
        Err(error) => {
            return vec![format!(
                "WARNING: failed to list the volumes that stay on that node: {error}; 'shoal status' names those that \
                 services wait for"
            )];
        }
    };

    known
        .iter()
        .filter(|volume| volume.node_id == node_id && !volume.services.is_empty())
        .map(left_behind_warning)
        .collect()
}

fn left_behind_warning(volume: &KnownVolume) -> String {
    let KnownVolume { name, hostname, .. } = volume;
    printable(&format!(
        "WARNING: volume {name} stays on the disk of {hostname}, and {} will not start without it; keep that \
         machine and join it again, or see 'shoal status' for other options",
        volume.services.join(", ")
    ))
}

/// Lists the volumes of all nodes, ordered by hostname. With `sizes`, their sizes are computed. Prints a warning for
/// each node that does not respond.
async fn list_on_all_nodes(client: &Client, sizes: bool) -> Result<Vec<NodeVolumes>, CliError> {
    let mut nodes: Vec<NodeVolumes> = client
        .get(&format!("/shoal/volumes?size={}", u8::from(sizes)))
        .await?;
    sort_by_name(&mut nodes, |node| &node.hostname);

    for node in nodes.iter().filter(|node| !node.error.is_empty()) {
        let warning = format!(
            "WARNING: failed to list the volumes of node {}: {}",
            node.hostname, node.error
        );
        eprintln!("{}", printable(&warning));
    }
    Ok(nodes)
}

/// Returns the node that has a volume. Without `node`, searches all nodes for it.
async fn owning_node(client: &Client, name: &str, node: Option<&str>) -> Result<String, CliError> {
    if let Some(node) = node {
        return Ok(node.to_owned());
    }
    let nodes = list_on_all_nodes(client, false).await?;
    let (owner, _) = find(&nodes, name)?;

    // The only match may be a stale namesake.
    for silent in nodes.iter().filter(|node| !node.error.is_empty()) {
        let known = replace::known(client).await.unwrap_or_default();
        if known
            .iter()
            .any(|volume| volume.name == name && volume.node_id == silent.id)
        {
            return Err(CliError::Failed(format!(
                "node {} does not respond, and also has a volume {name}; choose one with --node",
                silent.hostname
            )));
        }
    }
    Ok(owner.id.clone())
}

/// Returns the API path of a volume on a node, with `suffix` appended to its name.
pub(crate) fn path(name: &str, suffix: &str, node: &str) -> String {
    format!(
        "/shoal/volumes/{}{suffix}?node={}",
        escape(name),
        escape(node)
    )
}

/// Returns the named volume and its node. Fails unless exactly one node has such a volume.
fn find<'a>(
    nodes: &'a [NodeVolumes],
    name: &str,
) -> Result<(&'a NodeVolumes, &'a NodeVolume), CliError> {
    let all = nodes
        .iter()
        .flat_map(|node| node.volumes.iter().map(move |volume| (node, volume)));
    let found: Vec<_> = all.filter(|(_, volume)| volume.name == name).collect();

    match found[..] {
        [one] => Ok(one),
        [] if nodes.iter().all(|node| node.error.is_empty()) => {
            Err(CliError::Failed(format!("get {name}: no such volume")))
        }
        [] => Err(CliError::Failed(format!(
            "get {name}: no such volume on the nodes that responded; run 'shoal status' to see whether another node holds it"
        ))),
        _ => {
            let hosts: Vec<&str> = found.iter().map(|(node, _)| &*node.hostname).collect();
            Err(CliError::Failed(format!(
                "several nodes have a volume {name}: {}; select one with --node",
                hosts.join(", ")
            )))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_volume_is_found_if_there_is_one_of_its_name() {
        let node = |hostname: &str, names: &[&str]| NodeVolumes {
            hostname: hostname.to_owned(),
            volumes: names
                .iter()
                .map(|name| NodeVolume {
                    name: (*name).to_owned(),
                    ..Default::default()
                })
                .collect(),
            ..NodeVolumes::default()
        };
        let nodes = [node("n1", &["a", "b"]), node("n2", &["b"])];
        let found = |name: &str| {
            find(&nodes, name)
                .map(|(node, _)| &*node.hostname)
                .map_err(|error| error.to_string())
        };
        assert_eq!(found("a"), Ok("n1"));
        assert_eq!(
            found("b"),
            Err("several nodes have a volume b: n1, n2; select one with --node".to_owned())
        );
        assert_eq!(found("c"), Err("get c: no such volume".to_owned()));

        let down = NodeVolumes {
            error: "the node is down".to_owned(),
            ..node("n3", &[])
        };
        let error = find(&[down], "c").unwrap_err().to_string();
        assert!(error.contains("on the nodes that responded"), "{error}");
    }
}
