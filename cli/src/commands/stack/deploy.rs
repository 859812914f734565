//! The command `shoal stack deploy`.

use crate::compose;
use shoal_protocol::stack::Request;

use super::stages::plan::{DeployFlags, Planner, ResolveImage};
use super::stages::project::{self, BuildMode, FileArgs, Project, stack_name};
use super::stages::signals::Signals;
use super::stages::submit::{ReleaseArgs, Submitter};
use super::stages::watch;
use crate::client::Client;
use crate::error::CliError;

/// Flags of `stack deploy`.
#[derive(Debug, clap::Args)]
pub(crate) struct DeployArgs {
    #[command(flatten)]
    files: FileArgs,
    #[command(flatten)]
    release: ReleaseArgs,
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
            // If the named files give no name, a `stack rollback` in this directory would mean its default project.
            let name = args.stack.clone().or_else(|| args.files.project_name());
            if let Some(name) = name.or_else(|| compose::project_name(&[]).ok().flatten()) {
                Submitter::note_failure(client, &name, &args.release, &mut Signals::listen()?)
                    .await;
            }
            return Err(error);
        }
    };
    if args.stack.is_some() {
        project::refuse_copy(client, &args.files, &stack).await?;
    }

    let named = stack.services.iter().filter(|service| {
        args.service.contains(&service.key) || args.service.contains(&service.spec.name)
    });
    let request = Request {
        services: named.map(|service| service.spec.name.clone()).collect(),
        commit: project::commit(&stack.directory).await,
        ..Request::default()
    };
    let mut signals = Signals::listen()?;
    let mut submitter =
        Submitter::begin(client, &stack.name, request, &args.release, &mut signals).await?;

    let (project, images) = submitter
        .prepare(Project::build(
            client,
            stack,
            &args.service,
            args.build_mode(),
        ))
        .await?;
    let mut planner = Planner::new(client, args.flags(), project);
    match submitter
        .submit(images, async || planner.plan().await)
        .await?
    {
        Some(submitted) => watch::own(client, &submitted, &args.release, &mut signals).await,
        None => Ok(()),
    }
}

impl DeployArgs {
    fn build_mode(&self) -> BuildMode {
        match (self.build, self.no_build) {
            (true, _) => BuildMode::Always,
            (_, true) => BuildMode::Never,
            _ => BuildMode::IfPresent,
        }
    }

    fn flags(&self) -> DeployFlags<'_> {
        DeployFlags {
            services: &self.service,
            prunes: self.prune,
            migrate_data: self.migrate_data,
            resolve_image: self.resolve_image,
            with_registry_auth: self.release.with_registry_auth,
            skips_checks: self.release.skip_checks,
            is_dry_run: self.release.dry_run,
            timeout: self.release.limit(),
        }
    }
}
