//! `shoal attach`: `docker attach` for the tasks of all nodes.

use shoal_protocol::detach_keys::DetachKeys;

use crate::attach::AttachedTask;
use crate::client::Client;
use crate::error::CliError;
use crate::session;
use crate::short_names;

/// Flags of `attach`.
#[derive(Debug, clap::Args)]
pub(crate) struct AttachArgs {
    /// Override the key sequence for detaching from the program [default: ctrl-p,ctrl-q]
    #[arg(long, value_name = "KEYS")]
    detach_keys: Option<DetachKeys>,
    /// Do not attach STDIN
    #[arg(long)]
    no_stdin: bool,
    /// Task name (SERVICE.SLOT) or ID, container ID, or name of a service with one task
    #[arg(value_name = "TASK")]
    task: String,
}

/// Connects the user with a task's own program, and ends with its exit status if it ends.
pub(crate) async fn run(client: &Client, args: AttachArgs) -> Result<(), CliError> {
    let task = short_names::task(client, &args.task).await?;
    let container = &task.spec.container_spec;
    let is_typed = container.open_stdin && !args.no_stdin;
    session::check_input(is_typed, container.tty)?;
    let attached = AttachedTask::new(
        client,
        &task,
        container.tty,
        is_typed.then(|| args.detach_keys.unwrap_or_default()),
    );
    match attached.attach(false).await? {
        Some(outcome) => outcome.report(),
        // As with Docker, the connection ends with the input from a pipe.
        None if is_typed && !container.tty => Ok(()),
        None => Err(attached.connection_lost()),
    }
}
