//! The published ports of a service, and the labels that limit them to an address.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use serde_json::{Value as Json, json};
use shoal_protocol::spec::{PortSettings, PublishedPort};

use super::{Context, networks};
use crate::error::Fault;
use crate::tree::{items, text};

/// Returns the ports of a service's spec, and adds their labels. A label of the file itself wins.
pub(super) fn convert(
    context: &Context<'_>,
    key: &str,
    service: &Json,
    labels: &mut BTreeMap<String, String>,
) -> Result<Vec<Json>, Fault> {
    if let Some(network) = networks::node_network(service) {
        if items(&service["ports"])
            .any(|port| port["published"] != port["target"] || address(port).is_some())
        {
            context.warn(
                key,
                &format!(
                    "ports have no effect with network_mode: {network}; remove one of the two"
                ),
            );
        }
        return Ok(Vec::new());
    }
    let mut ports = Vec::new();
    let mut by_number: BTreeMap<PublishedPort, Vec<&Json>> = BTreeMap::new();
    for port in items(&service["ports"]) {
        let published = published(port);
        if let Some(address) =
            address(port).filter(|_| published.is_none() || port["mode"] == "host")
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
        if entries
            .iter()
            .any(|port| port["target"] != entries[0]["target"])
        {
            return Err(Fault::new(format!(
                "port {published} is published for two targets; give each a port of its own"
            )));
        }
        ports.push(entries[0]);
        if !labelled.contains(&published) {
            let address = common_address(context, key, published, &entries)?;
            labels.extend(
                PortSettings {
                    address,
                    ..PortSettings::default()
                }
                .labels(published),
            );
        }
    }
    ports.sort_by_key(|port| {
        (
            port["published"].as_u64(),
            port["target"].as_u64(),
            text(&port["protocol"]),
            text(&port["mode"]),
        )
    });
    let config = |port: &Json| {
        json!({"Protocol": port["protocol"], "TargetPort": port["target"], "PublishedPort": port["published"],
            "PublishMode": port["mode"]})
    };
    Ok(ports.into_iter().map(config).collect())
}

/// Returns the address for a port that may be listed several times; `None` means all addresses.
fn common_address(
    context: &Context<'_>,
    key: &str,
    port: PublishedPort,
    entries: &[&Json],
) -> Result<Option<IpAddr>, Fault> {
    let addresses: BTreeSet<Option<IpAddr>> = entries.iter().map(|port| address(port)).collect();
    match Vec::from_iter(addresses)[..] {
        [address] => Ok(address),
        [Some(v4 @ IpAddr::V4(_)), Some(v6 @ IpAddr::V6(_))] => {
            context.warn(
                key,
                &format!("port {port} is open on {v4} and not on {v6}, as a port has one address; remove one"),
            );
            Ok(Some(v4))
        }
        _ => Err(Fault::new(format!(
            "port {port} can be published on one address or on all; keep one of its entries"
        ))),
    }
}

fn published(port: &Json) -> Option<PublishedPort> {
    let number = u16::try_from(port["published"].as_u64()?).ok()?;
    let is_udp = text(&port["protocol"]).eq_ignore_ascii_case("udp");
    Some(if is_udp {
        PublishedPort::udp(number)
    } else {
        PublishedPort::tcp(number)
    })
}

fn address(port: &Json) -> Option<IpAddr> {
    text(&port["host_ip"]).parse().ok()
}
