//! The commands `shoal system …`.

use std::io;
use std::os::fd::{AsFd, BorrowedFd};

use clap::Subcommand;
use rustix::event::{PollFd, PollFlags, poll};
use serde_json::{Value, json};
use shoal_protocol::units::human_size;
use tokio::fs::File;
use tokio::io::{AsyncWriteExt, copy, split};

use super::image;
use crate::client::Client;
use crate::error::CliError;
use crate::filter::{Filter, query};
use crate::output::print;
use crate::prompt::is_confirmed;

/// The subcommands of `shoal system`.
#[derive(Debug, Subcommand)]
pub(crate) enum SystemCommand {
    /// Remove this node's stopped containers, unused networks and images
    Prune(PruneArgs),
    /// Connect standard input and output to the daemon, for clients over ssh
    #[command(hide = true)]
    DialStdio,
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
            Self::DialStdio => dial_stdio(client).await,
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

/// Relays one connection until the daemon closes it. Output may follow the end of the input.
async fn dial_stdio(client: &Client) -> Result<(), CliError> {
    let mut input = duplicate(io::stdin().as_fd()).map_err(relay_error)?;
    let mut output = duplicate(io::stdout().as_fd()).map_err(relay_error)?;
    let (mut from_daemon, mut to_daemon) = split(client.connect().await?);

    tokio::spawn(async move {
        // A daemon that stops reading gives the reason in its response.
        let _ = copy(&mut input, &mut to_daemon).await;
        let _ = to_daemon.shutdown().await;
    });

    tokio::select! {
        copied = copy(&mut from_daemon, &mut output) => copied.map(drop).map_err(relay_error),
        Ok(true) = tokio::task::spawn_blocking(wait_for_hangup) => Ok(()),
    }
}

fn duplicate(stream: BorrowedFd<'_>) -> io::Result<File> {
    let owned = stream.try_clone_to_owned()?;
    Ok(File::from_std(owned.into()))
}

fn relay_error(error: io::Error) -> CliError {
    CliError::Failed(format!("failed to relay the connection: {error}"))
}

/// Returns true once standard output has no reader. sshd sends no signal then, and an idle stream would stay open.
fn wait_for_hangup() -> bool {
    let output = io::stdout();
    let mut watched = [PollFd::new(&output, PollFlags::empty())];
    poll(&mut watched, None).is_ok()
        && watched[0]
            .revents()
            .intersects(PollFlags::ERR | PollFlags::HUP)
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
