//! Allocates published ports: picks free ones and refuses those that another service uses.
//!
//! A decision holds for the whole cluster, so only the holder of the catalog lease may call this. The rules are
//! Swarm's: an ingress port is open on every node, so no other service may use that number in the same transport. Two
//! services may publish the same host-mode port, since their tasks then never share a node. Source: SwarmKit,
//! `controlapi.checkPortConflicts` and `cnmallocator`.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use shoal_protocol::ServiceId;
use shoal_protocol::spec::{PortConfig, PublishMode, PublishedPort};

mod blocks;
pub mod shares;

pub use blocks::{BlockError, allocate_blocks, check_blocks};

/// Range from which the cluster chooses ingress ports. Source: SwarmKit, `dynamicPortStart` and `dynamicPortEnd`.
pub const DYNAMIC_PORTS: RangeInclusive<u16> = 30_000..=32_767;

/// The reason why a service cannot have its ports. Nothing was allocated.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AllocateError {
    /// Another service has the port as an ingress port.
    #[error("port '{port}' is already in use by service '{name}' ({service}) as an ingress port")]
    Ingress {
        /// Port number in conflict.
        port: u16,
        /// Name of the other service.
        name: String,
        /// ID of the other service.
        service: ServiceId,
    },
    /// Another service has the port as a host-mode port.
    #[error(
        "port '{port}' is already in use by service '{name}' ({service}) as a host-published port"
    )]
    Host {
        /// Port number in conflict.
        port: u16,
        /// Name of the other service.
        name: String,
        /// ID of the other service.
        service: ServiceId,
    },
    /// All ports of [`DYNAMIC_PORTS`] are taken.
    #[error("no port is free from {} to {}", DYNAMIC_PORTS.start(), DYNAMIC_PORTS.end())]
    Exhausted,
}

/// Returns `ports` with a number for each ingress port that has none.
///
/// A port keeps the number that it had in `before` for the same target port and protocol. `others` are all other
/// services with their names and allocated ports. Host-mode ports without a number stay that way: the node of each task
/// picks one.
pub fn allocate(
    ports: &[PortConfig],
    before: &[PortConfig],
    others: &BTreeMap<ServiceId, (&str, &[PortConfig])>,
) -> Result<Vec<PortConfig>, AllocateError> {
    for port in ports.iter().filter(|port| port.published_port != 0) {
        check_conflicts(port, others)?;
    }

    let mut taken: BTreeSet<PublishedPort> = others
        .values()
        .flat_map(|(_, theirs)| theirs.iter())
        .map(PortConfig::published)
        .collect();
    taken.extend(ports.iter().map(PortConfig::published));

    // Numbers to keep are assigned first, so that no other port of the service takes them.
    let mut allocated = ports.to_vec();
    for port in allocated.iter_mut().filter(|port| is_unassigned(port)) {
        // A number outside the dynamic range was the user's choice, and is released once the spec no longer has it.
        let kept = before.iter().find(|old| {
            old.publish_mode == PublishMode::Ingress
                && old.target_port == port.target_port
                && old.protocol == port.protocol
                && DYNAMIC_PORTS.contains(&old.published_port)
                && !taken.contains(&old.published())
        });
        if let Some(old) = kept {
            port.published_port = old.published_port;
            taken.insert(old.published());
        }
    }

    for port in allocated.iter_mut().filter(|port| is_unassigned(port)) {
        let transport = port.protocol;
        port.published_port = DYNAMIC_PORTS
            .clone()
            .find(|&number| !taken.contains(&PublishedPort { transport, number }))
            .ok_or(AllocateError::Exhausted)?;
        taken.insert(port.published());
    }
    Ok(allocated)
}

/// Returns whether the cluster has yet to choose the number of a port.
fn is_unassigned(port: &PortConfig) -> bool {
    port.publish_mode == PublishMode::Ingress && port.published_port == 0
}

