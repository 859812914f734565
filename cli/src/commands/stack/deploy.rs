//! The command `shoal stack deploy`. Source: docker/cli, `command/stack/deploy_composefile.go`.

use std::collections::{BTreeMap, BTreeSet};

use clap::ValueEnum;
use shoal_compose::{Condition, IMAGE_LABEL, Stack, StackService};
use shoal_protocol::docker_api::{Created, Network, Service, Updated};
use shoal_protocol::spec::ServiceSpec;
use shoal_protocol::spec::node_loss::{ON_NODE_LOSS, WAIT};

use super::files::FileArgs;
use super::objects;
use super::rm::remove_all;
use super::{belongs, of_stack, plan, stack_name, wait};
use crate::client::{Client, escape};
use crate::commands::service::{warn, warn_of_split_volumes};
use crate::error::CliError;
use crate::filter::query;
use crate::output::print;
use crate::progress::{self, Asked, Changed};
use crate::registry::{self, RegistryArgs};

/// Flags of `stack deploy`.
#[derive(Debug, clap::Args)]
pub(crate) struct DeployArgs {
    #[command(flatten)]
    files: FileArgs,
    /// Exit immediately instead of waiting for the stack services to converge
    #[arg(short, long, num_args = 0..=1, require_equals = true, default_value = "false", default_missing_value = "true")]
    detach: bool,
    /// Show what would change, and change nothing
    #[arg(long)]
    dry_run: bool,
    /// Prune services that are no longer referenced
    #[arg(long)]
    prune: bool,
    /// Suppress progress output
    #[arg(short, long)]
    quiet: bool,
    /// Query the registry to resolve image digest and supported platforms
    #[arg(long, value_enum, default_value = "always", value_name = "WHEN")]
    resolve_image: ResolveImage,
    /// Send registry authentication details to Swarm agents
    #[arg(long)]
    with_registry_auth: bool,
    /// Name of the stack
    #[arg(value_parser = stack_name)]
    stack: String,
}

/// The times at which an image's digest is looked up in its registry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum ResolveImage {
    Always,
    Changed,
    Never,
}

/// Creates or updates the objects of a stack.
pub(crate) async fn run(client: &Client, args: DeployArgs) -> Result<(), CliError> {
    let stack = args.files.load_stack(Some(&args.stack))?;
    let old: Vec<Service> = client.get(&format!("/services?{}", query(&[of_stack(&args.stack)]))).await?;
    let old = old.into_iter().filter(|service| belongs(&service.spec.labels, &args.stack));
    let old: BTreeMap<String, Service> = old.map(|service| (service.spec.name.clone(), service)).collect();
    let Stack { services, .. } = &stack;
    let is_left = |name: &str| services.iter().any(|service| service.spec.name == name);
    let gone = old.values().filter(|service| args.prune && !is_left(&service.spec.name));
    let gone: Vec<_> = gone.map(|service| ("service", service.spec.name.clone(), service.id.clone())).collect();
    objects::check_external(client, &stack.external_networks).await?;
    objects::check_external_files(client, &stack).await?;
    for StackService { spec, .. } in services {
        let old = old.get(&spec.name).map(|old| &old.spec);
        warn(old.and_then(|old| lost_guard(spec, old)).as_slice());
        warn_of_split_volumes(spec, old);
    }
    if args.dry_run {
        return show(client, &args, stack, &old, &gone).await;
    }
    remove_all(client, &gone).await?;
    objects::create_networks(client, &args.stack, &stack.networks).await?;
    let ids = objects::write_files(client, &stack).await?;
    // Their ends were waited for, and they do not run on.
    let jobs: BTreeSet<String> = stack
        .services
        .iter()
        .flat_map(|service| &service.after)
        .filter(|other| other.condition == Condition::Completed)
        .map(|other| other.service.clone())
        .collect();
    let mut sent = Vec::new();
    for StackService { mut spec, after, .. } in stack.services {
        for dependency in &after {
            wait::wait(client, &spec.name, dependency).await?;
        }
        ids.fill(&mut spec)?;
        let name = spec.name.clone();
        let (id, asked) = send(client, &args, spec, old.get(&name)).await?;
        sent.push(Changed { id, name, asked });
    }
    if args.detach {
        return Ok(());
    }
    sent.retain(|service| !jobs.contains(&service.name));
    progress::wait_for_stack(client, &args.stack, &sent, args.quiet).await
}

/// Returns a warning if a file undoes `--on-node-loss wait` by its silence.
fn lost_guard(spec: &ServiceSpec, old: &ServiceSpec) -> Option<String> {
    (old.labels.get(ON_NODE_LOSS).is_some_and(|policy| policy == WAIT) && !spec.labels.contains_key(ON_NODE_LOSS)).then(|| {
        let remedy = format!("to keep that, add 'deploy: {{labels: {{{ON_NODE_LOSS}: {WAIT}}}}}' to it");
        format!(
            "with this file, {} no longer waits for a lost node in any case, but follows the cluster's rule; {remedy}",
            spec.name
        )
    })
}

