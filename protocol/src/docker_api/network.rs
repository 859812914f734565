//! Networks as Docker's API shows them.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::object::network::{ConfigFrom, Ipam};

/// A network of the cluster or of one machine.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct Network {
    /// Name of the network.
    pub name: String,
    /// Identifier of the network.
    pub id: String,
    /// Time of creation.
    pub created: String,
    /// `swarm` for a network of the cluster, `local` for a network of a single machine.
    pub scope: String,
    /// Name of the driver, such as `overlay`.
    pub driver: String,
    /// True if containers get IPv4 addresses.
    #[serde(rename = "EnableIPv4")]
    pub enable_ipv4: bool,
    /// True if containers get IPv6 addresses.
    #[serde(rename = "EnableIPv6")]
    pub enable_ipv6: bool,
    /// Subnets, gateways and address ranges.
    #[serde(rename = "IPAM")]
    pub ipam: Ipam,
    /// True if the network has no route to the outside.
    pub internal: bool,
    /// True if standalone containers may be attached.
    pub attachable: bool,
    /// True for the network of published ports.
    pub ingress: bool,
    /// The network whose configuration this one uses.
    pub config_from: ConfigFrom,
    /// True if the network only holds configuration for other networks.
    pub config_only: bool,
    /// The attached containers on the responding node, by identifier; `None` if there are none.
    pub containers: Option<BTreeMap<String, NetworkContainer>>,
    /// Options of the driver.
    pub options: BTreeMap<String, String>,
    /// Labels that users set.
    pub labels: BTreeMap<String, String>,
    /// The nodes with containers in the network.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub peers: Vec<NetworkPeer>,
    /// The services in the network, by name; filled only for `?verbose=true`.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub services: BTreeMap<String, NetworkService>,
}

/// A container in a network.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct NetworkContainer {
    /// Name of the container.
    #[serde(rename = "Name")]
    pub name: String,
    /// Identifier of the container's interface; always empty, as interfaces have none here.
    #[serde(rename = "EndpointID")]
    pub endpoint_id: String,
    /// MAC address of the interface.
    #[serde(rename = "MacAddress")]
    pub mac_address: String,
    /// IPv4 address with prefix length.
    #[serde(rename = "IPv4Address")]
    pub ipv4_address: String,
    /// IPv6 address with prefix length; empty if the network has no IPv6.
    #[serde(rename = "IPv6Address")]
    pub ipv6_address: String,
}

/// A node with containers in a network.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(default)]
pub struct NetworkPeer {
    /// Host name of the node.
    #[serde(rename = "Name")]
    pub name: String,
    /// IP address of the node.
    #[serde(rename = "IP")]
    pub ip: String,
}

/// A service in a network.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct NetworkService {
    /// Virtual address of the service; empty if it has none.
    #[serde(rename = "VIP")]
    pub vip: String,
    /// Published ports of the service.
    #[serde(rename = "Ports")]
    pub ports: Vec<String>,
    /// An index of the load balancer in Docker's engine.
    #[serde(rename = "LocalLBIndex")]
    pub local_lb_index: u32,
    /// Running tasks of the service.
    #[serde(rename = "Tasks")]
    pub tasks: Vec<NetworkTask>,
}

/// A task in a network.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct NetworkTask {
    /// Name of the task's container.
    #[serde(rename = "Name")]
    pub name: String,
    /// Identifier of the container's interface; always empty, as interfaces have none here.
    #[serde(rename = "EndpointID")]
    pub endpoint_id: String,
    /// Address of the task in the network.
    #[serde(rename = "EndpointIP")]
    pub endpoint_ip: String,
    /// The address of the task's node, under the key `Host IP`.
    #[serde(rename = "Info")]
    pub info: BTreeMap<String, String>,
}
