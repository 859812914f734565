//! The command `shoal network create`.

use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

use shoal_protocol::docker_api::NetworkCreated;
use shoal_protocol::network::ipv6::Ipv6Subnet;
use shoal_protocol::network::subnet::Subnet;
use shoal_protocol::object::network::{Ipam, IpamConfig, NetworkRequest};

use crate::client::Client;
use crate::error::CliError;
use crate::flags::service::change_labels;
use crate::output::print;

/// Flags of `network create`.
#[derive(Debug, clap::Args)]
pub(crate) struct CreateArgs {
    /// Enable manual container attachment
    #[arg(long)]
    attachable: bool,
    /// Driver to manage the Network
    #[arg(short, long, default_value = "bridge", value_name = "DRIVER")]
    driver: String,
    /// IPv4 or IPv6 gateway for the subnet
    #[arg(long, value_name = "ADDRESS")]
    gateway: Vec<IpAddr>,
    /// Restrict external access to the network
    #[arg(long)]
    internal: bool,
    /// Allocate container ip from a sub-range
    #[arg(long, value_name = "SUBNET")]
    ip_range: Vec<Subnet>,
    /// Enable IPv6 networking
    #[arg(long)]
    ipv6: bool,
    /// Set metadata on a network
    #[arg(long, value_name = "NAME=VALUE")]
    label: Vec<String>,
    /// Set driver specific options
    #[arg(short, long, value_name = "NAME=VALUE")]
    opt: Vec<String>,
    /// Subnet in CIDR format that represents a network segment
    #[arg(long, value_name = "SUBNET")]
    subnet: Vec<Block>,
    /// Network name
    network: String,
}

/// A block of IPv4 or IPv6 addresses.
#[derive(Debug, Clone, Copy)]
enum Block {
    Ipv4(Subnet),
    Ipv6(Ipv6Subnet),
}

impl Block {
    fn contains(self, address: IpAddr) -> bool {
        match (self, address) {
            (Self::Ipv4(block), IpAddr::V4(address)) => block.contains(address),
            (Self::Ipv6(block), IpAddr::V6(address)) => block.contains(address),
            (Self::Ipv4(_), IpAddr::V6(_)) | (Self::Ipv6(_), IpAddr::V4(_)) => false,
        }
    }
}

impl FromStr for Block {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if text.contains(':') {
            return text
                .parse()
                .map(Self::Ipv6)
                .map_err(|error| format!("{error}"));
        }
        text.parse()
            .map(Self::Ipv4)
            .map_err(|error| format!("{error}"))
    }
}

impl fmt::Display for Block {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Ipv4(block) => block.fmt(f),
            Self::Ipv6(block) => block.fmt(f),
        }
    }
}

/// The ways in which `--ip-range` and `--gateway` can disagree with `--subnet`. The texts are Docker's.
#[derive(Debug, thiserror::Error)]
enum IpamError {
    #[error("every ip-range or gateway must have a corresponding subnet")]
    TooFewSubnets,
    #[error("no matching subnet for range {0}")]
    UnmatchedRange(Subnet),
    #[error("no matching subnet for gateway {0}")]
    UnmatchedGateway(IpAddr),
    #[error("cannot configure multiple ranges ({range}, {other}) on the same subnet ({subnet})")]
    MultipleRanges {
        range: Subnet,
        other: String,
        subnet: Block,
    },
    #[error(
        "cannot configure multiple gateways ({gateway}, {other}) for the same subnet ({subnet})"
    )]
    MultipleGateways {
        gateway: IpAddr,
        other: String,
        subnet: Block,
    },
}

/// Creates a network and prints its identifier.
pub(crate) async fn run(client: &Client, args: CreateArgs) -> Result<(), CliError> {
    let created: NetworkCreated = client.post("/networks/create", &build(args)?).await?;
    if !created.warning.is_empty() {
        eprintln!("{}", crate::table::printable(&created.warning));
    }
    print(&format!("{}\n", created.id))
}

