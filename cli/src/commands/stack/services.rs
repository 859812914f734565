//! The command `shoal stack services`.

use super::{of_stack, stack_name};
use crate::client::Client;
use crate::commands::service;
use crate::error::CliError;
use crate::output::ListArgs;

/// Flags of `stack services`.
#[derive(Debug, clap::Args)]
pub(crate) struct ServicesArgs {
    #[command(flatten)]
    list: ListArgs,
    /// Name of the stack
    #[arg(value_parser = stack_name)]
    stack: String,
}

/// Lists the services of a stack.
pub(crate) async fn run(client: &Client, args: ServicesArgs) -> Result<(), CliError> {
    let services = service::ls::find(client, &args.list, &[of_stack(&args.stack)]).await?;
    if services.is_empty() {
        eprintln!("Nothing found in stack: {}", args.stack);
        return Ok(());
    }
    service::ls::show(services, &args.list)
}
