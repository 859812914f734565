//! Extracts the state of a running container from the engine's inspect response.

use std::net::IpAddr;

use bollard::models::{ContainerInspectResponse, EndpointSettings};
use shoal_control::task::Running;
use shoal_protocol::WallTime;
use shoal_protocol::spec::NodeNetwork;
use shoal_protocol::spec::image_volumes::keeper;
use shoal_protocol::value::UnnamedVolumes;

use super::{egress, health};
use crate::driver::persistent_data;

/// Returns the ID of a container's first process as the engine sees it, or 0 if it has none.
pub(super) fn engine_pid(inspected: &ContainerInspectResponse) -> u32 {
    let pid = inspected.state.as_ref().and_then(|state| state.pid);
    pid.and_then(|pid| u32::try_from(pid).ok())
        .unwrap_or_default()
}

/// Describes a running container, whose first process has the ID `pid` on this node.
pub(super) fn running(id: &str, pid: u32, inspected: &ContainerInspectResponse) -> Running {
    let state = inspected.state.as_ref();
    let anonymous = anonymous_volumes(inspected);

    Running {
        container_id: id.to_owned(),
        pid,
        address: address(inspected),
        started: state
            .and_then(|state| state.started_at.as_deref())
            .and_then(WallTime::parse)
            .unwrap_or_default(),
        health: health::report(inspected).map(|report| report.status),
        keeps_data: persistent_data::written(pid, &anonymous).keeps_data,
        unnamed_volumes: Some(unnamed_volumes(inspected, &anonymous)),
    }
}

/// Returns the volumes that the spec does not name. The engine reports them even if its processes are not visible to
/// this daemon.
fn unnamed_volumes(inspected: &ContainerInspectResponse, anonymous: &[String]) -> UnnamedVolumes {
    let mut unnamed = UnnamedVolumes::new();
    for mount in inspected.mounts.iter().flatten() {
        let (Some(name), Some(target), Some(true)) = (&mount.name, &mount.destination, mount.rw)
        else {
            continue;
        };

        if anonymous.contains(name) {
            persistent_data::add_unnamed(&mut unnamed, target, "");
        } else if keeper(name).is_some() {
            persistent_data::add_unnamed(&mut unnamed, target, name);
        }
    }
    unnamed
}

/// Returns the volumes that the engine created for this container alone. The next task gets new ones on any node.
fn anonymous_volumes(inspected: &ContainerInspectResponse) -> Vec<String> {
    let mounts = inspected.mounts.iter().flatten();
    mounts
        .filter_map(|mount| mount.name.clone())
        .filter(|name| !is_requested(inspected, name))
        .collect()
}

/// Reports whether the container was created with a mount that has `volume` as its source.
fn is_requested(inspected: &ContainerInspectResponse, volume: &str) -> bool {
    inspected
        .host_config
        .iter()
        .flat_map(|host| host.mounts.iter().flatten())
        .any(|mount| mount.source.as_deref() == Some(volume))
}

/// Returns the address at which a container is reachable. In order of preference, that is its address on the node's
/// bridge or the engine's default bridge, its lowest IPv4 address, or its lowest global IPv6 address.
fn address(inspected: &ContainerInspectResponse) -> Option<IpAddr> {
    if let Some((outside, _)) = egress::addresses(inspected) {
        return Some(outside.into());
    }

    let networks = inspected.network_settings.as_ref()?.networks.as_ref()?;
    let bridge = networks.get(NodeNetwork::Bridge.name());
    bridge
        .and_then(lowest_address)
        .or_else(|| networks.values().filter_map(lowest_address).min())
}

/// Returns an endpoint's lowest address. The engine reports a missing address as an empty string.
fn lowest_address(endpoint: &EndpointSettings) -> Option<IpAddr> {
    [&endpoint.ip_address, &endpoint.global_ipv6_address]
        .into_iter()
        .flatten()
        .filter_map(|text| text.parse().ok())
        .min()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_address_of_a_container_is_of_either_family() {
        for (name, networks, want) in [
            (
                "IPv4",
                r#"{"bridge": {"IPAddress": "172.17.0.2", "GlobalIPv6Address": ""}}"#,
                Some("172.17.0.2"),
            ),
            (
                "both",
                r#"{"bridge": {"IPAddress": "172.17.0.2", "GlobalIPv6Address": "fd00::2"}}"#,
                Some("172.17.0.2"),
            ),
            (
                "IPv6",
                r#"{"bridge": {"IPAddress": "", "GlobalIPv6Address": "fd00::2"}}"#,
                Some("fd00::2"),
            ),
            (
                "several networks",
                r#"{"a": {"GlobalIPv6Address": "fd00::2"}, "b": {"IPAddress": "10.0.0.3"}, "c": {"IPAddress": "10.0.0.2"}}"#,
                Some("10.0.0.2"),
            ),
            (
                "none",
                r#"{"none": {"IPAddress": "", "GlobalIPv6Address": ""}}"#,
                None,
            ),
            ("no network", "{}", None),
        ] {
            let text = format!(r#"{{"NetworkSettings": {{"Networks": {networks}}}}}"#);
            let inspected = serde_json::from_str(&text).unwrap();
            assert_eq!(
                address(&inspected)
                    .map(|address| address.to_string())
                    .as_deref(),
                want,
                "{name}"
            );
        }
    }
}
