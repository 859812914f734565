//! The command `shoal run`: runs a container once, as a job with one task, on any suitable node.

use std::time::Instant;

use shoal_compose::NAMESPACE_LABEL;
use shoal_protocol::docker_api::{Created, Service, Task};
use shoal_protocol::labels::{self, Place};
use shoal_protocol::spec::container::{AWAIT_CLIENT, STDIN_ONCE};
use shoal_protocol::spec::node_loss::{ON_NODE_LOSS, WAIT};
use shoal_protocol::spec::volume_sharing::{PER_REPLICA, VOLUMES};
use shoal_protocol::spec::{Mode, ReplicatedJob, RestartCondition, ServiceSpec};
use shoal_protocol::text::detach_keys::DetachKeys;
use shoal_protocol::{Kind, TaskState};

use crate::attach::{self, AttachedTask, Outcome, POLL_INTERVAL};
use crate::client::{Client, escape};
use crate::error::CliError;
use crate::filter::{Filter, query};
use crate::flags::mounts::{self, MountFlag};
use crate::flags::networks::{self, NetworkFlag};
use crate::flags::process::{EnvArgs, ProcessArgs};
use crate::flags::secrets::{self, FileFlag};
use crate::flags::service;
use crate::output::{print, warn};
use crate::progress::observer::remark;
use crate::registry::{self, RegistryArgs};
use crate::session;
use crate::short_names;
use crate::table::printable;
use crate::terminal::signalled;

/// Flags of `run`.
#[derive(Debug, clap::Args)]
pub(crate) struct RunArgs {
    /// Name of the job
    #[arg(long, default_value = "", hide_default_value = true)]
    name: String,
    /// Remove the job when its container exits
    #[arg(long, conflicts_with = "detach")]
    rm: bool,
    /// Print the job's ID and do not wait
    #[arg(short, long)]
    detach: bool,
    /// Override the key sequence for detaching from the container [default: ctrl-p,ctrl-q]
    #[arg(long, value_name = "KEYS")]
    detach_keys: Option<DetachKeys>,
    /// Forward STDIN to the container
    #[arg(short, long)]
    interactive: bool,
    /// Allocate a pseudo-TTY
    #[arg(short, long)]
    tty: bool,
    /// Allocate no pseudo-TTY and forward STDIN, as 'docker compose run -T' does
    #[arg(short = 'T', long, alias = "no-TTY", conflicts_with = "tty")]
    no_tty: bool,
    #[command(flatten)]
    env: EnvArgs,
    /// Overwrite the default ENTRYPOINT of the image
    #[arg(long, value_name = "PROGRAM")]
    entrypoint: Option<String>,
    #[command(flatten)]
    process: ProcessArgs,
    /// Placement constraints (e.g. node.labels.zone==a)
    #[arg(long, value_name = "EXPRESSION")]
    constraint: Vec<String>,
    /// Attach a filesystem mount (type=bind|volume|tmpfs,source=…,target=…,readonly). The container runs where
    /// its volumes are
    #[arg(long, value_name = "MOUNT")]
    mount: Vec<MountFlag>,
    /// Specify secrets to expose to the container (NAME, or source=…,target=…,uid=…,gid=…,mode=…)
    #[arg(long, value_parser = secrets::secret, value_name = "SECRET")]
    secret: Vec<FileFlag>,
    /// Specify configurations to expose to the container (NAME, or source=…,target=…,uid=…,gid=…,mode=…)
    #[arg(long, value_parser = secrets::config, value_name = "CONFIG")]
    config: Vec<FileFlag>,
    /// Network attachments (NAME, or name=…,alias=…)
    #[arg(long, value_name = "NETWORK")]
    network: Vec<NetworkFlag>,
    #[command(flatten)]
    registry: RegistryArgs,
    /// Take the image, variables, mounts, secrets and networks from a service, as 'docker compose run' does
    #[arg(short, long)]
    service: bool,
    /// Image to run, or the service with --service
    image: String,
    /// Command and arguments that replace those of the image
    #[arg(
        trailing_var_arg = true,
        allow_hyphen_values = true,
        value_name = "COMMAND"
    )]
    args: Vec<String>,
}

