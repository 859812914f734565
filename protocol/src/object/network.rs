//! Networks: the spec that users write, and the address blocks of each network.
//!
//! The assignment of single addresses to nodes is in [`crate::network::address`].

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use super::SPEC_BYTES_MAX;
use crate::id::{ClusterId, ObjectId};
use crate::json::Unsupported;
use crate::network::ipv6::Ipv6Subnet;
use crate::network::subnet::Subnet;
use crate::spec::encoding;
use crate::spec::error::{invalid, unsupported};
use crate::spec::{NodeNetwork, SpecError, is_zero, validate_name};

/// Name of the network for published ports, which every cluster has. Source: Docker.
pub const INGRESS: &str = "ingress";

/// Default range from which networks get their address blocks. Source: SwarmKit, the default address pool and its
/// subnets' size.
pub const POOL: (Ipv4Addr, u8) = (Ipv4Addr::new(10, 0, 0, 0), 8);

/// Default prefix length of the block that a network gets.
pub const POOL_PREFIX: u8 = 24;

/// Upper bound on the address blocks of one network.
pub const BLOCKS_MAX: usize = 8;

/// Name of the network option that sets the MTU in bytes. Source: Docker.
pub const MTU_OPTION: &str = "com.docker.network.driver.mtu";

/// Name of the network option whose value `off` lets packets travel between nodes in plain VXLAN.
pub const ENCRYPTION_OPTION: &str = "shoal.encryption";

/// Name of Docker's option, which asks for encryption whatever its value is.
const DOCKER_ENCRYPTION_OPTION: &str = "encrypted";

/// Upper bound on the name of one node's network in bytes. Containers have it as a search domain.
const LOCAL_NAME_BYTES_MAX: usize = 253;

/// The smallest MTU that IPv6 allows. Source: RFC 8200.
const IPV6_MTU_MIN: u16 = 1280;

/// The longest prefix of an address block that leaves space for a gateway and a task.
const PREFIX_MAX: u8 = 30;

/// A network's spec, reduced to the parts that the cluster acts on.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NetworkSpec {
    /// Name, unique among networks.
    pub name: String,
    /// Labels that users set.
    pub labels: BTreeMap<String, String>,
    /// True if the network has no route to the outside.
    pub internal: bool,
    /// True if standalone containers may be attached.
    pub attachable: bool,
    /// Options of the driver. Without effect except for [`MTU_OPTION`] and [`ENCRYPTION_OPTION`]; `encrypted` is the
    /// default.
    pub options: BTreeMap<String, String>,
    /// Address blocks; empty if the cluster chooses one.
    pub blocks: Vec<Block>,
}

/// The address blocks that a network has.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NetworkState {
    /// The blocks, at least one. No other network has any of them.
    pub blocks: Vec<Block>,
}

impl NetworkState {
    /// Returns the block from which containers and services get their addresses: the first one, since containers have
    /// routes only to the block of their own address. `None` if the record has no block.
    pub fn block_in_use(self) -> Option<Block> {
        self.blocks.into_iter().next()
    }
}

/// An address block of a network.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Block {
    /// Range of the whole block.
    pub subnet: Subnet,
    /// The part from which tasks get their addresses; `None` means the whole block.
    pub range: Option<Subnet>,
    /// Address of the gateway.
    pub gateway: Ipv4Addr,
}

impl Block {
    /// Returns a block whose gateway is the first address.
    pub fn new(subnet: Subnet) -> Self {
        Self {
            subnet,
            range: None,
            gateway: subnet.host(1),
        }
    }
}

/// Returns the identifier of a cluster's [`INGRESS`] network.
pub fn ingress_id(cluster: ClusterId) -> ObjectId {
    let hash = Sha256::new()
        .chain_update(b"shoal ingress network")
        .chain_update(cluster.0.to_le_bytes())
        .finalize();
    ObjectId(u128::from_le_bytes(
        hash[..16].try_into().expect("SHA-256 has 32 bytes"),
    ))
}

