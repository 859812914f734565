//! The services of the scenario, and their Compose file.

use std::collections::BTreeMap;
use std::io::ErrorKind;

use rand::RngExt;
use rand::rngs::StdRng;
use serde_json::{Value, json};
use shoal_protocol::labels::table;
use shoal_protocol::spec::{ContainerSpec, node_loss};
use shoal_protocol::write::Write;
use shoal_protocol::{Kind, ObjectId};

use crate::containers::Container;
use crate::{Program, Sim};

/// The name of the stack.
pub(super) const STACK: &str = "shop";

/// The volume of [`Service::Database`].
pub(super) const VOLUME: &str = "db";

/// The name of the route of [`Service::Front`].
pub(super) const ROUTE: &str = "shop.test";

/// Number of the secrets that a run can use as the database's password.
pub(super) const PASSWORDS: u64 = 4;

/// Time that [`Service::Worker`] gets to finish its job.
const WORKER_GRACE: &str = "100s";

/// The services, in the order of their dependencies.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Service {
    /// Has a named volume with a standby copy, and a password.
    Database,
    /// Keeps its data in the volume of its image.
    Queue,
    /// Runs once before each new backend or worker.
    Migration,
    /// Has a schedule that is never due, so only its spec shows its version.
    Job,
    /// Stateless, without a route. It fails its requests while it cannot log in to the database.
    Backend,
    /// Listens on no port, and is slow to stop.
    Worker,
    /// A proxy with a route, which passes each request to a backend.
    Front,
}

impl Service {
    pub(super) const ALL: [Self; 7] = [
        Self::Database,
        Self::Queue,
        Self::Migration,
        Self::Job,
        Self::Backend,
        Self::Worker,
        Self::Front,
    ];

    /// Returns its name in the cluster.
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Database => "shop_database",
            Self::Queue => "shop_queue",
            Self::Migration => "shop_migration",
            Self::Job => "shop_job",
            Self::Backend => "shop_backend",
            Self::Worker => "shop_worker",
            Self::Front => "shop_front",
        }
    }

    /// Returns its name in the file.
    fn key(self) -> &'static str {
        self.name().trim_prefix("shop_")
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
            Self::Job => &[Program::Job],
            Self::Worker => &[Program::Worker],
        }
    }

    /// Returns the programs that shoal promises to reject. For a service that no site needs, that is only an early exit.
    pub(super) fn bad_programs(self) -> &'static [Program] {
        use Program::{Crashing, CrashingLate, Exiting, Failing, Hanging, NeverListening};
        match self {
            Self::Queue | Self::Job => &[],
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

    /// Returns the service's running containers, each with its host.
    pub(super) fn processes(self, sim: &Sim) -> Vec<(usize, &Container)> {
        let mut processes = Vec::new();
        for (index, host) in sim.hosts.iter().enumerate() {
            let own = host
                .running_containers()
                .filter(|container| container.plan.service_name == self.name());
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

    /// Reads the version from a spec that [`Stack::file`] has made.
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
#[derive(Debug, Clone)]
pub(super) struct Stack {
    pub(super) replicas: BTreeMap<Service, u64>,
    /// True if the database fails over without an operator.
    fails_over: bool,
}

impl Stack {
    pub(super) fn draw(random: &mut StdRng) -> Self {
        let replicas = Service::ALL.map(|service| match service {
            Service::Database | Service::Queue | Service::Migration | Service::Job => (service, 1),
            Service::Worker => (service, random.random_range(1..=2)),
            Service::Backend | Service::Front => (service, random.random_range(1..=4)),
        });
        Self {
            replicas: replicas.into(),
            fails_over: random.random(),
        }
    }

    /// Returns the Compose file with these versions, as the client reads it.
    pub(super) fn file(&self, versions: &Versions) -> shoal_compose::Stack {
        let mut file = json!({"volumes": {VOLUME: {"name": VOLUME}}});
        for (&service, &version) in versions {
            file["services"][service.key()] = self.service(service, version);
        }
        for number in 0..PASSWORDS {
            file["secrets"][secret_name(number)] = json!({"external": true});
        }

        let read_file = |path: &str| {
            path.ends_with(".yml")
                .then(|| file.to_string().into())
                .ok_or(ErrorKind::NotFound.into())
        };
        let request = shoal_compose::Request {
            files: &["/shop/compose.yml".to_owned()],
            env_files: &[],
            profiles: &[],
            name: Some(STACK),
            project_directory: None,
            working_directory: "/shop",
            environment: &BTreeMap::new(),
            interpolates: true,
            read_file: &read_file,
        };
        let (mut stack, _) = shoal_compose::stack(&request).expect("the file is valid");

        // Requests find their way by the routing tables alone.
        stack.networks.clear();
        for service in &mut stack.services {
            service.spec.task_template.networks.clear();
        }
        stack
    }

    fn service(&self, service: Service, version: Version) -> Value {
        let secrets = json!([{"source": secret_name(version.password), "target": "password"}]);
        let after_migration = json!({
            "migration": {"condition": "service_completed_successfully"},
            "database": {"condition": "service_started"},
        });

        let mut entry = match service {
            Service::Database => {
                json!({"volumes": [format!("{VOLUME}:/data")], "secrets": secrets})
            }
            Service::Queue => json!({}),
            Service::Migration => {
                json!({"restart": "no", "depends_on": {"database": {"condition": "service_healthy"}}})
            }
            Service::Job => {
                json!({"deploy": {"mode": "replicated-job", "labels": {"shoal.schedule": "0 0 29 2 *"}}})
            }
            // A published port shows which backends get new connections. The service's name leads to the same ones.
            Service::Backend => {
                json!({"ports": ["8000:80"], "secrets": secrets, "depends_on": after_migration})
            }
            Service::Worker => {
                json!({"restart": "always", "stop_grace_period": WORKER_GRACE, "depends_on": after_migration})
            }
            Service::Front => json!({
                "depends_on": ["backend"],
                "deploy": {"labels": {"shoal.http.80": ROUTE, "shoal.http.80.tls": "off"}},
            }),
        };
        if service == Service::Database {
            entry["deploy"]["labels"][table::STANDBY.name] = "1m".into();
            if self.fails_over {
                entry["deploy"]["labels"][node_loss::ON_NODE_LOSS] = node_loss::PROMOTE.into();
            }
        }

        entry["image"] = version.program.image().into();
        entry["environment"] =
            json!({"VERSION": version.number.to_string(), "ACCEPTS": version.accepts.to_string()});
        entry["deploy"]["replicas"] = self.replicas[&service].into();
        entry
    }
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
