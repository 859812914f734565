//! The published ports of a service, and the labels that limit them to an address.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use shoal_protocol::spec::{PortConfig, PortSettings, PublishMode, PublishedPort};

use super::networks;
use crate::error::Fault;
use crate::model::{Labels, Port, Service};

/// Returns the ports of a service's spec, and adds their address labels. A label in the file takes precedence.
pub(super) fn convert(service: &Service, labels: &mut Labels) -> Result<Vec<PortConfig>, Fault> {
    if let Some(network) = networks::node_network(service) {
        if let Some(port) = service.ports.iter().find(|port| is_mapped(port)) {
            return Err(Fault::new(format!(
                "port {} cannot get another number or an address with network_mode: {network}; remove one of the two",
                port.target
            )));
        }
        return Ok(Vec::new());
    }

    let mut ports = Vec::new();
    let mut by_number: BTreeMap<PublishedPort, Vec<&Port>> = BTreeMap::new();
    for port in &service.ports {
        let published = published(port);
        if let Some(address) = port.host_ip
            && (published.is_none() || port.mode == PublishMode::Host)
        {
            let remedy =
                "name a published port and leave out 'mode: host', or leave out the address";
            return Err(Fault::new(format!(
                "the port for {address} would be open on all addresses; {remedy}"
            )));
        }
        match published {
            Some(published) => by_number.entry(published).or_default().push(port),
            None => ports.push(port),
        }
    }

    let address_labels = labels
        .keys()
        .filter(|name| name.starts_with("shoal.publish."));
    let labelled: BTreeSet<PublishedPort> = address_labels
        .filter_map(|name| PortSettings::port_of(name))
        .collect();
    for (published, entries) in by_number {
        if entries.iter().any(|port| port.target != entries[0].target) {
            return Err(Fault::new(format!(
                "port {published} is published for two targets; give each a port of its own"
            )));
        }
        ports.push(entries[0]);

        if !labelled.contains(&published) {
            let settings = PortSettings {
                address: common_address(published, &entries)?,
                ..PortSettings::default()
            };
            labels.extend(settings.labels(published));
        }
    }

    ports.sort_by_key(|port| {
        (
            port.published,
            port.target,
            port.protocol.name(),
            port.mode.name(),
        )
    });
    Ok(ports.into_iter().map(port_config).collect())
}

/// Reports whether a port asks for a number other than its own, or for one address.
fn is_mapped(port: &Port) -> bool {
    port.published.is_some_and(|number| number != port.target) || port.host_ip.is_some()
}

fn port_config(port: &Port) -> PortConfig {
    PortConfig {
        name: String::new(),
        protocol: port.protocol,
        target_port: port.target,
        published_port: port.published.unwrap_or(0),
        publish_mode: port.mode,
    }
}

/// Returns the address for a port that may be listed several times; `None` means all addresses.
fn common_address(port: PublishedPort, entries: &[&Port]) -> Result<Option<IpAddr>, Fault> {
    let addresses: BTreeSet<Option<IpAddr>> = entries.iter().map(|port| port.host_ip).collect();
    match Vec::from_iter(addresses)[..] {
        [address] => Ok(address),
        _ => Err(Fault::new(format!(
            "port {port} can be published on one address or on all; keep one of its entries"
        ))),
    }
}

fn published(port: &Port) -> Option<PublishedPort> {
    Some(PublishedPort {
        transport: port.protocol,
        number: port.published?,
    })
}
