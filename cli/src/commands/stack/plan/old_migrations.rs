//! Keeps an old migration from running on a schema that a newer one has changed, as it would after a rollback.
//!
//! A migration is older than another if it appears earlier in the stack's revisions.

use std::collections::BTreeSet;

use shoal_protocol::docker_api::Service;
use shoal_protocol::spec::ServiceSpec;
use shoal_protocol::{Kind, TaskState};

use super::{Action, Plan, ServiceStep, versions};
use crate::commands::stack::cluster::Cluster;
use crate::commands::stack::revisions;

/// The parts of a spec that determine which schema a migration produces.
#[derive(Debug, PartialEq, Eq)]
struct Program<'a> {
    image: &'a str,
    command: &'a [String],
    args: &'a [String],
    /// The names of its configs and sent files.
    files: Vec<&'a str>,
}

impl<'a> Program<'a> {
    fn of(spec: &'a ServiceSpec, sent: &BTreeSet<&str>) -> Self {
        let container = &spec.task_template.container_spec;
        let files = container
            .files()
            .filter(|file| file.kind == Kind::Config || sent.contains(file.name));
        Self {
            image: &container.image,
            command: &container.command,
            args: &container.args,
            files: files.map(|file| file.name).collect(),
        }
    }
}

/// Leaves a completed migration unchanged if the step's migration is older. Reports whether it did.
pub(super) fn hold_back(
    step: &mut ServiceStep,
    running: &Service,
    cluster: &Cluster,
    plan: &mut Plan,
) -> bool {
    let name = &running.spec.name;
    let has_completed = cluster.final_states(running).contains(&TaskState::Complete);
    // A tag that resolves to a new image is a new migration, even if its spec equals an earlier one.
    if !step.is_one_shot || !has_completed || cluster.new_images.contains(name) {
        return false;
    }

    let revisions = revisions::all(cluster, &plan.stack);
    let mut earlier = Vec::new();
    for (number, record) in &revisions {
        if let Some(spec) = record.specs().find(|spec| spec.name == *name) {
            earlier.push((*number, spec));
        }
    }

    let sent = versions::sent_names(cluster, &plan.new_files);
    let Some(revision) = older_revision(&step.spec, &running.spec, &earlier, &sent) else {
        return false;
    };

    plan.warnings.push(format!(
        "{name} is not run, as it is the migration of revision {revision} and a newer one has run since; to run it \
         anyway, deploy with --run-old-migrations"
    ));
    step.spec.clone_from(&running.spec);
    step.action = Action::Keep;
    step.is_outdated = true;
    step.changes.clear();
    true
}

/// Returns the first revision with the `planned` migration if that is older than the `running` one, that is, if it
/// appears first in `earlier`. Variables are only compared if the two have the same image and files, as nothing else
/// then tells the project's versions apart.
fn older_revision(
    planned: &ServiceSpec,
    running: &ServiceSpec,
    earlier: &[(u64, &ServiceSpec)],
    sent: &BTreeSet<&str>,
) -> Option<u64> {
    let [new, current] = [planned, running].map(|spec| Program::of(spec, sent));
    let by_variables = (new.image, new.files) == (current.image, current.files);
    for (number, spec) in earlier {
        if is_same(spec, running, by_variables, sent) {
            return None;
        }
        if is_same(spec, planned, by_variables, sent) {
            return Some(*number);
        }
    }
    None
}

fn is_same(
    one: &ServiceSpec,
    other: &ServiceSpec,
    by_variables: bool,
    sent: &BTreeSet<&str>,
) -> bool {
    let has_same_variables =
        one.task_template.container_spec.env == other.task_template.container_spec.env;
    Program::of(one, sent) == Program::of(other, sent) && (has_same_variables || !by_variables)
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use shoal_protocol::json::read_value;

    use super::*;
    use crate::commands::stack::testing::Fixture;

    fn file(image: u32, password: &str) -> String {
        format!(
            "services:
  migrate: {{image: 'app:{image}', environment: {{PASSWORD: {password}}}}}
  web: {{image: 'app:{image}', depends_on: {{migrate: {{condition: service_completed_successfully}}}}}}"
        )
    }

    /// Returns a cluster in which the migration always completes.
    fn completed() -> Fixture {
        let mut fixture = Fixture::upgraded();
        let task = json!({"Slot": 1, "DesiredState": "shutdown", "Status": {"State": "complete"}});
        fixture
            .cluster
            .tasks
            .insert("s_migrate".to_owned(), vec![read_value(task).unwrap()]);
        fixture
    }

    fn runs(fixture: &mut Fixture, file: &str) -> bool {
        fixture.plan(file).unwrap().services[0].action != Action::Keep
    }

    #[test]
    fn only_a_migration_older_than_the_last_one_needs_to_be_asked_for() {
        let mut fixture = completed();
        fixture.release(&file(1, "a"), "");
        fixture.release(&file(2, "a"), "");

        assert!(!runs(&mut fixture, &file(1, "a")));
        assert!(!runs(&mut fixture, &file(1, "b")), "a new password");
        assert!(runs(&mut fixture, &file(2, "b")) && runs(&mut fixture, &file(3, "a")));

        fixture.options.runs_old_migrations = true;
        assert!(runs(&mut fixture, &file(1, "a")));
        fixture.release(&file(1, "a"), "");
        fixture.options.runs_old_migrations = false;
        assert!(runs(&mut fixture, &file(2, "a")), "forward again");
    }

    #[test]
    fn an_earlier_command_is_old_only_with_its_variables() {
        let mut fixture = completed();
        let seeding = file(1, "b").replace("environment", "command: seed, environment");
        fixture.release(&file(1, "a"), "");
        fixture.release(&seeding, "");

        assert!(!runs(&mut fixture, &file(1, "a")));
        assert!(runs(&mut fixture, &file(1, "c")));
    }

    #[test]
    fn a_migration_whose_sent_files_change_is_old_only_with_old_files() {
        let mut fixture = completed();
        let mounting =
            file(1, "a").replace("environment", "volumes: ['./sql:/sql:ro'], environment");
        fixture.release(&file(1, "a"), "");
        for schema in ["1", "2"] {
            fixture.write("sql", schema);
            assert!(runs(&mut fixture, &mounting));
            fixture.release(&mounting, "");
        }

        fixture.write("sql", "1");
        assert!(!runs(&mut fixture, &mounting));
    }
}
