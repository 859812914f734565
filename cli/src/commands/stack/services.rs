//! The command `shoal stack services`.

use super::stages::project::{StackArg, of_stack};
use crate::client::Client;
use crate::commands::service;
use crate::error::CliError;
use crate::output::ListArgs;

/// Flags of `stack services`.
#[derive(Debug, clap::Args)]
pub(crate) struct ServicesArgs {
    #[command(flatten)]
    list: ListArgs,
    #[command(flatten)]
    stack: StackArg,
}

/// Lists the services of a stack.
pub(crate) async fn run(client: &Client, args: ServicesArgs) -> Result<(), CliError> {
    let stack = args.stack.name()?;
    let services = service::ls::find(client, &args.list, &[of_stack(&stack)]).await?;
    if services.is_empty() {
        eprintln!("Nothing found in stack: {stack}");
        return Ok(());
    }
    service::ls::show(services, &args.list)
}
