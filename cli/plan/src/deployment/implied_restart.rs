//! Leaves it to the tasks to show whether a service without `restart:` keeps running or is a one-off step.
//!
//! The choice is a label of the service, so that a change of it replaces no task.

use std::time::Duration;

use shoal_compose::StackService;
use shoal_protocol::docker_api::Task;
use shoal_protocol::labels::table::IMPLIED_RESTART;
use shoal_protocol::spec::{ONE_OFF_STEP_MAX, RestartCondition, RestartPolicy};
use shoal_protocol::{Level, TaskState, WallTime};

use crate::cluster::Cluster;
use crate::deployment::guard::has_routes;
use crate::error::{PlanError, ServiceError};

/// Sets the label. A service with a route or a published port needs none, as it has to keep running.
pub(crate) fn apply(service: &mut StackService, cluster: &Cluster) -> Result<(), PlanError> {
    if !service.has_implied_restart {
        return Ok(());
    }

    let spec = &mut service.spec;
    let is_server = has_routes(spec) || !spec.endpoint_spec.ports.is_empty();
    let is_supported = cluster.level >= Level::IMPLIED_RESTARTS;
    let on_failure = RestartPolicy {
        condition: RestartCondition::OnFailure,
        ..RestartPolicy::default()
    };

    // The label gives both policies the same meaning, so a running service keeps its own, and with it its tasks.
    let running = cluster.spec(&spec.name);
    let is_on_failure = match running.map(|running| &running.task_template.restart_policy) {
        Some(policy) if policy.is_absent() => false,
        Some(policy) if **policy == on_failure => true,
        // Managers that do not know the label must not repeat a one-off step.
        Some(_) | None => !is_supported && !is_server,
    };
    if is_on_failure {
        spec.task_template.restart_policy = on_failure.into();
    }

    if is_supported && (is_on_failure || !is_server) {
        check_final_exits(&spec.name, cluster)?;
        spec.labels
            .insert(IMPLIED_RESTART.name.to_owned(), "true".to_owned());
    }
    Ok(())
}

/// Fails if a service that is about to get the label has completed after a long run. The label would repeat such a run.
fn check_final_exits(name: &str, cluster: &Cluster) -> Result<(), PlanError> {
    let running = cluster.services.get(name);
    let Some(running) = running.filter(|running| !running.spec.has_implied_restart()) else {
        return Ok(());
    };

    let completed = cluster
        .final_tasks(running)
        .filter(|task| task.status.state == TaskState::Complete);
    match completed.filter_map(lifetime).max() {
        Some(longest) if longest >= ONE_OFF_STEP_MAX => {
            let seconds = longest.as_secs();
            Err(PlanError::service(
                name,
                ServiceError::UnclearExit { seconds },
            ))
        }
        Some(_) | None => Ok(()),
    }
}

/// Returns the time from the creation of a task to its last report.
fn lifetime(task: &Task) -> Option<Duration> {
    let created = WallTime::parse(&task.created_at)?;
    Some(WallTime::parse(&task.status.timestamp)?.since(created))
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use shoal_protocol::json::read_value;

    use super::*;
    use crate::tests::fixture::Fixture;

    fn file(keys: &str) -> String {
        format!("services: {{a: {{image: i, {keys}}}}}")
    }

    #[test]
    fn only_a_port_a_route_or_a_policy_says_whether_a_service_keeps_running() {
        for (keys, want) in [
            ("", true),
            ("command: x", true),
            ("command: x, deploy: {labels: [a=b]}", true),
            ("expose: [80], healthcheck: {test: x}", true),
            ("ports: ['80:80']", false),
            ("labels: {shoal.http.80: a.test}", false),
            ("restart: on-failure", false),
            ("deploy: {restart_policy: {delay: 1s}}", false),
            ("deploy: {mode: replicated-job}", false),
        ] {
            let draft = Fixture::new().plan(&file(keys)).unwrap();
            assert_eq!(draft.services[0].spec.has_implied_restart(), want, "{keys}");
        }
    }

    #[test]
    fn neither_a_label_nor_the_upgrade_replaces_tasks() {
        for level in [Level::OLDEST, Level::CURRENT] {
            for keys in ["", "deploy: {labels: [a=b]}"] {
                let mut fixture = Fixture::new();
                fixture.cluster.level = level;
                fixture.deploy(&file("command: x"));
                let before = fixture.cluster.spec("s_a").unwrap().clone();
                assert!(before.may_complete(), "{level}");

                fixture.cluster.level = Level::CURRENT;
                fixture.deploy(&file(&format!("command: x, {keys}")));
                let after = fixture.cluster.spec("s_a").unwrap();
                assert!(after.has_implied_restart(), "{level}: {keys}");
                assert!(after.has_same_tasks(&before), "{level}: {keys}");
            }
        }
    }

    #[test]
    fn a_service_that_has_completed_after_a_long_run_has_to_say_what_it_is() {
        for (deployed, state, end, keys, is_refused) in [
            ("restart: on-failure", "complete", "00:45", "", true),
            ("restart: on-failure", "complete", "00:05", "", false),
            ("restart: on-failure", "failed", "00:45", "", false),
            (
                "restart: on-failure",
                "complete",
                "00:45",
                "restart: on-failure",
                false,
            ),
            (
                "restart: on-failure",
                "complete",
                "00:45",
                "restart: always",
                false,
            ),
            // The cluster has judged this task, whose lifetime includes the pull of its image.
            ("", "complete", "00:45", "", false),
        ] {
            let mut fixture = Fixture::new();
            fixture.deploy(&file(deployed));
            let task = json!({
                "CreatedAt": "2027-01-01T00:00:00Z",
                "DesiredState": "shutdown",
                "Status": {"State": state, "Timestamp": format!("2027-01-01T00:{end}Z")},
            });
            let tasks = vec![read_value(task).unwrap()];
            fixture.cluster.tasks.insert("s_a".to_owned(), tasks);

            let refusal = fixture.plan(&file(keys)).err().unwrap_or_default();
            assert_eq!(
                refusal.contains("after 45 s"),
                is_refused,
                "{deployed}, {state}, {end}, {keys}: {refusal}"
            );
        }
    }

    #[test]
    fn a_service_that_always_restarts_is_not_updated_for_the_label_alone() {
        let mut fixture = Fixture::new();
        fixture.deploy(&file(""));
        let running = fixture.cluster.services.get_mut("s_a").unwrap();
        running.spec.labels.remove(IMPLIED_RESTART.name);

        assert_eq!(fixture.deploy(&file("")), [""; 0]);
    }
}
