//! The commands `shoal system …`.

use clap::Subcommand;
use serde_json::{Value, json};
use shoal_protocol::text::units::human_size;

use super::image;
use crate::client::Client;
use crate::error::CliError;
use crate::filter::{Filter, query};
use crate::output::print;
use crate::prompt::is_confirmed;

mod dial_stdio;

/// The subcommands of `shoal system`.
#[derive(Debug, Subcommand)]
pub(crate) enum SystemCommand {
    /// Remove this node's stopped containers, unused networks and images
    Prune(PruneArgs),
    /// Connect standard input and output to the daemon, for clients over ssh
    DialStdio(dial_stdio::DialArgs),
}

/// Flags of `system prune`.
#[derive(Debug, clap::Args)]
pub(crate) struct PruneArgs {
    /// Remove all unused images, not just dangling ones
    #[arg(short, long)]
    all: bool,
    /// Provide filter values (e.g. "label=<key>=<value>")
    #[arg(long, value_name = "KEY=VALUE")]
    filter: Vec<Filter>,
    /// Do not prompt for confirmation
    #[arg(short, long)]
    force: bool,
}

impl SystemCommand {
    /// Executes the command.
    pub(crate) async fn run(self, client: &Client) -> Result<(), CliError> {
        match self {
            Self::Prune(args) => prune(client, args).await,
            Self::DialStdio(args) => dial_stdio::run(client, args).await,
        }
    }
}

async fn prune(client: &Client, args: PruneArgs) -> Result<(), CliError> {
    if !args.force && !is_confirmed(&warning(&args))? {
        return Err(CliError::Failed(
            "system prune has been cancelled".to_owned(),
        ));
    }

    let container_bytes = prune_kind(client, "Containers", &args.filter).await?;

    // With an `until` filter, the daemon skips the cluster's networks, which this node must not remove.
    let mut network_filters = args.filter.clone();
    if !network_filters.iter().any(|filter| filter.key == "until") {
        network_filters.push(Filter::new("until", "0s"));
    }
    prune_kind(client, "Networks", &network_filters).await?;

    let (images, image_bytes) = image::prune::prune(client, args.filter, args.all).await?;
    print(&format!(
        "{images}Total reclaimed space: {}\n",
        human_size(container_bytes + image_bytes)
    ))
}

fn warning(args: &PruneArgs) -> String {
    let images = if args.all {
        "images that no container uses"
    } else {
        "dangling images"
    };
    format!(
        "WARNING! This will remove from this node:\n  - all stopped containers\n  - all its own networks that no \
         container uses\n  - all {images}\n"
    )
}

/// Removes the unused objects of a kind, and lists them. Returns their size in bytes.
async fn prune_kind(client: &Client, kind: &str, filters: &[Filter]) -> Result<u64, CliError> {
    let path = format!("/{}/prune?{}", kind.to_lowercase(), query(filters));
    let pruned: Value = client.post(&path, &json!({})).await?;

    let names: Vec<&str> = pruned[format!("{kind}Deleted")]
        .as_array()
        .into_iter()
        .flatten()
        .filter_map(Value::as_str)
        .collect();
    if !names.is_empty() {
        print(&format!("Deleted {kind}:\n{}\n\n", names.join("\n")))?;
    }
    Ok(pruned["SpaceReclaimed"].as_u64().unwrap_or_default())
}