/// Creates a service or updates the old one. Returns its identifier, and what to wait for.
async fn send(
    client: &Client,
    args: &DeployArgs,
    mut spec: ServiceSpec,
    old: Option<&Service>,
) -> Result<(String, Asked), CliError> {
    let name = spec.name.clone();
    let auth = pin(client, args, &mut spec, old).await?;
    let Some(old) = old else {
        print(&format!("Creating service {name}\n"))?;
        let created: Result<Created, _> = client.post_as(auth.as_deref(), "/services/create", &spec).await;
        let created = created.map_err(|error| objects::failed("create service", &name, &error))?;
        warn(&created.warnings);
        return Ok((created.id, Asked::Forward));
    };
    print(&format!("Updating service {name} (id: {})\n", old.id))?;
    let resolves = args.resolve_image == ResolveImage::Always;
    let asked = match Asked::by(&spec, old) {
        Asked::Beside if resolves && registry::has_new_image(client, &old.id).await? => Asked::Forward,
        asked => asked,
    };
    let path = format!("/services/{}/update?version={}&resolveImage={resolves}", escape(&old.id), old.version.index);
    let updated: Result<Updated, _> = client.post_as(auth.as_deref(), &path, &spec).await;
    let updated = updated.map_err(|error| objects::failed("update service", &name, &error))?;
    warn(&updated.warnings.unwrap_or_default());
    Ok((old.id.clone(), asked))
}

/// Pins the image by its digest, or keeps the old digest if the file names the same image as before. Also keeps what
/// the file cannot say. Returns the credentials for the registry.
async fn pin(
    client: &Client,
    args: &DeployArgs,
    spec: &mut ServiceSpec,
    old: Option<&Service>,
) -> Result<Option<String>, CliError> {
    let named = spec.task_template.container_spec.image.clone();
    let is_same = old.is_some_and(|old| old.spec.labels.get(IMAGE_LABEL) == Some(&named));
    let registry = RegistryArgs {
        with_registry_auth: args.with_registry_auth,
        no_resolve_image: args.resolve_image == ResolveImage::Never,
    };
    let auth = registry::header(&named, registry).await?;
    let mut kept = old.filter(|_| is_same).map(|old| &old.spec.task_template);
    if kept.is_none() || args.resolve_image == ResolveImage::Always {
        let unpinned = registry::pin(client, &mut spec.task_template, registry, auth.as_deref()).await?;
        // A registry that does not answer is no reason to replace tasks.
        let pinned = format!("{}@", spec.task_template.container_spec.image);
        kept = kept.filter(|old| unpinned.is_some() && old.container_spec.image.starts_with(&pinned));
        let warning = unpinned.map(|unpinned| match kept {
            Some(_) => {
                format!("{} keeps its digest, as image {named} could not be accessed: {}", spec.name, unpinned.cause)
            }
            None => unpinned.to_string(),
        });
        warn(warning.as_slice());
    }
    if let Some(kept) = kept {
        spec.task_template.container_spec.image.clone_from(&kept.container_spec.image);
        spec.task_template.placement.platforms.clone_from(&kept.placement.platforms);
    }
    if let Some(old) = old {
        spec.task_template.force_update = old.spec.task_template.force_update;
    }
    Ok(auth)
}

/// Prints what a deployment would change.
async fn show(
    client: &Client,
    args: &DeployArgs,
    stack: Stack,
    old: &BTreeMap<String, Service>,
    gone: &[(&str, String, String)],
) -> Result<(), CliError> {
    let mut lines: Vec<String> = gone.iter().map(|(kind, name, _)| format!("remove {kind} {name}")).collect();
    let networks = objects::missing_networks(client, &args.stack, &stack.networks).await?;
    lines.extend(networks.iter().map(|network| format!("create network {}", network.name)));
    let networks: Vec<Network> = client.get("/networks").await?;
    let ids = objects::known_files(client, &stack, &mut lines).await?;
    for StackService { mut spec, .. } in stack.services {
        ids.fill_known(&mut spec);
        let old = old.get(&spec.name);
        pin(client, args, &mut spec, old).await?;
        plan::name_networks(&mut spec, &networks);
        lines.extend(plan::service(&spec, old.map(|old| &old.spec)));
        let image = &spec.task_template.container_spec.image;
        if let Some(old) = old.filter(|old| old.spec.task_template.container_spec.image == *image)
            && args.resolve_image == ResolveImage::Always
            && registry::has_new_image(client, &old.id).await?
        {
            lines.push(format!("update service {}: {image} is a new image", spec.name));
        }
    }
    if lines.is_empty() {
        lines.push("nothing to change".to_owned());
    }
    print(&(lines.join("\n") + "\n"))
}
