//! Containers in the format of Docker's API. Source: Docker Engine API v1.50, and the responses of Docker Engine 20.10.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};

use serde_json::{Map, Value, json};
use shoal_containers::driver::container_manager::Endpoint;
use shoal_containers::driver::inventory::{
    CheckInfo, ContainerHealth, ContainerInfo, ContainerState,
};
use shoal_control::task::health::HealthStatus;
use shoal_protocol::network::ipv6::Ipv6Subnet;
use shoal_protocol::spec::NodeNetwork;
use shoal_protocol::spec::container::STDIN_ONCE;
use shoal_protocol::spec::mount::{Mount, MountKind};
use shoal_protocol::time::human_duration;
use shoal_protocol::{WallTime, json};

use super::network::mac_address;
use super::string_or_empty;

/// Docker's text for a time that is not set.
pub(crate) const ZERO_TIME: &str = "0001-01-01T00:00:00Z";

/// Returns the name that Docker uses for a container's state.
pub(crate) fn container_state(container: &ContainerInfo) -> &'static str {
    match container.state {
        ContainerState::Created => "created",
        ContainerState::Running { .. } if container.is_paused => "paused",
        ContainerState::Running { .. } => "running",
        ContainerState::Exited { code, .. } => match &container.standalone {
            Some(standalone) if standalone.restarts_after(code) => "restarting",
            Some(_) | None => "exited",
        },
    }
}

/// Returns true if the container is running, even if it is paused.
fn is_running(container: &ContainerInfo) -> bool {
    matches!(container.state, ContainerState::Running { .. })
}

/// Returns the status column of `docker ps`.
fn status(container: &ContainerInfo, now: WallTime) -> String {
    let health = container.health.as_ref().map(|health| match health.status {
        HealthStatus::Starting => " (health: starting)",
        HealthStatus::Healthy => " (healthy)",
        HealthStatus::Unhealthy => " (unhealthy)",
    });

    match &container.state {
        ContainerState::Created => "Created".to_owned(),
        ContainerState::Running { started, .. } if container.is_paused => {
            format!("Up {} (Paused)", elapsed(*started, now))
        }
        ContainerState::Running { started, .. } => {
            format!(
                "Up {}{}",
                elapsed(*started, now),
                health.unwrap_or_default()
            )
        }
        ContainerState::Exited { code, ended, .. } => {
            let word = if container_state(container) == "restarting" {
                "Restarting"
            } else {
                "Exited"
            };
            format!("{word} ({code}) {} ago", elapsed(*ended, now))
        }
    }
}

