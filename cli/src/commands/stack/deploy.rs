//! The command `shoal stack deploy`: reads the Compose files and the cluster, makes a plan, and executes it.

use shoal_compose::Stack;
use shoal_protocol::docker_api::Service;

use super::apply::{ApplyArgs, Executor, Submitted};
use super::cluster::{self, Cluster};
use super::files::FileArgs;
use super::images::{self, ResolveImage};
use super::lock::{Lock, Purpose};
use super::plan::deployment::{self, Options};
use super::plan::review::Question;
use super::plan::{Plan, review, volumes};
use super::selection::{self, Selection};
use super::{
    anonymous_volumes, binds, build, discovery, git, migrate_data, migrations, of_stack, refusal,
    releases, renames, stack_name, unchanged_files,
};
use crate::client::Client;
use crate::error::CliError;
use crate::filter::query;
use crate::registry::Resolver;

/// Flags of `stack deploy`.
#[derive(Debug, clap::Args)]
pub(crate) struct DeployArgs {
    #[command(flatten)]
    files: FileArgs,
    #[command(flatten)]
    apply: ApplyArgs,
    /// Build every service with a 'build' section [default: those whose sources are present]
    #[arg(long)]
    build: bool,
    /// Migrate a service's data if the file changes its storage; false deploys without the data [default: ask on a
    /// terminal, else refuse]
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_name = "BOOL")]
    migrate_data: Option<bool>,
    /// Build nothing: a service keeps its built image, or runs the one that 'image' names
    #[arg(long, conflicts_with = "build")]
    no_build: bool,
    /// Prune services that are no longer referenced
    #[arg(long)]
    prune: bool,
    /// Query the registry to resolve image digest and supported platforms
    #[arg(long, value_enum, default_value = "always", value_name = "WHEN")]
    resolve_image: ResolveImage,
    /// Deploy only this service, with the migrations that it depends on
    #[arg(long, value_name = "NAME", conflicts_with = "prune")]
    service: Vec<String>,
    /// Name of the stack [default: the name of the Compose project]
    #[arg(value_parser = stack_name)]
    stack: Option<String>,
}

/// Creates or updates the objects of a stack.
pub(crate) async fn run(client: &Client, args: DeployArgs) -> Result<(), CliError> {
    let stack = match args.files.load_stack(args.stack.as_deref()) {
        Ok(stack) => stack,
        Err(error) => {
            let name = args.stack.clone().or_else(|| args.files.project_name());
            if let Some(name) = name.filter(|_| !args.apply.dry_run) {
                refusal::mark(client, &name).await;
            }
            return Err(error);
        }
    };
    let name = stack.name.clone();
    if args.stack.is_some() {
        refuse_copy(client, &args, &stack).await?;
    }

    let mut selected = Vec::new();
    for service in &args.service {
        selected.extend([service.clone(), format!("{name}_{service}")]);
    }

    // The lock covers the build too. Otherwise a slow build would be deployed over a later, faster one.
    let submitted = args
        .apply
        .locked(client, &name, Purpose::Deploy(&selected), async |lock| {
            deploy(client, &args, stack, &selected, lock).await
        });
    args.apply.watch(client, submitted.await?).await
}

/// Fails if the name of a new stack is more likely meant as a service of the project, as in `docker compose up web`.
async fn refuse_copy(client: &Client, args: &DeployArgs, stack: &Stack) -> Result<(), CliError> {
    if !stack
        .services
        .iter()
        .any(|service| service.key == stack.name)
    {
        return Ok(());
    }
    let Some(project) = args.files.project_name() else {
        return Ok(());
    };

    let running: Vec<Service> = client.get("/services").await?;
    selection::check_stack_name(stack, &project, &running).map_err(CliError::Failed)
}

