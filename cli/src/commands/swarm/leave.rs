//! The command `shoal leave`.

use std::time::Duration;

use serde_json::Value;

use crate::client::Client;
use crate::commands::volume::left_behind;
use crate::error::CliError;
use crate::output::print;

/// Timeout for leaving. The daemon responds once its containers have stopped, for which it waits up to eight minutes.
pub(crate) const LEAVE_TIMEOUT: Duration = Duration::from_mins(10);

/// Flags of `leave`.
#[derive(Debug, clap::Args)]
pub(crate) struct LeaveArgs {
    /// Force this node to leave the swarm, ignoring warnings
    #[arg(short, long)]
    force: bool,
}

/// Removes this node from its cluster.
pub(crate) async fn run(client: &Client, args: LeaveArgs) -> Result<(), CliError> {
    let path = if args.force {
        "/swarm/leave?force=1"
    } else {
        "/swarm/leave"
    };
    let warnings = match client.get::<Value>("/info").await {
        Ok(info) => left_behind(client, info["Swarm"]["NodeID"].as_str().unwrap_or_default()).await,
        Err(_) => Vec::new(), // leaving reports what is wrong
    };

    client.post_and_wait(path, LEAVE_TIMEOUT).await?;

    for warning in warnings {
        eprintln!("{warning}");
    }
    print("Node left the swarm.\n")
}