/// The request to create a network. Source: Docker Engine API v1.50, `NetworkCreateRequest`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct NetworkRequest {
    /// Name, unique among networks.
    pub name: String,
    /// Ignored, because names are always unique here.
    #[serde(skip_serializing)]
    pub check_duplicate: bool,
    /// `overlay`; an empty string means `bridge`, a network of a single machine.
    pub driver: String,
    /// `swarm` or `local`; an empty string means the scope of the driver.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub scope: String,
    /// False asks for a network without IPv4, which is refused; `None` means true.
    #[serde(rename = "EnableIPv4", skip_serializing_if = "Option::is_none")]
    pub enable_ipv4: Option<bool>,
    /// True if the network also has IPv6.
    #[serde(rename = "EnableIPv6", skip_serializing_if = "is_zero")]
    pub enable_ipv6: bool,
    /// Settings for the network's addresses.
    #[serde(rename = "IPAM", skip_serializing_if = "is_zero")]
    pub ipam: Ipam,
    /// True if the network has no route to the outside.
    #[serde(skip_serializing_if = "is_zero")]
    pub internal: bool,
    /// True if standalone containers may be attached.
    #[serde(skip_serializing_if = "is_zero")]
    pub attachable: bool,
    /// True asks for another network for published ports; not supported.
    #[serde(skip_serializing_if = "is_zero")]
    pub ingress: bool,
    /// True if the network only holds configuration for others; not supported.
    #[serde(skip_serializing_if = "is_zero")]
    pub config_only: bool,
    /// Network whose configuration is used; not supported.
    #[serde(skip_serializing_if = "is_zero")]
    pub config_from: ConfigFrom,
    /// Options of the driver.
    #[serde(skip_serializing_if = "is_zero")]
    pub options: BTreeMap<String, String>,
    /// Labels that users set.
    #[serde(skip_serializing_if = "is_zero")]
    pub labels: BTreeMap<String, String>,
}

/// A reference to the network whose configuration another one uses.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct ConfigFrom {
    /// Name of that network; empty if there is none.
    pub network: String,
}

/// The settings for a network's addresses.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct Ipam {
    /// `default` or an empty string, which mean the same.
    pub driver: String,
    /// Options of the IPAM driver; not supported.
    pub options: Option<BTreeMap<String, String>>,
    /// Address blocks; empty if the cluster chooses one.
    pub config: Vec<IpamConfig>,
}

/// An address block as users write it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct IpamConfig {
    /// Range of the whole block, such as `10.1.0.0/24`.
    pub subnet: String,
    /// The part from which tasks get their addresses; empty means the whole block.
    #[serde(rename = "IPRange", skip_serializing_if = "is_zero")]
    pub ip_range: String,
    /// Address of the gateway; empty means the first address.
    #[serde(skip_serializing_if = "is_zero")]
    pub gateway: String,
    /// Addresses reserved for other devices; not supported.
    #[serde(skip_serializing)]
    pub auxiliary_addresses: Unsupported,
}

impl NetworkRequest {
    /// Parses a request from a user or from a stored record.
    pub fn read(json: &str) -> Result<Self, SpecError> {
        encoding::read(json, SPEC_BYTES_MAX)
    }

    /// Returns the request as the JSON that is stored.
    pub fn to_json(&self) -> String {
        encoding::to_json(self)
    }

    /// Returns the IPv6 block of the network with this identifier; `None` if the network has no IPv6.
    pub fn ipv6(&self, id: ObjectId) -> Option<Ipv6Subnet> {
        if !self.enable_ipv6 {
            return None;
        }

        let configs = &self.ipam.config;
        let chosen = configs.iter().find_map(|config| config.subnet.parse().ok());
        Some(chosen.unwrap_or_else(|| Ipv6Subnet::default_for(id)))
    }

    /// Returns the MTU that the user chose, in bytes.
    pub fn mtu(&self) -> Option<u16> {
        self.options.get(MTU_OPTION)?.parse().ok()
    }

    /// Returns true if the user turned encryption off, and did not also ask for it.
    pub fn is_plain(&self) -> bool {
        self.options
            .get(ENCRYPTION_OPTION)
            .is_some_and(|value| value == "off")
            && !self.options.contains_key(DOCKER_ENCRYPTION_OPTION)
    }

