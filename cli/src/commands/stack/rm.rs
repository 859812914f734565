//! The command `shoal stack rm`.

use shoal_protocol::TaskState;
use shoal_protocol::docker_api::Task;
use shoal_protocol::stack::{Command, Request};

use self::volumes::StackVolume;
use super::stages::plan::{self, Planned};
use super::stages::project::{Images, ProjectArg, of_stack, stack_name};
use super::stages::signals::Signals;
use super::stages::submit::{ReleaseArgs, Submitter};
use super::stages::watch;
use crate::client::Client;
use crate::error::CliError;
use crate::filter::query;
use crate::progress::POLL_INTERVAL;

mod volumes;

/// Flags of `stack rm`.
#[derive(Debug, clap::Args)]
pub(crate) struct RmArgs {
    /// Do not wait for stack removal
    #[arg(short, long, num_args = 0..=1, require_equals = true, default_value = "true", default_missing_value = "true")]
    detach: bool,
    /// Also delete the stack's volumes with their data, once its tasks have stopped
    #[arg(short, long)]
    volumes: bool,
    /// Do not prompt for confirmation
    #[arg(short, long, requires = "volumes")]
    yes: bool,
    /// Names of the stacks
    #[arg(required_unless_present = "env_file", value_name = "STACK", value_parser = stack_name)]
    stacks: Vec<String>,
    #[command(flatten)]
    project: ProjectArg,
}

/// Removes stacks. Continues after a failure.
pub(crate) async fn run(client: &Client, mut args: RmArgs) -> Result<(), CliError> {
    if args.stacks.is_empty() {
        args.stacks.push(args.project.name()?);
    }

    // All questions come first, so that a refusal changes nothing.
    let mut removals = Vec::new();
    for stack in &args.stacks {
        let volumes = if args.volumes {
            volumes::choose(client, stack, args.yes).await?
        } else {
            Vec::new()
        };
        removals.push((stack, volumes));
    }

    let mut signals = Signals::listen()?;
    let mut failures = Vec::new();
    for (stack, volumes) in removals {
        match remove(client, stack, &args, &volumes, &mut signals).await {
            Err(CliError::Failed(cause) | CliError::Conflict(cause)) => {
                eprintln!("{cause}");
                failures.push(format!(
                    "failed to remove some resources from stack: {stack}"
                ));
            }
            result => result?,
        }
    }

    if failures.is_empty() {
        Ok(())
    } else {
        Err(CliError::Failed(failures.join("\n")))
    }
}

async fn remove(
    client: &Client,
    stack: &str,
    args: &RmArgs,
    volumes: &[StackVolume],
    signals: &mut Signals,
) -> Result<(), CliError> {
    let Planned { draft, cluster } = signals.interrupt(plan::removal(client, stack)).await?;
    if draft.describe().is_empty() && cluster.record.running.is_none() {
        eprintln!("Nothing found in stack: {stack}");
        return signals.interrupt(volumes::remove(client, volumes)).await;
    }

    let removed = release(client, stack, signals).await;
    if removed.is_err() && !volumes.is_empty() {
        eprintln!("The volumes of stack {stack} stay; 'shoal volume rm' deletes them");
    }
    removed?;

    if !args.detach || args.volumes {
        signals.interrupt(wait(client, stack)).await?;
    }
    signals.interrupt(volumes::remove(client, volumes)).await
}

/// Has the cluster remove the objects of a stack, and waits for that.
async fn release(client: &Client, stack: &str, signals: &mut Signals) -> Result<(), CliError> {
    let mut args = ReleaseArgs::default();
    args.quiet = true;
    let request = Request {
        command: Command::Remove,
        ..Request::default()
    };

    let submitter = Submitter::begin(client, stack, request, &args, signals).await?;
    match submitter
        .submit(Images::default(), async || {
            plan::removal(client, stack).await
        })
        .await?
    {
        Some(submitted) => watch::own(client, &submitted, &args, signals).await,
        None => Ok(()),
    }
}

/// Waits until the tasks of a stack have terminated.
async fn wait(client: &Client, stack: &str) -> Result<(), CliError> {
    let path = format!("/tasks?{}", query(&[of_stack(stack)]));
    loop {
        let tasks: Vec<Task> = client.get(&path).await?;
        if tasks
            .iter()
            .all(|task| task.status.state > TaskState::Running)
        {
            return Ok(());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
