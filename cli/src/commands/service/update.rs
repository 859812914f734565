//! The commands `shoal service update`, `shoal service rollback` and `shoal restart`.

use shoal_protocol::Kind;
use shoal_protocol::docker_api::{Service, Updated};
use shoal_protocol::spec::{PortConfig, ServiceSpec};
use shoal_protocol::text::words::{self, Dialect};

use crate::client::{Client, escape};
use crate::commands::service::{WaitArgs, check_replicas};
use crate::commands::volume::estimate_pause;
use crate::error::CliError;
use crate::flags::container::ChangedSettingArgs;
use crate::flags::http::{self, HttpFlag};
use crate::flags::mounts::{self, MountFlag};
use crate::flags::networks::{self, NetworkFlag};
use crate::flags::optional::set;
use crate::flags::placement::ChangedPlacementArgs;
use crate::flags::ports::Publish;
use crate::flags::secrets::{self, FileFlag};
use crate::flags::service::{self, SpecArgs};
use crate::output::{print, warn};
use crate::progress::{self, Intent};
use crate::registry::{self, RegistryArgs};
use crate::short_names::{self, Access};

/// Flags of `service update`.
#[derive(Debug, clap::Args)]
pub(crate) struct UpdateArgs {
    /// Service image tag
    #[arg(long)]
    image: Option<String>,
    /// Service command args
    #[arg(long, allow_hyphen_values = true, value_name = "COMMAND")]
    args: Option<String>,
    /// Add or update an environment variable
    #[arg(long, value_name = "NAME=VALUE")]
    env_add: Vec<String>,
    /// Remove an environment variable
    #[arg(long, value_name = "NAME")]
    env_rm: Vec<String>,
    /// Add or update a service label
    #[arg(long, value_name = "NAME=VALUE")]
    label_add: Vec<String>,
    /// Remove a label by its key
    #[arg(long, value_name = "NAME")]
    label_rm: Vec<String>,
    /// Add or update a container label
    #[arg(long, value_name = "NAME=VALUE")]
    container_label_add: Vec<String>,
    /// Remove a container label by its key
    #[arg(long, value_name = "NAME")]
    container_label_rm: Vec<String>,
    /// Add or update a placement constraint
    #[arg(long, value_name = "EXPRESSION")]
    constraint_add: Vec<String>,
    /// Remove a constraint
    #[arg(long, value_name = "EXPRESSION")]
    constraint_rm: Vec<String>,
    /// Add or update a published port
    #[arg(long, value_name = "PORT")]
    publish_add: Vec<Publish>,
    /// Remove a published port by its target port
    #[arg(long, value_name = "TARGET")]
    publish_rm: Vec<Publish>,
    /// Add or update an HTTP route (NAME[/PATH]:PORT[,tls=…,protocol=…,hsts=…,timeout=…])
    #[arg(long, value_name = "ROUTE")]
    http_add: Vec<HttpFlag>,
    /// Remove an HTTP route by its name and path
    #[arg(long, value_parser = http::route_name, value_name = "NAME")]
    http_rm: Vec<String>,
    /// Add or update a mount on a service
    #[arg(long, value_name = "MOUNT")]
    mount_add: Vec<MountFlag>,
    /// Remove a mount by its target path
    #[arg(long, value_name = "TARGET")]
    mount_rm: Vec<String>,
    /// Add or update a secret on a service
    #[arg(long, value_parser = secrets::secret, value_name = "SECRET")]
    secret_add: Vec<FileFlag>,
    /// Remove a secret
    #[arg(long, value_name = "NAME")]
    secret_rm: Vec<String>,
    /// Add or update a config file on a service
    #[arg(long, value_parser = secrets::config, value_name = "CONFIG")]
    config_add: Vec<FileFlag>,
    /// Remove a configuration file
    #[arg(long, value_name = "NAME")]
    config_rm: Vec<String>,
    /// Add a network
    #[arg(long, value_name = "NETWORK")]
    network_add: Vec<NetworkFlag>,
    /// Remove a network
    #[arg(long, value_name = "NETWORK")]
    network_rm: Vec<String>,
    /// Force update even if no changes require it
    #[arg(long)]
    force: bool,
    /// Rollback to previous specification
    #[arg(long)]
    rollback: bool,
    #[command(flatten)]
    settings: ChangedSettingArgs,
    #[command(flatten)]
    placement: ChangedPlacementArgs,
    #[command(flatten)]
    spec: SpecArgs,
    #[command(flatten)]
    registry: RegistryArgs,
    #[command(flatten)]
    wait: WaitArgs,
    /// Service name or ID
    service: String,
}

/// Flags of `service rollback` and `restart`.
#[derive(Debug, clap::Args)]
pub(crate) struct SingleServiceArgs {
    #[command(flatten)]
    wait: WaitArgs,
    /// Service name or ID
    service: String,
}