/// Returns an error if another service publishes the same port, unless both do so in host mode.
fn check_conflicts(
    port: &PortConfig,
    others: &BTreeMap<ServiceId, (&str, &[PortConfig])>,
) -> Result<(), AllocateError> {
    for (&service, (name, theirs)) in others {
        let same_number = theirs
            .iter()
            .filter(|other| other.published() == port.published());
        for other in same_number {
            let own_mode = port.publish_mode;
            let port = port.published_port;
            let name = (*name).to_owned();

            match (own_mode, other.publish_mode) {
                (_, PublishMode::Ingress) => {
                    return Err(AllocateError::Ingress {
                        port,
                        name,
                        service,
                    });
                }
                (PublishMode::Ingress, PublishMode::Host) => {
                    return Err(AllocateError::Host {
                        port,
                        name,
                        service,
                    });
                }
                (PublishMode::Host, PublishMode::Host) => {}
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use shoal_protocol::spec::Transport;

    use super::*;

    fn port(publish_mode: PublishMode, published_port: u16, target_port: u16) -> PortConfig {
        PortConfig {
            published_port,
            target_port,
            publish_mode,
            ..PortConfig::default()
        }
    }

    fn udp(port: PortConfig) -> PortConfig {
        PortConfig {
            protocol: Transport::Udp,
            ..port
        }
    }

    const WEB: ServiceId = ServiceId(1);

    #[test]
    fn ports_of_two_services_conflict_as_in_swarm() {
        use PublishMode::{Host, Ingress};
        let id = "0000000000000000000000001";
        let ingress =
            format!("port '8080' is already in use by service 'web' ({id}) as an ingress port");
        let host = format!(
            "port '8080' is already in use by service 'web' ({id}) as a host-published port"
        );
        for (name, ours, theirs, want) in [
            (
                "both ingress",
                port(Ingress, 8080, 80),
                port(Ingress, 8080, 90),
                Some(&ingress),
            ),
            (
                "host on ingress",
                port(Host, 8080, 80),
                port(Ingress, 8080, 90),
                Some(&ingress),
            ),
            (
                "ingress on host",
                port(Ingress, 8080, 80),
                port(Host, 8080, 90),
                Some(&host),
            ),
            (
                "both host",
                port(Host, 8080, 80),
                port(Host, 8080, 90),
                None,
            ),
            (
                "another port",
                port(Ingress, 8081, 80),
                port(Ingress, 8080, 80),
                None,
            ),
            (
                "another transport",
                udp(port(Ingress, 8080, 80)),
                port(Ingress, 8080, 80),
                None,
            ),
            (
                "spelled out",
                PortConfig {
                    protocol: Transport::Tcp,
                    ..port(Ingress, 8080, 80)
                },
                port(Ingress, 8080, 80),
                Some(&ingress),
            ),
        ] {
            let theirs = [theirs];
            let others = BTreeMap::from([(WEB, ("web", theirs.as_slice()))]);
            let got = allocate(&[ours], &[], &others)
                .err()
                .map(|error| error.to_string());
            assert_eq!(got.as_ref(), want, "{name}");
        }
    }

    #[test]
    fn dynamic_ports_are_assigned_and_kept() {
        use PublishMode::{Host, Ingress};
        let theirs = [port(Ingress, 30_000, 80), port(Host, 30_001, 80)];
        let others = BTreeMap::from([(WEB, ("web", theirs.as_slice()))]);
        let published = |ports: &[PortConfig], before: &[PortConfig]| -> Vec<u16> {
            allocate(ports, before, &others)
                .unwrap()
                .iter()
                .map(|port| port.published_port)
                .collect()
        };
        let open = |target| port(Ingress, 0, target);
        for (name, ports, before, want) in [
            (
                "the lowest free ones",
                vec![open(80), open(81)],
                vec![],
                vec![30_002, 30_003],
            ),
            (
                "host ports stay open",
                vec![port(Host, 0, 80)],
                vec![],
                vec![0],
            ),
            (
                "what it had is kept",
                vec![open(81), open(80)],
                vec![port(Ingress, 30_002, 80)],
                vec![30_003, 30_002],
            ),
            (
                "unless another has it",
                vec![open(80)],
                vec![port(Ingress, 30_000, 80)],
                vec![30_002],
            ),
            (
                "an explicit port is no dynamic one",
                vec![open(80)],
                vec![port(Ingress, 8080, 80)],
                vec![30_002],
            ),
            (
                "transports count apart",
                vec![udp(open(53)), open(53)],
                vec![],
                vec![30_000, 30_002],
            ),
            (
                "what another transport had is not its own",
                vec![udp(open(80))],
                vec![port(Ingress, 30_002, 80)],
                vec![30_000],
            ),
            (
                "nor is one of its own taken twice",
                vec![open(80), port(Ingress, 30_002, 81)],
                vec![],
                vec![30_003, 30_002],
            ),
        ] {
            assert_eq!(published(&ports, &before), want, "{name}");
        }
    }

    #[test]
    fn an_exhausted_range_is_an_error() {
        let theirs: Vec<PortConfig> = DYNAMIC_PORTS
            .map(|number| port(PublishMode::Ingress, number, 80))
            .collect();
        let others = BTreeMap::from([(WEB, ("web", theirs.as_slice()))]);
        let error = allocate(&[port(PublishMode::Ingress, 0, 80)], &[], &others).unwrap_err();
        assert_eq!(error.to_string(), "no port is free from 30000 to 32767");
    }
}
