//! Containers in the format of Docker's API. Source: Docker Engine API v1.50, as Docker Engine 20.10 answers.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};

use serde_json::{Map, Value, json};
use shoal_containers::driver::container_manager::{Endpoint, StandaloneRecord};
use shoal_containers::driver::inventory::{
    CheckInfo, ContainerHealth, ContainerInfo, ContainerState,
};
use shoal_control::task::health::HealthStatus;
use shoal_protocol::ipv6::Ipv6Subnet;
use shoal_protocol::spec::NodeNetwork;
use shoal_protocol::spec::container::STDIN_ONCE;
use shoal_protocol::spec::mount::{Mount, MountKind};
use shoal_protocol::time::human_duration;
use shoal_protocol::{WallTime, json};

use super::network::mac_address;

/// Docker's text for a time that is not set.
pub(crate) const ZERO_TIME: &str = "0001-01-01T00:00:00Z";

/// Returns the name that Docker uses for a container's state.
pub(crate) fn container_state(container: &ContainerInfo) -> &'static str {
    let restarts_after = |code| {
        container
            .standalone
            .as_ref()
            .is_some_and(|standalone| standalone.restarts_after(code))
    };
    match container.state {
        ContainerState::Created => "created",
        ContainerState::Running { .. } if container.is_paused => "paused",
        ContainerState::Running { .. } => "running",
        ContainerState::Exited { code, .. } if restarts_after(code) => "restarting",
        ContainerState::Exited { .. } => "exited",
    }
}

/// Returns the status column of `docker ps`.
fn status(container: &ContainerInfo, now: WallTime) -> String {
    let since = |then: WallTime| human_duration(i128::from(now.0) - i128::from(then.0));
    let health = container.health.as_ref().map(|health| match health.status {
        HealthStatus::Starting => " (health: starting)",
        HealthStatus::Healthy => " (healthy)",
        HealthStatus::Unhealthy => " (unhealthy)",
    });
    match &container.state {
        ContainerState::Created => "Created".to_owned(),
        ContainerState::Running { started, .. } if container.is_paused => {
            format!("Up {} (Paused)", since(*started))
        }
        ContainerState::Running { started, .. } => {
            format!("Up {}{}", since(*started), health.unwrap_or_default())
        }
        ContainerState::Exited { code, ended, .. } => {
            let word = if container_state(container) == "restarting" {
                "Restarting"
            } else {
                "Exited"
            };
            format!("{word} ({code}) {} ago", since(*ended))
        }
    }
}

/// Renders a container for a listing.
pub(crate) fn container_summary(container: &ContainerInfo, now: WallTime) -> Value {
    let plan = &container.plan;
    let mut summary = json!({
        "Id": container.id,
        "Names": [format!("/{}", plan.name)],
        "Image": plan.spec.image,
        "ImageID": container.image_id,
        "Command": command(&container.args),
        "Created": seconds(container.created),
        "Ports": port_summaries(container),
        "Labels": labels(container),
        "State": container_state(container),
        "Status": status(container, now),
        "HostConfig": {"NetworkMode": network_mode(container)},
        "NetworkSettings": {"Networks": container_networks(container)},
        "Mounts": mounts(container),
    });
    if let Some(sizes) = container.sizes {
        summary["SizeRw"] = json!(sizes.written_bytes);
        summary["SizeRootFs"] = json!(sizes.written_bytes + sizes.image_bytes);
    }
    summary
}

pub(crate) fn seconds(moment: WallTime) -> u64 {
    moment.0 / 1_000_000_000
}

/// Joins a program and its arguments as `docker ps` does: arguments with spaces are quoted.
fn command(args: &[String]) -> String {
    let quoted = |(index, arg): (usize, &String)| {
        if index > 0 && arg.contains(' ') {
            format!("'{arg}'")
        } else {
            arg.clone()
        }
    };
    args.iter()
        .enumerate()
        .map(quoted)
        .collect::<Vec<_>>()
        .join(" ")
}

/// Returns the labels, without the internal one that stores `StdinOnce` for a standalone container.
fn labels(container: &ContainerInfo) -> BTreeMap<&String, &String> {
    container
        .plan
        .spec
        .labels
        .iter()
        .filter(|(name, _)| container.standalone.is_none() || *name != STDIN_ONCE)
        .collect()
}

