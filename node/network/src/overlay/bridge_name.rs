//! The names of the bridges that carry overlay networks in Docker Engine.

use shoal_protocol::ObjectId;
use shoal_protocol::network::subnet::Subnet;

use crate::kernel;

/// The prefix of all names that [`bridge_name`] returns.
pub const BRIDGE_PREFIX: &str = "shn";

/// Returns the name of the bridge for a network. Nodes that use the same engine share the bridge.
pub fn bridge_name(network: ObjectId, subnet: Subnet) -> String {
    let digest = kernel::digest(&format!("{network} {subnet}"));
    format!("{BRIDGE_PREFIX}{}", &digest[..10])
}
