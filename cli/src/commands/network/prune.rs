//! The command `shoal network prune`.

use serde::Deserialize;
use serde_json::json;

use crate::client::Client;
use crate::error::CliError;
use crate::filter::{Filter, query};
use crate::output::print;
use crate::prompt::is_confirmed;

/// Flags of `network prune`.
#[derive(Debug, clap::Args)]
pub(crate) struct PruneArgs {
    /// Provide filter values (e.g. "label=<key>=<value>")
    #[arg(long, value_name = "KEY=VALUE")]
    filter: Vec<Filter>,
    /// Do not prompt for confirmation
    #[arg(short, long)]
    force: bool,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Pruned {
    networks_deleted: Option<Vec<String>>,
}

/// Removes all networks that no service uses.
pub(crate) async fn run(client: &Client, args: PruneArgs) -> Result<(), CliError> {
    let warning =
        "WARNING! This will remove all custom networks not used by at least one service.\n";
    if !args.force && !is_confirmed(warning)? {
        return Err(CliError::Failed(
            "network prune has been cancelled".to_owned(),
        ));
    }

    let path = format!("/networks/prune?{}", query(&args.filter));
    let pruned: Pruned = client.post(&path, &json!({})).await?;

    let deleted = pruned.networks_deleted.unwrap_or_default();
    if deleted.is_empty() {
        return Ok(());
    }
    print(&format!("Deleted Networks:\n{}\n\n", deleted.join("\n")))
}
