//! The commands `shoal service …`.

mod create;
mod inspect;
pub(super) mod logs;
pub(crate) mod ls;
mod mv;
mod ps;
mod rebalance;
mod rm;
mod run;
mod scale;
pub(super) mod update;

use clap::Subcommand;

use shoal_protocol::docker_api::{PlanRequest, PlanReview, PlannedService};
use shoal_protocol::spec::ServiceSpec;
use shoal_protocol::spec::image_volumes::IMAGE_VOLUMES;
use shoal_protocol::spec::volume_sharing::{PER_REPLICA, SHARED, VOLUMES};

use crate::client::Client;
use crate::commands::volume;
use crate::error::CliError;

/// The subcommands of `shoal service`.
#[derive(Debug, Subcommand)]
pub(crate) enum ServiceCommand {
    /// Create a new service
    Create(Box<create::CreateArgs>),
    /// List services
    #[command(visible_alias = "list")]
    Ls(ls::LsArgs),
    /// List the tasks of one or more services
    Ps(ps::PsArgs),
    /// Display detailed information on one or more services
    Inspect(inspect::InspectArgs),
    /// Update a service
    Update(Box<update::UpdateArgs>),
    /// Revert changes to a service's configuration
    Rollback(update::SingleServiceArgs),
    /// Scale one or multiple replicated services
    Scale(scale::ScaleArgs),
    /// Move the tasks of a service and their volumes to a node
    Move(mv::MoveArgs),
    /// Spread the tasks of services evenly over the nodes again
    Rebalance(rebalance::RebalanceArgs),
    /// Run a scheduled job now
    Run(run::RunArgs),
    /// Remove one or more services
    #[command(visible_alias = "remove")]
    Rm(rm::RmArgs),
    /// Fetch the logs of a service or task
    Logs(logs::LogsArgs),
}

impl ServiceCommand {
    /// Executes the command.
    pub(crate) async fn run(self, client: &Client) -> Result<(), CliError> {
        match self {
            Self::Create(args) => create::run(client, *args).await,
            Self::Ls(args) => ls::run(client, args).await,
            Self::Ps(args) => ps::run(client, args).await,
            Self::Inspect(args) => inspect::run(client, args).await,
            Self::Update(args) => update::run(client, *args).await,
            Self::Rollback(args) => update::run_rollback(client, args).await,
            Self::Scale(args) => scale::run(client, args).await,
            Self::Move(args) => mv::run(client, args).await,
            Self::Rebalance(args) => rebalance::run(client, args).await,
            Self::Run(args) => run::run(client, args).await,
            Self::Rm(args) => rm::run(client, args).await,
            Self::Logs(args) => logs::run(client, args).await,
        }
    }
}

/// Flags of the commands that wait until a service has converged.
#[derive(Debug, Clone, Copy, clap::Args)]
struct WaitArgs {
    /// Exit immediately instead of waiting for the service to converge
    #[arg(short, long, num_args = 0..=1, require_equals = true, default_value = "false",
        default_missing_value = "true")]
    detach: bool,
    /// Suppress progress output
    #[arg(short, long)]
    quiet: bool,
}

/// Refuses a change that adds replicas to a service with storage, until a label says whether they share it. `old` is
/// the spec before the change.
async fn check_replicas(
    client: &Client,
    spec: &ServiceSpec,
    old: Option<&ServiceSpec>,
) -> Result<(), CliError> {
    // A further replica may start on an empty volume, even if all others are on one node.
    let is_growing = old.is_none_or(|old| old.tasks_at_once() < spec.tasks_at_once());
    let known = old
        .filter(|_| !is_growing)
        .map(ServiceSpec::split_volumes)
        .unwrap_or_default();
    if let Some(volume) = spec.split_volumes().difference(&known).next() {
        return Err(CliError::Failed(format!(
            "replicas on different nodes would each get a separate volume {volume}, and those on one node would write \
             to it at once; set the label {VOLUMES}={SHARED} to let all share it on one node, or \
             {VOLUMES}={PER_REPLICA} to let each node have its own"
        )));
    }

    // Only the cluster knows the data in host directories and in the volumes of images.
    let gets_replicas = old.is_some() && is_growing && spec.tasks_at_once() > Some(1);
    let may_have_data =
        spec.data_mounts().next().is_some() || spec.labels.contains_key(IMAGE_VOLUMES);
    if !gets_replicas || !may_have_data {
        return Ok(());
    }
    let request = PlanRequest {
        writes: vec![PlannedService {
            name: spec.name.clone(),
            spec: Some(spec.clone()),
            ..PlannedService::default()
        }],
        ..PlanRequest::default()
    };
    let review: PlanReview = client.post("/shoal/plan", &request).await?;
    if review.added_writers.is_empty() {
        return Ok(());
    }
    Err(CliError::Failed(review.added_writers.join("\n")))
}
