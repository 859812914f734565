//! The command `shoal logout`.

use crate::error::CliError;
use crate::output::print;
use crate::registry::{self, credential_store};

/// Arguments of `logout`.
#[derive(Debug, clap::Args)]
pub(crate) struct LogoutArgs {
    /// Registry, as HOST[:PORT] [default: Docker Hub]
    #[arg(value_name = "SERVER")]
    server: Option<String>,
}

/// Removes the stored login for a registry. Services keep the one that they were created with.
pub(crate) async fn run(args: LogoutArgs) -> Result<(), CliError> {
    let registry = registry::named(args.server.as_deref());
    let address = registry::key_of(&registry);
    if credential_store::erase(&registry).await? {
        print(&format!("Removing login credentials for {address}\n"))
    } else {
        print(&format!("Not logged in to {address}\n"))
    }
}
