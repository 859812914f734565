//! The command `shoal stack rm`.

use std::cell::Cell;

use shoal_protocol::Kind;
use shoal_protocol::TaskState;
use shoal_protocol::docker_api::{File, Network, Service, Task};

use super::lock::{self, Purpose};
use super::plan::Removal;
use super::{belongs, of_stack, releases, stack_name};
use crate::client::{Client, escape};
use crate::error::CliError;
use crate::filter::query;
use crate::output::print;
use crate::progress::POLL_INTERVAL;

mod volumes;

/// Flags of `stack rm`.
#[derive(Debug, clap::Args)]
pub(crate) struct RmArgs {
    /// Do not wait for stack removal
    #[arg(short, long, num_args = 0..=1, require_equals = true, default_value = "true", default_missing_value = "true")]
    detach: bool,
    /// Also delete the stack's volumes with their data, once its tasks have stopped
    #[arg(short, long)]
    volumes: bool,
    /// Do not prompt for confirmation
    #[arg(short, long, requires = "volumes")]
    yes: bool,
    /// Names of the stacks
    #[arg(required = true, value_name = "STACK", value_parser = stack_name)]
    stacks: Vec<String>,
}

/// Removes stacks. Continues after a failure.
pub(crate) async fn run(client: &Client, args: RmArgs) -> Result<(), CliError> {
    // All questions come first: a refusal then changes nothing, and a lock could not be renewed while a prompt waits.
    let mut removals = Vec::new();
    for stack in &args.stacks {
        let volumes = if args.volumes {
            volumes::choose(client, stack, args.yes).await?
        } else {
            Vec::new()
        };
        removals.push((stack, volumes));
    }

    let mut failures = Vec::new();
    for (stack, volumes) in removals {
        releases::wait_for_migration(client, stack, lock::WAIT_MAX).await?;
        let has_changes = Cell::default();
        let removal = lock::hold(
            client,
            stack,
            Purpose::Remove,
            lock::WAIT_MAX,
            &has_changes,
            async |_| remove_with_volumes(client, stack, &args, &volumes).await,
        );
        match removal.await? {
            Removed::All => {}
            Removed::Partly => failures.push(format!(
                "failed to remove some resources from stack: {stack}"
            )),
            Removed::NothingFound => eprintln!("Nothing found in stack: {stack}"),
        }
    }

    if failures.is_empty() {
        Ok(())
    } else {
        Err(CliError::Failed(failures.join("\n")))
    }
}

/// The result of removing the objects of a stack.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Removed {
    All,
    Partly,
    NothingFound,
}

async fn remove_with_volumes(
    client: &Client,
    stack: &str,
    args: &RmArgs,
    volumes: &[volumes::StackVolume],
) -> Result<Removed, CliError> {
    let removed = remove(client, stack).await?;
    if removed == Removed::All && (!args.detach || args.volumes) {
        wait(client, stack).await?;
    }

    if volumes.is_empty() {
        Ok(removed)
    } else if removed == Removed::Partly {
        eprintln!("The volumes of stack {stack} stay; 'shoal volume rm' deletes them");
        Ok(removed)
    } else if volumes::remove(client, volumes).await? {
        Ok(Removed::All)
    } else {
        Ok(Removed::Partly)
    }
}

async fn remove(client: &Client, stack: &str) -> Result<Removed, CliError> {
    let mut objects = list_objects(client, stack).await?;
    if objects.is_empty() {
        return Ok(Removed::NothingFound);
    }

    // The kinds keep their order, since a network can only be removed once its services are gone.
    for same_kind in objects.chunk_by_mut(|a, b| a.kind == b.kind) {
        same_kind.sort_by(|a, b| a.name.cmp(&b.name));
    }

    if remove_all(client, &objects).await? {
        Ok(Removed::All)
    } else {
        Ok(Removed::Partly)
    }
}

/// Returns the services, secrets, configs and networks of a stack, in this order.
async fn list_objects(client: &Client, stack: &str) -> Result<Vec<Removal>, CliError> {
    let filter = query(&[of_stack(stack)]);
    let services: Vec<Service> = client.get(&format!("/services?{filter}")).await?;
    let networks: Vec<Network> = client.get(&format!("/networks?{filter}")).await?;

    let services = services
        .into_iter()
        .filter(|service| belongs(&service.spec.labels, stack));
    let mut objects: Vec<Removal> = services
        .map(|service| Removal {
            kind: "service",
            name: service.spec.name,
            id: service.id,
        })
        .collect();

    for kind in [Kind::Secret, Kind::Config].map(Kind::name) {
        let files: Vec<File> = client.get(&format!("/{kind}s?{filter}")).await?;
        let files = files
            .into_iter()
            .filter(|file| belongs(&file.spec.labels, stack));
        objects.extend(files.map(|file| Removal {
            kind,
            name: file.spec.name,
            id: file.id,
        }));
    }

    let networks = networks
        .into_iter()
        .filter(|network| belongs(&network.labels, stack));
    objects.extend(networks.map(|network| Removal {
        kind: "network",
        name: network.name,
        id: network.id,
    }));
    Ok(objects)
}

/// Removes objects, and continues after a failure. Returns false if some are left.
pub(super) async fn remove_all(client: &Client, objects: &[Removal]) -> Result<bool, CliError> {
    let mut all_gone = true;
    for Removal { kind, name, id } in objects {
        print(&format!("Removing {kind} {name}\n"))?;
        match client.delete(&format!("/{kind}s/{}", escape(id))).await {
            Ok(()) => {}
            Err(error @ CliError::Unreachable { .. }) => return Err(error),
            Err(error) => {
                eprintln!("Failed to remove {kind} {name}: {error}");
                all_gone = false;
            }
        }
    }
    Ok(all_gone)
}

/// Waits until the tasks of a stack have terminated, or the user interrupts.
async fn wait(client: &Client, stack: &str) -> Result<(), CliError> {
    let path = format!("/tasks?{}", query(&[of_stack(stack)]));
    loop {
        let tasks: Vec<Task> = client.get(&path).await?;
        if tasks
            .iter()
            .all(|task| task.status.state > TaskState::Running)
        {
            return Ok(());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
