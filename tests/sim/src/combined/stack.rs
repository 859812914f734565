//! The services of the scenario, with the settings that `shoal stack deploy` gives them.

use rand::RngExt;
use rand::rngs::StdRng;
use serde_json::{Value, json};
use shoal_protocol::ServiceId;
use shoal_protocol::labels::table;
use shoal_protocol::spec::{guard, image_volumes, node_loss};

use crate::containers::Container;
use crate::{Program, Sim, Wanted};

/// The volume of [`Service::Database`].
pub(super) const VOLUME: &str = "db";

/// The container label that tells the versions of a service apart.
pub(super) const VERSION_LABEL: &str = "version";

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Service {
    /// Stateless, with a route. It fails its requests while it cannot reach the database.
    Web = 1,
    /// Stateless, without a route.
    Worker,
    /// Has a named volume with a standby copy.
    Database,
    /// Keeps its data in the volume of its image.
    Queue,
}

impl Service {
    pub(super) const ALL: [Self; 4] = [Self::Web, Self::Worker, Self::Database, Self::Queue];

    pub(super) fn id(self) -> ServiceId {
        ServiceId(self as u128)
    }

    /// Returns the programs of the service's releases, that of its first version first. Without a route, shoal promises
    /// to notice only an early crash.
    pub(super) fn programs(self) -> &'static [Program] {
        use Program::{
            Crashing, CrashingLate, Failing, Good, Hanging, NeverListening, Slow, WithImageVolume,
        };
        match self {
            Self::Web => &[
                Good,
                Good,
                Slow,
                Failing,
                Failing,
                Crashing,
                CrashingLate,
                Hanging,
                NeverListening,
            ],
            Self::Worker | Self::Database => &[Good, Crashing],
            Self::Queue => &[WithImageVolume],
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

/// What the user has chosen in the Compose file.
#[derive(Debug)]
pub(super) struct Stack {
    web_replicas: u64,
    /// True if the database fails over without an operator.
    fails_over: bool,
}

impl Stack {
    pub(super) fn draw(random: &mut StdRng) -> Self {
        Self {
            web_replicas: random.random_range(1..=4),
            fails_over: random.random(),
        }
    }

    pub(super) fn wanted(&self) -> Wanted {
        Service::ALL
            .map(|service| (service.id(), self.replicas(service)))
            .into()
    }

    fn replicas(&self, service: Service) -> u64 {
        match service {
            Service::Web => self.web_replicas,
            Service::Worker => 2,
            Service::Database | Service::Queue => 1,
        }
    }

    pub(super) fn spec(&self, service: Service, version: u64, program: Program) -> Value {
        let name = format!("{service:?}").to_lowercase();
        let mut spec = crate::spec(&name, self.replicas(service), 0);
        spec["TaskTemplate"]["ContainerSpec"] =
            json!({"Image": program.image(), "Labels": {VERSION_LABEL: version.to_string()}});
        spec["Labels"][guard::UPDATE] = guard::AUTO.into();

        match service {
            Service::Web => {
                spec["Labels"] = json!({
                    "shoal.http.80": "shop.test",
                    "shoal.http.80.tls": "off",
                    guard::UPDATE: guard::GUARDED,
                    guard::IMPLIED_ORDER: "true",
                    guard::IMPLIED_PARALLELISM: "true",
                });
                spec["UpdateConfig"] =
                    json!({"Parallelism": 1, "Order": "start-first", "FailureAction": "rollback"});
                spec["RollbackConfig"] = json!({"Parallelism": 1, "Order": "start-first"});
            }
            Service::Database => {
                spec["TaskTemplate"]["ContainerSpec"]["Mounts"] =
                    json!([{"Type": "volume", "Source": VOLUME, "Target": "/data"}]);
                spec["Labels"][table::STANDBY.name] = "1m".into();
                if self.fails_over {
                    spec["Labels"][node_loss::ON_NODE_LOSS] = node_loss::PROMOTE.into();
                }
            }
            Service::Worker | Service::Queue => {}
        }

        if self.replicas(service) == 1 {
            spec["Labels"][image_volumes::IMAGE_VOLUMES] = image_volumes::KEEP.into();
        }
        spec
    }
}