    /// Returns true if the request is for a network of this machine alone, by the rules of Docker's engine.
    pub fn is_local(&self) -> bool {
        self.driver != "overlay" && self.scope != "swarm"
    }
}

impl NetworkSpec {
    /// Parses a request from a user. Refuses malformed, invalid and unsupported ones.
    pub fn parse(json: &str) -> Result<Self, SpecError> {
        let request = NetworkRequest::read(json)?;

        if !["", "swarm"].contains(&request.scope.as_str()) {
            return unsupported(&format!("networks of the scope '{}' are", request.scope));
        }
        if request.driver != "overlay" {
            let driver = if request.driver.is_empty() {
                "bridge"
            } else {
                &request.driver
            };
            return invalid(format!(
                "networks of the cluster cannot have the driver '{driver}': use --driver overlay"
            ));
        }

        validate_name(&request.name)?;
        check_encryption(&request)?;
        Self::from_request(request)
    }

    /// Checks a request for a network of one node. As with Docker, its name may be nearly any string.
    pub fn local(request: &NetworkRequest) -> Result<Self, SpecError> {
        if !["", "bridge"].contains(&request.driver.as_str()) {
            return unsupported(&format!(
                "without Docker Engine, networks with the driver '{}' are",
                request.driver
            ));
        }

        if request.name.trim().is_empty() || request.name.len() > LOCAL_NAME_BYTES_MAX {
            return invalid(format!(
                "a network's name must have 1 to {LOCAL_NAME_BYTES_MAX} bytes"
            ));
        }
        if request
            .name
            .contains(|char: char| char.is_whitespace() || char.is_control())
        {
            return invalid(format!(
                "invalid name: {:?} contains white space",
                request.name
            ));
        }

        Self::from_request(request.clone())
    }

    fn from_request(request: NetworkRequest) -> Result<Self, SpecError> {
        if request.ingress {
            return unsupported("additional ingress networks are");
        }
        if request.enable_ipv4 == Some(false) {
            return unsupported("networks without IPv4 are");
        }
        if !request.config_from.network.is_empty() || request.config_only {
            return unsupported("configuration-only networks are");
        }

        check_ipv6(&request)?;
        if request.name == "default" || NodeNetwork::named(&request.name).is_some() {
            return invalid(format!(
                "operation is not permitted on predefined {} network ",
                request.name
            ));
        }

        let NetworkRequest {
            name,
            labels,
            internal,
            attachable,
            options,
            ..
        } = request;
        Ok(Self {
            name,
            labels,
            internal,
            attachable,
            options,
            blocks: read_ipam(&request.ipam)?,
        })
    }
}

fn check_encryption(request: &NetworkRequest) -> Result<(), SpecError> {
    match request.options.get(ENCRYPTION_OPTION).map(String::as_str) {
        Some("off") if !request.is_plain() => invalid(format!(
            "the options {ENCRYPTION_OPTION}=off and {DOCKER_ENCRYPTION_OPTION} conflict: remove one"
        )),
        None | Some("on" | "off") => Ok(()),
        Some(other) => invalid(format!(
            "invalid option {ENCRYPTION_OPTION}={other}: use on or off"
        )),
    }
}

/// Checks the settings for IPv6. They are not kept in the spec, because [`NetworkRequest::ipv6`] reads them from the
/// request.
fn check_ipv6(request: &NetworkRequest) -> Result<(), SpecError> {
    if let Some(mtu) = request.mtu()
        && request.enable_ipv6
        && mtu < IPV6_MTU_MIN
    {
        return invalid(format!(
            "IPv6 needs an MTU of at least {IPV6_MTU_MIN} bytes: {MTU_OPTION} is {mtu}"
        ));
    }

    let mut configs = request.ipam.config.iter().filter(|config| is_ipv6(config));
    let Some(config) = configs.next() else {
        return Ok(());
    };
    if !request.enable_ipv6 {
        let subnet = &config.subnet;
        return invalid(format!(
            "subnet {subnet} is for a network with IPv6: use --ipv6 (EnableIPv6)"
        ));
    }
    if configs.next().is_some() {
        return unsupported("several IPv6 subnets in a network are");
    }

    check_ipv6_block(config)
}

