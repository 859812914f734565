//! Overlay, local and predefined networks in the format of Docker's API.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use shoal_containers::driver::container_manager::LocalNetwork;
use shoal_protocol::docker_api::{
    Network, NetworkContainer, NetworkPeer, NetworkService, NetworkTask,
};
use shoal_protocol::network::ipv6::Ipv6Subnet;
use shoal_protocol::network::subnet::Subnet;
use shoal_protocol::object::network::{Block, Ipam, IpamConfig, NetworkRequest, NetworkState};
use shoal_protocol::spec::NodeNetwork;
use shoal_protocol::{ObjectId, TaskState, WallTime, codec};

use super::string_or_empty;
use crate::server::filters::Filters;
use crate::snapshot::{ObjectView, ServiceView, Snapshot, TaskView};

/// Returns true if a network matches the filters.
pub(crate) fn network_matches(network: &Network, filters: &Filters) -> bool {
    let kind = if NodeNetwork::named(&network.name).is_some() {
        "builtin"
    } else {
        "custom"
    };

    filters.any("driver", |driver| driver == network.driver)
        && filters.any("scope", |scope| scope == network.scope)
        && filters.any("type", |wanted| wanted == kind)
        && filters.matches("id", &network.id)
        && filters.matches("name", &network.name)
        && filters.labels("label", &network.labels)
}

/// Renders a network without its containers.
pub(crate) fn network(view: &ObjectView) -> Network {
    // The spec was valid when it was accepted. One that a newer version accepted may not be readable here.
    let spec = NetworkRequest::read(&view.head.spec).unwrap_or_default();
    let state: NetworkState = codec::decode(&view.data).unwrap_or_default();
    let mut ipam = ipam(&state.blocks);
    ipam.config.extend(ipv6(view.id, &spec, &state.blocks));

    Network {
        name: view.head.name.clone(),
        id: view.id.to_string(),
        created: view.head.created.to_string(),
        scope: "swarm".to_owned(),
        driver: "overlay".to_owned(),
        enable_ipv4: true,
        enable_ipv6: spec.enable_ipv6,
        ipam,
        internal: spec.internal,
        attachable: spec.attachable,
        ingress: view.is_ingress(),
        options: spec.options,
        labels: spec.labels,
        ..Network::default()
    }
}

/// Renders a network with this node's containers in it and, if `is_verbose`, with all its services and their tasks.
pub(crate) fn network_with_endpoints(
    view: &ObjectView,
    snapshot: &Snapshot,
    is_verbose: bool,
) -> Network {
    let mut rendered = network(view);
    let mut containers = BTreeMap::new();
    let mut peers = BTreeSet::new();

    for task in &snapshot.tasks {
        if task.state() != TaskState::Running {
            continue;
        }
        let Some(address) = address_in(task, view.id) else {
            continue;
        };
        let Some(service) = snapshot
            .services
            .iter()
            .find(|service| service.id == task.service)
        else {
            continue;
        };

        let node = snapshot
            .nodes
            .iter()
            .find(|node| Some(node.id) == task.task.node);
        let host_address = node.and_then(|node| node.status.as_ref()?.address);
        let host_ip = string_or_empty(host_address.map(|address| address.ip()));
        if let Some(node) = node {
            peers.insert(NetworkPeer {
                name: node.hostname().to_owned(),
                ip: host_ip.clone(),
            });
        }

        let name = format!("{}.{}.{}", service.spec.name, task.slot, task.task.id);
        if let Some(report) = &task.report
            && task.task.node == Some(snapshot.me)
        {
            let container = NetworkContainer {
                name: name.clone(),
                mac_address: mac_address(address),
                ipv4_address: with_prefix(address, &rendered),
                ipv6_address: ipv6_with_prefix(address, &rendered).unwrap_or_default(),
                endpoint_id: String::new(),
            };
            containers.insert(report.container_id.clone(), container);
        }

        if is_verbose {
            let entry = rendered
                .services
                .entry(service.spec.name.clone())
                .or_insert_with(|| network_service(service, view.id));
            entry.tasks.push(NetworkTask {
                name,
                endpoint_ip: address.to_string(),
                info: BTreeMap::from([("Host IP".to_owned(), host_ip)]),
                ..NetworkTask::default()
            });
        }
    }

    rendered.containers = Some(containers).filter(|containers| !containers.is_empty());
    rendered.peers = peers.into_iter().collect();
    rendered
}

