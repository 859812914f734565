//! Parses the ports that a standalone container publishes. Source: Docker Engine API v1.50, `PortMap`.

use std::net::IpAddr;
use std::ops::RangeInclusive;

use shoal_containers::driver::container_manager::PortRequest;
use shoal_protocol::spec::Transport;

use super::host_config::{HostConfig, PortBinding};

/// Upper bound on the published ports of one container. Each needs a socket in the daemon.
const PORTS_MAX: usize = 1024;

/// The reason why ports cannot be published.
#[derive(Debug, thiserror::Error)]
pub(super) enum PortError {
    #[error("a container can publish at most {PORTS_MAX} ports; use --network host")]
    TooMany,
    #[error("cannot publish {0}: the protocol must be TCP or UDP")]
    Protocol(String),
    #[error("invalid port specification: {0:?}")]
    Port(String),
    #[error("invalid host IP address: {0:?}")]
    Address(String),
}

/// Returns the ports to open. `exposed` are those that the request and the image declare, such as `80/tcp`.
pub(super) fn parse<'a>(
    host: &HostConfig,
    exposed: impl Iterator<Item = &'a String>,
) -> Result<Vec<PortRequest>, PortError> {
    let mut ports: Vec<PortRequest> = Vec::new();
    for (container_port, bindings) in &host.port_bindings {
        for binding in bindings.iter().flatten() {
            let port = parse_binding(container_port, binding)?;
            // Clients send separate bindings for `0.0.0.0` and `::`. One dual-stack socket serves both.
            match ports
                .iter_mut()
                .find(|existing| is_dual_stack_pair(existing, &port))
            {
                Some(existing) => existing.address = None,
                None => ports.push(port),
            }
            check_count(&ports)?;
        }
    }

    if host.publish_all_ports {
        for container_port in exposed {
            let port = parse_binding(container_port, &PortBinding::default())?;
            let is_published = ports.iter().any(|existing| {
                existing.transport == port.transport && existing.target == port.target
            });
            if !is_published {
                ports.push(port);
            }
            check_count(&ports)?;
        }
    }
    Ok(ports)
}

/// Returns true if two requests differ only in their wildcard addresses.
fn is_dual_stack_pair(one: &PortRequest, other: &PortRequest) -> bool {
    let with_other_address = PortRequest {
        address: other.address,
        ..one.clone()
    };
    with_other_address == *other
        && one.address != other.address
        && is_wildcard(one.address)
        && is_wildcard(other.address)
}

fn is_wildcard(address: Option<IpAddr>) -> bool {
    address.is_none_or(|address| address.is_unspecified())
}

fn check_count(ports: &[PortRequest]) -> Result<(), PortError> {
    if ports.len() > PORTS_MAX {
        return Err(PortError::TooMany);
    }
    Ok(())
}

fn parse_binding(
    container_port: &str,
    PortBinding { host_ip, host_port }: &PortBinding,
) -> Result<PortRequest, PortError> {
    let (target, protocol) = container_port
        .split_once('/')
        .unwrap_or((container_port, ""));
    let transport = match protocol {
        "" | "tcp" => Transport::Tcp,
        "udp" => Transport::Udp,
        _ => return Err(PortError::Protocol(container_port.to_owned())),
    };

    let numbers = parse_host_ports(host_port)?;
    let address = match host_ip.parse() {
        Ok(address) => Some(address),
        Err(_) if host_ip.is_empty() => None,
        Err(_) => return Err(PortError::Address(host_ip.clone())),
    };

    Ok(PortRequest {
        transport,
        target: parse_port(target)?,
        address,
        numbers,
    })
}

/// Parses `PORT` or `FIRST-LAST`. An empty string yields port 0, which stands for an ephemeral port.
fn parse_host_ports(text: &str) -> Result<RangeInclusive<u16>, PortError> {
    if text.is_empty() {
        return Ok(0..=0);
    }

    let (first, last) = text.split_once('-').unwrap_or((text, text));
    let ports = parse_port(first)?..=parse_port(last)?;
    if ports.is_empty() {
        return Err(PortError::Port(text.to_owned()));
    }
    Ok(ports)
}

fn parse_port(text: &str) -> Result<u16, PortError> {
    text.parse().map_err(|_| PortError::Port(text.to_owned()))
}
