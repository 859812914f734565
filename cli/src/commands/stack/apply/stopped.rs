//! Waits until the tasks of a service have stopped, before another one takes over their data or ports.

use std::time::{Duration, Instant};

use shoal_protocol::TaskState;
use shoal_protocol::docker_api::{Service, Task};
use shoal_protocol::spec::STOP_GRACE_NANOS_DEFAULT;

use crate::client::Client;
use crate::error::CliError;
use crate::filter::{Filter, query};
use crate::progress::POLL_INTERVAL;

/// Time that tasks get to stop beyond their grace period.
const STOP_MARGIN: Duration = Duration::from_secs(30);

/// Waits until no task of a service runs, but not beyond the user's `timeout`.
pub(super) async fn until_stopped(
    client: &Client,
    service: &Service,
    timeout: Option<Duration>,
) -> Result<(), CliError> {
    let grace = service
        .spec
        .task_template
        .container_spec
        .stop_grace_period
        .unwrap_or(STOP_GRACE_NANOS_DEFAULT);
    let path = format!("/tasks?{}", query(&[Filter::new("service", &service.id)]));

    let limit = (Duration::from_nanos(grace) + STOP_MARGIN).min(timeout.unwrap_or(Duration::MAX));
    let since = Instant::now();
    while client
        .get::<Vec<Task>>(&path)
        .await?
        .iter()
        .any(has_process)
    {
        if since.elapsed() > limit {
            let name = &service.spec.name;
            return Err(CliError::Failed(format!(
                "failed to stop {name} in time; see 'shoal service ps {name}'"
            )));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Returns true if a task has a process, or may still get one.
fn has_process(task: &Task) -> bool {
    let has_started = matches!(task.status.state, TaskState::Starting | TaskState::Running);
    has_started
        || (task.desired_state <= TaskState::Running && task.status.state < TaskState::Starting)
}
