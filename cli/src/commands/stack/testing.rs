//! A project directory and a model of a cluster, for tests of plans.

use std::fs;

use clap::Parser;
use serde_json::json;
use shoal_compose::Stack;
use shoal_protocol::docker_api::{File, FileBody, Network, NodeChoice, PathStatus};
use shoal_protocol::json::read_value;
use shoal_protocol::labels::table::{IMPLIED_ORDER, IMPLIED_PARALLELISM, UPDATE};
use shoal_protocol::spec::ServiceSpec;
use shoal_protocol::{Kind, Level};

use super::cluster::Cluster;
use super::files::FileArgs;
use super::plan::deployment::Options;
use super::plan::versions::{self, Versions};
use super::plan::{Action, Plan, RecordChange, deployment, handover};
use super::{
    anonymous_volumes, binds, discovery, history_record, renames, revisions, rollback_record,
};

#[derive(Parser)]
struct Flags {
    #[command(flatten)]
    files: FileArgs,
}

/// The stack `s` on the nodes `n1` and `n2`. The ID of each object is its name.
pub(super) struct Fixture {
    pub(super) project: tempfile::TempDir,
    pub(super) cluster: Cluster,
    /// The paths that exist on nodes, each with its node.
    pub(super) host_paths: Vec<(String, String)>,
    /// The nodes that answer.
    pub(super) up: Vec<&'static str>,
    pub(super) options: Options,
    /// The scheduler's answers. Without one, it chooses the first candidate.
    pub(super) choices: Vec<NodeChoice>,
}

impl Fixture {
    pub(super) fn new() -> Self {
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

    pub(super) fn path(&self, name: &str) -> String {
        self.project.path().join(name).to_str().unwrap().to_owned()
    }

    pub(super) fn write(&self, name: &str, content: &str) {
        let path = self.project.path().join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, content).unwrap();
    }

    /// Reads a Compose file as the project's.
    pub(super) fn load(&self, file: &str) -> Stack {
        self.try_load(file).unwrap()
    }

    pub(super) fn try_load(&self, file: &str) -> Result<Stack, String> {
        self.write("compose.yml", file);
        Flags::parse_from(["", "-c", &self.path("compose.yml")])
            .files
            .load_stack(Some("s"))
            .map_err(|error| error.to_string())
    }

    /// Plans a deployment.
    pub(super) fn plan(&mut self, file: &str) -> Result<Plan, String> {
        let mut stack = self.load(file);
        for service in &stack.services {
            self.find_eligible(&service.spec);
        }
        discovery::label(&mut stack, &self.cluster);
        let renames = renames::label(
            &mut stack,
            &self.cluster,
            self.options.prunes || self.options.migrates,
        );
        let volume_remarks = anonymous_volumes::name(&mut stack, &self.cluster)
            .map_err(|error| error.to_string())?;
        let sources = binds::read_sources(&stack);
        self.cluster.paths.clear();
        for path in binds::host_paths(&stack, &sources, &self.cluster) {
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
        let mut binds = binds::translate(&mut stack, &sources, &self.cluster)
            .map_err(|error| error.to_string())?;
        let mut choices = self.choices.clone();
        for request in binds.node_requests(&stack).into_iter().skip(choices.len()) {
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
        binds
            .place(&mut stack, &choices, &self.cluster)
            .map_err(|error| error.to_string())?;
        binds.remarks.extend(volume_remarks);
        let stored = Versions::new(&self.cluster);
        let same = versions::defined(&stack).flat_map(|(kind, body)| {
            stored
                .of(kind, &body.name)
                .iter()
                .filter(|file| file.spec.data == body.data)
        });
        self.cluster.unchanged_files = same.map(|file| file.id.clone()).collect();
        deployment::plan(stack, binds, &renames, &self.options, &self.cluster)
            .map_err(|error| error.to_string())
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
    pub(super) fn deploy_as_docker_does(&mut self, file: &str) {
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
    pub(super) fn deploy(&mut self, file: &str) -> Vec<String> {
        let plan = self.plan(file).unwrap();
        self.apply(&plan);
        self.cluster
            .files
            .values_mut()
            .for_each(|file| drop(file.spec.labels.remove(rollback_record::UNFINISHED_LABEL)));
        plan.describe()
    }

    /// Deploys a file with success, and records that in the stack's history.
    pub(super) fn release(&mut self, file: &str, commit: &str) {
        let mut plan = self.plan(file).unwrap();
        commit.clone_into(&mut plan.commit);
        let snapshot = revisions::snapshot(&self.cluster, "s");
        let mut history = history_record::next(
            &plan,
            super::local_user(),
            Default::default(),
            &self.cluster,
        );
        history.labels.insert(
            history_record::RESULT_LABEL.to_owned(),
            "succeeded".to_owned(),
        );

        let expired = revisions::expired(&self.cluster, "s");
        let expired = Vec::from_iter(expired.into_iter().map(|file| file.id.clone()));
        self.cluster
            .files
            .retain(|_, file| !expired.contains(&file.id));
        for config in snapshot.iter().chain([&history]) {
            self.store(Kind::Config, config);
        }
        self.apply(&plan);
    }

    /// Writes the first `steps` of a deployment, whose client then exits without a result.
    pub(super) fn interrupt(&mut self, file: &str, steps: usize) {
        let mut plan = self.plan(file).unwrap();
        let history = history_record::next(&plan, String::new(), Default::default(), &self.cluster);
        self.store(Kind::Config, &history);

        plan.services.truncate(steps);
        self.apply(&plan);
        for step in &plan.services {
            self.cluster
                .states
                .entry(step.spec.name.clone())
                .or_default()
                .index += 1;
        }
    }

    /// Carries out a plan, but does not mark the deployment as finished.
    pub(super) fn apply(&mut self, plan: &Plan) {
        if let RecordChange::Replace(Some(record)) = &plan.record {
            self.store(Kind::Config, record);
        }
        plan.new_files
            .iter()
            .for_each(|(kind, body)| self.store(*kind, body));
        for new in plan.networks.iter().cloned() {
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
        for new in &plan.storage {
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
        for name in plan.services.iter().flat_map(|step| &step.handover.stops) {
            let service = self.cluster.services.get_mut(name).unwrap();
            service.spec = shoal_release::conflicts::stopped(&service.spec);
        }
        for step in plan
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
        let replaced = plan
            .services
            .iter()
            .flat_map(|step| step.handover.replaces.clone());
        for removal in replaced.chain(handover::pruned_services(plan)) {
            self.cluster.services.remove(&removal.name);
        }
        self.cluster
            .files
            .retain(|_, file| plan.unused_files.iter().all(|unused| unused.id != file.id));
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
