//! The services that a deployment is limited to. Pure.
//!
//! The whole file is still read and translated, so a service gets the same spec as in a full deployment.

use std::collections::BTreeSet;

use shoal_compose::{Condition, Stack, StackService};
use shoal_protocol::docker_api::Service;
use shoal_protocol::http::labels;
use shoal_protocol::spec::ServiceSpec;

use crate::cluster::belongs;
use crate::draft::Draft;
use crate::error::PlanError;

/// The names of the selected services in the cluster. A selection without any is that of the whole stack.
#[derive(Debug, Clone, Default)]
pub struct Selection {
    /// The services that the user has named.
    pub named: BTreeSet<String>,
    /// Those, with what they need.
    all: BTreeSet<String>,
}

impl Selection {
    /// Selects the named services, their migrations, and those of their dependencies that are not `running`.
    pub fn new(
        stack: &Stack,
        names: &[String],
        running: impl Fn(&str) -> bool,
    ) -> Result<Self, PlanError> {
        let mut selected = BTreeSet::new();
        for name in names {
            let mut services = stack.services.iter();
            let Some(service) =
                services.find(|service| service.key == *name || service.spec.name == *name)
            else {
                let known = stack
                    .services
                    .iter()
                    .map(|service| service.key.clone())
                    .collect();
                return Err(PlanError::UnknownService {
                    name: name.clone(),
                    known,
                });
            };
            selected.insert(service.spec.name.clone());
        }

        let named = selected.clone();

        // Services are listed after their dependencies, so one reverse pass finds the transitive ones too.
        for service in stack.services.iter().rev() {
            if !selected.contains(&service.spec.name) {
                continue;
            }
            for dependency in &service.after {
                if dependency.condition == Condition::Completed || !running(&dependency.service) {
                    selected.insert(dependency.service.clone());
                }
            }
        }
        Ok(Self {
            named,
            all: selected,
        })
    }

    pub fn contains(&self, name: &str) -> bool {
        self.named.is_empty() || self.all.contains(name)
    }

    /// Keeps only the builds of the images that selected services run.
    pub fn drop_builds_of_others(&self, stack: &mut Stack) {
        let selected = stack
            .services
            .iter()
            .filter(|service| self.contains(&service.spec.name));
        let images: BTreeSet<String> = selected.map(|service| image(service).to_owned()).collect();

        for service in &mut stack.services {
            let Some(build) = &service.build else {
                continue;
            };
            if !images.contains(image(service))
                && !build.tags.iter().any(|tag| images.contains(tag))
            {
                service.build = None;
            }
        }
    }

    /// Keeps only the new objects that the services of a plan use.
    pub(crate) fn drop_objects_of_others(&self, draft: &mut Draft) {
        if self.named.is_empty() {
            return;
        }

        let used: BTreeSet<&str> = draft
            .services
            .iter()
            .flat_map(|step| used_names(&step.spec))
            .collect();

        draft
            .networks
            .retain(|network| used.contains(&*network.name));
        draft
            .new_files
            .retain(|(_, body)| used.contains(&*body.name));
        draft
            .relabelled_files
            .retain(|(_, file)| used.contains(&*file.spec.name));
        draft
            .storage
            .retain(|new| used.contains(new.volume.as_deref().unwrap_or(&new.source)));
    }
}

fn image(service: &StackService) -> &str {
    &service.spec.task_template.container_spec.image
}

/// Returns the names of the networks, secrets, configs and storage that a spec refers to.
fn used_names(spec: &ServiceSpec) -> Vec<&str> {
    let container = &spec.task_template.container_spec;
    let mut names: Vec<&str> = labels::files(&spec.labels).map(|(_, name)| name).collect();
    names.extend(spec.networks().iter().map(|network| &*network.target));
    names.extend(container.files().map(|file| file.name));
    names.extend(container.mounts.iter().map(|mount| &*mount.source));
    names
}

/// Fails if a stack that is named after one of its services would be a second copy of its project's running stack.
pub fn check_stack_name(
    stack: &Stack,
    project: &str,
    running: &[Service],
) -> Result<(), PlanError> {
    let name = &stack.name;
    if running
        .iter()
        .any(|service| belongs(&service.spec.labels, name))
    {
        return Ok(());
    }

    let is_copy = stack.services.iter().any(|service| {
        let original = format!("{project}_{}", service.key);
        running.iter().any(|service| service.spec.name == original)
    });
    if !is_copy {
        return Ok(());
    }
    Err(PlanError::SecondStack {
        project: project.to_owned(),
        name: name.clone(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::fixture::Fixture;

    fn services(names: &[&str]) -> Vec<Service> {
        let service = |name: &&str| {
            let mut service = Service::default();
            service.spec.name = (*name).to_owned();
            let (stack, _) = name.split_once('_').unwrap();
            service
                .spec
                .labels
                .insert(shoal_compose::NAMESPACE_LABEL.to_owned(), stack.to_owned());
            service
        };
        names.iter().map(service).collect()
    }

    fn file(tag: u32) -> String {
        format!(
            "services:
  db: {{image: 'db:{tag}', volumes: ['./conf:/conf:ro']}}
  migrate: {{image: 'app:{tag}', depends_on: {{db: {{condition: service_healthy}}}}}}
  web: {{image: 'app:{tag}', depends_on: {{migrate: {{condition: service_completed_successfully}}}}}}
  worker: {{image: 'app:{tag}'}}"
        )
    }

    #[test]
    fn a_service_is_deployed_with_its_migrations_and_nothing_else() {
        let mut fixture = Fixture::new();
        fixture.options.prunes = false;
        fixture.write("conf", "1");
        let stack = fixture.load(&file(1));
        let web = ["web".to_owned()];
        assert!(
            Selection::new(&stack, &web, |_| false)
                .unwrap()
                .contains("s_db")
        );
        assert!(Selection::new(&stack, &["wob".to_owned()], |_| false).is_err());

        fixture.deploy(&file(1));
        fixture.write("conf", "2");
        fixture.options.selection = Selection::new(&stack, &web, |name| name == "s_db").unwrap();
        let draft = fixture.plan(&file(2)).unwrap();

        assert_eq!(draft.written(), ["s_migrate", "s_web"]);
        assert!(
            draft.new_files.is_empty() && draft.obsolete.is_empty() && draft.departed.is_empty()
        );
    }

    #[test]
    fn a_stack_may_be_named_after_a_service_unless_that_copies_the_project() {
        let fixture = Fixture::new();
        let stack = fixture.load("services: {s: {image: a}, db: {image: b}}");
        for (running, is_allowed) in [
            (&[][..], true),
            (&["app_other"], true),
            (&["app_db"], false),
            (&["app_db", "s_db"], true),
        ] {
            let checked = check_stack_name(&stack, "app", &services(running));
            assert_eq!(checked.is_ok(), is_allowed, "{running:?}");
        }
    }
}
