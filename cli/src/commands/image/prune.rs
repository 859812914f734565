//! The command `shoal image prune`.

use serde::Deserialize;
use serde_json::json;
use shoal_protocol::text::units::human_size;

use crate::client::Client;
use crate::error::CliError;
use crate::filter::{Filter, query};
use crate::output::print;
use crate::prompt::is_confirmed;

/// Flags of `image prune`.
#[derive(Debug, clap::Args)]
pub(crate) struct PruneArgs {
    /// Remove all unused images, not just dangling ones
    #[arg(short, long)]
    all: bool,
    /// Provide filter values (e.g. "until=<timestamp>")
    #[arg(long, value_name = "KEY=VALUE")]
    filter: Vec<Filter>,
    /// Do not prompt for confirmation
    #[arg(short, long)]
    force: bool,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Pruned {
    images_deleted: Option<Vec<Change>>,
    space_reclaimed: u64,
}

/// Either a tag that was removed, or an image that was deleted.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Change {
    untagged: String,
    deleted: String,
}

/// Removes the images of this node that no container uses.
pub(crate) async fn run(client: &Client, args: PruneArgs) -> Result<(), CliError> {
    let which = if args.all {
        "images without at least one container associated to them"
    } else {
        "dangling images"
    };
    if !args.force && !is_confirmed(&format!("WARNING! This will remove all {which}.\n"))? {
        return Err(CliError::Failed(
            "image prune has been cancelled".to_owned(),
        ));
    }

    let (text, bytes) = prune(client, args.filter, args.all).await?;
    print(&format!(
        "{text}Total reclaimed space: {}\n",
        human_size(bytes)
    ))
}

/// Removes dangling images, or `all` that no container uses. Returns their listing, and the reclaimed bytes.
pub(crate) async fn prune(
    client: &Client,
    mut filters: Vec<Filter>,
    all: bool,
) -> Result<(String, u64), CliError> {
    filters.push(Filter::new("dangling", if all { "false" } else { "true" }));
    let pruned: Pruned = client
        .post(&format!("/images/prune?{}", query(&filters)), &json!({}))
        .await?;
    Ok((render(&pruned), pruned.space_reclaimed))
}

fn render(pruned: &Pruned) -> String {
    let mut text = String::new();
    for Change { untagged, deleted } in pruned.images_deleted.iter().flatten() {
        if deleted.is_empty() {
            text.push_str(&format!("untagged: {untagged}\n"));
        } else {
            text.push_str(&format!("deleted: {deleted}\n"));
        }
    }

    if text.is_empty() {
        text
    } else {
        format!("Deleted Images:\n{text}\n")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn removed_images_are_listed_as_docker_lists_them() {
        assert_eq!(render(&Pruned::default()), "");
        let pruned = serde_json::from_value(json!({
            "ImagesDeleted": [{"Untagged": "lab/web:1"}, {"Deleted": "sha256:6d"}],
            "SpaceReclaimed": 2_697_900,
        }));
        let want = "Deleted Images:\nuntagged: lab/web:1\ndeleted: sha256:6d\n\n";
        assert_eq!(render(&pruned.unwrap()), want);
    }
}
