//! The command `shoal stack ps`.

use super::stages::project::{StackArg, of_stack};
use crate::client::Client;
use crate::commands::tasks;
use crate::error::CliError;
use crate::output::ListArgs;

/// Flags of `stack ps`.
#[derive(Debug, clap::Args)]
pub(crate) struct PsArgs {
    #[command(flatten)]
    list: ListArgs,
    /// Do not map IDs to Names
    #[arg(long)]
    no_resolve: bool,
    #[command(flatten)]
    stack: StackArg,
}

/// Lists the tasks of a stack. Fails if there are none, as Docker's client does.
pub(crate) async fn run(client: &Client, args: PsArgs) -> Result<(), CliError> {
    let stack = args.stack.name()?;
    let tasks = tasks::find(client, &args.list, &[of_stack(&stack)]).await?;
    if tasks.is_empty() {
        return Err(CliError::Failed(format!("nothing found in stack: {stack}")));
    }
    tasks::show(client, tasks, &args.list, args.no_resolve).await
}
