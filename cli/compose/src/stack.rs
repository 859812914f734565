//! The result of reading Compose files: the objects of a stack.

use std::collections::{BTreeMap, BTreeSet};

use serde::Deserialize;
use shoal_protocol::docker_api::FileBody;
use shoal_protocol::object::network::NetworkRequest;
use shoal_protocol::spec::ServiceSpec;

use crate::legacy::Legacy;
use crate::missing::MissingVariable;

/// The label of everything that belongs to a stack. Source: docker/cli, `convert.LabelNamespace`.
pub const NAMESPACE_LABEL: &str = shoal_protocol::spec::LABEL_STACK;
/// The service label that holds the image as written in the file. Source: docker/cli, `convert.LabelImage`.
pub const IMAGE_LABEL: &str = "com.docker.stack.image";

/// The objects of a stack, as far as they are known without the cluster.
#[derive(Debug, Clone, Default)]
pub struct Stack {
    /// Name of the stack.
    pub name: String,
    /// Absolute path of the project's directory.
    pub directory: String,
    /// Networks that services use, in the order of their keys.
    pub networks: Vec<NetworkRequest>,
    /// Names of networks that have to exist already.
    pub external_networks: Vec<String>,
    /// Secrets with their data.
    pub secrets: Vec<FileBody>,
    /// Configs with their data.
    pub configs: Vec<FileBody>,
    /// Services in the order in which they are deployed.
    pub services: Vec<StackService>,
    /// The objects of inactive profiles.
    pub inactive: Inactive,
}

/// The services of inactive profiles and the objects that they use, by their names in the cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Inactive {
    /// The services.
    pub services: BTreeSet<String>,
    /// Their networks.
    pub networks: BTreeSet<String>,
    /// Their secrets.
    pub secrets: BTreeSet<String>,
    /// Their configs.
    pub configs: BTreeSet<String>,
}

/// A service of a stack.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct StackService {
    /// Its name in the file.
    pub key: String,
    /// Its spec. References to secrets and configs have names and placeholder IDs.
    pub spec: ServiceSpec,
    /// The conditions to wait for before the service is created or updated.
    pub after: Vec<Dependency>,
    /// The names in the cluster of all services that it depends on or links to.
    pub needs: Vec<String>,
    /// True if another service waits for this one to complete.
    pub is_one_shot: bool,
    /// True if the file does not say whether it keeps running or is a one-off step.
    pub has_implied_restart: bool,
    /// True for `network_mode: host`, which lets services reach each other on Compose's single host.
    pub has_host_network: bool,
    /// The update settings that the file sets explicitly.
    pub explicit: ExplicitSettings,
    /// How its image is built.
    pub build: Option<Build>,
    /// The bind mounts of the spec.
    pub binds: Vec<Bind>,
    /// The variables that are not set, with the settings that they may affect.
    pub missing_variables: Vec<MissingVariable>,
    /// How `docker stack` interprets the service.
    pub legacy: Legacy,
}

impl StackService {
    /// Returns a message for each value that a running service got from `docker stack` or shoal 0.2, and that
    /// Compose interprets differently.
    pub fn reinterpreted(&self, running: &ServiceSpec) -> Vec<String> {
        self.legacy.changes(running, &self.spec)
    }
}

/// Which update settings a file sets explicitly. In a spec, the others have Swarm's defaults.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ExplicitSettings {
    /// True if it has `update_config.order`.
    pub order: bool,
    /// True if it has `update_config.failure_action`.
    pub failure_action: bool,
    /// True if it has `rollback_config.order`.
    pub rollback_order: bool,
    /// True if it has a parallelism or a delay, for updates or for rollbacks.
    pub pace: bool,
}

/// An entry of `depends_on` with a condition.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Dependency {
    /// Name of the other service in the cluster.
    pub service: String,
    /// The state that it has to reach.
    pub condition: Condition,
    /// False if the deployment continues when it does not.
    pub is_required: bool,
}

/// The states of a service that others may wait for.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
pub enum Condition {
    /// Its tasks have started.
    #[default]
    #[serde(rename = "service_started")]
    Started,
    /// Its tasks run, and their health checks succeed.
    #[serde(rename = "service_healthy")]
    Healthy,
    /// A task has exited with success.
    #[serde(rename = "service_completed_successfully")]
    Completed,
}

/// A bind mount, with the details that a spec cannot express.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Bind {
    /// Absolute path, as in the spec.
    pub source: String,
    /// The source as written in the file, after interpolation.
    pub written: String,
    /// Path in the container, as in the spec.
    pub target: String,
    /// True if the source is written relative to the file or to the home directory.
    pub is_relative: bool,
    /// True if Compose creates a missing source as a directory.
    pub create_host_path: bool,
    /// True if the container cannot write to it.
    pub read_only: bool,
    /// True if the file says that the container writes to it, by `:rw` or `read_only: false`.
    pub is_read_write: bool,
}

/// The `build` section of a service.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Build {
    /// Absolute path or URL of the build context.
    pub context: String,
    /// Path of the Dockerfile, relative to the context.
    pub dockerfile: Option<String>,
    /// Content of the Dockerfile.
    pub dockerfile_inline: Option<String>,
    /// Build arguments.
    pub args: BTreeMap<String, String>,
    /// Labels of the image.
    pub labels: BTreeMap<String, String>,
    /// Additional contexts by name.
    pub additional_contexts: BTreeMap<String, String>,
    /// The stage to build.
    pub target: Option<String>,
    /// The network of `RUN` instructions.
    pub network: Option<String>,
    /// The service's `platform`, or else the platforms of the build.
    pub platforms: Vec<String>,
    /// Sources of cached layers.
    pub cache_from: Vec<String>,
    /// Additional hosts, each as `NAME:ADDRESS`.
    pub extra_hosts: Vec<String>,
    /// Values for the builder's `--ssh`.
    pub ssh: Vec<String>,
    /// Additional tags of the image.
    pub tags: Vec<String>,
    /// Values for the builder's `--secret`.
    pub secrets: Vec<String>,
    /// The variables that `secrets` name, for the builder's environment.
    pub secret_variables: BTreeMap<String, String>,
    /// True to build without cached layers.
    pub no_cache: bool,
    /// True to pull base images again.
    pub pull: bool,
    /// True if the service has `image`. Otherwise the image is named after the stack and the service.
    pub has_image: bool,
    /// True for `pull_policy: build`.
    pub is_forced: bool,
    /// The keys of the section that have no field here.
    pub unsupported: Vec<String>,
}
