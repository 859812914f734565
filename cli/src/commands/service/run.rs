//! The command `shoal service run`.

use shoal_protocol::docker_api::{ScheduleStatus, Service, Task};

use super::WaitArgs;
use crate::client::{Client, escape};
use crate::error::CliError;
use crate::filter::{Filter, query};
use crate::output::{print, warn};
use crate::progress::{POLL_INTERVAL, observer};
use crate::short_names::{self, Access};

/// Flags of `service run`.
#[derive(Debug, clap::Args)]
#[command(
    after_long_help = "Exit status: 0 if the run succeeded, 1 if it failed or another one is in progress."
)]
pub(crate) struct RunArgs {
    #[command(flatten)]
    wait: WaitArgs,
    /// Name or ID of a job that has a schedule
    service: String,
}

/// Starts a run of a scheduled job and waits for it to finish.
pub(crate) async fn run(client: &Client, args: RunArgs) -> Result<(), CliError> {
    let (name, started) =
        short_names::request(client, &args.service, Access::Change, async |name| {
            let path = format!("/shoal/services/{}/run", escape(name));
            client.post::<_, Service>(&path, &()).await
        })
        .await?;
    print(&format!("{name}\n"))?;
    if args.wait.detach {
        return Ok(());
    }

    let start_time = runs(&started)?.last_run.clone();
    wait_for_run(client, &started.id, &start_time, args.wait.quiet).await
}

/// Polls the run that began at `start_time` until it completes or fails, and prints changes of its state.
async fn wait_for_run(
    client: &Client,
    id: &str,
    start_time: &str,
    quiet: bool,
) -> Result<(), CliError> {
    let of_run = query(&[
        Filter::new("service", id),
        Filter::new("_up-to-date", "true"),
    ]);
    let mut shown = String::new();
    loop {
        let service: Service = client.get(&format!("/services/{}", escape(id))).await?;
        let tasks: Vec<Task> = client.get(&format!("/tasks?{of_run}")).await?;
        let runs = runs(&service)?;
        if runs.last_failure == start_time {
            return Err(failure(runs));
        }

        let is_complete = !runs.running || runs.last_run != start_time;
        let remark = tasks
            .iter()
            .map(observer::remark)
            .find(|remark| !remark.is_empty());
        let line = if is_complete {
            "job complete"
        } else {
            remark.as_deref().unwrap_or("job running")
        };
        if line != shown && !quiet {
            line.clone_into(&mut shown);
            warn(std::slice::from_ref(&shown));
        }

        if is_complete {
            return Ok(());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn failure(runs: &ScheduleStatus) -> CliError {
    let task = &runs.failed_task;
    let hint = if task.is_empty() {
        String::new()
    } else {
        format!("; see 'shoal service logs {task}'")
    };
    CliError::Failed(format!("job failed: {}{hint}", runs.error))
}

fn runs(service: &Service) -> Result<&ScheduleStatus, CliError> {
    service.schedule().ok_or_else(|| {
        CliError::Failed(format!("the schedule of {} was removed", service.spec.name))
    })
}
