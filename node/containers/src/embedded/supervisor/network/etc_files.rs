//! Writes a container's `/etc/hosts`, `/etc/hostname` and `/etc/resolv.conf`.

use std::fs::{self, Permissions};
use std::io;
use std::net::Ipv4Addr;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use shoal_control::task::ContainerPlan;
use shoal_network::overlay::RESOLVER;
use shoal_network::resolv_conf::ResolvConf;
use shoal_protocol::spec::NodeNetwork;
use shoal_protocol::spec::container::HOST_GATEWAY;

use crate::embedded::bundle::Bundle;

/// Files in a container's directory that are mounted over those of the same name in its `/etc`.
pub const NETWORK_FILES: [&str; 3] = ["hosts", "hostname", "resolv.conf"];

/// The entries that every container has. Source: Docker.
const LOCAL_HOSTS: &str = "127.0.0.1\tlocalhost\n::1\tlocalhost ip6-localhost ip6-loopback\nfe00::0\tip6-localnet\n\
                           ff00::0\tip6-mcastprefix\nff02::1\tip6-allnodes\nff02::2\tip6-allrouters\n";

/// Writes the files to the container's directory, from which they are mounted.
pub fn write(directory: &Path, bundle: &Bundle) -> io::Result<()> {
    let contents = [
        hosts(bundle)?,
        format!("{}\n", bundle.hostname),
        resolv_conf(&bundle.plan).to_string(),
    ];

    for (name, text) in NETWORK_FILES.iter().zip(contents) {
        let path = directory.join(name);
        fs::write(&path, text)?;
        // They must be world-readable, whatever the daemon's umask is.
        fs::set_permissions(&path, Permissions::from_mode(0o644))?;
    }
    Ok(())
}

/// Returns the content of a container's `/etc/hosts`.
fn hosts(bundle: &Bundle) -> io::Result<String> {
    let mut hosts = match bundle.plan.network {
        NodeNetwork::Host => read_host_file()?,
        NodeNetwork::Bridge | NodeNetwork::None => LOCAL_HOSTS.to_owned(),
    };
    for entry in &bundle.plan.spec.hosts {
        hosts.push_str(&host_entry(entry, &bundle.gateway.to_string()));
    }

    // The addresses in the cluster's networks come first, because databases announce the first one that they find.
    let attachments = bundle.plan.attachments.iter();
    let mut addresses: Vec<Ipv4Addr> = attachments.map(|attachment| attachment.address).collect();
    match bundle.plan.network {
        NodeNetwork::Bridge if bundle.is_on_bridge() => addresses.push(bundle.address),
        NodeNetwork::Bridge => {}
        // A container without a network of its own has only loopback addresses. Source: Debian's installer, which uses
        // this one for such hosts.
        NodeNetwork::Host | NodeNetwork::None => addresses.push(Ipv4Addr::new(127, 0, 1, 1)),
    }

    let names = match bundle.hostname.split_once('.') {
        Some((short, _)) => format!("{} {short}", bundle.hostname),
        None => bundle.hostname.clone(),
    };
    for address in addresses {
        hosts.push_str(&format!("{address}\t{names}\n"));
    }
    Ok(hosts)
}

/// Returns true if a container is in no network, and its `resolv.conf` points to the daemon's DNS server.
pub fn uses_daemon_dns(directory: &Path, plan: &ContainerPlan) -> bool {
    let is_bridge_only = plan.attachments.is_empty() && plan.network == NodeNetwork::Bridge;
    is_bridge_only && ResolvConf::read(&directory.join("resolv.conf")).servers == [RESOLVER.into()]
}

/// Returns the host's own entries, which Docker gives to a container in the host's network.
fn read_host_file() -> io::Result<String> {
    match fs::read("/etc/hosts") {
        Ok(bytes) => Ok(format!("{}\n", String::from_utf8_lossy(&bytes).trim_end())),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(LOCAL_HOSTS.to_owned()),
        Err(error) => Err(error),
    }
}

fn host_entry(entry: &str, gateway: &str) -> String {
    let words: Vec<&str> = entry.split_whitespace().collect();
    let Some((&address, names)) = words.split_first() else {
        return String::new();
    };

    let address = if address == HOST_GATEWAY {
        gateway
    } else {
        address
    };
    format!("{address}\t{}\n", names.join(" "))
}

fn resolv_conf(plan: &ContainerPlan) -> ResolvConf {
    if plan.network == NodeNetwork::Host {
        return ResolvConf::from_host().with_overrides(&plan.spec.dns);
    }

    let mut conf = ResolvConf::from_host_upstream();
    // A container reaches neither the machine's loopback interface nor IPv6 addresses outside the cluster's networks.
    conf.servers
        .retain(|server| server.address.is_ipv4() && !server.address.is_loopback());
    conf = conf.with_overrides(&plan.spec.dns);

    if !plan.attachments.is_empty() {
        // This resolver asks the container's own servers for names that no network has.
        conf.servers = vec![RESOLVER.into()];
        conf.prefer_services(plan.attachments.iter().map(|attachment| &*attachment.name));
    } else if conf.servers.is_empty() && plan.network == NodeNetwork::Bridge {
        // This resolver forwards to the host's servers, which the container cannot reach.
        conf.servers = vec![RESOLVER.into()];
    }
    conf
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_of_hosts_are_written_as_docker_does() {
        assert_eq!(host_entry("1.2.3.4  a b", "10.0.0.1"), "1.2.3.4\ta b\n");
        assert_eq!(host_entry("host-gateway me", "10.0.0.1"), "10.0.0.1\tme\n");
    }
}
