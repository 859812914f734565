//! The command `shoal ps`: the tasks of all nodes.

use shoal_protocol::TaskState;
use shoal_protocol::docker_api::Task;

use crate::client::Client;
use crate::commands::tasks;
use crate::error::CliError;
use crate::output::ListArgs;

/// Flags of `ps`.
#[derive(Debug, clap::Args)]
pub(crate) struct PsArgs {
    /// Show all tasks (default shows just those that should run)
    #[arg(short, long)]
    all: bool,
    #[command(flatten)]
    list: ListArgs,
    /// Do not map IDs to Names
    #[arg(long)]
    no_resolve: bool,
}

/// Lists the tasks of all services.
pub(crate) async fn run(client: &Client, args: PsArgs) -> Result<(), CliError> {
    let mut tasks = tasks::find(client, &args.list, &[]).await?;

    let filters_by_state = args
        .list
        .filter
        .iter()
        .any(|filter| filter.key == "desired-state");
    if !args.all && !filters_by_state {
        tasks.retain(is_current);
    }

    tasks::show(client, tasks, &args.list, args.no_resolve).await
}

/// Reports whether a task should run. A job's task has the desired state `Complete` from the start.
fn is_current(task: &Task) -> bool {
    task.desired_state <= TaskState::Running
        || task.desired_state == TaskState::Complete && !task.status.state.is_terminal()
}
