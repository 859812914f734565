//! The services of the scenario, with the settings that `shoal stack deploy` gives them.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use rand::RngExt;
use rand::rngs::StdRng;
use serde_json::{Value, json};
use shoal_protocol::labels::table;
use shoal_protocol::spec::{
    ContainerSpec, LABEL_STACK, ServiceSpec, guard, image_volumes, node_loss,
};
use shoal_protocol::write::Write;
use shoal_protocol::{Kind, ObjectId, ServiceId};
use shoal_release::{Dependency, Need, OnFailure, new_service_id};

use crate::containers::Container;
use crate::{Program, Sim};

/// The name of the stack.
pub(super) const STACK: &str = "shop";

/// The identifier of the release that creates the services.
pub(super) const FIRST_RELEASE: u64 = 1;

/// The volume of [`Service::Database`].
pub(super) const VOLUME: &str = "db";

/// The name of the route of [`Service::Front`].
pub(super) const ROUTE: &str = "shop.test";

/// Number of the secrets that a run can use as the database's password.
pub(super) const PASSWORDS: u64 = 4;

/// Seconds that [`Service::Worker`] gets to finish its job.
const WORKER_GRACE: u64 = 100;

/// The services, in the order of their dependencies.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Service {
    /// Has a named volume with a standby copy, and a password.
    Database,
    /// Keeps its data in the volume of its image.
    Queue,
    /// Runs once before each new backend or worker.
    Migration,
    /// Stateless, without a route. It fails its requests while it cannot log in to the database.
    Backend,
    /// Listens on no port, and is slow to stop.
    Worker,
    /// A proxy with a route, which passes each request to a backend.
    Front,
}

impl Service {
    pub(super) const ALL: [Self; 6] = [
        Self::Database,
        Self::Queue,
        Self::Migration,
        Self::Backend,
        Self::Worker,
        Self::Front,
    ];

    pub(super) fn id(self) -> ServiceId {
        static IDS: LazyLock<[ServiceId; 6]> = LazyLock::new(|| {
            Service::ALL.map(|service| new_service_id(FIRST_RELEASE, &service.name()))
        });
        IDS[self as usize]
    }

    pub(super) fn name(self) -> String {
        format!("{self:?}").to_lowercase()
    }

    pub(super) fn named(name: &str) -> Self {
        let found = Self::ALL.into_iter().find(|service| service.name() == name);
        found.expect("the stack has no other services")
    }

    /// Returns the programs that work, that of the first version first.
    pub(super) fn good_programs(self) -> &'static [Program] {
        match self {
            Self::Database => &[Program::Good],
            Self::Queue => &[Program::WithImageVolume],
            Self::Migration => &[Program::Migration],
            Self::Backend | Self::Front => &[Program::Good, Program::Good, Program::Slow],
            Self::Worker => &[Program::Worker],
        }
    }

    /// Returns the programs that shoal promises to reject. For a service that no site needs, that is only an early exit.
    pub(super) fn bad_programs(self) -> &'static [Program] {
        use Program::{Crashing, CrashingLate, Exiting, Failing, Hanging, NeverListening};
        match self {
            Self::Queue => &[],
            Self::Database | Self::Migration => &[Crashing],
            Self::Worker => &[Crashing, Exiting],
            Self::Backend | Self::Front => &[
                Failing,
                Failing,
                Failing,
                Crashing,
                CrashingLate,
                Exiting,
                Hanging,
                NeverListening,
            ],
        }
    }

    /// Returns what the service waits for in a deployment, as its `depends_on` says.
    pub(super) fn dependencies(self) -> Vec<Dependency> {
        let needs: &[(Self, Need)] = match self {
            Self::Database | Self::Queue => &[],
            Self::Migration => &[
                (Self::Database, Need::Healthy),
                (Self::Database, Need::NewVersion),
            ],
            Self::Backend | Self::Worker => &[
                (Self::Migration, Need::Completed),
                (Self::Database, Need::NewVersion),
            ],
            Self::Front => &[(Self::Backend, Need::NewVersion)],
        };

        let dependencies = needs.iter().map(|(service, need)| Dependency {
            service: service.name(),
            need: *need,
            is_required: true,
        });
        dependencies.collect()
    }

    pub(super) fn on_failure(self) -> OnFailure {
        match self {
            Self::Database => OnFailure::Stateful,
            Self::Migration => OnFailure::RanOnce,
            Self::Queue | Self::Backend | Self::Worker | Self::Front => {
                OnFailure::ReturnIfStateless
            }
        }
    }

    /// Returns the service's running containers, each with its host.
    pub(super) fn processes(self, sim: &Sim) -> Vec<(usize, &Container)> {
        let mut processes = Vec::new();
        for (index, host) in sim.hosts.iter().enumerate() {
            let own = host
                .running_containers()
                .filter(|container| container.plan.service == self.id());
            processes.extend(own.map(|container| (index, container)));
        }
        processes
    }
}

/// What the tasks of a service run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Version {
    pub(super) number: u64,
    pub(super) program: Program,
    /// The number of the secret that it mounts, if it uses the database.
    pub(super) password: u64,
    /// The password that a database really has. Editing the secret alone does not change that.
    pub(super) accepts: u64,
}

