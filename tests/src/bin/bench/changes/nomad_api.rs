//! The measured operations in Nomad's API. Each registers a whole job.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::PathBuf;

use anyhow::Result;
use serde_json::json;
use shoal_tests::lab::network::SWARM;

use super::{Api, Service};
use crate::nomad::Nomad;
use crate::orchestrators::{NODES, Orchestrator};

fn register(
    nomad: &Nomad,
    node: usize,
    service: &Service,
    replicas: usize,
    label: &str,
) -> Result<()> {
    let mut job = nomad.job(&service.name, replicas);
    job["Meta"] = json!({"at": label});
    if let Some(port) = service.port {
        job["TaskGroups"][0]["Networks"] =
            json!([{"ReservedPorts": [{"Label": "http", "Value": port}]}]);
    }
    Nomad::register(node, &job)
}

impl Api for Nomad {
    fn create(&self, service: &Service) -> Result<()> {
        register(self, 1, service, 0, "")
    }

    fn scale(&self, node: usize, service: &Service, replicas: usize) -> Result<()> {
        register(self, node, service, replicas, "")
    }

    fn label(&self, node: usize, service: &Service, value: &str) -> Result<()> {
        register(self, node, service, 0, value)
    }

    fn endpoint(&self, node: usize, port: u16) -> (Option<PathBuf>, SocketAddr) {
        (
            SWARM.path(node),
            SocketAddr::from((SWARM.address(node), port)),
        )
    }

    fn serving_nodes(&self) -> usize {
        1
    }

    fn processes(&self) -> BTreeSet<i32> {
        (1..=NODES).flat_map(|node| self.daemons(node)).collect()
    }
}
