//! The command `shoal stack rm`.

use std::time::Duration;

use shoal_protocol::Kind;
use shoal_protocol::TaskState;
use shoal_protocol::docker_api::{File, Network, Service, Task};

use super::{belongs, of_stack, stack_name};
use crate::client::{Client, escape};
use crate::error::CliError;
use crate::filter::query;
use crate::output::print;

/// Time between two looks at the tasks that are left.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Flags of `stack rm`.
#[derive(Debug, clap::Args)]
pub(crate) struct RmArgs {
    /// Do not wait for stack removal
    #[arg(short, long, num_args = 0..=1, require_equals = true, default_value = "true", default_missing_value = "true")]
    detach: bool,
    /// Names of the stacks
    #[arg(required = true, value_name = "STACK", value_parser = stack_name)]
    stacks: Vec<String>,
}

/// Removes stacks. Volumes stay. Continues after a failure.
pub(crate) async fn run(client: &Client, args: RmArgs) -> Result<(), CliError> {
    let mut failures = Vec::new();
    for stack in &args.stacks {
        match remove(client, stack).await? {
            Some(true) if !args.detach => wait(client, stack).await?,
            Some(true) => {}
            Some(false) => failures.push(format!("failed to remove some resources from stack: {stack}")),
            None => eprintln!("Nothing found in stack: {stack}"),
        }
    }
    if failures.is_empty() { Ok(()) } else { Err(CliError::Failed(failures.join("\n"))) }
}

/// Removes the objects of a stack. Returns true if all are gone, and `None` if there were none.
async fn remove(client: &Client, stack: &str) -> Result<Option<bool>, CliError> {
    let filter = query(&[of_stack(stack)]);
    let services: Vec<Service> = client.get(&format!("/services?{filter}")).await?;
    let networks: Vec<Network> = client.get(&format!("/networks?{filter}")).await?;
    let services = services.into_iter().filter(|service| belongs(&service.spec.labels, stack));
    let mut gone: Vec<(&str, String, String)> =
        services.map(|service| ("service", service.spec.name, service.id)).collect();
    for kind in [Kind::Secret, Kind::Config] {
        let files: Vec<File> = client.get(&format!("/{}s?{filter}", kind.name())).await?;
        let files = files.into_iter().filter(|file| belongs(&file.spec.labels, stack));
        gone.extend(files.map(|file| (kind.name(), file.spec.name, file.id)));
    }
    let networks = networks.into_iter().filter(|network| belongs(&network.labels, stack));
    gone.extend(networks.map(|network| ("network", network.name, network.id)));
    if gone.is_empty() {
        return Ok(None);
    }
    // The kinds keep their order, since a network is only free once its services are gone.
    gone.sort_by_key(|(kind, name, _)| {
        (["service", "secret", "config", "network"].iter().position(|known| known == kind), name.clone())
    });
    remove_all(client, &gone).await.map(Some)
}

/// Removes objects by kind, name and identifier. Returns false if some are left.
pub(super) async fn remove_all(client: &Client, gone: &[(&str, String, String)]) -> Result<bool, CliError> {
    let mut all_gone = true;
    for (kind, name, id) in gone {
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

/// Waits until the tasks of a stack have ended, or the user interrupts.
async fn wait(client: &Client, stack: &str) -> Result<(), CliError> {
    let path = format!("/tasks?{}", query(&[of_stack(stack)]));
    loop {
        let tasks: Vec<Task> = client.get(&path).await?;
        if tasks.iter().all(|task| task.status.state > TaskState::Running) {
            return Ok(());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
