//! The command `shoal service create`.

use clap::ValueEnum;
use shoal_protocol::Kind;
use shoal_protocol::docker_api::Created;
use shoal_protocol::spec::{
    Global, GlobalJob, Limits, Mode, Placement, Replicated, ReplicatedJob, Reservations, Resources,
    ServiceSpec,
};

use crate::client::Client;
use crate::commands::service::{WaitArgs, check_replicas};
use crate::commands::volume::estimate_pause;
use crate::error::CliError;
use crate::flags::container::NewSettingArgs;
use crate::flags::http::{self, HttpFlag};
use crate::flags::mounts::{self, MountFlag};
use crate::flags::networks::{self, NetworkFlag};
use crate::flags::placement::NewPlacementArgs;
use crate::flags::ports::Publish;
use crate::flags::process::EnvArgs;
use crate::flags::secrets::{self, FileFlag};
use crate::flags::service::{self, SpecArgs};
use crate::output::{print, warn};
use crate::progress::{self, Intent};
use crate::registry::{self, RegistryArgs};

/// Flags of `service create`.
#[derive(Debug, clap::Args)]
pub(crate) struct CreateArgs {
    /// Service name
    #[arg(long)]
    name: Option<String>,
    /// Service mode
    #[arg(long, value_enum, default_value = "replicated")]
    mode: ModeName,
    /// Publish a port as a node port ([[ADDRESS:]PUBLISHED:]TARGET, or target=…,published=…,mode=ingress|host)
    #[arg(short, long, value_name = "PORT")]
    publish: Vec<Publish>,
    /// Serve a container port by HTTPS under a name (NAME[/PATH]:PORT[,tls=…,protocol=…,hsts=…,timeout=…])
    #[arg(long, value_name = "ROUTE")]
    http: Vec<HttpFlag>,
    #[command(flatten)]
    env: EnvArgs,
    /// Service labels
    #[arg(short, long, value_name = "NAME=VALUE")]
    label: Vec<String>,
    /// Container labels
    #[arg(long, value_name = "NAME=VALUE")]
    container_label: Vec<String>,
    /// Placement constraints (e.g. node.labels.zone==a)
    #[arg(long, value_name = "EXPRESSION")]
    constraint: Vec<String>,
    /// Attach a filesystem mount to the service (type=bind|volume|tmpfs,source=…,target=…,readonly)
    #[arg(long, value_name = "MOUNT")]
    mount: Vec<MountFlag>,
    /// Specify secrets to expose to the service (NAME, or source=…,target=…,uid=…,gid=…,mode=…)
    #[arg(long, value_parser = secrets::secret, value_name = "SECRET")]
    secret: Vec<FileFlag>,
    /// Specify configurations to expose to the service (NAME, or source=…,target=…,uid=…,gid=…,mode=…)
    #[arg(long, value_parser = secrets::config, value_name = "CONFIG")]
    config: Vec<FileFlag>,
    /// Network attachments (NAME, or name=…,alias=…)
    #[arg(long, value_name = "NETWORK")]
    network: Vec<NetworkFlag>,
    #[command(flatten)]
    settings: NewSettingArgs,
    #[command(flatten)]
    placement: NewPlacementArgs,
    #[command(flatten)]
    spec: SpecArgs,
    #[command(flatten)]
    registry: RegistryArgs,
    #[command(flatten)]
    wait: WaitArgs,
    /// Image to run
    image: String,
    /// Command and arguments that replace those of the image
    #[arg(
        trailing_var_arg = true,
        allow_hyphen_values = true,
        value_name = "COMMAND"
    )]
    args: Vec<String>,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum ModeName {
    Replicated,
    Global,
    ReplicatedJob,
    GlobalJob,
}

