//! Makes a migration a step of the release: it is marked for the cluster, and runs before each new version that waits
//! for it.

use shoal_compose::{Condition, StackService};
use shoal_protocol::labels::table::MIGRATION;
use shoal_protocol::spec::schedule::Schedule;

use crate::cluster::Cluster;
use crate::diff::Change;
use crate::draft::{Action, Draft, ServiceStep};

/// Marks a service that another one waits for to complete.
pub(crate) fn label(service: &mut StackService) {
    let is_scheduled = matches!(Schedule::of(&service.spec), Ok(Some(_)));
    if service.is_one_shot && !is_scheduled {
        service
            .spec
            .labels
            .insert(MIGRATION.name.to_owned(), "true".to_owned());
    }
}

/// Runs the unchanged migrations again whose dependants get new tasks. The data may have changed since, as by a restore.
/// A migration that the running release has started is not repeated.
pub(crate) fn rerun(draft: &mut Draft, cluster: &Cluster) {
    // Services are listed after their dependencies, so one reverse pass finds a chain of migrations.
    for position in (0..draft.services.len()).rev() {
        let (earlier, later) = draft.services.split_at_mut(position + 1);
        let step = &mut earlier[position];
        if !step.is_one_shot
            || step.spec.mode.is_job()
            || has_new_tasks(step, cluster)
            || cluster
                .record
                .running
                .as_ref()
                .is_some_and(|running| running.migrations.contains(&step.spec.name))
        {
            continue;
        }

        let dependant = later
            .iter()
            .find(|other| waits_for(other, &step.spec.name) && has_new_tasks(other, cluster));
        if let Some(dependant) = dependant {
            let counter = &mut step.spec.task_template.force_update;
            *counter = counter.wrapping_add(1);
            step.action = Action::Update;
            step.changes.push(Change::Other(format!(
                "it runs again, as {} changes",
                dependant.spec.name
            )));
        }
    }
}

fn waits_for(step: &ServiceStep, name: &str) -> bool {
    let mut dependencies = step.after.iter();
    dependencies.any(|dependency| {
        dependency.service == name && dependency.condition == Condition::Completed
    })
}

/// Returns true if a step gives a service other tasks. Scaling does not, nor does the run of an unchanged job.
fn has_new_tasks(step: &ServiceStep, cluster: &Cluster) -> bool {
    let name = &step.spec.name;
    let is_same = cluster
        .spec(name)
        .is_some_and(|running| step.spec.as_shown().has_same_tasks(&running.as_shown()));
    step.action != Action::Keep && (!is_same || cluster.new_images.contains(name))
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use shoal_protocol::json::read_value;

    use crate::tests::fixture::Fixture;

    fn file(web: &str) -> String {
        format!(
            "services:
  schema: {{image: m}}
  seed: {{image: m, depends_on: {{schema: {{condition: service_completed_successfully}}}}}}
  web: {{{web}, depends_on: {{seed: {{condition: service_completed_successfully}}}}}}"
        )
    }

    #[test]
    fn migrations_run_again_only_before_a_new_version() {
        for (web, want) in [
            ("image: a", &[][..]),
            ("image: a, scale: 3", &["s_web"]),
            ("image: b", &["s_schema", "s_seed", "s_web"]),
        ] {
            let mut fixture = Fixture::new();
            fixture.deploy(&file("image: a"));

            let draft = fixture.plan(&file(web)).unwrap();
            assert_eq!(draft.written(), want, "{web}");
        }
    }

    #[test]
    fn a_migration_that_ran_in_an_earlier_revision_runs_again() {
        let with_signup = |value: &str| {
            let schema = format!("schema: {{environment: [SIGNUP={value}], ");
            file("image: a").replace("schema: {image", &format!("{schema}image"))
        };
        let mut fixture = Fixture::new();
        let task = json!({"Slot": 1, "DesiredState": "shutdown", "Status": {"State": "complete"}});
        let tasks = vec![read_value(task).unwrap()];
        fixture.cluster.tasks.insert("s_schema".to_owned(), tasks);
        fixture.release(&with_signup("off"), "");
        fixture.release(&with_signup("on"), "");

        let draft = fixture.plan(&with_signup("off")).unwrap();
        assert_eq!(draft.written(), ["s_schema"]);
    }

    #[test]
    fn a_successor_does_not_repeat_the_migrations_of_its_predecessor() {
        let mut fixture = Fixture::new();
        fixture.deploy(&file("image: a"));
        fixture.interrupt(&file("image: b"), 2);

        let draft = fixture.plan(&file("image: b")).unwrap();
        assert_eq!(draft.written(), ["s_web"]);
    }

    #[test]
    fn an_existing_migration_gets_its_label_with_its_next_run() {
        let mut fixture = Fixture::new();
        fixture.deploy(&file("image: a"));
        let seed = fixture.cluster.services.get_mut("s_seed").unwrap();
        seed.spec.labels.remove(super::MIGRATION.name).unwrap();

        assert_eq!(fixture.deploy(&file("image: a")), [""; 0]);
        fixture.deploy(&file("image: b"));
        assert!(fixture.cluster.spec("s_seed").unwrap().is_migration());
    }
}
