//! A project directory and a model of a cluster, for tests of plans.

use std::collections::BTreeMap;
use std::fs;

use serde_json::json;
use shoal_compose::{Request, Stack};
use shoal_protocol::docker_api::{File, FileBody, Network, NodeChoice, PathStatus};
use shoal_protocol::json::read_value;
use shoal_protocol::labels::table::{IMPLIED_ORDER, IMPLIED_PARALLELISM, UPDATE};
use shoal_protocol::spec::ServiceSpec;
use shoal_protocol::stack::{Entry, ReleaseState};
use shoal_protocol::{Kind, Level};
use shoal_release::{Predecessor, SavedService};

use crate::versions::{self, Versions};
use crate::{Action, Cluster, Deployment, Draft, Options};

impl Draft {
    /// Returns the names of the services that the draft changes.
    pub(crate) fn written(&self) -> Vec<&str> {
        let changed = self
            .services
            .iter()
            .filter(|step| step.action != Action::Keep);
        changed.map(|step| &*step.spec.name).collect()
    }
}

/// The stack `s` on the nodes `n1` and `n2`. The ID of each object is its name.
pub(crate) struct Fixture {
    pub(crate) project: tempfile::TempDir,
    pub(crate) cluster: Cluster,
    /// The paths that exist on nodes, each with its node.
    pub(crate) host_paths: Vec<(String, String)>,
    /// The nodes that answer.
    pub(crate) up: Vec<&'static str>,
    pub(crate) options: Options,
    /// The scheduler's answers. Without one, it chooses the first candidate.
    pub(crate) choices: Vec<NodeChoice>,
}

impl Fixture {
    pub(crate) fn new() -> Self {
        let node = |id| {
            let description =
                json!({"Hostname": id, "Engine": {"Plugins": [{"Name": "embedded"}]}});
            json!({"ID": id, "Description": description, "Status": {"State": "ready"}})
        };
        let cluster = Cluster {
            nodes: read_value(json!([node("n1"), node("n2")])).unwrap(),
            level: Level::CURRENT,
            ..Cluster::default()
        };
        Self {
            project: tempfile::tempdir().unwrap(),
            cluster,
            host_paths: Vec::new(),
            up: vec!["n1", "n2"],
            options: Options {
                prunes: true,
                ..Options::default()
            },
            choices: Vec::new(),
        }
    }

    pub(crate) fn path(&self, name: &str) -> String {
        self.project.path().join(name).to_str().unwrap().to_owned()
    }