/// Changes a service's spec and waits until the service has converged.
pub(crate) async fn run(client: &Client, args: UpdateArgs) -> Result<(), CliError> {
    let (name, service) = short_names::service(client, &args.service, Access::Change).await?;
    let mut spec = service.spec.clone();
    change_references(client, &mut spec, &args).await?;
    change(&mut spec, &args)?;
    check_replicas(client, &spec, Some(&service.spec)).await?;

    let has_other_flags = spec != service.spec
        || args.spec != SpecArgs::default()
        || args.registry.with_registry_auth;
    if args.rollback && has_other_flags {
        return Err(CliError::Misused(
            "other flags may not be combined with --rollback".to_owned(),
        ));
    }

    let template = &mut spec.task_template;
    let auth = registry::header(&template.container_spec.image, args.registry).await?;
    let unpinned = match args.image {
        Some(_) => {
            registry::Resolver::default()
                .pin(client, template, args.registry, auth.as_deref())
                .await?
        }
        None => None,
    };
    if let Some(unpinned) = &unpinned {
        refuse_stale_image(client, &spec, &service.spec, &unpinned.cause).await?;
    }

    estimate_pause(client, &spec, Some(&service.spec)).await;

    let resolves = args.image.is_some() && !args.registry.no_resolve_image;
    let intent = match Intent::of_write(&spec, &service) {
        _ if args.rollback => Intent::Rollback,
        Intent::WhilePaused if resolves && registry::has_new_image(client, &service.id).await? => {
            Intent::Update
        }
        intent => intent,
    };
    let request = UpdateRequest {
        service: Service { spec, ..service },
        intent,
        auth,
        unpinned,
        resolves,
    };
    send(client, request, &name, args.wait).await
}

/// Fails if the lookup of a tag has failed, and the nodes may have an earlier image from the registry under that tag.
/// The update would succeed with the old code. With any other tag, the nodes pull it or the update fails.
async fn refuse_stale_image(
    client: &Client,
    spec: &ServiceSpec,
    old: &ServiceSpec,
    cause: &str,
) -> Result<(), CliError> {
    let image = &spec.task_template.container_spec.image;
    if image.contains('@') {
        return Ok(());
    }

    let running = old.task_template.container_spec.image_to_pull();
    let is_stale = running.starts_with(&format!("{image}@"))
        || registry::is_on_a_node(client, image).await?
            && !registry::is_loaded_on_a_node(client, image).await?;
    if is_stale {
        return Err(CliError::Failed(format!(
            "failed to look up {image} in its registry: {cause}; try again, or add --no-resolve-image to accept an \
             earlier image of that tag"
        )));
    }
    Ok(())
}

/// Restores a service's previous spec and waits until the service has converged.
pub(crate) async fn run_rollback(client: &Client, args: SingleServiceArgs) -> Result<(), CliError> {
    let (name, service) = short_names::service(client, &args.service, Access::Change).await?;
    let request = UpdateRequest {
        service,
        intent: Intent::Rollback,
        auth: None,
        unpinned: None,
        resolves: false,
    };
    send(client, request, &name, args.wait).await
}

/// Replaces all tasks of a service, as an update does, and waits until the service has converged.
pub(crate) async fn run_restart(client: &Client, args: SingleServiceArgs) -> Result<(), CliError> {
    let (name, mut service) = short_names::service(client, &args.service, Access::Change).await?;
    let template = &mut service.spec.task_template;
    template.force_update = template.force_update.wrapping_add(1);

    let request = UpdateRequest {
        service,
        intent: Intent::Update,
        auth: None,
        unpinned: None,
        resolves: false,
    };
    send(client, request, &name, args.wait).await
}

/// The content of an update request.
pub(super) struct UpdateRequest {
    /// The service as it was read, with its new spec.
    pub(super) service: Service,
    pub(super) intent: Intent,
    /// Credentials for the image's registry that replace those of the service; `None` keeps them.
    pub(super) auth: Option<String>,
    /// Warning about an image that could not be pinned by its digest.
    pub(super) unpinned: Option<registry::Unpinned>,
    /// True if tasks are replaced for a new image under the same tag, even if nothing else replaces them.
    pub(super) resolves: bool,
}

pub(super) async fn send(
    client: &Client,
    request: UpdateRequest,
    name: &str,
    wait: WaitArgs,
) -> Result<(), CliError> {
    let UpdateRequest {
        service,
        intent,
        auth,
        unpinned,
        resolves,
    } = request;

    let id = &service.id;
    let query = match (intent, &auth) {
        (Intent::Rollback, _) => "&rollback=previous",
        (_, None) => "&registryAuthFrom=spec",
        (_, Some(_)) => "",
    };
    let path = format!(
        "/services/{}/update?version={}&resolveImage={resolves}{query}",
        escape(id),
        service.version.index
    );
    let updated: Updated = client
        .post_as(auth.as_deref(), &path, &service.spec)
        .await?;

    let mut warnings = Vec::from_iter(unpinned.as_ref().and_then(registry::Unpinned::warning));
    warnings.extend(updated.warnings.unwrap_or_default());
    warn(&warnings);
    print(&format!("{name}\n"))?;

    if wait.detach {
        Ok(())
    } else {
        progress::wait(client, id, name, intent, wait.quiet).await
    }
}

