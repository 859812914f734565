//! The command `shoal service rebalance`.

use shoal_protocol::docker_api::{PlannedMove, RebalanceStatus, Service};
use shoal_protocol::spec::ModeKind;
use shoal_protocol::text::natural_sort::sort_by_name;

use super::WaitArgs;
use crate::client::{Client, escape};
use crate::error::CliError;
use crate::output::{print, warn};
use crate::progress::POLL_INTERVAL;
use crate::short_names::{self, Access};
use crate::table::printable;

/// Flags of `service rebalance`.
#[derive(Debug, clap::Args)]
#[command(
    after_long_help = "A task moves if an eligible node has at least two fewer tasks of the service, or one fewer \
                       and two fewer of all services. One task is replaced at a time, in the service's update order; \
                       the first failure ends the command. Stateful tasks never move.\n\n\
                       With the label shoal.rebalance=auto, a service is rebalanced automatically once a node has \
                       been healthy for five minutes."
)]
pub(crate) struct RebalanceArgs {
    /// Show which tasks would move, and move none
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    wait: WaitArgs,
    /// Service names or IDs [default: all replicated ones]
    #[arg(value_name = "SERVICE")]
    services: Vec<String>,
}

/// Rebalances the tasks of services, one service after the other.
pub(crate) async fn run(client: &Client, args: RebalanceArgs) -> Result<(), CliError> {
    let names = if args.services.is_empty() {
        replicated(client).await?
    } else {
        args.services.clone()
    };
    if names.is_empty() {
        eprintln!("no service has replicas");
    }

    let access = if args.dry_run {
        Access::Use
    } else {
        Access::Change
    };
    for name in &names {
        let (name, status) = short_names::request(client, name, access, async |name| {
            client.get::<RebalanceStatus>(&path_of(name)).await
        })
        .await?;

        if !status.refusal.is_empty() {
            let text = format!("{name} is not rebalanced: {}", status.refusal);
            // A refusal is an error only for a service that the user has named.
            if !args.services.is_empty() {
                return Err(CliError::Failed(text));
            }
            warn(&[text]);
        } else if args.dry_run {
            print_plan(&name, &status)?;
        } else {
            let path = path_of(&name);
            let started = client.post(&path, &()).await?;
            follow(client, &path, &name, started, args.wait).await?;
        }
    }
    Ok(())
}

fn print_plan(name: &str, status: &RebalanceStatus) -> Result<(), CliError> {
    if status.active {
        return print(&format!("{name} is being rebalanced\n"));
    }
    if status.moves.is_empty() {
        return print(&summary(name, 0));
    }

    for planned in &status.moves {
        print(&format!("{}\n", describe(planned, "would move")))?;
    }
    Ok(())
}

fn path_of(service: &str) -> String {
    format!("/shoal/services/{}/rebalance", escape(service))
}

async fn replicated(client: &Client) -> Result<Vec<String>, CliError> {
    let mut services: Vec<Service> = client.get("/services").await?;
    services.retain(|service| {
        matches!(
            service.spec.mode.kind(),
            ModeKind::Replicated { replicas: 1.. }
        )
    });

    sort_by_name(&mut services, |service| &service.spec.name);
    Ok(services
        .into_iter()
        .map(|service| service.spec.name)
        .collect())
}

/// Shows the moves of a rebalancing until it finishes. The rebalancing continues if this command is interrupted.
async fn follow(
    client: &Client,
    path: &str,
    name: &str,
    mut status: RebalanceStatus,
    wait: WaitArgs,
) -> Result<(), CliError> {
    if wait.detach {
        return print(&format!("{name}\n"));
    }

    let mut shown = None;
    while status.active {
        if let Some(current) = status.moves.pop()
            && !wait.quiet
            && shown.as_ref() != Some(&current)
        {
            eprintln!("{}", describe(&current, "moves"));
            shown = Some(current);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
        status = client.get(path).await?;
    }

    match status.moved {
        Some(moved) if status.error.is_empty() => print(&summary(name, moved)),
        Some(_) => Err(CliError::Failed(format!(
            "the rebalancing of {name} has stopped: {}",
            status.error
        ))),
        None => Err(CliError::Failed(format!(
            "the rebalancing of {name} has stopped, as the service was changed"
        ))),
    }
}

fn describe(PlannedMove { task, from, to }: &PlannedMove, verb: &str) -> String {
    printable(&format!("{task} {verb} from {from} to {to}"))
}

fn summary(name: &str, moved: u64) -> String {
    match moved {
        0 => format!("{name}: nothing to move\n"),
        1 => format!("{name}: 1 task moved\n"),
        _ => format!("{name}: {moved} tasks moved\n"),
    }
}