impl ModeName {
    fn to_mode(self) -> Mode {
        let mut mode = Mode::default();
        match self {
            Self::Replicated => mode.replicated = Some(Replicated::default()),
            Self::Global => mode.global = Some(Global::default()),
            Self::ReplicatedJob => mode.replicated_job = Some(ReplicatedJob::default()),
            Self::GlobalJob => mode.global_job = Some(GlobalJob::default()),
        }
        mode
    }
}

/// Creates a service and waits until it runs.
pub(crate) async fn run(client: &Client, args: CreateArgs) -> Result<(), CliError> {
    let wait = args.wait;
    let registry = args.registry;
    let secrets = secrets::resolve(client, Kind::Secret, &args.secret).await?;
    let configs = secrets::resolve(client, Kind::Config, &args.config).await?;
    let attachments = networks::resolve(client, &args.network).await?;

    let mut spec = build(args)?;
    check_replicas(client, &spec, None).await?;
    let template = &mut spec.task_template;
    networks::change(&mut template.networks, &[], attachments)?;
    secrets::change_secrets(&mut template.container_spec, &[], secrets);
    secrets::change_configs(&mut template.container_spec, &[], configs);

    let auth = registry::header(&template.container_spec.image, registry).await?;
    let unpinned = registry::Resolver::default()
        .pin(client, template, registry, auth.as_deref())
        .await?;
    let created: Created = client
        .post_as(auth.as_deref(), registry.create_path(), &spec)
        .await?;

    let mut warnings = Vec::from_iter(unpinned.as_ref().and_then(registry::Unpinned::warning));
    warnings.extend(created.warnings);
    warn(&warnings);
    estimate_pause(client, &spec, None).await;
    print(&format!("{}\n", created.id))?;

    if wait.detach {
        return Ok(());
    }
    progress::wait(client, &created.id, &created.id, Intent::Update, wait.quiet).await
}

