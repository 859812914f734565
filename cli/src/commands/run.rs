//! The command `shoal run`: runs a program once, as a job with one task, on whichever node fits.

use std::path::PathBuf;
use std::time::Duration;

use shoal_protocol::engine::{Created, Task};
use shoal_protocol::spec::node_loss::{ON_NODE_LOSS, WAIT};
use shoal_protocol::spec::{Mode, ReplicatedJob, RestartCondition, ServiceSpec};
use shoal_protocol::{Kind, TaskState};

use crate::client::{Client, escape};
use crate::commands::service::warn;
use crate::error::CliError;
use crate::files::{self, FileFlag};
use crate::filter::{Filter, query};
use crate::mounts::{self, MountFlag};
use crate::multiplex;
use crate::networks::{self, NetworkFlag};
use crate::output::print;
use crate::registry::{self, RegistryArgs};
use crate::spec;
use crate::table::printable;
use crate::terminal::signalled;

/// Pause between two looks at the task.
const LOOK_EVERY: Duration = Duration::from_millis(100);

/// Exit status if the program did not run. Source: `docker run`.
const NOT_RUN: u8 = 125;

/// Flags of `run`.
#[derive(Debug, clap::Args)]
pub(crate) struct RunArgs {
    /// Name of the job
    #[arg(long, default_value = "", hide_default_value = true)]
    name: String,
    /// Remove the job when its program has ended
    #[arg(long, conflicts_with = "detach")]
    rm: bool,
    /// Print the job's ID and do not wait
    #[arg(short, long)]
    detach: bool,
    /// Set environment variables
    #[arg(short, long, value_name = "NAME=VALUE")]
    env: Vec<String>,
    /// Read in a file of environment variables
    #[arg(long, value_name = "FILE")]
    env_file: Vec<PathBuf>,
    /// Overwrite the default ENTRYPOINT of the image
    #[arg(long, value_name = "PROGRAM")]
    entrypoint: Option<String>,
    /// Username or UID (format: "<name|uid>[:<group|gid>]")
    #[arg(short, long, default_value = "", hide_default_value = true, value_name = "USER")]
    user: String,
    /// Working directory inside the container
    #[arg(short, long, default_value = "", hide_default_value = true, value_name = "DIR")]
    workdir: String,
    /// Placement constraints (e.g. node.labels.zone==a)
    #[arg(long, value_name = "EXPRESSION")]
    constraint: Vec<String>,
    /// Attach a filesystem mount (type=bind|volume|tmpfs,source=…,target=…,readonly). The program runs where its
    /// volumes are
    #[arg(long, value_name = "MOUNT")]
    mount: Vec<MountFlag>,
    /// Specify secrets to expose to the program (NAME, or source=…,target=…,uid=…,gid=…,mode=…)
    #[arg(long, value_parser = files::secret, value_name = "SECRET")]
    secret: Vec<FileFlag>,
    /// Specify configurations to expose to the program (NAME, or source=…,target=…,uid=…,gid=…,mode=…)
    #[arg(long, value_parser = files::config, value_name = "CONFIG")]
    config: Vec<FileFlag>,
    /// Network attachments (NAME, or name=…,alias=…)
    #[arg(long, value_name = "NETWORK")]
    network: Vec<NetworkFlag>,
    #[command(flatten)]
    registry: RegistryArgs,
    /// Image to run
    image: String,
    /// Command and arguments that replace those of the image
    #[arg(trailing_var_arg = true, allow_hyphen_values = true, value_name = "COMMAND")]
    args: Vec<String>,
}

/// Runs a program, shows its output and ends with its exit status. A signal stops the program and removes the job.
pub(crate) async fn run(client: &Client, args: RunArgs) -> Result<(), CliError> {
    let job = create(client, &args).await?;
    if args.detach {
        return print(&format!("{job}\n"));
    }
    let (result, is_kept) = tokio::select! {
        biased;
        interrupted = signalled() => (interrupted, false),
        // If the daemon cannot be asked, the program may still run, and is not stopped for that.
        outcome = attend(client, &job) => match outcome? {
            Outcome::Exited(0) => (Ok(()), !args.rm),
            Outcome::Exited(code) => (Err(CliError::Ended(code)), !args.rm),
            Outcome::NotRun(reason) => {
                eprintln!("{}", printable(&reason));
                (Err(CliError::Ended(NOT_RUN)), false) // nodes would go on trying
            }
        },
    };
    if !is_kept {
        client.delete(&format!("/services/{}", escape(&job))).await?;
    }
    result
}

/// Creates the job and returns its ID.
async fn create(client: &Client, args: &RunArgs) -> Result<String, CliError> {
    let mut spec = build(args)?;
    let template = &mut spec.task_template;
    networks::change(&mut template.networks, &[], networks::resolve(client, &args.network).await?)?;
    files::change_secrets(&mut template.container_spec, &[], files::resolve(client, Kind::Secret, &args.secret).await?);
    files::change_configs(&mut template.container_spec, &[], files::resolve(client, Kind::Config, &args.config).await?);
    let auth = registry::header(&args.image, args.registry).await?;
    let unpinned = registry::pin(client, template, args.registry, auth.as_deref()).await?;
    let created: Created = client.post_as(auth.as_deref(), "/services/create", &spec).await?;
    warn(&unpinned.into_iter().chain(created.warnings).collect::<Vec<_>>());
    Ok(created.id)
}

