//! `shoal volume prune`.

use shoal_protocol::docker_api::{NodeVolume, NodeVolumes};
use shoal_protocol::text::units::human_size;
use shoal_protocol::volume::LABEL_ANONYMOUS;

use super::{list_on_all_nodes, path, replace};
use crate::client::Client;
use crate::error::CliError;
use crate::output::{print, warn};
use crate::prompt::is_confirmed;

/// Flags of `volume prune`.
#[derive(Debug, clap::Args)]
pub(crate) struct PruneArgs {
    /// Remove all unused volumes, not just anonymous ones
    #[arg(short, long)]
    all: bool,
    /// Do not prompt for confirmation
    #[arg(short, long)]
    force: bool,
}

/// Removes the volumes that no container and no service uses, on all nodes. The volumes that a service keeps for its
/// image or for a mount without a source have names, so they too need `--all`.
pub(crate) async fn run(client: &Client, args: PruneArgs) -> Result<(), CliError> {
    let nodes = list_on_all_nodes(client, true).await?;
    let all = nodes
        .iter()
        .flat_map(|node| node.volumes.iter().map(move |volume| (node, volume)));
    let unused: Vec<_> = all
        .filter(|(_, volume)| volume.is_dangling())
        .filter(|(_, volume)| args.all || volume.labels.contains_key(LABEL_ANONYMOUS))
        .collect();
    if !args.force && !unused.is_empty() {
        confirm_removal(&unused)?;
    }

    let unlisted = nodes.iter().find(|node| !node.error.is_empty());
    let mut failed = unlisted.map(|node| {
        CliError::Failed(format!(
            "the volumes of node {} were not pruned",
            node.hostname
        ))
    });

    let mut deleted = String::new();
    let mut bytes = 0;
    for (node, volume) in unused {
        match client.delete(&path(&volume.name, "", &node.id)).await {
            Ok(()) => {
                deleted.push_str(&format!("{} on {}\n", volume.name, node.hostname));
                bytes += volume.size.unwrap_or_default();
            }
            // The volume is gone, or a container refers to it. As with Docker, that is not an error.
            Err(CliError::Daemon {
                status: 404 | 409, ..
            }) => {}
            Err(error) => failed = Some(error),
        }
    }

    if !deleted.is_empty() {
        print(&format!("Deleted Volumes:\n{deleted}\n"))?;
    }
    print(&format!("Total reclaimed space: {}\n", human_size(bytes)))?;
    if args.all {
        warn(&left_over(client).await);
    }
    failed.map_or(Ok(()), Err)
}

fn confirm_removal(unused: &[(&NodeVolumes, &NodeVolume)]) -> Result<(), CliError> {
    let mut text = "WARNING! This will remove these unused volumes, with their data:\n".to_owned();
    for (node, volume) in unused {
        text.push_str(&format!("  {} on {}\n", volume.name, node.hostname));
    }

    if !is_confirmed(&text)? {
        return Err(CliError::Failed(
            "volume prune has been cancelled".to_owned(),
        ));
    }
    Ok(())
}

/// Lists the volumes that are kept although no service mounts them. A daemon that cannot report them keeps none.
async fn left_over(client: &Client) -> Vec<String> {
    let known = replace::known(client).await.unwrap_or_default();
    let kept = known.iter().filter(|volume| !volume.left_by.is_empty());
    kept.map(|volume| {
        format!(
            "kept {} on {}, which may hold earlier data of {}; run 'shoal volume rm' to delete it",
            volume.name, volume.hostname, volume.left_by
        )
    })
    .collect()
}
