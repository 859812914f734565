//! What the networks of containers need from the kernel: the node's router and its tunnels, DNS, interfaces and packet
//! rules. Also [`room`], which divides what many callers of the daemon share.

pub mod interfaces;
pub mod kernel;
pub mod overlay;
pub mod port_socket;
pub mod resolv_conf;
pub mod room;
pub mod rule_changes;