fn check_ipv6_block(config: &IpamConfig) -> Result<(), SpecError> {
    let IpamConfig {
        subnet,
        ip_range,
        gateway,
        auxiliary_addresses,
    } = config;
    if !ip_range.is_empty() {
        return unsupported("the IPRange of an IPv6 subnet is");
    }
    if auxiliary_addresses.is_set {
        return unsupported("AuxiliaryAddresses of a subnet is");
    }

    let block: Ipv6Subnet = subnet
        .parse()
        .map_err(|error| SpecError::Invalid(format!("invalid subnet: {error}")))?;
    if block.prefix() > Ipv6Subnet::PREFIX_MAX {
        let max = Ipv6Subnet::PREFIX_MAX;
        return invalid(format!(
            "invalid subnet: {block} is too small; use a prefix length of at most {max}"
        ));
    }
    // Lower addresses have special meanings; higher ones are link-local or multicast.
    if !(0x0100..0xfe80).contains(&block.first().segments()[0]) {
        return invalid(format!(
            "invalid subnet: {block} has no addresses for containers"
        ));
    }

    if !gateway.is_empty() && !gateway.parse().is_ok_and(|gateway| block.contains(gateway)) {
        return invalid(format!("no matching subnet for gateway {gateway}"));
    }
    Ok(())
}

fn is_ipv6(config: &IpamConfig) -> bool {
    config.subnet.contains(':')
}

fn read_ipam(ipam: &Ipam) -> Result<Vec<Block>, SpecError> {
    if !["", "default"].contains(&ipam.driver.as_str()) {
        return unsupported(&format!(
            "IPAM drivers other than 'default' ('{}') are",
            ipam.driver
        ));
    }
    if let Some(options) = &ipam.options
        && !options.is_empty()
    {
        return unsupported("options of the IPAM driver are");
    }

    let blocks: Vec<Block> = ipam
        .config
        .iter()
        .filter(|config| !is_ipv6(config))
        .map(read_block)
        .collect::<Result<_, _>>()?;
    if blocks.len() > BLOCKS_MAX {
        return invalid(format!(
            "{} subnets exceed the limit of {BLOCKS_MAX}",
            blocks.len()
        ));
    }

    for (number, block) in blocks.iter().enumerate() {
        if blocks[..number]
            .iter()
            .any(|other| other.subnet.overlaps(block.subnet))
        {
            return invalid("multiple overlapping subnet configuration is not supported");
        }
    }
    Ok(blocks)
}

fn read_block(config: &IpamConfig) -> Result<Block, SpecError> {
    let IpamConfig {
        subnet,
        ip_range: range,
        gateway,
        auxiliary_addresses,
    } = config;
    if auxiliary_addresses.is_set {
        return unsupported("AuxiliaryAddresses of a subnet is");
    }
    if subnet.is_empty() {
        return invalid("every ip-range or gateway must have a corresponding subnet");
    }

    let subnet = parse_subnet("subnet", subnet)?;
    if subnet.prefix() > PREFIX_MAX {
        return invalid(format!(
            "invalid subnet: {subnet} is too small for a gateway and a task"
        ));
    }

    let range = if range.is_empty() {
        None
    } else {
        Some(parse_subnet("ip-range", range)?)
    };
    if let Some(range) = range
        && !range.is_within(subnet)
    {
        return invalid(format!("no matching subnet for range {range}"));
    }

    let gateway = match gateway.as_str() {
        "" => subnet.host(1),
        text => text.parse().map_err(|_| {
            SpecError::Invalid(format!("invalid gateway: '{text}' is not an IPv4 address"))
        })?,
    };
    if !subnet.contains(gateway) {
        return invalid(format!("no matching subnet for gateway {gateway}"));
    }

    Ok(Block {
        subnet,
        range,
        gateway,
    })
}