fn build(args: &RunArgs) -> Result<ServiceSpec, CliError> {
    let mode = Mode { replicated_job: Some(ReplicatedJob::default()), ..Mode::default() };
    let mut spec = ServiceSpec { name: args.name.clone(), mode, ..ServiceSpec::default() };
    // A migration must not run twice: neither after it failed, nor beside itself on a node that is only cut off.
    spec.labels.insert(ON_NODE_LOSS.to_owned(), WAIT.to_owned());
    let template = &mut spec.task_template;
    template.restart_policy.condition = RestartCondition::None;
    spec::change_list(&mut template.placement.constraints, &[], &args.constraint);
    let container = &mut template.container_spec;
    (container.image, container.args) = (args.image.clone(), args.args.clone());
    (container.user, container.dir) = (args.user.clone(), args.workdir.clone());
    container.command.extend(args.entrypoint.clone());
    for file in &args.env_file {
        spec::change_env(&mut container.env, &[], &spec::env_from_file(file)?);
    }
    spec::change_env(&mut container.env, &[], &spec::env_from_flags(&args.env)?);
    mounts::change(&mut container.mounts, &[], &args.mount)?;
    Ok(spec)
}

/// The end of a job's task.
#[derive(Debug, PartialEq, Eq)]
enum Outcome {
    Exited(u8),
    /// The program did not start, or its end is not known.
    NotRun(String),
}

/// Shows the output of a job's task, and waits for its end.
async fn attend(client: &Client, job: &str) -> Result<Outcome, CliError> {
    let task = wait(client, job, |state| state >= TaskState::Running).await?;
    if !matches!(outcome(&task), Some(Outcome::NotRun(_))) {
        let output = client.stream(&format!("/tasks/{}/logs?follow=1&stdout=1&stderr=1", escape(&task.id))).await?;
        multiplex::show(output, async |bytes| Ok(bytes)).await?;
    }
    let task = wait(client, job, TaskState::is_terminal).await?;
    Ok(outcome(&task).unwrap_or(Outcome::NotRun(task.status.err)))
}

/// Waits until the first task of a job has reached a state. Says why, if it waits for a node.
async fn wait(client: &Client, job: &str, is_reached: impl Fn(TaskState) -> bool) -> Result<Task, CliError> {
    let (path, mut said) = (format!("/tasks?{}", query(&[Filter::new("service", job)])), String::new());
    loop {
        let tasks: Vec<Task> = client.get(&path).await?;
        match tasks.into_iter().min_by_key(|task| shoal_protocol::WallTime::parse(&task.created_at)) {
            Some(task) if is_reached(task.status.state) => return Ok(task),
            Some(task) if !task.status.err.is_empty() && task.status.err != said => {
                said = task.status.err;
                eprintln!("waiting: {}", printable(&said));
            }
            Some(_) | None => {}
        }
        tokio::time::sleep(LOOK_EVERY).await;
    }
}

/// Returns how a task has ended; `None` if it has not.
fn outcome(task: &Task) -> Option<Outcome> {
    let code = task.status.container_status.as_ref().map_or(0, |container| container.exit_code);
    match task.status.state {
        TaskState::Complete => Some(Outcome::Exited(0)),
        // An exit status has only eight bits.
        TaskState::Failed if code > 0 => Some(Outcome::Exited((code & 0xff) as u8)),
        state if state.is_terminal() && task.status.err.is_empty() => {
            Some(Outcome::NotRun(format!("the task on node {} was stopped", task.node_name())))
        }
        state if state.is_terminal() => {
            Some(Outcome::NotRun(format!("node {}: {}", task.node_name(), task.status.err)))
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_a_program_that_ran_has_an_exit_status() {
        let not_run = |text: &str| Some(Outcome::NotRun(text.to_owned()));
        for (state, code, error, want) in [
            ("running", 0, "", None),
            ("complete", 0, "", Some(Outcome::Exited(0))),
            ("failed", 3, "task: non-zero exit (3)", Some(Outcome::Exited(3))),
            ("failed", 0, "no such program", not_run("node n1: no such program")),
            ("rejected", 0, "No such image: x", not_run("node n1: No such image: x")),
            ("shutdown", 143, "", not_run("the task on node n1 was stopped")),
        ] {
            let status = json!({"State": state, "Err": error, "ContainerStatus": {"ExitCode": code}});
            let task = shoal_protocol::json::read_value(json!({"NodeHostname": "n1", "Status": status})).unwrap();
            assert_eq!(outcome(&task), want, "{state}");
        }
    }
}