fn build(args: CreateArgs) -> Result<NetworkRequest, CliError> {
    let config = ipam(&args.subnet, &args.ip_range, &args.gateway)
        .map_err(|error| CliError::Misused(error.to_string()))?;

    let mut request = NetworkRequest {
        name: args.network,
        driver: args.driver,
        enable_ipv6: args.ipv6,
        ipam: Ipam {
            driver: "default".to_owned(),
            options: None,
            config,
        },
        internal: args.internal,
        attachable: args.attachable,
        ..NetworkRequest::default()
    };
    change_labels(&mut request.options, &[], &args.opt);
    change_labels(&mut request.labels, &[], &args.label);
    Ok(request)
}

/// Assigns ranges and gateways to the subnets that contain them. Source: docker/cli, `consolidateIpam`.
fn ipam(
    subnets: &[Block],
    ranges: &[Subnet],
    gateways: &[IpAddr],
) -> Result<Vec<IpamConfig>, IpamError> {
    if subnets.len() < ranges.len() || subnets.len() < gateways.len() {
        return Err(IpamError::TooFewSubnets);
    }

    let mut config: Vec<IpamConfig> = subnets
        .iter()
        .map(|subnet| IpamConfig {
            subnet: subnet.to_string(),
            ..IpamConfig::default()
        })
        .collect();

    for &range in ranges {
        let index = subnets
            .iter()
            .position(|subnet| matches!(subnet, Block::Ipv4(subnet) if range.is_within(*subnet)))
            .ok_or(IpamError::UnmatchedRange(range))?;
        let other = std::mem::replace(&mut config[index].ip_range, range.to_string());
        if !other.is_empty() {
            return Err(IpamError::MultipleRanges {
                range,
                other,
                subnet: subnets[index],
            });
        }
    }

    for &gateway in gateways {
        let index = subnets
            .iter()
            .position(|subnet| subnet.contains(gateway))
            .ok_or(IpamError::UnmatchedGateway(gateway))?;
        let other = std::mem::replace(&mut config[index].gateway, gateway.to_string());
        if !other.is_empty() {
            return Err(IpamError::MultipleGateways {
                gateway,
                other,
                subnet: subnets[index],
            });
        }
    }
    Ok(config)
}

#[cfg(test)]
mod tests {
    use clap::Parser;
    use serde_json::json;
    use shoal_protocol::json::read_value;

    use super::*;

    #[derive(Parser)]
    struct Probe {
        #[command(flatten)]
        args: CreateArgs,
    }

    fn spec(line: &[&str]) -> Result<NetworkRequest, String> {
        let args = Probe::try_parse_from([&["create"], line].concat())
            .unwrap()
            .args;
        build(args).map_err(|error| error.to_string())
    }

    #[test]
    fn the_spec_is_what_dockers_client_sends() {
        let line = [
            "-d",
            "overlay",
            "--attachable",
            "--subnet",
            "10.50.0.0/24",
            "--subnet",
            "10.51.0.0/24",
            "--gateway",
            "10.51.0.1",
            "--ip-range",
            "10.50.0.128/25",
            "--opt",
            "encrypted",
            "--label",
            "a=b",
            "--ipv6",
            "--subnet",
            "fd00:1::/64",
            "--gateway",
            "fd00:1::1",
            "ov2",
        ];
        let want = json!({"Name": "ov2", "Driver": "overlay", "IPAM": {"Driver": "default", "Config": [
            {"Subnet": "10.50.0.0/24", "IPRange": "10.50.0.128/25"}, {"Subnet": "10.51.0.0/24", "Gateway": "10.51.0.1"},
            {"Subnet": "fd00:1::/64", "Gateway": "fd00:1::1"}]}, "EnableIPv6": true,
            "Internal": false, "Attachable": true, "Options": {"encrypted": ""}, "Labels": {"a": "b"}});
        assert_eq!(spec(&line), Ok(read_value(want).unwrap()));
    }

    #[test]
    fn addresses_that_do_not_fit_are_refused() {
        for (line, want) in [
            (
                &["--gateway", "10.0.0.1", "x"][..],
                "every ip-range or gateway must have a corresponding subnet",
            ),
            (
                &["--subnet", "10.5.0.0/24", "--gateway", "10.6.0.1", "x"],
                "no matching subnet for gateway 10.6.0.1",
            ),
            (
                &["--subnet", "10.5.0.0/24", "--ip-range", "10.6.0.0/25", "x"],
                "no matching subnet for range 10.6.0.0/25",
            ),
        ] {
            assert_eq!(spec(line).unwrap_err(), want);
        }
    }
}
