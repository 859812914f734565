//! `shoal volume promote`.

use std::time::{Duration, Instant};

use serde::Deserialize;
use serde_json::json;
use shoal_protocol::TaskState;
use shoal_protocol::docker_api::{KnownVolume, Promotion, Service, StandbyStatus, Task, age_text};
use shoal_protocol::spec::mount::COPY_SUFFIX;

use crate::client::{Client, escape};
use crate::error::CliError;
use crate::output::print;
use crate::progress::{self, Intent};
use crate::prompt::confirm;
use crate::table::printable;

/// Timeout for the managers to give up the tasks on the former node, and the polling interval.
const REPLAN_TIMEOUT: Duration = Duration::from_secs(30);
const REPLAN_POLL: Duration = Duration::from_millis(100);

/// Flags of `volume promote`.
#[derive(Debug, clap::Args)]
#[command(
    after_long_help = "The service continues without the data written after the copy was taken. Its other volumes are \
                       promoted too. When the former node returns, its task is stopped and its volume is kept as \
                       VOLUME.aside-1. Until then, a node that is only partitioned may keep writing, unless the \
                       service has --on-node-loss promote.\n\n\
                       To go back, promote VOLUME.aside-1. No promotion removes a volume."
)]
pub(crate) struct PromoteArgs {
    /// Exit immediately instead of waiting for the service to converge
    #[arg(short, long)]
    detach: bool,
    /// Only show which copy would be promoted, and its age
    #[arg(long)]
    dry_run: bool,
    /// Promote even if the volume's node is up, the copy is damaged, or another volume of the service has no copy and
    /// would start empty
    #[arg(long)]
    force: bool,
    /// Promote the copies of all volumes that this node had
    #[arg(long, value_name = "NODE", conflicts_with_all = ["node", "volume"])]
    from: Option<String>,
    /// Promote the volume that this node has, not a standby copy
    #[arg(long, value_name = "NODE")]
    node: Option<String>,
    /// Suppress progress output
    #[arg(short, long)]
    quiet: bool,
    /// Do not prompt for confirmation
    #[arg(short, long)]
    yes: bool,
    /// Volume name
    #[arg(required_unless_present = "from")]
    volume: Option<String>,
}

/// A promotion that the managers have planned, and the volume for which it was requested.
struct Planned {
    volume: String,
    promotion: Promotion,
}

/// Shows which copies or volumes would become the primary, promotes them, and waits until their services run there.
pub(crate) async fn run(client: &Client, args: PromoteArgs) -> Result<(), CliError> {
    let names = match &args.from {
        Some(node) => volumes_of(client, node).await?,
        None => Vec::from_iter(args.volume.clone()),
    };

    // A volume that cannot be promoted must not keep other applications down.
    let mut errors = Vec::new();
    let mut all: Vec<Planned> = Vec::new();
    for name in names {
        let is_planned = all
            .iter()
            .any(|planned| planned.promotion.volumes.contains(&name));
        if is_planned {
            continue;
        }
        match plan(client, &name, &args).await {
            Ok(planned) => all.push(planned),
            Err(error) => errors.push(error),
        }
    }

    if !args.dry_run && !all.is_empty() {
        let question = if all.len() == 1 {
            "Promote it?"
        } else {
            "Promote them?"
        };
        if !args.yes && !confirm(question)? {
            return Err(CliError::Failed(
                "volume promote has been cancelled".to_owned(),
            ));
        }
        errors.extend(promote_all(client, &all, &args).await);
    }

    let last = errors.pop();
    for error in errors {
        eprintln!("{}", printable(&error.to_string()));
    }
    last.map_or(Ok(()), Err)
}

/// Returns the volumes with a standby whose primary is this node, which may have been removed.
async fn volumes_of(client: &Client, node: &str) -> Result<Vec<String>, CliError> {
    #[derive(Deserialize)]
    struct Status {
        #[serde(default, rename = "Standbys")]
        standbys: Vec<StandbyStatus>,
    }

    let Status { mut standbys } = client.get("/shoal/status").await?;
    let mut known: Vec<KnownVolume> = client.get("/shoal/data").await?;
    known.retain(|volume| volume.hostname == node || volume.node_id == node);
    standbys.retain(|copy| {
        known
            .iter()
            .any(|volume| volume.name == copy.volume && volume.hostname == copy.primary)
    });

    if standbys.is_empty() {
        return Err(CliError::Failed(format!(
            "no volume of node {node} has a standby copy; 'shoal status' lists them"
        )));
    }
    Ok(standbys.into_iter().map(|copy| copy.volume).collect())
}