impl RunArgs {
    /// Returns true if the container's standard input is open. Compose forwards it without `-i`.
    fn has_input(&self) -> bool {
        self.interactive || self.no_tty && !self.detach
    }
}

/// Runs a container, shows its output and exits with its status. A signal stops the container and removes the job.
pub(crate) async fn run(client: &Client, args: RunArgs) -> Result<(), CliError> {
    session::check_input(args.has_input() && !args.detach, args.tty)?;
    let job = create(client, &args).await?;
    if args.detach {
        return print(&format!("{job}\n"));
    }

    let (result, is_kept) = tokio::select! {
        biased;
        interrupted = signalled() => (interrupted, false),
        outcome = attach_to_job(client, &job, &args) => match outcome {
            // Remove a job that failed to start, or nodes would keep retrying it.
            Ok(outcome) => (outcome.report(), !args.rm && matches!(outcome, Outcome::Exited(_))),
            Err(CliError::Detached) => {
                eprintln!(
                    "\nthe container keeps running; run 'shoal attach {job}' to reattach, or \
                     'shoal service rm {job}' to stop it"
                );
                (Ok(()), true)
            }
            Err(interrupted @ CliError::Exited(_)) => (Err(interrupted), false),
            // The container may still be running while the daemon is unreachable, so leave the job alone.
            Err(error) => return Err(error),
        },
    };

    if !is_kept {
        client
            .delete(&format!("/services/{}", escape(&job)))
            .await?;
    }
    result
}

/// Creates the job and returns its ID.
async fn create(client: &Client, args: &RunArgs) -> Result<String, CliError> {
    let mut spec = build(args, base_spec(client, args).await?)?;
    let template = &mut spec.task_template;

    let attachments = networks::resolve(client, &args.network).await?;
    networks::change(&mut template.networks, &[], attachments)?;
    let secret_files = secrets::resolve(client, Kind::Secret, &args.secret).await?;
    secrets::change_secrets(&mut template.container_spec, &[], secret_files);
    let config_files = secrets::resolve(client, Kind::Config, &args.config).await?;
    secrets::change_configs(&mut template.container_spec, &[], config_files);

    let auth = registry::header(&template.container_spec.image, args.registry).await?;
    let unpinned = if args.service {
        None
    } else {
        registry::Resolver::default()
            .pin(client, template, args.registry, auth.as_deref())
            .await?
    };

    let created: Created = client
        .post_as(auth.as_deref(), args.registry.create_path(), &spec)
        .await?;

    let mut warnings = Vec::from_iter(unpinned.as_ref().and_then(registry::Unpinned::warning));
    warnings.extend(created.warnings);
    warn(&warnings);
    Ok(created.id)
}

/// Returns the spec to which the flags are applied: the service's, or one with only the image.
async fn base_spec(client: &Client, args: &RunArgs) -> Result<ServiceSpec, CliError> {
    if !args.service {
        let mut spec = ServiceSpec::default();
        spec.task_template
            .container_spec
            .image
            .clone_from(&args.image);
        return Ok(spec);
    }

    let name = short_names::resolve(client, &args.image).await?;
    let service: Service = client.get(&format!("/services/{}", escape(&name))).await?;
    Ok(one_off(service.spec))
}

/// Returns a spec with a service's task template, without the settings that make a task one of its replicas.
fn one_off(spec: ServiceSpec) -> ServiceSpec {
    let mut job = ServiceSpec::default();
    // If each replica has its own volumes, the job may use those of any replica.
    if !spec.shares_volumes() && spec.common_mounts().next().is_some() {
        job.labels
            .insert(VOLUMES.to_owned(), PER_REPLICA.to_owned());
    }

    let mut template = spec.task_template;
    if template.networks.is_empty() {
        template.networks = spec.networks;
    }

    // The job must not receive the service's requests, nor be killed for failing its health check.
    for network in &mut template.networks {
        network.aliases.clear();
    }
    let container = &mut template.container_spec;
    container.hostname.clear();
    container.healthcheck.get_or_insert_default().test = vec!["NONE".to_owned()];
    container.labels.remove(NAMESPACE_LABEL);
    // A Compose file sets the labels of a service on its containers too, where the job could not have them.
    container
        .labels
        .retain(|name, _| labels::check_name(name, Place::Container).is_ok());

    job.task_template = template;
    job
}

