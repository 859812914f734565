//! The measured operations in Docker's API, for shoal and for Swarm.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result};
use serde_json::{Value, json};
use shoal_tests::lab::network::SWARM;
use shoal_tests::lab::{IMAGE, Lab, process};
use shoal_tests::wait::wait_until;

use super::{Api, CONTAINERS, Case, LIMIT, Service};
use crate::orchestrators::NODES;
use crate::swarm::Swarm;
use crate::swarm::api::call;

/// Number of overlay networks over which the services are spread.
const NETWORKS: usize = 20;

const CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// Timeout for the containers of full nodes to become healthy.
const FILL_TIMEOUT: Duration = Duration::from_secs(900);

pub(super) struct DockerApi {
    nodes: Vec<Node>,
    /// False for Swarm, whose routing mesh and virtual addresses need the kernel module ip_vs.
    has_mesh: bool,
}

struct Node {
    socket: PathBuf,
    namespace: Option<PathBuf>,
    address: IpAddr,
    processes: BTreeSet<i32>,
}

impl DockerApi {
    pub(super) fn of_shoal(lab: &Lab) -> Self {
        let nodes = lab.nodes().map(|node| Node {
            socket: node.socket(),
            namespace: node.namespace(),
            address: node.address(),
            processes: process::of_data_dir(&node.data_dir()),
        });
        Self {
            nodes: nodes.collect(),
            has_mesh: true,
        }
    }

    pub(super) fn of_swarm(swarm: &Swarm) -> Self {
        let nodes = (1..=NODES).map(|node| Node {
            socket: swarm.socket(node),
            namespace: SWARM.path(node),
            address: SWARM.address(node).into(),
            processes: swarm.processes(node),
        });
        Self {
            nodes: nodes.collect(),
            has_mesh: false,
        }
    }

    /// Creates the networks, and fills the nodes if the case asks for that.
    pub(super) fn prepare(self, case: Case) -> Result<Self> {
        for number in 0..NETWORKS {
            let network = json!({"Name": format!("net{number}"), "Driver": "overlay"});
            self.call(1, "POST", "/networks/create", &network)?;
        }
        if case == Case::Full {
            self.fill()?;
        }
        Ok(self)
    }

    /// Starts services with as many replicas as there are nodes, and waits until all are healthy.
    fn fill(&self) -> Result<()> {
        for number in 0..CONTAINERS {
            let service = Service {
                number,
                name: format!("app{number}"),
                port: None,
            };
            let mut spec = self.spec(&service, NODES);
            spec["TaskTemplate"]["ContainerSpec"]["Healthcheck"] =
                json!({"Test": ["CMD", "/whoami", "check"], "Interval": CHECK_INTERVAL.as_nanos()});
            self.call(1, "POST", "/services/create", &spec)?;
        }

        wait_until("all containers are healthy", FILL_TIMEOUT, || {
            // The listing is expensive, and the nodes are busy.
            std::thread::sleep(Duration::from_secs(1));
            let services = self.call(1, "GET", "/services?status=true", &Value::Null)?;
            let services = services.as_array().context("services are not a list")?;
            Ok(services
                .iter()
                .all(|service| service["ServiceStatus"]["RunningTasks"] == NODES))
        })?;
        Ok(())
    }

    fn spec(&self, service: &Service, replicas: usize) -> Value {
        let (mode, publish_mode) = if self.has_mesh {
            ("vip", "ingress")
        } else {
            ("dnsrr", "host")
        };
        let ports = service.port.map(
            |port| json!({"TargetPort": 80, "PublishedPort": port, "PublishMode": publish_mode}),
        );

        json!({
            "Name": service.name,
            "TaskTemplate": {
                "ContainerSpec": {"Image": IMAGE},
                "Networks": [{"Target": format!("net{}", service.number % NETWORKS)}],
            },
            "Mode": {"Replicated": {"Replicas": replicas}},
            "EndpointSpec": {"Mode": mode, "Ports": Vec::from_iter(ports)},
        })
    }

    /// Reads a service's spec, changes it and writes it back, as Docker's clients do.
    fn update(&self, node: usize, service: &Service, change: impl Fn(&mut Value)) -> Result<()> {
        let path = format!("/services/{}", service.name);
        let mut current = self.call(node, "GET", &path, &Value::Null)?;
        let path = format!("{path}/update?version={}", current["Version"]["Index"]);

        change(&mut current["Spec"]);
        self.call(node, "POST", &path, &current["Spec"])?;
        Ok(())
    }

    fn call(&self, node: usize, method: &str, path: &str, body: &Value) -> Result<Value> {
        call(&self.nodes[node - 1].socket, method, path, body, LIMIT)
    }
}

impl Api for DockerApi {
    fn create(&self, service: &Service) -> Result<()> {
        self.call(1, "POST", "/services/create", &self.spec(service, 0))?;
        Ok(())
    }

    fn scale(&self, node: usize, service: &Service, replicas: usize) -> Result<()> {
        self.update(node, service, |spec| {
            spec["Mode"]["Replicated"]["Replicas"] = json!(replicas)
        })
    }

    fn label(&self, node: usize, service: &Service, value: &str) -> Result<()> {
        self.update(node, service, |spec| spec["Labels"] = json!({"at": value}))
    }

    fn endpoint(&self, node: usize, port: u16) -> (Option<PathBuf>, SocketAddr) {
        let node = &self.nodes[node - 1];
        (node.namespace.clone(), SocketAddr::new(node.address, port))
    }

    fn serving_nodes(&self) -> usize {
        if self.has_mesh { NODES } else { 1 }
    }

    fn processes(&self) -> BTreeSet<i32> {
        let processes = self.nodes.iter().flat_map(|node| &node.processes);
        processes.copied().collect()
    }
}
