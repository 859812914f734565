//! The command `shoal network inspect`.

use serde_json::Value;
use shoal_protocol::docker_api::Network;

use crate::client::{Client, escape};
use crate::commands::for_each;
use crate::error::CliError;
use crate::inspect;
use crate::output::print;

/// Flags of `network inspect`.
#[derive(Debug, clap::Args)]
pub(crate) struct InspectArgs {
    /// Format output: 'json' (one object a line), or a Go template
    #[arg(short, long, value_name = "FORMAT")]
    format: Option<String>,
    /// Verbose output for diagnostics
    #[arg(short, long)]
    verbose: bool,
    /// Network names or IDs
    #[arg(required = true, value_name = "NETWORK")]
    networks: Vec<String>,
}

/// Prints all data of networks. Prints those that exist even if others do not.
pub(crate) async fn run(client: &Client, args: InspectArgs) -> Result<(), CliError> {
    let query = if args.verbose { "?verbose=true" } else { "" };
    let mut found: Vec<Value> = Vec::new();
    let outcome = for_each(&args.networks, async |name| {
        let path = format!("/networks/{}{query}", escape(name));
        found.push(client.get(&path).await?);
        Ok(())
    })
    .await;

    print(&inspect::render::<Network>(&found, args.format.as_deref())?)?;
    outcome
}