/// Parses a subnet; `field` is its name in the error.
fn parse_subnet(field: &str, text: &str) -> Result<Subnet, SpecError> {
    text.parse()
        .map_err(|error| SpecError::Invalid(format!("invalid {field}: {error}")))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codec;

    fn parse(more: &str) -> Result<NetworkSpec, String> {
        let json = format!(r#"{{"Name":"ov","Driver":"overlay"{more}}}"#);
        NetworkSpec::parse(&json).map_err(|error| error.to_string())
    }

    #[test]
    fn golden_bytes() {
        let block = Block {
            range: Some(Subnet::new(Ipv4Addr::new(10, 0, 1, 128), 25)),
            ..Block::new(Subnet::new(POOL.0, POOL_PREFIX))
        };
        let mut want = vec![codec::VERSION, 1, 11];
        want.extend(b"10.0.0.0/24");
        want.extend([1, 13]);
        want.extend(b"10.0.1.128/25");
        want.extend([10, 0, 0, 1]);
        let state = NetworkState {
            blocks: vec![block],
        };
        assert_eq!(codec::encode(&state).unwrap(), want);
        assert_eq!(codec::decode::<NetworkState>(&want).unwrap(), state);
    }

    #[test]
    fn networks_of_dockers_client_are_read() {
        let plain = r#","Scope":"","IPAM":{"Driver":"default","Options":{},"Config":[]},"Internal":false,"Attachable":false,
            "Ingress":false,"ConfigOnly":false,"ConfigFrom":null,"Options":{},"Labels":{},"CheckDuplicate":true,"EnableIPv6":false"#;
        assert_eq!(
            parse(plain).unwrap(),
            NetworkSpec {
                name: "ov".to_owned(),
                ..NetworkSpec::default()
            }
        );
        assert_eq!(
            parse(r#","IPAM":null,"Options":null,"Novelty":1"#)
                .unwrap()
                .blocks,
            []
        );
        let full = parse(
            r#","IPAM":{"Config":[{"Subnet":"10.50.0.0/24","Gateway":"10.50.0.9","IPRange":"10.50.0.128/25"}]},
            "Attachable":true,"Internal":true,"Options":{"encrypted":""},"Labels":{"a":"b"}"#,
        )
        .unwrap();
        assert!(full.internal && full.attachable && full.options.contains_key("encrypted"));
        let shown = &full.blocks[0];
        assert_eq!(
            (shown.subnet.to_string(), shown.gateway),
            ("10.50.0.0/24".to_owned(), Ipv4Addr::new(10, 50, 0, 9))
        );
        assert_eq!(
            shown.range.map(|range| range.to_string()),
            Some("10.50.0.128/25".to_owned())
        );
    }

    #[test]
    fn unsupported_settings_of_networks_are_refused() {
        for (more, want) in [
            (
                r#","Driver":"bridge""#,
                "networks of the cluster cannot have the driver 'bridge': use --driver overlay",
            ),
            (
                r#","Scope":"local""#,
                "networks of the scope 'local' are not supported yet",
            ),
            (
                r#","Ingress":true"#,
                "additional ingress networks are not supported yet",
            ),
            (
                r#","ConfigFrom":{"Network":"x"}"#,
                "configuration-only networks are not supported yet",
            ),
            (
                r#","Name":"a b""#,
                "name must be valid as a DNS name component",
            ),
            (
                r#","Name":"host""#,
                "operation is not permitted on predefined host network ",
            ),
            (
                r#","IPAM":{"Driver":"x"}"#,
                "IPAM drivers other than 'default' ('x') are not supported yet",
            ),
            (
                r#","IPAM":{"Config":[{"Gateway":"10.0.0.1"}]}"#,
                "every ip-range or gateway must have a corresponding subnet",
            ),
            (
                r#","IPAM":{"Config":[{"Subnet":"10.0.0.0/31"}]}"#,
                "invalid subnet: 10.0.0.0/31 is too small for a gateway and a task",
            ),
            (
                r#","IPAM":{"Config":[{"Subnet":"10.5.0.0/24","Gateway":"10.6.0.1"}]}"#,
                "no matching subnet for gateway 10.6.0.1",
            ),
            (
                r#","IPAM":{"Config":[{"Subnet":"10.5.0.0/24","IPRange":"10.6.0.0/25"}]}"#,
                "no matching subnet for range 10.6.0.0/25",
            ),
            (
                r#","IPAM":{"Config":[{"Subnet":"10.5.0.0/24"},{"Subnet":"10.5.0.0/25"}]}"#,
                "multiple overlapping subnet configuration is not supported",
            ),
            (
                r#","IPAM":{"Config":[{"Subnet":"10.5.0.0/24","AuxiliaryAddresses":{"a":"10.5.0.9"}}]}"#,
                "AuxiliaryAddresses of a subnet is not supported yet",
            ),
        ] {
            assert_eq!(parse(more).unwrap_err(), want, "{more}");
        }
    }

    #[test]
    fn encryption_is_off_only_on_a_clear_request() {
        for (options, is_valid, is_plain) in [
            ("", true, false),
            (r#""encrypted":"false""#, true, false),
            (r#""shoal.encryption":"on""#, true, false),
            (r#""shoal.encryption":"off""#, true, true),
            (r#""shoal.encryption":"""#, false, false),
            (r#""shoal.encryption":"off","encrypted":"""#, false, false),
        ] {
            let field = format!(r#""Options":{{{options}}}"#);
            assert_eq!(parse(&format!(",{field}")).is_ok(), is_valid, "{options}");
            assert_eq!(
                NetworkRequest::read(&format!("{{{field}}}"))
                    .unwrap()
                    .is_plain(),
                is_plain,
                "{options}"
            );
        }
    }

    #[test]
    fn networks_may_have_ipv6() {
        let read = |config: &str| {
            let more = format!(r#","EnableIPv6":true,"IPAM":{{"Config":[{config}]}}"#);
            let spec = parse(&more).map(|spec| spec.blocks.len())?;
            let request = NetworkRequest::read(&format!("{{{}}}", &more[1..])).unwrap();
            Ok::<_, String>((spec, request.ipv6(ObjectId(1)).unwrap().to_string()))
        };
        let derived = Ipv6Subnet::default_for(ObjectId(1)).to_string();
        let named = "fd00:1::/64".to_owned();
        let invalid = |text: &str| Err(text.to_owned());
        for (config, want) in [
            ("", Ok((0, derived.clone()))),
            (r#"{"Subnet":"10.9.0.0/24"}"#, Ok((1, derived))),
            (
                r#"{"Subnet":"fd00:1::/64","Gateway":"fd00:1::1"}"#,
                Ok((0, named.clone())),
            ),
            (
                r#"{"Subnet":"10.9.0.0/24","Gateway":"10.9.0.1"},{"Subnet":"fd00:1::/64"}"#,
                Ok((1, named)),
            ),
            (
                r#"{"Subnet":"fd00::/64"},{"Subnet":"fd01::/64"}"#,
                invalid("several IPv6 subnets in a network are not supported yet"),
            ),
            (
                r#"{"Subnet":"fd00::/64","IPRange":"fd00::/80"}"#,
                invalid("the IPRange of an IPv6 subnet is not supported yet"),
            ),
            (
                r#"{"Subnet":"fd00::/112"}"#,
                invalid(
                    "invalid subnet: fd00::/112 is too small; use a prefix length of at most 96",
                ),
            ),
            (
                r#"{"Subnet":"fe80::/64"}"#,
                invalid("invalid subnet: fe80::/64 has no addresses for containers"),
            ),
            (
                r#"{"Subnet":"fd00::/64","Gateway":"fd01::1"}"#,
                invalid("no matching subnet for gateway fd01::1"),
            ),
        ] {
            assert_eq!(read(config), want, "{config}");
        }
        assert_eq!(
            parse(r#","IPAM":{"Config":[{"Subnet":"fd00::/64"}]}"#).unwrap_err(),
            "subnet fd00::/64 is for a network with IPv6: use --ipv6 (EnableIPv6)"
        );
        assert_eq!(
            parse(r#","EnableIPv6":true,"Options":{"com.docker.network.driver.mtu":"1200"}"#)
                .unwrap_err(),
            "IPv6 needs an MTU of at least 1280 bytes: com.docker.network.driver.mtu is 1200"
        );
        assert_eq!(NetworkRequest::default().ipv6(ObjectId(1)), None);
    }
}