/// The versions of all services, as in a Compose file.
pub(super) type Versions = BTreeMap<Service, Version>;

impl Version {
    pub(super) fn first(service: Service) -> Self {
        Self {
            number: 0,
            program: service.good_programs()[0],
            password: 0,
            accepts: 0,
        }
    }

    /// Reads the version from a spec that [`Stack::spec`] has made.
    pub(super) fn of(container: &ContainerSpec) -> Self {
        let variable = |name: &str| {
            let mut entries = container.env.iter();
            let value = entries.find_map(|entry| entry.strip_prefix(name)?.parse().ok());
            value.expect("each spec has the variable")
        };
        let secret = container.secrets.first();
        let password = (0..PASSWORDS)
            .find(|number| secret.is_some_and(|secret| secret.secret_name == secret_name(*number)));

        Self {
            number: variable("VERSION="),
            program: Program::of_image(&container.image),
            password: password.unwrap_or(0),
            accepts: variable("ACCEPTS="),
        }
    }
}

/// What the user has chosen once for all versions.
#[derive(Debug)]
pub(super) struct Stack {
    pub(super) replicas: BTreeMap<Service, u64>,
    /// True if the database fails over without an operator.
    fails_over: bool,
}

impl Stack {
    pub(super) fn draw(random: &mut StdRng) -> Self {
        let replicas = Service::ALL.map(|service| match service {
            Service::Database | Service::Queue | Service::Migration => (service, 1),
            Service::Worker => (service, random.random_range(1..=2)),
            Service::Backend | Service::Front => (service, random.random_range(1..=4)),
        });
        Self {
            replicas: replicas.into(),
            fails_over: random.random(),
        }
    }

    /// Returns the spec of a version, as clients see it.
    pub(super) fn spec(&self, service: Service, version: Version) -> ServiceSpec {
        // A published port shows which backends get new connections. The service's name leads to the same ones.
        let port = if service == Service::Backend { 8000 } else { 0 };
        let mut spec = crate::spec(&service.name(), self.replicas[&service], port);
        spec["TaskTemplate"]["ContainerSpec"] = container(service, version);
        spec["Labels"][guard::UPDATE] = guard::AUTO.into();

        match service {
            Service::Database => {
                spec["Labels"][table::STANDBY.name] = "1m".into();
                if self.fails_over {
                    spec["Labels"][node_loss::ON_NODE_LOSS] = node_loss::PROMOTE.into();
                }
            }
            Service::Queue => {
                spec["Labels"][image_volumes::IMAGE_VOLUMES] = image_volumes::KEEP.into();
            }
            Service::Migration => {
                spec["Labels"] = json!({table::MIGRATION.name: "true"});
                spec["TaskTemplate"]["RestartPolicy"] = json!({"Condition": "none"});
                spec["UpdateConfig"] = json!({"Parallelism": 1, "FailureAction": "continue"});
            }
            Service::Backend => add_guard(&mut spec),
            Service::Worker => {}
            Service::Front => {
                spec["Labels"] = json!({"shoal.http.80": ROUTE, "shoal.http.80.tls": "off"});
                add_guard(&mut spec);
            }
        }

        spec["Labels"][LABEL_STACK] = STACK.into();
        let spec: ServiceSpec = serde_json::from_value(spec).expect("the spec is valid");
        spec.as_shown()
    }
}

fn container(service: Service, version: Version) -> Value {
    let mut container = json!({
        "Image": version.program.image(),
        "Env": [format!("VERSION={}", version.number), format!("ACCEPTS={}", version.accepts)],
    });
    if matches!(service, Service::Database | Service::Backend) {
        container["Secrets"] = json!([{
            "SecretID": secret_id(version.password).to_string(),
            "SecretName": secret_name(version.password),
            "File": {"Name": "password", "UID": "0", "GID": "0", "Mode": 0o444},
        }]);
    }

    if service == Service::Database {
        container["Mounts"] = json!([{"Type": "volume", "Source": VOLUME, "Target": "/data"}]);
    }
    if service == Service::Worker {
        container["StopGracePeriod"] = (WORKER_GRACE * 1_000_000_000).into();
    }
    container
}

fn add_guard(spec: &mut Value) {
    spec["Labels"][guard::UPDATE] = guard::GUARDED.into();
    spec["Labels"][guard::IMPLIED_ORDER] = "true".into();
    spec["Labels"][guard::IMPLIED_PARALLELISM] = "true".into();
    spec["UpdateConfig"] =
        json!({"Parallelism": 1, "Order": "start-first", "FailureAction": "rollback"});
    spec["RollbackConfig"] = json!({"Parallelism": 1, "Order": "start-first"});
}

fn secret_id(number: u64) -> ObjectId {
    ObjectId(100 + u128::from(number))
}

fn secret_name(number: u64) -> String {
    format!("password.v{number}")
}

/// Returns the write that creates one of the [`PASSWORDS`].
pub(super) fn create_password(number: u64) -> Write {
    Write::CreateObject {
        kind: Kind::Secret,
        id: secret_id(number),
        spec: json!({"Name": secret_name(number)}).to_string(),
        data: vec![0; 64], // no simulated node decrypts it
        key_generation: 1,
    }
}
