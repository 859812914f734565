//! Parses the ports that a standalone container publishes. Source: Docker Engine API v1.50, `PortMap`.

use std::net::IpAddr;

use shoal_containers::driver::container_manager::PortRequest;
use shoal_protocol::spec::Transport;

use super::host_config::{HostConfig, PortBinding};

/// Upper bound on the published ports of one container. Each takes a socket of the daemon.
const PORTS_MAX: usize = 1024;

/// Returns the ports to open. `exposed` are those that request and image declare, such as `80/tcp`.
pub(super) fn parse<'a>(
    host: &HostConfig,
    exposed: impl Iterator<Item = &'a String>,
) -> Result<Vec<PortRequest>, String> {
    let mut ports: Vec<PortRequest> = Vec::new();
    for (container_port, bindings) in &host.port_bindings {
        for binding in bindings.iter().flatten() {
            let port = parse_binding(container_port, binding)?;
            let is_any =
                |address: Option<IpAddr>| address.is_none_or(|address| address.is_unspecified());
            let is_twin = |existing: &&mut PortRequest| {
                let is_same = PortRequest {
                    address: port.address,
                    ..(**existing).clone()
                } == port;
                is_same
                    && existing.address != port.address
                    && is_any(existing.address)
                    && is_any(port.address)
            };
            // Clients send separate bindings for `0.0.0.0` and `::`. One dual-stack socket serves both.
            match ports.iter_mut().find(is_twin) {
                Some(twin) => twin.address = None,
                None => ports.push(port),
            }
            check_count(&ports)?;
        }
    }
    for container_port in exposed.filter(|_| host.publish_all_ports) {
        let any = parse_binding(container_port, &PortBinding::default())?;
        if !ports
            .iter()
            .any(|existing| (existing.transport, existing.target) == (any.transport, any.target))
        {
            ports.push(any);
        }
        check_count(&ports)?;
    }
    Ok(ports)
}

fn check_count(ports: &[PortRequest]) -> Result<(), String> {
    if ports.len() > PORTS_MAX {
        return Err(format!(
            "a container can publish {PORTS_MAX} ports at most: use --network host"
        ));
    }
    Ok(())
}

fn parse_binding(
    container_port: &str,
    PortBinding { host_ip, host_port }: &PortBinding,
) -> Result<PortRequest, String> {
    let (target, transport) = match container_port
        .split_once('/')
        .unwrap_or((container_port, ""))
    {
        (target, "" | "tcp") => (target, Transport::Tcp),
        (target, "udp") => (target, Transport::Udp),
        _ => {
            return Err(format!(
                "cannot publish {container_port}: the protocol must be TCP or UDP"
            ));
        }
    };
    let number = |text: &str| {
        text.parse::<u16>()
            .map_err(|_| format!("invalid port specification: {text:?}"))
    };
    let numbers = match host_port.split_once('-') {
        _ if host_port.is_empty() => 0..=0,
        Some((first, last)) => number(first)?..=number(last)?,
        None => number(host_port)?..=number(host_port)?,
    };
    if numbers.is_empty() {
        return Err(format!("invalid port specification: {host_port:?}"));
    }
    let address = Some(host_ip)
        .filter(|address| !address.is_empty())
        .map(|address| address.parse())
        .transpose();
    let address = address.map_err(|_| format!("invalid host IP address: {host_ip:?}"))?;
    Ok(PortRequest {
        transport,
        target: number(target)?,
        address,
        numbers,
    })
}
