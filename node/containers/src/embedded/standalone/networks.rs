//! Creates and removes the local (bridge) networks of a node, which are stored in `local-networks.json`. A network
//! exists in the router only while containers run in it.

use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};

use parking_lot::Mutex;
use shoal_fs::{read_json, write_json_durably};
use shoal_protocol::ObjectId;
use shoal_protocol::network::subnet::Subnet;
use shoal_protocol::object::network::{Block, NetworkRequest, NetworkSpec};

use super::endpoints::endpoints;
use crate::clock::wall_now;
use crate::driver::DriverError;
use crate::driver::container_manager::{LocalEvent, LocalNetwork};
use crate::embedded::EmbeddedDriver;
use crate::embedded::error::{blocking, failed};
use crate::embedded::network::ipam;

/// Upper bound on the local networks of a node.
const NETWORKS_MAX: usize = 256;

/// The pool from which each network gets a /24. The search begins at 172.18.0.0, as with Docker.
const POOL: (Ipv4Addr, u8) = (Ipv4Addr::new(172, 16, 0, 0), 12);
const FIRST_BLOCK: u32 = 2 << 8;

/// Why a new network gets no subnet.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
enum SubnetError {
    #[error("no subnet of {pool} is free; specify one with --subnet")]
    Exhausted { pool: Subnet },
    #[error("invalid pool request: Pool overlaps with other one on this address space: {other}")]
    Overlaps { other: Subnet },
}

pub(super) struct LocalNetworks {
    file: PathBuf,
    networks: Mutex<Vec<LocalNetwork>>,
}

impl LocalNetworks {
    pub(super) fn open(data_dir: &Path) -> Result<Self, DriverError> {
        let file = data_dir.join("local-networks.json");
        let networks = read_json(&file)
            .map_err(failed("failed to read this node's networks"))?
            .unwrap_or_default();
        Ok(Self {
            file,
            networks: Mutex::new(networks),
        })
    }

    pub(super) fn all(&self) -> Vec<LocalNetwork> {
        self.networks.lock().clone()
    }

    async fn replace(&self, networks: Vec<LocalNetwork>) -> Result<(), DriverError> {
        let file = self.file.clone();
        let stored = networks.clone();
        blocking("failed to store this node's networks", move || {
            write_json_durably(&file, &stored)
        })
        .await
        .map_err(|error| error.or_full(&self.file))?;

        *self.networks.lock() = networks;
        Ok(())
    }
}

impl EmbeddedDriver {
    pub(super) async fn add_network(
        &self,
        request: NetworkRequest,
        mut taken: Vec<Subnet>,
    ) -> Result<ObjectId, DriverError> {
        let spec = NetworkSpec::local(&request)
            .map_err(|error| DriverError::Invalid(error.to_string()))?;

        let _guard = self.standalone.allocation_lock.lock().await;
        let mut networks = self.standalone.networks.all();
        if networks
            .iter()
            .any(|network| network.request.name == spec.name)
        {
            return Err(DriverError::Refused(format!(
                "network with name {} already exists",
                spec.name
            )));
        }
        if networks.len() >= NETWORKS_MAX {
            let text = format!(
                "this node is at its limit of {NETWORKS_MAX} networks; run 'docker network prune'"
            );
            return Err(DriverError::Refused(text));
        }

        taken.extend(networks.iter().map(|network| network.block.subnet));
        taken.push(self.network.subnet());
        let host_routes = self
            .network
            .used_subnets(None)
            .await
            .map_err(failed("failed to list this machine's routes"))?;
        let block = choose(spec.blocks.into_iter().next(), &taken, &host_routes)
            .map_err(|error| DriverError::Invalid(error.to_string()))?;

        let network = LocalNetwork {
            id: ObjectId(rand::random()),
            request,
            block,
            created: wall_now(),
        };
        networks.push(network.clone());
        self.standalone.networks.replace(networks).await?;
        self.standalone.emit(network_event(&network, "create"));
        Ok(network.id)
    }

    pub(super) async fn delete_network(&self, id: ObjectId) -> Result<(), DriverError> {
        let _guard = self.standalone.allocation_lock.lock().await;
        let mut networks = self.standalone.networks.all();
        let Some(network) = networks.extract_if(.., |network| network.id == id).next() else {
            return Ok(());
        };

        let mut users = self.standalone.running();
        users.retain(|bundle| endpoints(bundle).any(|(attachment, _)| attachment.network == id));
        if let Some(user) = users.first() {
            let name = &network.request.name;
            let user = &user.plan.name;
            return Err(DriverError::Refused(format!(
                "network {name} has active endpoints: stop the container {user}"
            )));
        }

        self.standalone.networks.replace(networks).await?;
        self.standalone.emit(network_event(&network, "destroy"));
        Ok(())
    }
}

/// Chooses the subnet of a new network. A subnet that the user requests may overlap routes of the host.
fn choose(
    requested: Option<Block>,
    taken: &[Subnet],
    host_routes: &[Subnet],
) -> Result<Block, SubnetError> {
    if let Some(block) = requested {
        return match find_overlap(taken, block.subnet) {
            Some(other) => Err(SubnetError::Overlaps { other }),
            None => Ok(block),
        };
    }

    let pool = Subnet::new(POOL.0, POOL.1);
    let avoided = [taken, host_routes].concat();
    match ipam::choose(pool, None, FIRST_BLOCK, &avoided) {
        Some(subnet) if find_overlap(taken, subnet).is_none() => Ok(Block::new(subnet)),
        Some(_) | None => Err(SubnetError::Exhausted { pool }),
    }
}

fn find_overlap(taken: &[Subnet], subnet: Subnet) -> Option<Subnet> {
    taken.iter().copied().find(|other| other.overlaps(subnet))
}

fn network_event(network: &LocalNetwork, action: &'static str) -> LocalEvent {
    let attributes = [("name", &*network.request.name), ("type", "bridge")];
    let attributes = attributes
        .map(|(name, value)| (name.to_owned(), value.to_owned()))
        .into();
    LocalEvent {
        kind: "network",
        action,
        id: network.id.to_string(),
        attributes,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_network_gets_addresses_that_no_other_has() {
        let subnets = |texts: &[&str]| {
            texts
                .iter()
                .map(|text| text.parse().unwrap())
                .collect::<Vec<Subnet>>()
        };
        for (wanted, taken, host_routes, want) in [
            (None, &[][..], &[][..], Some("172.18.0.0/24")),
            (
                None,
                &["172.18.0.0/24"],
                &["172.18.1.0/24"],
                Some("172.18.2.0/24"),
            ),
            (None, &[], &["128.0.0.0/1"], Some("172.18.0.0/24")),
            (None, &["172.0.0.0/8"], &[], None),
            (
                Some("192.168.1.0/24"),
                &[],
                &["192.168.1.0/24"],
                Some("192.168.1.0/24"),
            ),
            (Some("10.0.0.0/16"), &["10.0.1.0/24"], &[], None),
        ] {
            let wanted = wanted.map(|text| Block::new(text.parse().unwrap()));
            let got = choose(wanted, &subnets(taken), &subnets(host_routes))
                .ok()
                .map(|block| block.subnet.to_string());
            assert_eq!(got.as_deref(), want, "{taken:?} {host_routes:?}");
        }
    }
}