async fn deploy(
    client: &Client,
    args: &DeployArgs,
    mut stack: Stack,
    selected: &[String],
    lock: &Lock<'_>,
) -> Result<Option<Submitted>, CliError> {
    let running: Vec<Service> = client
        .get(&format!("/services?{}", query(&[of_stack(&stack.name)])))
        .await?;
    let selection = Selection::new(&stack, &args.service, &running).map_err(CliError::Failed)?;
    selection.drop_builds_of_others(&mut stack);
    let commit = git::commit(&stack.directory).await;

    let mode = match (args.build, args.no_build) {
        (true, _) => build::Mode::Always,
        (_, true) => build::Mode::Never,
        _ => build::Mode::IfPresent,
    };
    let built = build::prepare(client, &mut stack, &running, mode).await?;

    if !selected.is_empty() && !args.apply.dry_run {
        let wait =
            releases::wait_for_unrelated(client, &stack.name, selected, args.apply.wait_limit());
        lock.while_waiting(&[], wait).await??;
    }

    let options = Options {
        prunes: args.prune,
        migrates: args.migrate_data == Some(true),
        skips_checks: args.apply.skip_checks,
        selection,
    };
    let (mut plan, cluster) = plan_with_consent(client, args, &stack, options, lock).await?;
    plan.commit = commit;

    let executor = Executor {
        client,
        args: &args.apply,
        plan: &plan,
        cluster: &cluster,
        lock,
    };
    let receipt = executor.run(built).await?;
    Ok(receipt.map(|receipt| Submitted {
        receipt,
        plan,
        cluster,
    }))
}

/// Plans a deployment, and asks what to do if that would leave data behind. A running release does not wait for the
/// answer, so the plan is made again afterwards.
async fn plan_with_consent(
    client: &Client,
    args: &DeployArgs,
    stack: &Stack,
    mut options: Options,
    lock: &Lock<'_>,
) -> Result<(Plan, Cluster), CliError> {
    let mut answer: Option<(Question, bool)> = None;
    loop {
        let mut stack = stack.clone();
        let mut cluster = read_cluster(client, args, &mut stack, &options.selection, lock).await?;
        let mut plan = make_plan(client, stack.clone(), &options, &mut cluster).await?;
        migrate_data::require_chosen_writers(&plan.question)?;
        if options.migrates {
            migrate_data::require_complete(&plan.question)?;
        }
        if args.migrate_data.is_some() || plan.question.changes.is_empty() {
            return Ok((plan, cluster));
        }
        if !migrate_data::can_ask() {
            return Err(migrate_data::unanswered(&plan.question));
        }
        if args.apply.dry_run {
            return Ok((plan, cluster));
        }

        if let Some((asked, migrates)) = &answer
            && migrate_data::is_same(asked, &plan.question)
        {
            if *migrates {
                options.migrates = true;
                plan = make_plan(client, stack, &options, &mut cluster).await?;
            }
            return Ok((plan, cluster));
        }

        lock.end_planning().await?;
        let migrates = migrate_data::ask(&plan.question).await?;
        answer = Some((plan.question, migrates));
    }
}

/// Pauses a running release, reads the snapshot for a plan, and completes the stack from it.
async fn read_cluster(
    client: &Client,
    args: &DeployArgs,
    stack: &mut Stack,
    selection: &Selection,
    lock: &Lock<'_>,
) -> Result<Cluster, CliError> {
    lock.begin_planning().await?;
    let mut cluster = Cluster::read(client, &stack.name).await?;
    let active = migrations::before_deployment(stack, &cluster);
    if !active.is_empty() && !args.apply.dry_run {
        migrations::wait(client, lock, &active, &cluster, args.apply.wait_limit()).await?;
        cluster = Cluster::read(client, &stack.name).await?;
    }

    pin_images(client, args, stack, selection, &mut cluster).await?;
    let specs = stack.services.iter().map(|service| &service.spec);
    cluster.read_eligible(client, specs.collect()).await?;
    discovery::label(stack, &cluster);
    Ok(cluster)
}

