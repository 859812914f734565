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
        let args = match self {
            Self::Prune(args) => args,
            Self::DialStdio => return dial_stdio(client).await,
        };
        if !args.force && !is_confirmed(&warning(&args))? {
            return Err(CliError::Failed(
                "system prune has been cancelled".to_owned(),
            ));
        }
        let bytes = prune(client, "Containers", &args.filter).await?;
        // With a time, the daemon spares the cluster's networks, which are not this node's to remove.
        let mut local = args.filter.clone();
        local.extend(
            (!local.iter().any(|filter| filter.key == "until")).then(|| Filter::new("until", "0s")),
        );
        prune(client, "Networks", &local).await?;
        let (images, of_images) = image::prune::prune(client, args.filter, args.all).await?;
        print(&format!(
            "{images}Total reclaimed space: {}\n",
            human_size(bytes + of_images)
        ))
    }
}

/// Relays one connection until the daemon ends it. Output may follow the end of the input.
async fn dial_stdio(client: &Client) -> Result<(), CliError> {
    let failed = |error| CliError::Failed(format!("failed to relay the connection: {error}"));
    let open = |stream: BorrowedFd<'_>| {
        stream
            .try_clone_to_owned()
            .map(|owned| File::from_std(owned.into()))
    };
    let mut input = open(io::stdin().as_fd()).map_err(failed)?;
    let mut output = open(io::stdout().as_fd()).map_err(failed)?;
    let (mut from, mut to) = split(client.connect().await?);
    tokio::spawn(async move {
        // A daemon that stops reading says why in its answer.
        let _ = copy(&mut input, &mut to).await;
        let _ = to.shutdown().await;
    });
    tokio::select! {
        copied = copy(&mut from, &mut output) => copied.map(drop).map_err(failed),
        Ok(true) = tokio::task::spawn_blocking(wait_for_hangup) => Ok(()),
    }
}

/// Returns true once nobody reads the output any more. sshd sends no signal then, and a silent stream would stay open.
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
async fn prune(client: &Client, kind: &str, filters: &[Filter]) -> Result<u64, CliError> {
    let pruned: Value = client
        .post(
            &format!("/{}/prune?{}", kind.to_lowercase(), query(filters)),
            &json!({}),
        )
        .await?;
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
