//! Container networking on Linux: the overlay router and its tunnels, DNS, interfaces and nftables rules.

pub mod host_check;
pub mod interfaces;
pub mod kernel;
pub mod netlink_dump;
pub mod netlink_monitor;
pub mod overlay;
pub mod port_socket;
pub mod resolv_conf;
pub mod return_path;
pub mod systemd;