    pub(crate) fn write(&self, name: &str, content: &str) {
        let path = self.project.path().join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, content).unwrap();
    }

    /// Reads a Compose file as the project's.
    pub(crate) fn load(&self, file: &str) -> Stack {
        self.try_load(file).unwrap()
    }

    pub(crate) fn try_load(&self, file: &str) -> Result<Stack, String> {
        self.write("compose.yml", file);
        let loaded = shoal_compose::stack(&Request {
            files: &[self.path("compose.yml")],
            env_files: &[],
            profiles: &[],
            name: Some("s"),
            project_directory: None,
            working_directory: "/",
            environment: &BTreeMap::new(),
            interpolates: true,
            read_file: &|path| fs::read(path),
        });
        loaded
            .map(|(stack, _)| stack)
            .map_err(|error| error.to_string())
    }

    /// Plans a deployment.
    pub(crate) fn plan(&mut self, file: &str) -> Result<Draft, String> {
        self.try_plan(file).map_err(|error| error.to_string())
    }

    fn try_plan(&mut self, file: &str) -> Result<Draft, crate::PlanError> {
        let stack = self.load(file);
        for service in &stack.services {
            self.find_eligible(&service.spec);
        }
        let sources = shoal_project::read_sources(&stack);
        let mut deployment = Deployment::new(stack, &sources, &self.options, &self.cluster)?;

        self.cluster.paths.clear();
        for path in deployment.host_paths(&self.cluster).unwrap_or_default() {
            for node in self.up.iter().map(ToString::to_string) {
                let is_missing = !self.host_paths.contains(&(node.clone(), path.clone()));
                let status = PathStatus {
                    missing_components: is_missing.into(),
                    is_empty_directory: false,
                };
                self.cluster
                    .paths
                    .entry(node)
                    .or_default()
                    .insert(path.clone(), status);
            }
        }

        let mut choices = self.choices.clone();
        for request in deployment
            .translate(&self.cluster)?
            .into_iter()
            .skip(choices.len())
        {
            let node = request
                .candidates
                .concat()
                .into_iter()
                .next()
                .unwrap_or_default();
            choices.push(NodeChoice {
                node,
                ..NodeChoice::default()
            });
        }
        let stack = deployment.place(&choices, &self.cluster)?;

        let stored = Versions::new(&self.cluster);
        let same = versions::defined(stack).flat_map(|(kind, body)| {
            stored
                .of(kind, &body.name)
                .iter()
                .filter(|file| file.spec.data == body.data)
        });
        self.cluster.unchanged_files = same.map(|file| file.id.clone()).collect();
        deployment.finish(&self.cluster)
    }

    /// Stands in for the scheduler, by the constraints alone.
    fn find_eligible(&mut self, spec: &ServiceSpec) {
        let constraints = spec.task_template.placement.constraints.iter();
        let constraints: Vec<_> = constraints.filter_map(|text| text.parse().ok()).collect();
        let nodes = self.cluster.nodes.iter().filter(|node| {
            constraints
                .iter()
                .all(|constraint| node.satisfies(constraint))
        });
        let ids = nodes.map(|node| node.id.clone()).collect();
        self.cluster.eligible.insert(spec.name.clone(), ids);
    }

    /// Deploys a file without the labels and the update settings that shoal adds for its releases.
    pub(crate) fn deploy_as_docker_does(&mut self, file: &str) {
        self.deploy(file);
        for written in self.load(file).services {
            let spec = &mut self
                .cluster
                .services
                .get_mut(&written.spec.name)
                .unwrap()
                .spec;
            spec.labels.retain(|name, _| {
                ![UPDATE.name, IMPLIED_ORDER.name, IMPLIED_PARALLELISM.name]
                    .contains(&name.as_str())
            });
            spec.update_config = written.spec.update_config;
            spec.rollback_config = written.spec.rollback_config;
        }
    }

    /// Deploys a file with success, and returns the lines of the plan.
    pub(crate) fn deploy(&mut self, file: &str) -> Vec<String> {
        let draft = self.plan(file).unwrap();
        self.apply(&draft);
        self.cluster.record.unproven.clear();
        draft.describe()
    }

    /// Deploys a file with success, and records that in the stack's history.
    pub(crate) fn release(&mut self, file: &str, commit: &str) {
        self.deploy(file);

        let record = &mut self.cluster.record;
        let mut entry = Entry {
            revision: record.history.len() as u64 + 1,
            ..Entry::default()
        };
        commit.clone_into(&mut entry.request.commit);
        entry.progress.state = ReleaseState::Succeeded;

        let services = self.cluster.services.values();
        let saved = services
            .map(|service| SavedService::new(service.id.clone(), service.spec.clone(), false));
        record.revisions.insert(entry.revision, saved.collect());
        record.history.push(entry);
    }

    /// Writes the first `steps` of a deployment, whose release then still runs.
    pub(crate) fn interrupt(&mut self, file: &str, steps: usize) {
        let mut draft = self.plan(file).unwrap();
        draft.services.truncate(steps);
        self.apply(&draft);

        let migrations = draft.services.iter().filter(|step| step.is_one_shot);
        self.cluster.record.running = Some(Predecessor {
            migrations: migrations.map(|step| step.spec.name.clone()).collect(),
            ..Predecessor::default()
        });
    }

    /// Carries out a plan, but does not mark the deployment as finished.
    pub(crate) fn apply(&mut self, draft: &Draft) {
        if let Some(members) = &draft.rollback {
            self.cluster.record.rollback.clone_from(members);
            self.cluster.record.unproven.clone_from(members);
        }
        draft
            .new_files
            .iter()
            .for_each(|(kind, body)| self.store(*kind, body));
        for new in draft.networks.iter().cloned() {
            let network = Network {
                id: new.name.clone(),
                name: new.name.clone(),
                labels: new.labels,
                ipam: new.ipam,
                options: new.options,
                internal: new.internal,
                attachable: new.attachable,
                enable_ipv6: new.enable_ipv6,
                ..Network::default()
            };
            self.cluster.networks.insert(new.name, network);
        }
        for new in &draft.storage {
            let node = new
                .nodes
                .keys()
                .next()
                .map_or("n2", String::as_str)
                .to_owned();
            match &new.volume {
                Some(volume) => drop(self.cluster.volumes.insert(volume.clone(), [node].into())),
                None => self.host_paths.push((node, new.source.clone())),
            }
        }
        for name in draft.services.iter().flat_map(|step| &step.handover.stops) {
            let service = self.cluster.services.get_mut(name).unwrap();
            service.spec = shoal_release::conflicts::stopped(&service.spec);
        }
        for step in draft
            .services
            .iter()
            .filter(|step| step.action != Action::Keep)
        {
            let service = self
                .cluster
                .services
                .entry(step.spec.name.clone())
                .or_default();
            service.id.clone_from(&step.spec.name);
            service
                .endpoint
                .ports
                .clone_from(&step.spec.endpoint_spec.ports);
            let old = std::mem::replace(&mut service.spec, step.spec.clone());
            service.previous_spec = (step.action != Action::Create).then_some(old);
            versions::references(&mut service.spec).for_each(|(_, name, id)| id.clone_from(name));
        }
        let replaced = draft
            .services
            .iter()
            .flat_map(|step| step.handover.replaces.clone());
        for removal in replaced.chain(draft.pruned.clone()) {
            self.cluster.record.pruned.insert(removal.name.clone());
            self.cluster.services.remove(&removal.name);
        }
        self.cluster
            .files
            .retain(|_, file| draft.obsolete.iter().all(|unused| unused.id != file.id));
    }

    fn store(&mut self, kind: Kind, body: &FileBody) {
        let file = File {
            id: body.name.clone(),
            spec: body.clone(),
            ..File::default()
        };
        self.cluster.files.insert((kind, body.name.clone()), file);
    }
}