/// A port that is published on the node under a known number.
struct PublishedPort {
    /// The port in the container, with its protocol.
    container_port: (u16, &'static str),
    /// `None` for all addresses.
    address: Option<IpAddr>,
    number: u16,
}

fn published(container: &ContainerInfo) -> Vec<PublishedPort> {
    let host_ports = container
        .plan
        .host_ports
        .iter()
        .filter(|port| port.published_port != 0);
    let host_ports = host_ports.map(|port| PublishedPort {
        container_port: (port.target_port, port.protocol.name()),
        address: None,
        number: port.published_port,
    });
    let standalone = container
        .standalone
        .iter()
        .filter(|_| matches!(container.state, ContainerState::Running { .. }));
    let bindings = standalone
        .flat_map(StandaloneRecord::published)
        .map(|(requested, port)| PublishedPort {
            container_port: (requested.target, requested.transport.name()),
            address: requested.address.or(Some(Ipv4Addr::UNSPECIFIED.into())),
            number: port.number,
        });
    host_ports.chain(bindings).collect()
}

/// Lists the published ports and, while the container runs, the other ports that it exposes.
fn port_summaries(container: &ContainerInfo) -> Vec<Value> {
    let published = published(container);
    let is_active = matches!(container.state, ContainerState::Running { .. });
    let unpublished = exposed(container).into_iter().filter(|container_port| {
        is_active
            && !published
                .iter()
                .any(|port| port.container_port == *container_port)
    });
    let unpublished =
        unpublished.map(|(number, kind)| json!({"PrivatePort": number, "Type": kind}));
    let summary = |PublishedPort {
                       container_port,
                       address,
                       number,
                   }: &PublishedPort| {
        let address = address.unwrap_or(Ipv4Addr::UNSPECIFIED.into());
        json!({"IP": address, "PrivatePort": container_port.0, "PublicPort": number, "Type": container_port.1})
    };
    published.iter().map(summary).chain(unpublished).collect()
}

/// Parses the ports that image and request expose; the protocol defaults to TCP.
fn exposed(container: &ContainerInfo) -> BTreeSet<(u16, &str)> {
    let requested = container
        .standalone
        .iter()
        .filter_map(|standalone| standalone.settings.shown["Config"]["ExposedPorts"].as_object());
    let all = container
        .exposed
        .iter()
        .chain(requested.flat_map(Map::keys));
    all.filter_map(|port| {
        let (number, kind) = port.split_once('/').unwrap_or((port, "tcp"));
        Some((number.parse().ok()?, kind))
    })
    .collect()
}

fn network_mode(container: &ContainerInfo) -> &str {
    let sent = container
        .standalone
        .as_ref()
        .and_then(|standalone| standalone.settings.shown["HostConfig"]["NetworkMode"].as_str());
    if let Some(sent) = sent.filter(|sent| !sent.is_empty()) {
        return sent;
    }
    match container.plan.network {
        NodeNetwork::Bridge => "default",
        other => other.name(),
    }
}

/// Renders a container's settings in each of its networks, by the name of the network.
pub(crate) fn container_networks(container: &ContainerInfo) -> Map<String, Value> {
    let network = container.plan.network;
    let is_active =
        matches!(container.state, ContainerState::Running { .. }) && network == NodeNetwork::Bridge;
    let text = |address: String| if is_active { address } else { String::new() };
    let rendered = |id: String,
                    gateway: Ipv4Addr,
                    address: Ipv4Addr,
                    prefix: u8,
                    ipv6: Option<Ipv6Subnet>| {
        let ipv6 = ipv6.filter(|_| is_active);
        let text6 =
            |address| ipv6.map_or_else(String::new, |ipv6| ipv6.ipv6_of(address).to_string());
        json!({
            "IPAMConfig": null, "Links": null, "Aliases": null, "NetworkID": id, "EndpointID": "",
            "Gateway": text(gateway.to_string()), "IPAddress": text(address.to_string()),
            "IPPrefixLen": if is_active { prefix } else { 0 },
            "IPv6Gateway": text6(gateway), "GlobalIPv6Address": text6(address),
            "GlobalIPv6PrefixLen": ipv6.map_or(0, Ipv6Subnet::prefix), "MacAddress": text(mac_address(address)), "DriverOpts": null,
        })
    };
    let predefined = rendered(
        network.id(),
        container.gateway,
        container.address,
        container.prefix,
        None,
    );
    // A task in networks has an address on the bridge only to reach the outside, and its neighbours cannot use it.
    let has_bridge = match &container.standalone {
        Some(record) => record.settings.has_bridge,
        None => container.plan.attachments.is_empty(),
    };
    let has_predefined = network != NodeNetwork::Bridge || has_bridge;
    let mut networks: Map<_, _> = has_predefined
        .then(|| (network.name().to_owned(), predefined))
        .into_iter()
        .collect();
    for (index, attachment) in container.plan.attachments.iter().enumerate() {
        let mut settings = rendered(
            attachment.network.to_string(),
            attachment.gateway,
            attachment.address,
            attachment.subnet.prefix(),
            attachment.ipv6,
        );
        if let Some(Endpoint {
            chosen,
            aliases,
            links,
            ..
        }) = container
            .standalone
            .as_ref()
            .and_then(|record| record.endpoints.get(index))
        {
            settings["IPAMConfig"] = json!(chosen.map(|chosen| json!({"IPv4Address": chosen})));
            let links: Vec<String> = links
                .iter()
                .map(|(alias, target)| format!("{target}:{alias}"))
                .collect();
            settings["Links"] = json!(Some(links).filter(|links| !links.is_empty()));
            settings["Aliases"] = json!(Some(aliases).filter(|aliases| !aliases.is_empty()));
        }
        networks.insert(attachment.name.clone(), settings);
    }
    networks
}

fn mounts(container: &ContainerInfo) -> Vec<Value> {
    let path = |mount: &Mount| {
        container
            .volumes
            .get(&mount.target)
            .map_or_else(String::new, |path| path.display().to_string())
    };
    let render = |mount: &Mount| {
        let mut rendered = json!({"Destination": mount.target, "Mode": "", "RW": !mount.read_only, "Propagation": ""});
        match mount.kind {
            MountKind::Bind => {
                rendered["Type"] = json!("bind");
                rendered["Source"] = json!(mount.source);
                rendered["Propagation"] = json!("rprivate");
            }
            MountKind::Volume => {
                rendered["Type"] = json!("volume");
                rendered["Name"] = json!(mount.source);
                rendered["Source"] = json!(path(mount));
                rendered["Driver"] = json!("local");
            }
            MountKind::Tmpfs => {
                rendered["Type"] = json!("tmpfs");
                rendered["Source"] = json!("");
            }
            // The driver starts no container with a mount of these kinds.
            MountKind::Unset | MountKind::Npipe | MountKind::Cluster | MountKind::Image => {}
        }
        rendered
    };
    container.plan.spec.mounts.iter().map(render).collect()
}

/// Renders a container for `inspect`.
pub(crate) fn container(container: &ContainerInfo) -> Value {
    let plan = &container.plan;
    let mut rendered = json!({
        "Id": container.id,
        "Created": container.created.to_string(),
        "Path": container.args.first(),
        "Args": container.args.iter().skip(1).collect::<Vec<_>>(),
        "State": state(container),
        "Image": container.image_id,
        "Name": format!("/{}", plan.name),
        "RestartCount": container.standalone.as_ref().map_or(0, |standalone| standalone.restarts),
        "Driver": "overlay",
        "Platform": "linux",
        "MountLabel": "",
        "ProcessLabel": "",
        "AppArmorProfile": "",
        "ExecIDs": null,
        "HostConfig": host_config(container),
        "Mounts": mounts(container),
        "Config": config(container),
        "NetworkSettings": {
            "Ports": ports(container),
            "Networks": container_networks(container),
        },
    });
    if let Some(sizes) = container.sizes {
        rendered["SizeRw"] = json!(sizes.written_bytes);
        rendered["SizeRootFs"] = json!(sizes.written_bytes + sizes.image_bytes);
    }
    for name in ["Gateway", "IPAddress", "IPPrefixLen", "MacAddress"] {
        let none = if name == "IPPrefixLen" {
            json!(0)
        } else {
            json!("")
        };
        rendered["NetworkSettings"][name] = rendered["NetworkSettings"]["Networks"]["bridge"]
            .get(name)
            .map_or(none, Value::clone);
    }
    for part in ["Config", "HostConfig"] {
        let sent = container
            .standalone
            .iter()
            .filter_map(|standalone| standalone.settings.shown[part].as_object());
        for (name, value) in sent.flatten().filter(|(name, _)| *name != "NetworkMode") {
            let is_default = name == "LogConfig" && json::is_zero(value);
            if !is_default {
                rendered[part][name] = value.clone();
            }
        }
    }
    // Options without a driver are those of the default one.
    let log_driver = &mut rendered["HostConfig"]["LogConfig"]["Type"];
    if json::is_zero(log_driver) {
        *log_driver = json!("json-file");
    }
    rendered
}

fn state(container: &ContainerInfo) -> Value {
    let state = &container.state;
    let (pid, code, error, started, finished) = match state {
        ContainerState::Created => (0, 0, "", None, None),
        ContainerState::Running { pid, started } => (*pid, 0, "", Some(*started), None),
        ContainerState::Exited {
            code,
            error,
            started,
            ended,
        } => (0, *code, error.as_str(), *started, Some(*ended)),
    };
    let moment = |moment: Option<WallTime>| {
        moment.map_or_else(|| ZERO_TIME.to_owned(), |moment| moment.to_string())
    };
    let mut rendered = json!({
        "Status": container_state(container),
        "Running": matches!(container_state(container), "running" | "paused" | "restarting"),
        "Paused": container.is_paused,
        "Restarting": container_state(container) == "restarting",
        "OOMKilled": state.is_oom_killed(),
        "Dead": false,
        "Pid": pid,
        "ExitCode": code,
        "Error": error,
        "StartedAt": moment(started),
        "FinishedAt": moment(finished),
    });
    if let Some(health) = &container.health {
        rendered["Health"] = self::health(health);
    }
    rendered
}

fn health(health: &ContainerHealth) -> Value {
    let check = |check: &CheckInfo| {
        json!({
            "Start": check.began.to_string(),
            "End": check.ended.to_string(),
            "ExitCode": check.code,
            "Output": check.output,
        })
    };
    json!({
        "Status": health.status,
        "FailingStreak": health.failures,
        "Log": health.checks.iter().map(check).collect::<Vec<_>>(),
    })
}

/// Renders the container's ports: the published ones and, while it runs, those that its image exposes.
fn ports(container: &ContainerInfo) -> Value {
    let mut rendered = bindings(container);
    if matches!(container.state, ContainerState::Running { .. }) {
        for (number, kind) in exposed(container) {
            let name = format!("{number}/{kind}");
            if rendered.get(&name).is_none() {
                rendered[name] = Value::Null;
            }
        }
    }
    rendered
}

fn host_config(container: &ContainerInfo) -> Value {
    let plan = &container.plan;
    json!({
        "NetworkMode": network_mode(container),
        "PortBindings": if container.standalone.is_some() { json!({}) } else { bindings(container) },
        "RestartPolicy": {"Name": "", "MaximumRetryCount": 0},
        "AutoRemove": false,
        "Privileged": plan.spec.privileged,
        "Devices": Some(&plan.spec.devices).filter(|devices| !devices.is_empty()),
        "ReadonlyRootfs": plan.spec.read_only,
        "NanoCpus": plan.limits.nano_cpus,
        "Memory": plan.limits.memory_bytes,
        "PidsLimit": plan.limits.pids,
        "Mounts": container.standalone.is_none().then_some(&plan.spec.mounts),
        "LogConfig": {"Type": "json-file", "Config": {}},
    })
}

fn config(container: &ContainerInfo) -> Value {
    let plan = &container.plan;
    let list = |texts: &[String]| {
        if texts.is_empty() {
            Value::Null
        } else {
            json!(texts)
        }
    };
    let mut config = json!({
        "Hostname": container.hostname,
        "Domainname": "",
        "User": container.user,
        "AttachStdin": false,
        "AttachStdout": false,
        "AttachStderr": false,
        "Tty": plan.spec.tty,
        "OpenStdin": plan.spec.open_stdin,
        "StdinOnce": plan.spec.is_stdin_once(),
        "Env": container.env,
        "Entrypoint": list(&plan.spec.command),
        "Cmd": list(&plan.spec.args),
        "Image": plan.spec.image,
        "Volumes": null,
        "WorkingDir": container.dir,
        "Labels": labels(container),
        "StopTimeout": plan.stop_grace.as_secs(),
    });
    if !container.exposed.is_empty() {
        let ports = exposed(container)
            .into_iter()
            .map(|(number, kind)| (format!("{number}/{kind}"), json!({})));
        config["ExposedPorts"] = ports.collect::<Map<_, _>>().into();
    }
    if let Some(check) = &plan.spec.healthcheck {
        config["Healthcheck"] = json!(check);
        config["Healthcheck"]["StartInterval"] = check.start_interval.into(); // also if it is 0
    }
    if !plan.spec.stop_signal.is_empty() {
        config["StopSignal"] = json!(plan.spec.stop_signal);
    }
    config
}

fn bindings(container: &ContainerInfo) -> Value {
    let mut bindings: BTreeMap<String, Vec<Value>> = BTreeMap::new();
    for PublishedPort {
        container_port: (target, protocol),
        address,
        number,
    } in published(container)
    {
        let address = address.map_or_else(String::new, |address| address.to_string());
        bindings
            .entry(format!("{target}/{protocol}"))
            .or_default()
            .push(json!({"HostIp": address, "HostPort": number.to_string()}));
    }
    json!(bindings)
}
