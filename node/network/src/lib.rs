//! Container networking on Linux: the overlay router and its tunnels, DNS, interfaces and nftables rules. Also a fair
//! semaphore, which the daemon's servers use to limit each client.

pub mod host_check;
pub mod interfaces;
pub mod kernel;
pub mod netlink_monitor;
pub mod overlay;
pub mod port_socket;
pub mod resolv_conf;
pub mod systemd;
