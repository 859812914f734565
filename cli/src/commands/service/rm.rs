//! The command `shoal service rm`.

use crate::client::{Client, escape};
use crate::commands::for_each;
use crate::error::CliError;
use crate::output::print;
use crate::short_names::{self, Access};

/// Flags of `service rm`.
#[derive(Debug, clap::Args)]
pub(crate) struct RmArgs {
    /// Service names or IDs
    #[arg(required = true, value_name = "SERVICE")]
    services: Vec<String>,
}

/// Removes each of the given services.
pub(crate) async fn run(client: &Client, args: RmArgs) -> Result<(), CliError> {
    for_each(&args.services, async |name| {
        let (name, ()) = short_names::request(client, name, Access::Change, async |name| {
            client.delete(&format!("/services/{}", escape(name))).await
        })
        .await?;
        print(&format!("{name}\n"))
    })
    .await
}