fn address_in(task: &TaskView, network: ObjectId) -> Option<Ipv4Addr> {
    task.networks
        .iter()
        .find(|(view, _)| view.id == network)
        .map(|(_, address)| *address)
}

/// Renders a service's virtual address in a network and its published ports, without its tasks.
fn network_service(service: &ServiceView, network: ObjectId) -> NetworkService {
    let id = network.to_string();
    let vip = service.addresses.iter().find(|vip| vip.network_id == id);
    let without_prefix = vip.and_then(|vip| vip.addr.split('/').next());
    let ports = service.object.ports.iter().map(|port| {
        format!(
            "Target: {}, Publish: {}",
            port.target_port, port.published_port
        )
    });

    NetworkService {
        vip: without_prefix.unwrap_or_default().to_owned(),
        ports: ports.collect(),
        ..NetworkService::default()
    }
}

/// Returns the MAC address that is derived from an IPv4 address.
pub(crate) fn mac_address(address: Ipv4Addr) -> String {
    let [a, b, c, d] = address.octets();
    format!("02:42:{a:02x}:{b:02x}:{c:02x}:{d:02x}")
}

/// Returns an address with the prefix length of the network's subnet that contains it.
pub(crate) fn with_prefix(address: Ipv4Addr, network: &Network) -> String {
    let mut blocks = network
        .ipam
        .config
        .iter()
        .filter_map(|config| config.subnet.parse::<Subnet>().ok());
    let prefix = blocks
        .find(|subnet| subnet.contains(address))
        .map_or(32, Subnet::prefix);
    format!("{address}/{prefix}")
}

/// Returns the IPv6 address that corresponds to an IPv4 address, with its prefix length; `None` if the network has no
/// IPv6.
pub(crate) fn ipv6_with_prefix(address: Ipv4Addr, network: &Network) -> Option<String> {
    let ipv6: Ipv6Subnet = network
        .ipam
        .config
        .iter()
        .find_map(|config| config.subnet.parse().ok())?;
    Some(format!("{}/{}", ipv6.ipv6_of(address), ipv6.prefix()))
}

/// Renders a network of this node without its containers.
pub(crate) fn local_network(
    LocalNetwork {
        id,
        request,
        block,
        created,
    }: &LocalNetwork,
) -> Network {
    let blocks = std::slice::from_ref(block);
    let mut ipam = ipam(blocks);
    ipam.config.extend(ipv6(*id, request, blocks));

    Network {
        name: request.name.clone(),
        id: id.to_string(),
        created: created.to_string(),
        enable_ipv6: request.enable_ipv6,
        ipam,
        internal: request.internal,
        attachable: request.attachable,
        options: request.options.clone(),
        labels: request.labels.clone(),
        ..node_network(NodeNetwork::Bridge)
    }
}

/// Renders a predefined network, which every node has.
pub(crate) fn node_network(network: NodeNetwork) -> Network {
    let driver = match network {
        NodeNetwork::Bridge => "bridge",
        NodeNetwork::Host => "host",
        NodeNetwork::None => "null",
    };

    Network {
        id: network.id(),
        name: network.name().to_owned(),
        created: WallTime(0).to_string(),
        scope: "local".to_owned(),
        driver: driver.to_owned(),
        enable_ipv4: true,
        ipam: ipam(&[]),
        ..Network::default()
    }
}

fn ipam(blocks: &[Block]) -> Ipam {
    let config = blocks.iter().map(|block| IpamConfig {
        subnet: block.subnet.to_string(),
        ip_range: string_or_empty(block.range),
        gateway: block.gateway.to_string(),
        ..IpamConfig::default()
    });
    Ipam {
        driver: "default".to_owned(),
        options: None,
        config: config.collect(),
    }
}

/// Renders a network's IPv6 subnet. The gateway is the one that the user gave, or else corresponds to the IPv4 gateway.
fn ipv6(id: ObjectId, spec: &NetworkRequest, blocks: &[Block]) -> Option<IpamConfig> {
    let ipv6 = spec.ipv6(id)?;
    let requested = spec
        .ipam
        .config
        .iter()
        .find(|config| config.subnet.parse() == Ok(ipv6));
    let gateway = match requested {
        Some(config) if !config.gateway.is_empty() => config.gateway.clone(),
        Some(_) | None => ipv6.ipv6_of(blocks.first()?.gateway).to_string(),
    };

    Some(IpamConfig {
        subnet: ipv6.to_string(),
        gateway,
        ..IpamConfig::default()
    })
}
