//! `shoal volume promote`.

use std::time::{Duration, Instant};

use serde_json::json;
use shoal_protocol::TaskState;
use shoal_protocol::docker_api::{Promotion, Service, Task, age_text};
use shoal_protocol::spec::mount::COPY_SUFFIX;

use crate::client::{Client, escape};
use crate::error::CliError;
use crate::output::print;
use crate::progress::{self, Intent};
use crate::prompt::confirm;
use crate::table::printable;

/// Time in which the managers have to give up the tasks on the former node, and the interval at which that is checked.
const REPLAN_TIMEOUT: Duration = Duration::from_secs(30);
const REPLAN_POLL: Duration = Duration::from_millis(100);

/// Flags of `volume promote`.
#[derive(Debug, clap::Args)]
#[command(
    after_long_help = "The service goes on without what was written after the copy was taken. Its other volumes \
                             are promoted too. When the former node returns, its task is stopped and its volume is \
                             kept as VOLUME.aside-1. Until then a node that is only cut off may go on writing.\n\n\
                             To go back, promote VOLUME.aside-1. No promotion removes a volume."
)]
pub(crate) struct PromoteArgs {
    /// Exit immediately instead of waiting for the service to converge
    #[arg(short, long)]
    detach: bool,
    /// Only show which copy would be promoted, and its age
    #[arg(long)]
    dry_run: bool,
    /// Go back to the copy although the volume's node is up
    #[arg(long)]
    force: bool,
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
    volume: String,
}

/// Shows which copy or volume would become the data, promotes it, and waits until its services run there.
pub(crate) async fn run(client: &Client, args: PromoteArgs) -> Result<(), CliError> {
    let name = args
        .volume
        .strip_suffix(COPY_SUFFIX)
        .unwrap_or(&args.volume);
    let path = format!("/shoal/volumes/{}/promote", escape(name));
    let node = args.node.unwrap_or_default();
    let planned: Promotion = client
        .post(
            &path,
            &json!({"DryRun": true, "Force": args.force, "Node": node}),
        )
        .await?;
    print(&printable(&describe(&planned)))?;
    if args.dry_run {
        return Ok(());
    }
    if !args.yes && !confirm("Promote it?")? {
        return Err(CliError::Failed(
            "volume promote has been cancelled".to_owned(),
        ));
    }
    // If the copy is beside the volume, only their identifiers tell the former tasks from the new ones.
    let mut former = Vec::new();
    let replaces_files = planned.chosen != planned.volumes;
    for name in planned
        .services
        .iter()
        .filter(|_| !args.detach && replaces_files)
    {
        former.extend(
            placed_tasks(client, name)
                .await?
                .into_iter()
                .map(|task| task.id),
        );
    }
    let promoted: Promotion = client
        .post(
            &path,
            &json!({"Force": args.force, "Node": node, "ToID": planned.to_id}),
        )
        .await?;
    for name in promoted.services.iter().filter(|_| !args.detach) {
        let service: Service = client.get(&format!("/services/{}", escape(name))).await?;
        wait_for_replan(client, &service.id, |task| {
            task.node_id != promoted.to_id || former.contains(&task.id)
        })
        .await?;
        if !service.spec.mode.is_job() {
            progress::wait(client, &service.id, name, Intent::Update, args.quiet).await?;
        }
    }
    Ok(())
}

/// Says what a promotion would go on with, and what it would leave.
fn describe(planned: &Promotion) -> String {
    let Promotion { from, to, .. } = planned;
    let volumes = planned.volumes.join(", ");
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
        from => format!(" The present data, on {from}, are kept but no longer used."),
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

/// Waits until a service wants none of its former tasks. Before that, it may look as if it had converged.
async fn wait_for_replan(
    client: &Client,
    service: &str,
    is_former: impl Fn(&Task) -> bool,
) -> Result<(), CliError> {
    let began = Instant::now();
    while placed_tasks(client, service).await?.iter().any(&is_former) {
        if began.elapsed() > REPLAN_TIMEOUT {
            return Err(CliError::Failed(
                "the copy is promoted, but no task has moved: see 'shoal status'".to_owned(),
            ));
        }
        tokio::time::sleep(REPLAN_POLL).await;
    }
    Ok(())
}