/// Requests a dry run of a volume's promotion, and prints the result.
async fn plan(client: &Client, name: &str, args: &PromoteArgs) -> Result<Planned, CliError> {
    let volume = name.trim_suffix(COPY_SUFFIX).to_owned();
    let node = args.node.as_deref().unwrap_or_default();
    let request = json!({"DryRun": true, "Force": args.force, "Node": node});
    let promotion: Promotion = client.post(&path(&volume), &request).await?;

    print(&printable(&describe(&promotion)))?;
    for warning in &promotion.warnings {
        eprintln!("WARNING: {}", printable(warning));
    }
    Ok(Planned { volume, promotion })
}

/// Promotes all volumes before it waits for any, as their services may depend on each other. Returns the failures.
async fn promote_all(client: &Client, all: &[Planned], args: &PromoteArgs) -> Vec<CliError> {
    let mut errors = Vec::new();
    let mut started = Vec::new();
    for planned in all {
        match promote(client, planned, args).await {
            Ok(_) if args.detach => {}
            Ok(former) => started.push((&planned.promotion, former)),
            Err(error) => errors.push(error),
        }
    }

    for (promotion, former) in started {
        if let Err(error) = wait_for_services(client, promotion, &former, args.quiet).await {
            errors.push(error);
        }
    }
    errors
}

/// Executes a plan. Returns the IDs of the tasks that it replaces: if the copy is on the same node as the volume, only
/// these distinguish the old tasks from the new ones.
async fn promote(
    client: &Client,
    planned: &Planned,
    args: &PromoteArgs,
) -> Result<Vec<String>, CliError> {
    let Planned { volume, promotion } = planned;
    let mut former = Vec::new();
    if promotion.chosen != promotion.volumes {
        for service in &promotion.services {
            let tasks = placed_tasks(client, service).await?;
            former.extend(tasks.into_iter().map(|task| task.id));
        }
    }

    let node = args.node.as_deref().unwrap_or_default();
    let request = json!({"Force": args.force, "Node": node, "ToID": promotion.to_id});
    let done: Promotion = client.post(&path(volume), &request).await?;
    for warning in done
        .warnings
        .iter()
        .filter(|warning| !promotion.warnings.contains(warning))
    {
        eprintln!("WARNING: {}", printable(warning));
    }
    Ok(former)
}

async fn wait_for_services(
    client: &Client,
    promotion: &Promotion,
    former: &[String],
    quiet: bool,
) -> Result<(), CliError> {
    for name in &promotion.services {
        let service: Service = client.get(&format!("/services/{}", escape(name))).await?;
        wait_for_replan(client, &service.id, |task| {
            task.node_id != promotion.to_id || former.contains(&task.id)
        })
        .await?;
        if !service.spec.mode.is_job() {
            let intent = Intent::of_volume_change(&service);
            progress::wait(client, &service.id, name, intent, quiet).await?;
        }
    }
    Ok(())
}

fn path(volume: &str) -> String {
    format!("/shoal/volumes/{}/promote", escape(volume))
}

/// Describes the data that a promotion would use, and the data that it would leave behind.
fn describe(planned: &Promotion) -> String {
    let Promotion { from, to, .. } = planned;
    let volumes = planned.volumes.join(", ");
    if !planned.last_cycle_from.is_empty() {
        return format!(
            "The writers of {volumes} on {from} stop, and the copy on {to} gets their last changes first.\n"
        );
    }
    if planned.chosen.is_empty() {
        let age = age_text(planned.age_seconds);
        let time = planned.copied_at.get(..19).unwrap_or_default();
        return format!(
            "The copy of {volumes} on {to} is {age} old ({} UTC). It lacks what {from} has written since.\n",
            time.replace('T', " ")
        );
    }

    let chosen = planned.chosen.join(", ");
    let former = match from.as_str() {
        "" => String::new(),
        from => format!(" The current data, on {from}, is kept but no longer used."),
    };
    format!("The files of {chosen} on {to} become the data of {volumes}.{former}\n")
}

/// Returns the tasks of a service that should run and have a node.
async fn placed_tasks(client: &Client, service: &str) -> Result<Vec<Task>, CliError> {
    let path = format!(
        "/tasks?filters={}",
        escape(&json!({"service": [service]}).to_string())
    );
    let mut tasks: Vec<Task> = client.get(&path).await?;
    tasks.retain(|task| task.desired_state <= TaskState::Running && !task.node_id.is_empty());
    Ok(tasks)
}

/// Waits until none of a service's former tasks should run any more. Until then, it may appear to have converged.
async fn wait_for_replan(
    client: &Client,
    service: &str,
    is_former: impl Fn(&Task) -> bool,
) -> Result<(), CliError> {
    let started = Instant::now();
    while placed_tasks(client, service).await?.iter().any(&is_former) {
        if started.elapsed() > REPLAN_TIMEOUT {
            return Err(CliError::Failed(
                "the copy is promoted, but no task has moved: see 'shoal status'".to_owned(),
            ));
        }
        tokio::time::sleep(REPLAN_POLL).await;
    }
    Ok(())
}
