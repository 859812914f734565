//! `shoal attach`: `docker attach` for the tasks of all nodes.

use shoal_protocol::text::detach_keys::DetachKeys;

use crate::attach::AttachedTask;
use crate::client::Client;
use crate::error::CliError;
use crate::session;
use crate::short_names;

/// Flags of `attach`.
#[derive(Debug, clap::Args)]
pub(crate) struct AttachArgs {
    /// Override the key sequence for detaching from the container [default: ctrl-p,ctrl-q]
    #[arg(long, value_name = "KEYS")]
    detach_keys: Option<DetachKeys>,
    /// Do not attach STDIN
    #[arg(long)]
    no_stdin: bool,
    /// Task name (SERVICE.SLOT) or ID, container ID, or name of a service with one task
    #[arg(value_name = "TASK")]
    task: String,
}

/// Attaches to a task's main process. If that process exits, so does this command, with the same status.
pub(crate) async fn run(client: &Client, args: AttachArgs) -> Result<(), CliError> {
    let task = short_names::task(client, &args.task).await?;
    let container = &task.spec.container_spec;
    let forwards_input = container.open_stdin && !args.no_stdin;
    session::check_input(forwards_input, container.tty)?;

    let detach_keys = forwards_input.then(|| args.detach_keys.unwrap_or_default());
    let attached = AttachedTask::new(client, &task, container.tty, detach_keys);
    match attached.attach(false).await? {
        Some(outcome) => outcome.report(),
        // As with Docker, the connection closes when piped input ends.
        None if forwards_input && !container.tty => Ok(()),
        None => Err(attached.connection_lost()),
    }
}