/// Applies the flags for secrets, configs and networks, whose names the daemon has to resolve.
async fn change_references(
    client: &Client,
    spec: &mut ServiceSpec,
    args: &UpdateArgs,
) -> Result<(), CliError> {
    let container = &mut spec.task_template.container_spec;
    let secrets = secrets::resolve(client, Kind::Secret, &args.secret_add).await?;
    secrets::change_secrets(container, &args.secret_rm, secrets);
    let configs = secrets::resolve(client, Kind::Config, &args.config_add).await?;
    secrets::change_configs(container, &args.config_rm, configs);

    if args.network_rm.is_empty() && args.network_add.is_empty() {
        return Ok(());
    }
    let mut removed = Vec::new();
    for name in &args.network_rm {
        removed.push(networks::find(client, name).await?.id);
    }
    let added = networks::resolve(client, &args.network_add).await?;

    // Service-level networks apply only while the task template has none, so move them into the template.
    spec.task_template.networks = spec.networks().to_vec();
    spec.networks.clear();
    networks::change(&mut spec.task_template.networks, &removed, added)
}

/// Applies the flags that need no request to the daemon.
fn change(spec: &mut ServiceSpec, args: &UpdateArgs) -> Result<(), CliError> {
    let removed_ports: Vec<PortConfig> = args
        .publish_rm
        .iter()
        .flat_map(|publish| publish.0.clone())
        .collect();
    service::change_ports(spec, &removed_ports, &args.publish_add);
    service::change_labels(&mut spec.labels, &args.label_rm, &args.label_add);
    http::change(&mut spec.labels, &args.http_rm, &args.http_add)?;

    let template = &mut spec.task_template;
    service::change_list(
        &mut template.placement.constraints,
        &args.constraint_rm,
        &args.constraint_add,
    );
    args.placement.apply(template)?;
    template.force_update = template.force_update.wrapping_add(u64::from(args.force));

    let container = &mut template.container_spec;
    set(&mut container.image, args.image.clone());
    if let Some(text) = &args.args {
        container.args = words::split(text, Dialect::Flag)
            .map_err(|reason| CliError::Misused(format!("--args '{text}': {reason}")))?;
    }
    let added_env = service::env_from_flags(&args.env_add)?;
    service::change_env(&mut container.env, &args.env_rm, &added_env);
    service::change_labels(
        &mut container.labels,
        &args.container_label_rm,
        &args.container_label_add,
    );
    mounts::change(&mut container.mounts, &args.mount_rm, &args.mount_add)?;
    args.settings.apply(container);

    args.spec.apply(spec)
}

#[cfg(test)]
mod tests {
    use clap::Parser;
    use serde_json::{Value, json};
    use shoal_protocol::json::read_value;

    use super::*;

    #[derive(Parser)]
    struct Probe {
        #[command(flatten)]
        args: UpdateArgs,
    }

    fn apply(spec: &mut ServiceSpec, line: &[&str]) {
        change(
            spec,
            &Probe::try_parse_from([&["update"], line, &["web"]].concat())
                .unwrap()
                .args,
        )
        .unwrap();
    }

    #[test]
    fn a_port_has_what_it_was_last_published_with() {
        let mut spec: ServiceSpec = read_value(json!({"Labels": {"a": "b"}})).unwrap();
        let mut labels = |line: &[&str]| {
            apply(&mut spec, line);
            json!(spec.labels)
        };
        let bound = json!({"a": "b", "shoal.publish.8080": "127.0.0.1"});
        assert_eq!(labels(&["--publish-add", "127.0.0.1:8080:80"]), bound);
        assert_eq!(labels(&["--publish-add", "8081:81"]), bound);
        assert_eq!(labels(&["--publish-add", "8080:80"]), json!({"a": "b"}));
        assert_eq!(
            labels(&["--publish-add", "[::1]:8080:80"])["shoal.publish.8080"],
            "::1"
        );
        let limited = json!({"a": "b", "shoal.connections.8080": "5"});
        assert_eq!(
            labels(&["--publish-add", "published=8080,target=80,connections=5"]),
            limited
        );
        assert_eq!(labels(&["--publish-rm", "80"]), json!({"a": "b"}));
    }

    #[test]
    fn flags_change_only_what_they_name() {
        let container = json!({"Image": "a:1", "Init": false});
        let whole = |container: Value, count: u64| -> ServiceSpec {
            read_value(json!({"Name": "web", "TaskTemplate": {"ContainerSpec": container, "ForceUpdate": count},
                "Mode": {"Replicated": {"Replicas": 3}}}))
            .unwrap()
        };
        let mut spec = whole(container, 2);
        apply(
            &mut spec,
            &[
                "--image",
                "a:2",
                "--args",
                "sleep 1",
                "--force",
                "--env-add",
                "A=1",
            ],
        );
        let container =
            json!({"Image": "a:2", "Init": false, "Args": ["sleep", "1"], "Env": ["A=1"]});
        assert_eq!(spec.to_json(), whole(container, 3).to_json());
    }
}