fn build(args: &RunArgs, base: ServiceSpec) -> Result<ServiceSpec, CliError> {
    let mode = Mode {
        replicated_job: Some(ReplicatedJob::default()),
        ..Mode::default()
    };
    let mut spec = ServiceSpec {
        name: args.name.clone(),
        mode,
        ..base
    };

    // A migration must not run twice: neither after a failure, nor concurrently on a node that is only partitioned.
    spec.labels.insert(ON_NODE_LOSS.to_owned(), WAIT.to_owned());
    let template = &mut spec.task_template;
    template.restart_policy.condition = RestartCondition::None;
    service::change_list(&mut template.placement.constraints, &[], &args.constraint);

    let container = &mut template.container_spec;
    if let Some(entrypoint) = &args.entrypoint {
        container.command = vec![entrypoint.clone()];
    }
    if args.entrypoint.is_some() || !args.args.is_empty() {
        container.args.clone_from(&args.args);
    }
    if !args.process.user.is_empty() {
        container.user.clone_from(&args.process.user);
    }
    if !args.process.workdir.is_empty() {
        container.dir.clone_from(&args.process.workdir);
    }

    container.tty = args.tty;
    container.open_stdin = args.has_input();
    // As with `docker run`, the container's input closes with this command's. Docker Engine would close a TTY, too.
    if args.has_input() && !args.tty && !args.detach {
        container
            .labels
            .insert(STDIN_ONCE.to_owned(), true.to_string());
    }
    if !args.detach {
        container
            .labels
            .insert(AWAIT_CLIENT.to_owned(), true.to_string());
    }

    service::change_env(&mut container.env, &[], &args.env.read()?);
    mounts::change(&mut container.mounts, &[], &args.mount)?;
    Ok(spec)
}

/// Attaches to a job's task, and waits for it to exit.
async fn attach_to_job(client: &Client, job: &str, args: &RunArgs) -> Result<Outcome, CliError> {
    let (task, previous_poll) = wait_for_start(client, job).await?;
    if let Some(outcome @ Outcome::NotRun(_)) = attach::outcome(&task) {
        return Ok(outcome);
    }

    let keys = args
        .has_input()
        .then(|| args.detach_keys.clone().unwrap_or_default());
    AttachedTask::new(client, &task, args.tty, keys)
        .attach_from_start(previous_poll)
        .await
}

/// Waits until the job's task is starting, and prints what it waits for. Also returns the time of the previous poll.
async fn wait_for_start(client: &Client, job: &str) -> Result<(Task, Instant), CliError> {
    let mut polled = Instant::now();
    let path = format!("/tasks?{}", query(&[Filter::new("service", job)]));
    let mut message = String::new();

    loop {
        let previous_poll = std::mem::replace(&mut polled, Instant::now());
        let tasks: Vec<Task> = client.get(&path).await?;
        let oldest = tasks
            .into_iter()
            .min_by_key(|task| shoal_protocol::WallTime::parse(&task.created_at));

        match oldest {
            Some(task) if task.status.state >= TaskState::Starting => {
                return Ok((task, previous_poll));
            }
            Some(task) if !remark(&task).is_empty() && remark(&task) != message => {
                message = remark(&task);
                eprintln!("waiting: {}", printable(&message));
            }
            Some(_) | None => {}
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use crate::Cli;
    use crate::commands::Command;

    #[test]
    fn input_is_forwarded_without_a_terminal_as_in_compose() {
        for (flag, want) in [
            ("-T", true),
            ("--no-TTY", true),
            ("--no-tty", true),
            ("-iT", true),
            ("-dT", false),
            ("--env=A=1", false),
        ] {
            let cli = Cli::parse_from(["shoal", "run", flag, "db", "psql"]);
            let Command::Run(args) = cli.command else {
                panic!("{flag}: another command");
            };
            assert_eq!((args.has_input(), args.tty), (want, false), "{flag}");
        }
    }
}
