//! Waits for migrations that an earlier deployment has left running, for example after Ctrl-C or a crash of its client.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use shoal_compose::Stack;
use shoal_protocol::TaskState;
use shoal_protocol::docker_api::{Service, Task};

use super::cluster::Cluster;
use super::lock::Lock;
use super::releases;
use super::rollback_record::Record;
use crate::client::Client;
use crate::error::CliError;
use crate::filter::{Filter, query};
use crate::progress::POLL_INTERVAL;

/// Returns the running migrations that a deployment must not disturb: the services that others wait for to complete,
/// in its file or in that of the last deployment.
pub(super) fn before_deployment<'a>(stack: &Stack, cluster: &'a Cluster) -> Vec<&'a Service> {
    let record = Record::last(cluster, &stack.name).unwrap_or_default();
    cluster
        .services_of(&stack.name)
        .filter(|service| is_running_to_completion(service, cluster))
        .filter(|service| is_migration(service, stack, &record))
        .collect()
}

/// Returns true if other services wait for this one to complete. The file decides; for a service that has left the
/// file, the rollback record does.
fn is_migration(service: &Service, stack: &Stack, record: &Record) -> bool {
    let name = &service.spec.name;
    if let Some(new) = stack.services.iter().find(|new| new.spec.name == *name) {
        return new.is_one_shot;
    }

    let mut recorded = record.services.iter();
    !service.spec.mode.is_job() && recorded.any(|old| old.name == *name && old.runs_once)
}

/// Returns the running migrations that a rollback would remove. It leaves the others alone anyway.
pub(super) fn before_rollback<'a>(record: &Record, cluster: &'a Cluster) -> Vec<&'a Service> {
    let created = record.services.iter().filter(|old| old.spec.is_none());
    created
        .filter(|old| old.runs_once)
        .filter_map(|old| cluster.services.get(&old.name))
        .filter(|service| !service.spec.mode.is_job() && is_running_to_completion(service, cluster))
        .collect()
}

/// Returns true if a service runs only once, and has an active task.
fn is_running_to_completion(service: &Service, cluster: &Cluster) -> bool {
    let is_job = service.spec.mode.is_job() && service.schedule().is_none();
    let tasks = cluster.tasks.get(&service.id).into_iter().flatten();
    (is_job || service.spec.stays_complete()) && !active_ids(tasks).is_empty()
}

fn active_ids<'a>(tasks: impl IntoIterator<Item = &'a Task>) -> BTreeSet<&'a str> {
    let active = tasks.into_iter().filter(|task| is_active(task));
    active.map(|task| &*task.id).collect()
}

/// Returns true if a task's process is running, or may start at any moment.
fn is_active(task: &Task) -> bool {
    matches!(task.desired_state, TaskState::Running | TaskState::Complete)
        && (TaskState::Assigned..=TaskState::Running).contains(&task.status.state)
}

/// Waits for the tasks of these migrations that are active in `cluster`. Later tasks are ignored, as otherwise a
/// migration that keeps failing could never be replaced.
pub(super) async fn wait(
    client: &Client,
    lock: &Lock<'_>,
    migrations: &[&Service],
    cluster: &Cluster,
    limit: Duration,
) -> Result<(), CliError> {
    // The release that has started them would otherwise pause for as long, and continue if this command gave up.
    if releases::announce_supersession(&cluster.releases) {
        lock.begin_writing().await?;
        lock.begin_planning().await?;
    }
    lock.while_waiting(&[], wait_for_tasks(client, migrations, cluster, limit))
        .await?
}

async fn wait_for_tasks(
    client: &Client,
    migrations: &[&Service],
    cluster: &Cluster,
    limit: Duration,
) -> Result<(), CliError> {
    let since = Instant::now();
    for service in migrations {
        let name = &service.spec.name;
        let remedy = format!("run 'shoal service rm {name}' to stop it");
        eprintln!("Waiting for {name}, which an earlier deployment has started; {remedy}");

        let awaited = active_ids(cluster.tasks.get(&service.id).into_iter().flatten());
        while !active_ids(&tasks_of(client, service).await?).is_disjoint(&awaited) {
            if since.elapsed() >= limit {
                return Err(CliError::Failed(format!(
                    "nothing was changed, as {name} still runs after {} s; use --timeout to wait longer, or {remedy}",
                    limit.as_secs()
                )));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
    Ok(())
}

async fn tasks_of(client: &Client, service: &Service) -> Result<Vec<Task>, CliError> {
    let path = format!("/tasks?{}", query(&[Filter::new("service", &service.id)]));
    match client.get(&path).await {
        Err(error) if error.is_not_found() => Ok(Vec::new()),
        tasks => tasks,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use shoal_protocol::json::read_value;

    use super::*;
    use crate::commands::stack::testing::Fixture;

    fn file(migration: &str) -> String {
        let after = format!("{{{migration}: {{condition: service_completed_successfully}}}}");
        format!("services: {{{migration}: {{image: i}}, web: {{image: i, depends_on: {after}}}}}")
    }

    #[test]
    fn only_a_migration_that_is_under_way_is_waited_for() {
        for (name, state, next, want) in [
            ("it runs", "running", "migrate", "s_migrate"),
            ("it is about to", "preparing", "migrate", "s_migrate"),
            ("it is renamed", "running", "other", "s_migrate"),
            ("it has ended", "complete", "migrate", ""),
            ("it has no node", "pending", "migrate", ""),
        ] {
            let mut fixture = Fixture::new();
            fixture.deploy("services: {web: {image: i}}");
            fixture.deploy(&file("migrate"));
            for service in ["s_migrate", "s_web"] {
                let task = json!([{"DesiredState": "running", "Status": {"State": state}}]);
                let tasks = read_value(task).unwrap();
                fixture.cluster.tasks.insert(service.to_owned(), tasks);
            }
            let names = |services: Vec<&Service>| {
                String::from_iter(services.iter().map(|service| &*service.spec.name))
            };
            let stack = fixture.load(&file(next));
            let cluster = &fixture.cluster;
            assert_eq!(names(before_deployment(&stack, cluster)), want, "{name}");
            let record = Record::last(cluster, "s").unwrap();
            assert_eq!(names(before_rollback(&record, cluster)), want, "{name}");
        }
    }
}