fn elapsed(since: WallTime, now: WallTime) -> String {
    human_duration(i128::from(now.0) - i128::from(since.0))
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

/// Joins a command and its arguments as `docker ps` does: arguments with spaces are quoted.
fn command(args: &[String]) -> String {
    let mut words = Vec::new();
    for (index, arg) in args.iter().enumerate() {
        if index > 0 && arg.contains(' ') {
            words.push(format!("'{arg}'"));
        } else {
            words.push(arg.clone());
        }
    }
    words.join(" ")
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
    let mut published = Vec::new();
    for port in &container.plan.host_ports {
        if port.published_port != 0 {
            published.push(PublishedPort {
                container_port: (port.target_port, port.protocol.name()),
                address: None,
                number: port.published_port,
            });
        }
    }

    if let Some(standalone) = &container.standalone
        && is_running(container)
    {
        for (requested, port) in standalone.published() {
            published.push(PublishedPort {
                container_port: (requested.target, requested.transport.name()),
                address: requested.address.or(Some(Ipv4Addr::UNSPECIFIED.into())),
                number: port.number,
            });
        }
    }
    published
}

/// Lists the published ports and, while the container runs, the other ports that it exposes.
fn port_summaries(container: &ContainerInfo) -> Vec<Value> {
    let published = published(container);
    let mut summaries = Vec::new();
    for port in &published {
        let (target, kind) = port.container_port;
        let address = port.address.unwrap_or(Ipv4Addr::UNSPECIFIED.into());
        summaries.push(
            json!({"IP": address, "PrivatePort": target, "PublicPort": port.number, "Type": kind}),
        );
    }

    if is_running(container) {
        for (target, kind) in exposed(container) {
            if !published
                .iter()
                .any(|port| port.container_port == (target, kind))
            {
                summaries.push(json!({"PrivatePort": target, "Type": kind}));
            }
        }
    }
    summaries
}

/// Returns the ports that the image or the create request exposes.
fn exposed(container: &ContainerInfo) -> BTreeSet<(u16, &str)> {
    let mut ports: Vec<&String> = container.exposed.iter().collect();
    if let Some(standalone) = &container.standalone
        && let Some(requested) = standalone.settings.shown["Config"]["ExposedPorts"].as_object()
    {
        ports.extend(requested.keys());
    }
    ports
        .into_iter()
        .filter_map(|port| parse_port(port))
        .collect()
}

/// Parses `NUMBER[/PROTOCOL]`. The protocol defaults to TCP.
fn parse_port(port: &str) -> Option<(u16, &str)> {
    let (number, kind) = port.split_once('/').unwrap_or((port, "tcp"));
    Some((number.parse().ok()?, kind))
}

fn network_mode(container: &ContainerInfo) -> &str {
    if let Some(standalone) = &container.standalone
        && let Some(requested) = standalone.settings.shown["HostConfig"]["NetworkMode"].as_str()
        && !requested.is_empty()
    {
        return requested;
    }

    match container.plan.network {
        NodeNetwork::Bridge => "default",
        other => other.name(),
    }
}

/// Renders a container's settings in each of its networks, by the name of the network.
pub(crate) fn container_networks(container: &ContainerInfo) -> Map<String, Value> {
    let network = container.plan.network;
    let is_active = is_running(container) && network == NodeNetwork::Bridge;
    let mut networks = Map::new();

    // A task with attachments has an address on the bridge only for outbound traffic. Other containers cannot use it.
    let has_bridge = match &container.standalone {
        Some(record) => record.settings.has_bridge,
        None => container.plan.attachments.is_empty(),
    };
    if network != NodeNetwork::Bridge || has_bridge {
        let interface = Interface {
            gateway: container.gateway,
            address: container.address,
            prefix: container.prefix,
            ipv6: None,
        };
        let settings = network_settings(network.id(), is_active.then_some(&interface));
        networks.insert(network.name().to_owned(), settings);
    }

    for (index, attachment) in container.plan.attachments.iter().enumerate() {
        let interface = Interface {
            gateway: attachment.gateway,
            address: attachment.address,
            prefix: attachment.subnet.prefix(),
            ipv6: attachment.ipv6,
        };
        let mut settings = network_settings(
            attachment.network.to_string(),
            is_active.then_some(&interface),
        );
        if let Some(record) = &container.standalone
            && let Some(endpoint) = record.endpoints.get(index)
        {
            add_endpoint(&mut settings, endpoint);
        }
        networks.insert(attachment.name.clone(), settings);
    }
    networks
}

/// A container's addresses in one network.
struct Interface {
    gateway: Ipv4Addr,
    address: Ipv4Addr,
    prefix: u8,
    ipv6: Option<Ipv6Subnet>,
}

/// Renders a container's settings in one network. Without an interface, the addresses are empty.
fn network_settings(id: String, interface: Option<&Interface>) -> Value {
    let gateway = interface.map(|interface| interface.gateway);
    let address = interface.map(|interface| interface.address);
    let ipv6 = interface.and_then(|interface| interface.ipv6);
    let ipv6_gateway = ipv6
        .zip(gateway)
        .map(|(ipv6, gateway)| ipv6.ipv6_of(gateway));
    let ipv6_address = ipv6
        .zip(address)
        .map(|(ipv6, address)| ipv6.ipv6_of(address));

    json!({
        "IPAMConfig": null,
        "Links": null,
        "Aliases": null,
        "NetworkID": id,
        "EndpointID": "",
        "Gateway": string_or_empty(gateway),
        "IPAddress": string_or_empty(address),
        "IPPrefixLen": interface.map_or(0, |interface| interface.prefix),
        "IPv6Gateway": string_or_empty(ipv6_gateway),
        "GlobalIPv6Address": string_or_empty(ipv6_address),
        "GlobalIPv6PrefixLen": ipv6.map_or(0, Ipv6Subnet::prefix),
        "MacAddress": address.map(mac_address).unwrap_or_default(),
        "DriverOpts": null,
    })
}

/// Adds the address, links and aliases that the user chose for a standalone container in one network.
fn add_endpoint(settings: &mut Value, endpoint: &Endpoint) {
    let links: Vec<String> = endpoint
        .links
        .iter()
        .map(|(alias, target)| format!("{target}:{alias}"))
        .collect();

    settings["IPAMConfig"] = json!(endpoint.chosen.map(|chosen| json!({"IPv4Address": chosen})));
    settings["Links"] = list_or_null(&links);
    settings["Aliases"] = list_or_null(&endpoint.aliases);
}

fn list_or_null(list: &[String]) -> Value {
    if list.is_empty() {
        Value::Null
    } else {
        json!(list)
    }
}

fn mounts(container: &ContainerInfo) -> Vec<Value> {
    let mounts = &container.plan.spec.mounts;
    mounts
        .iter()
        .map(|mount| mount_point(container, mount))
        .collect()
}

fn mount_point(container: &ContainerInfo, mount: &Mount) -> Value {
    let mut rendered =
        json!({"Destination": mount.target, "Mode": "", "RW": !mount.read_only, "Propagation": ""});

    match mount.kind {
        MountKind::Bind => {
            rendered["Type"] = json!("bind");
            rendered["Source"] = json!(mount.source);
            rendered["Propagation"] = json!("rprivate");
        }
        MountKind::Volume => {
            let path = container.volumes.get(&mount.target);
            rendered["Type"] = json!("volume");
            rendered["Name"] = json!(mount.source);
            rendered["Source"] = json!(string_or_empty(path.map(|path| path.display())));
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
    copy_bridge_settings(&mut rendered["NetworkSettings"]);
    if let Some(standalone) = &container.standalone {
        apply_create_request(&mut rendered, &standalone.settings.shown);
    }

    // Log options without a driver apply to the default driver.
    let log_driver = &mut rendered["HostConfig"]["LogConfig"]["Type"];
    if json::is_zero(log_driver) {
        *log_driver = json!("json-file");
    }
    rendered
}

/// Repeats the container's addresses on the bridge at the top level of its `NetworkSettings`.
fn copy_bridge_settings(settings: &mut Value) {
    for name in ["Gateway", "IPAddress", "IPPrefixLen", "MacAddress"] {
        settings[name] = match settings["Networks"]["bridge"].get(name) {
            Some(value) => value.clone(),
            None if name == "IPPrefixLen" => json!(0),
            None => json!(""),
        };
    }
}

/// Overwrites the fields of `Config` and `HostConfig` with those that the client sent for a standalone container.
fn apply_create_request(rendered: &mut Value, request: &Value) {
    for part in ["Config", "HostConfig"] {
        let Some(fields) = request[part].as_object() else {
            continue;
        };
        for (name, value) in fields {
            let is_default = name == "LogConfig" && json::is_zero(value);
            if name != "NetworkMode" && !is_default {
                rendered[part][name] = value.clone();
            }
        }
    }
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
        "StartedAt": timestamp(started),
        "FinishedAt": timestamp(finished),
    });

    if let Some(health) = &container.health {
        rendered["Health"] = self::health(health);
    }
    rendered
}

fn timestamp(time: Option<WallTime>) -> String {
    match time {
        Some(time) => time.to_string(),
        None => ZERO_TIME.to_owned(),
    }
}

fn health(health: &ContainerHealth) -> Value {
    json!({
        "Status": health.status,
        "FailingStreak": health.failures,
        "Log": health.checks.iter().map(health_check).collect::<Vec<_>>(),
    })
}

fn health_check(check: &CheckInfo) -> Value {
    json!({
        "Start": check.began.to_string(),
        "End": check.ended.to_string(),
        "ExitCode": check.code,
        "Output": check.output,
    })
}

/// Renders the container's ports: the published ones and, while it runs, those that its image exposes.
fn ports(container: &ContainerInfo) -> Value {
    let mut rendered = bindings(container);
    if is_running(container) {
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
        "Entrypoint": list_or_null(&plan.spec.command),
        "Cmd": list_or_null(&plan.spec.args),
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
        config["Healthcheck"]["StartInterval"] = check.start_interval.into(); // even if it is 0
    }
    if !plan.spec.stop_signal.is_empty() {
        config["StopSignal"] = json!(plan.spec.stop_signal);
    }
    config
}

fn bindings(container: &ContainerInfo) -> Value {
    let mut bindings: BTreeMap<String, Vec<Value>> = BTreeMap::new();
    for port in published(container) {
        let (target, protocol) = port.container_port;
        let binding =
            json!({"HostIp": string_or_empty(port.address), "HostPort": port.number.to_string()});
        bindings
            .entry(format!("{target}/{protocol}"))
            .or_default()
            .push(binding);
    }
    json!(bindings)
}