fn build(args: CreateArgs) -> Result<ServiceSpec, CliError> {
    let mut spec = ServiceSpec {
        name: args.name.unwrap_or_default(),
        mode: args.mode.to_mode(),
        ..ServiceSpec::default()
    };
    service::change_ports(&mut spec, &[], &args.publish);
    service::change_labels(&mut spec.labels, &[], &args.label);
    http::change(&mut spec.labels, &[], &args.http)?;

    let template = &mut spec.task_template;
    // Docker's client sends these as empty objects, and templates of `service inspect` expect them.
    template.placement = Placement::default().into();
    template.resources = Resources {
        limits: Limits::default().into(),
        reservations: Reservations::default().into(),
        ..Resources::default()
    }
    .into();
    service::change_list(&mut template.placement.constraints, &[], &args.constraint);
    args.placement.apply(template)?;

    let container = &mut template.container_spec;
    container.image = args.image;
    container.args = args.args;
    service::change_env(&mut container.env, &[], &args.env.read()?);
    service::change_labels(&mut container.labels, &[], &args.container_label);
    mounts::change(&mut container.mounts, &[], &args.mount)?;
    args.settings.apply(container);

    args.spec.apply(&mut spec)?;
    if let Some(job) = &mut spec.mode.replicated_job {
        job.max_concurrent = job.max_concurrent.or(job.total_completions);
    }
    Ok(spec)
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use clap::Parser;
    use serde_json::{Value, json};

    use super::*;

    #[derive(Parser)]
    struct Probe {
        #[command(flatten)]
        args: CreateArgs,
    }

    fn spec(line: &[&str]) -> Value {
        json!(
            build(
                Probe::try_parse_from([&["create"], line].concat())
                    .unwrap()
                    .args
            )
            .unwrap()
        )
    }

    #[test]
    fn the_spec_is_what_dockers_client_sends() {
        let got = spec(&[
            "--name",
            "web",
            "--replicas",
            "3",
            "-p",
            "8080:8080",
            "lab/web:1",
        ]);
        let want = json!({"Name": "web", "Labels": {}, "TaskTemplate": {"ContainerSpec": {"Image": "lab/web:1", "Isolation":
            "default"}, "Resources": {"Limits": {}, "Reservations": {}}, "Placement": {}, "ForceUpdate": 0},
            "Mode": {"Replicated": {"Replicas": 3}}, "EndpointSpec": {"Mode": "vip", "Ports": [{"Protocol": "tcp",
            "TargetPort": 8080, "PublishedPort": 8080, "PublishMode": "ingress"}]}});
        assert_eq!(got, want);
    }

    #[test]
    fn everything_behind_the_image_is_the_command() {
        let got = spec(&[
            "-d",
            "--mode",
            "global",
            "-e",
            "A=1",
            "lab/web:1",
            "sh",
            "-c",
            "--name",
        ]);
        assert_eq!(
            got["TaskTemplate"]["ContainerSpec"]["Args"],
            json!(["sh", "-c", "--name"])
        );
        assert_eq!(got["TaskTemplate"]["ContainerSpec"]["Env"], json!(["A=1"]));
        assert_eq!(got["Mode"], json!({"Global": {}}));
    }

    #[test]
    fn jobs_are_what_dockers_client_sends() {
        let mode = |line: &[&str]| spec(&[line, &["lab/web:1"]].concat())["Mode"].clone();
        let job = ["--mode", "replicated-job"];
        assert_eq!(mode(&job), json!({"ReplicatedJob": {}}));
        let both = json!({"ReplicatedJob": {"MaxConcurrent": 1, "TotalCompletions": 2}});
        assert_eq!(
            mode(&[&job[..], &["--replicas", "2", "--max-concurrent", "1"]].concat()),
            both
        );
        let all = json!({"ReplicatedJob": {"MaxConcurrent": 2, "TotalCompletions": 2}});
        assert_eq!(mode(&[&job[..], &["--replicas", "2"]].concat()), all);
        assert_eq!(mode(&["--mode", "global-job"]), json!({"GlobalJob": {}}));
        let policy = &spec(&["--mode", "global-job", "--restart-delay", "1s", "x"])["TaskTemplate"]
            ["RestartPolicy"];
        assert_eq!(policy["Condition"], "on-failure");
    }

    #[test]
    fn flags_of_another_mode_are_refused() {
        for (line, want) in [
            (
                "--mode global-job --replicas 2",
                "replicas can only be used with replicated or replicated-job mode",
            ),
            (
                "--mode global --replicas 2",
                "replicas can only be used with replicated or replicated-job mode",
            ),
            (
                "--mode global-job --replicas-max-per-node 2",
                "replicas-max-per-node can only be used with replicated or replicated-job mode",
            ),
            (
                "--max-concurrent 2",
                "max-concurrent can only be used with replicated-job mode",
            ),
            (
                "--mode global-job --max-concurrent 2",
                "max-concurrent can only be used with replicated-job mode",
            ),
            (
                "--mode replicated-job --update-parallelism 2",
                "update and rollback configuration is not supported for jobs",
            ),
            (
                "--mode global-job --rollback-delay 2s",
                "update and rollback configuration is not supported for jobs",
            ),
            (
                "--mode replicated-job --restart-condition any",
                "restart-condition any cannot be used with jobs: a task that completed has done its work",
            ),
        ] {
            let line: Vec<&str> = ["create"]
                .into_iter()
                .chain(line.split(' '))
                .chain(["image"])
                .collect();
            let error = build(Probe::try_parse_from(line).unwrap().args).unwrap_err();
            assert_matches!(&error, CliError::Misused(text) if text == want,
                "{error:?}"
            );
        }
    }

    #[test]
    fn flags_that_are_not_supported_are_refused_by_name() {
        for flag in ["--credential-spec", "--isolation"] {
            let error = Probe::try_parse_from(["create", flag, "x", "image"])
                .err()
                .unwrap();
            assert_eq!(error.exit_code(), 2);
            assert!(error.to_string().contains(flag), "{error}");
        }
    }
}
