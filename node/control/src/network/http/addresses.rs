//! Derives the addresses at which clients reach the nodes.

use std::net::{AddrParseError, IpAddr, Ipv4Addr};

use shoal_protocol::NodeId;
use shoal_protocol::http::PUBLIC_ADDRESS_LABEL;
use shoal_protocol::network::subnet::Subnet;

use super::declared::ingress_nodes;
use crate::state::store::Store;

/// Returns the addresses of all ingress nodes: those in a node's label, or else the one that it reports. If any address
/// is public, private ones count only if a label lists them, since clients on the internet cannot reach them.
pub(crate) fn of_ingress_nodes(store: &Store) -> Vec<(NodeId, IpAddr)> {
    let mut chosen = Vec::new();
    let mut derived = Vec::new();
    for node in ingress_nodes(store) {
        match labelled(node, store) {
            Some(addresses) => chosen.extend(addresses.into_iter().map(|address| (node, address))),
            None => derived.extend(reported(node, store).next().map(|address| (node, address))),
        }
    }

    let has_public = chosen
        .iter()
        .chain(&derived)
        .any(|(_, address)| is_public(*address));
    if has_public {
        derived.retain(|(_, address)| is_public(*address));
    }
    [chosen, derived].concat()
}

/// Returns the node that has an address.
pub(super) fn owner(address: IpAddr, store: &Store) -> Option<NodeId> {
    store.listed().find(|&node| {
        let labelled = labelled(node, store).unwrap_or_default();
        reported(node, store)
            .chain(labelled)
            .any(|own| own == address)
    })
}

/// Parses the value of [`PUBLIC_ADDRESS_LABEL`].
pub(super) fn parse(list: &str) -> Result<Vec<IpAddr>, AddrParseError> {
    list.split(',').map(|text| text.trim().parse()).collect()
}

fn labelled(node: NodeId, store: &Store) -> Option<Vec<IpAddr>> {
    parse(store.node_spec(node)?.labels.get(PUBLIC_ADDRESS_LABEL)?).ok()
}

/// Returns the address to which a node binds its published ports, then the one that it advertises.
fn reported(node: NodeId, store: &Store) -> impl Iterator<Item = IpAddr> {
    let status = store.node_status(node).into_iter();
    status
        .flat_map(|status| {
            let advertised = status.address.map(|address| address.ip());
            [status.publish_address, advertised]
        })
        .flatten()
        .filter(|address| !address.is_unspecified())
}

fn is_public(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(address) => {
            // Carriers and VPNs use this range (RFC 6598).
            let is_shared = Subnet::new(Ipv4Addr::new(100, 64, 0, 0), 10).contains(address);
            !(is_shared || address.is_private() || address.is_loopback() || address.is_link_local())
        }
        IpAddr::V6(address) => {
            !(address.is_unique_local() || address.is_loopback() || address.is_unicast_link_local())
        }
    }
}