/// Pins the images of the selected services, and records in `cluster` whose tags resolve to a new image.
async fn pin_images(
    client: &Client,
    args: &DeployArgs,
    stack: &mut Stack,
    selection: &Selection,
    cluster: &mut Cluster,
) -> Result<(), CliError> {
    let mut resolver = Resolver::default();
    for spec in stack.services.iter_mut().map(|service| &mut service.spec) {
        if !selection.contains(&spec.name) {
            continue;
        }

        let running = cluster.services.get(&spec.name);
        let pinned = images::pin(
            client,
            &mut resolver,
            spec,
            running,
            args.resolve_image,
            args.apply.with_registry_auth,
        )
        .await?;

        if let Some(denial) = pinned.denial {
            return Err(CliError::Failed(denial));
        }
        if pinned.keeps_login {
            cluster.kept_logins.insert(spec.name.clone());
        }
        if pinned.has_new_image {
            cluster.new_images.insert(spec.name.clone());
        }
    }
    Ok(())
}

/// Plans the deployment of a stack whose images are resolved, and has the daemon review the plan.
async fn make_plan(
    client: &Client,
    stack: Stack,
    options: &Options,
    cluster: &mut Cluster,
) -> Result<Plan, CliError> {
    loop {
        let mut plan = draft_plan(client, stack.clone(), options, cluster).await?;
        let response = cluster::review(client, &review::request(&plan, cluster)).await?;

        // A file of an old revision cannot be reused if it has to make room for others. Each round rules one out.
        let dropped = &response.dropped_files;
        if dropped
            .iter()
            .any(|id| cluster.unchanged_files.contains(id))
        {
            cluster.dropped_files.extend(response.dropped_files);
            continue;
        }

        review::apply(&mut plan, response, options.migrates, cluster)?;
        return Ok(plan);
    }
}

async fn draft_plan(
    client: &Client,
    mut stack: Stack,
    options: &Options,
    cluster: &mut Cluster,
) -> Result<Plan, CliError> {
    let renames = renames::label(&mut stack, cluster, options.prunes || options.migrates);
    let volume_remarks = anonymous_volumes::name(&mut stack, cluster)
        .map_err(|error| CliError::Failed(error.to_string()))?;

    let mut sources = binds::read_sources(&stack);
    for source in sources
        .values_mut()
        .filter(|source| !source.groups.is_empty())
    {
        // Files that 0.5 has sent keep their form until they change, so that an upgrade replaces no task.
        if unchanged_files::are_current(client, cluster, &source.ungrouped_parts(&stack.name))
            .await?
        {
            source.groups.clear();
        }
    }

    let paths = binds::host_paths(&stack, &sources, cluster);
    let mut specs = stack.services.iter().map(|service| &service.spec);
    if !paths.is_empty() || specs.any(|spec| volumes::external(spec).next().is_some()) {
        cluster.read_volumes(client).await?;
        cluster.read_paths(client, &paths).await?;
    }

    let mut binds = binds::translate(&mut stack, &sources, cluster)
        .map_err(|error| CliError::Failed(error.to_string()))?;
    let choices = cluster::choose_nodes(client, &binds.node_requests(&stack)).await?;
    binds
        .place(&mut stack, &choices, cluster)
        .map_err(|error| CliError::Failed(error.to_string()))?;
    binds.remarks.extend(volume_remarks);
    unchanged_files::find(client, &stack, cluster).await?;
    cluster.read_image_users(client, &stack).await;

    let merges = std::mem::take(&mut binds.merges);
    let mut plan = deployment::plan(stack, binds, &renames, options, cluster)?;

    let specs = Vec::from_iter(plan.services.iter().map(|step| &step.spec));
    let planned = (plan.stack.as_str(), specs.as_slice());
    for conflict in binds::conflicts::find(client, &merges, &sources, planned, cluster).await {
        plan.ask_without_copy(conflict);
    }
    Ok(plan)
}
