//! Containers, images and volumes, where no Docker Engine renders them. Source: Docker Engine API v1.50, as Docker
//! Engine 20.10 answers.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use serde_json::{Value, json};
use shoal_control::task::health::HealthStatus;
use shoal_protocol::WallTime;
use shoal_protocol::engine::Image;
use shoal_protocol::ipv6::Ipv6Subnet;
use shoal_protocol::spec::mount::{Mount, MountKind};
use shoal_protocol::spec::{NodeNetwork, PortConfig};
use shoal_protocol::time::human_duration;

use shoal_containers::driver::ImageInfo;
use shoal_containers::driver::inventory::{CheckInfo, ContainerHealth, ContainerInfo, ContainerState, ImageDetails};
use shoal_containers::driver::volumes::VolumeInfo;

/// Docker's text for a time that is not set.
pub const NEVER: &str = "0001-01-01T00:00:00Z";

/// Returns the name that Docker uses for a container's state.
pub fn container_state(state: &ContainerState) -> &'static str {
    match state {
        ContainerState::Created => "created",
        ContainerState::Running { .. } => "running",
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
        ContainerState::Running { started, .. } => format!("Up {}{}", since(*started), health.unwrap_or_default()),
        ContainerState::Exited { code, ended, .. } => format!("Exited ({code}) {} ago", since(*ended)),
    }
}

/// Renders a container for a listing.
pub fn container_summary(container: &ContainerInfo, now: WallTime) -> Value {
    let plan = &container.plan;
    let mut summary = json!({
        "Id": container.id,
        "Names": [format!("/{}", plan.name)],
        "Image": plan.spec.image,
        "ImageID": container.image_id,
        "Command": command(&container.args),
        "Created": seconds(container.created),
        "Ports": port_summaries(container),
        "Labels": plan.spec.labels,
        "State": container_state(&container.state),
        "Status": status(container, now),
        "HostConfig": {"NetworkMode": network_mode(container)},
        "NetworkSettings": {"Networks": networks(container)},
        "Mounts": mounts(container),
    });
    if let Some(sizes) = container.sizes {
        summary["SizeRw"] = json!(sizes.written_bytes);
        summary["SizeRootFs"] = json!(sizes.written_bytes + sizes.image_bytes);
    }
    summary
}

fn seconds(moment: WallTime) -> u64 {
    moment.0 / 1_000_000_000
}

/// Joins a program and its arguments as `docker ps` does: arguments with spaces are quoted.
fn command(args: &[String]) -> String {
    let quoted = |(place, arg): (usize, &String)| {
        if place > 0 && arg.contains(' ') { format!("'{arg}'") } else { arg.clone() }
    };
    args.iter().enumerate().map(quoted).collect::<Vec<_>>().join(" ")
}

/// Returns the ports that are published on the node under a known number.
fn published(ports: &[PortConfig]) -> impl Iterator<Item = &PortConfig> {
    ports.iter().filter(|port| port.published_port != 0)
}

fn protocol(port: &PortConfig) -> &'static str {
    port.protocol.name()
}

fn port_summary(port: &PortConfig) -> Value {
    json!({"IP": "0.0.0.0", "PrivatePort": port.target_port, "PublicPort": port.published_port, "Type": protocol(port)})
}

/// Lists the published ports and, while the container runs, the other ports that its image exposes.
fn port_summaries(container: &ContainerInfo) -> Vec<Value> {
    let published: Vec<&PortConfig> = published(&container.plan.host_ports).collect();
    let is_on = matches!(container.state, ContainerState::Running { .. });
    let inside = exposed(container).filter(|(number, kind)| {
        is_on && !published.iter().any(|port| port.target_port == *number && protocol(port) == *kind)
    });
    let inside = inside.map(|(number, kind)| json!({"PrivatePort": number, "Type": kind}));
    published.iter().map(|port| port_summary(port)).chain(inside).collect()
}

/// Parses the ports that the image exposes; the protocol defaults to TCP.
fn exposed(container: &ContainerInfo) -> impl Iterator<Item = (u16, &str)> {
    container.exposed.iter().filter_map(|port| {
        let (number, kind) = port.split_once('/').unwrap_or((port, "tcp"));
        Some((number.parse().ok()?, kind))
    })
}

fn network_mode(container: &ContainerInfo) -> &'static str {
    match container.plan.network {
        NodeNetwork::Bridge => "default",
        other => other.name(),
    }
}

fn networks(container: &ContainerInfo) -> Value {
    let network = container.plan.network;
    let is_on = matches!(container.state, ContainerState::Running { .. }) && network == NodeNetwork::Bridge;
    let text = |address: String| if is_on { address } else { String::new() };
    let shown = |id: String, gateway: Ipv4Addr, address: Ipv4Addr, prefix: u8, ipv6: Option<Ipv6Subnet>| {
        let ipv6 = ipv6.filter(|_| is_on);
        let text6 = |address| ipv6.map_or_else(String::new, |ipv6| ipv6.ipv6_of(address).to_string());
        json!({
            "IPAMConfig": null, "Links": null, "Aliases": null, "NetworkID": id, "EndpointID": "",
            "Gateway": text(gateway.to_string()), "IPAddress": text(address.to_string()),
            "IPPrefixLen": if is_on { prefix } else { 0 },
            "IPv6Gateway": text6(gateway), "GlobalIPv6Address": text6(address),
            "GlobalIPv6PrefixLen": ipv6.map_or(0, Ipv6Subnet::prefix), "MacAddress": "", "DriverOpts": null,
        })
    };
    let own = shown(network.id(), container.gateway, container.address, container.prefix, None);
    let mut networks = json!({network.name(): own});
    for place in &container.plan.attachments {
        let id = place.network.to_string();
        networks[&place.name] = shown(id, place.gateway, place.address, place.subnet.prefix(), place.ipv6);
    }
    networks
}

fn mounts(container: &ContainerInfo) -> Vec<Value> {
    let path = |mount: &Mount| {
        container.volumes.get(&mount.target).map_or_else(String::new, |path| path.display().to_string())
    };
    let render = |mount: &Mount| {
        let mut shown = json!({"Destination": mount.target, "Mode": "", "RW": !mount.read_only, "Propagation": ""});
        match mount.kind {
            MountKind::Bind => {
                shown["Type"] = json!("bind");
                shown["Source"] = json!(mount.source);
                shown["Propagation"] = json!("rprivate");
            }
            MountKind::Volume => {
                shown["Type"] = json!("volume");
                shown["Name"] = json!(mount.source);
                shown["Source"] = json!(path(mount));
                shown["Driver"] = json!("local");
            }
            MountKind::Tmpfs => {
                shown["Type"] = json!("tmpfs");
                shown["Source"] = json!("");
            }
            // The driver starts no container with a mount of these kinds.
            MountKind::Unset | MountKind::Npipe | MountKind::Cluster | MountKind::Image => {}
        }
        shown
    };
    container.plan.spec.mounts.iter().map(render).collect()
}

/// Renders a container for `inspect`.
pub fn container(container: &ContainerInfo) -> Value {
    let plan = &container.plan;
    let mut shown = json!({
        "Id": container.id,
        "Created": container.created.to_string(),
        "Path": container.args.first(),
        "Args": container.args.iter().skip(1).collect::<Vec<_>>(),
        "State": state(container),
        "Image": container.image_id,
        "Name": format!("/{}", plan.name),
        "RestartCount": 0,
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
            "Networks": networks(container),
        },
    });
    if let Some(sizes) = container.sizes {
        shown["SizeRw"] = json!(sizes.written_bytes);
        shown["SizeRootFs"] = json!(sizes.written_bytes + sizes.image_bytes);
    }
    for name in ["Gateway", "IPAddress", "IPPrefixLen", "MacAddress"] {
        shown["NetworkSettings"][name] = shown["NetworkSettings"]["Networks"]["bridge"][name].clone();
    }
    shown
}

fn state(container: &ContainerInfo) -> Value {
    let state = &container.state;
    let (pid, code, error, started, finished) = match state {
        ContainerState::Created => (0, 0, "", None, None),
        ContainerState::Running { pid, started } => (*pid, 0, "", Some(*started), None),
        ContainerState::Exited { code, error, started, ended } => (0, *code, error.as_str(), *started, Some(*ended)),
    };
    let moment = |moment: Option<WallTime>| moment.map_or_else(|| NEVER.to_owned(), |moment| moment.to_string());
    let mut shown = json!({
        "Status": container_state(state),
        "Running": matches!(state, ContainerState::Running { .. }),
        "Paused": false,
        "Restarting": false,
        "OOMKilled": error == shoal_containers::engine::bundle::OUT_OF_MEMORY,
        "Dead": false,
        "Pid": pid,
        "ExitCode": code,
        "Error": error,
        "StartedAt": moment(started),
        "FinishedAt": moment(finished),
    });
    if let Some(health) = &container.health {
        shown["Health"] = self::health(health);
    }
    shown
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
    let mut shown = bindings(&container.plan.host_ports);
    if matches!(container.state, ContainerState::Running { .. }) {
        for (number, kind) in exposed(container) {
            let name = format!("{number}/{kind}");
            if shown.get(&name).is_none() {
                shown[name] = Value::Null;
            }
        }
    }
    shown
}

fn host_config(container: &ContainerInfo) -> Value {
    let plan = &container.plan;
    json!({
        "NetworkMode": network_mode(container),
        "PortBindings": bindings(&plan.host_ports),
        "RestartPolicy": {"Name": "", "MaximumRetryCount": 0},
        "AutoRemove": false,
        "Privileged": false,
        "ReadonlyRootfs": plan.spec.read_only,
        "NanoCpus": plan.limits.nano_cpus,
        "Memory": plan.limits.memory_bytes,
        "PidsLimit": plan.limits.pids,
        "Mounts": plan.spec.mounts,
        "LogConfig": {"Type": "json-file", "Config": {}},
    })
}

fn config(container: &ContainerInfo) -> Value {
    let plan = &container.plan;
    let list = |texts: &[String]| if texts.is_empty() { Value::Null } else { json!(texts) };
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
        "Labels": plan.spec.labels,
        "StopTimeout": plan.stop_grace.as_secs(),
    });
    if !container.exposed.is_empty() {
        let ports = exposed(container).map(|(number, kind)| (format!("{number}/{kind}"), json!({})));
        config["ExposedPorts"] = ports.collect::<serde_json::Map<_, _>>().into();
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

fn bindings(ports: &[PortConfig]) -> Value {
    let mut bindings: BTreeMap<String, Vec<Value>> = BTreeMap::new();
    for port in published(ports) {
        let binding = json!({"HostIp": "", "HostPort": port.published_port.to_string()});
        bindings.entry(format!("{}/{}", port.target_port, protocol(port))).or_default().push(binding);
    }
    json!(bindings)
}

/// Renders an image for a listing.
pub fn image_summary(image: &ImageInfo) -> Image {
    Image {
        id: image.id.clone(),
        repo_tags: image.tags.clone(),
        repo_digests: Some(image.digests.clone()).filter(|digests| !digests.is_empty()),
        created: seconds(image.created).cast_signed(),
        size: image.size,
        virtual_size: image.size,
        shared_size: -1,
        containers: -1,
        ..Image::default()
    }
}

/// Renders an image for `inspect`.
pub fn image(image: &ImageDetails) -> Value {
    let stored: Value = serde_json::from_str(&image.config).unwrap_or_default();
    let or_empty = |name: &str| stored[name].as_str().unwrap_or_default().to_owned();
    let layers: Vec<&String> = image.layers.iter().map(|(digest, _)| digest).collect();
    json!({
        "Id": image.info.id,
        "RepoTags": image.info.tags,
        "RepoDigests": image.info.digests,
        "Parent": "",
        "Comment": "",
        "Created": or_empty("created"),
        "DockerVersion": "",
        "Author": or_empty("author"),
        "Config": stored["config"],
        "Architecture": or_empty("architecture"),
        "Variant": or_empty("variant"),
        "Os": or_empty("os"),
        "Size": image.info.size,
        "VirtualSize": image.info.size,
        "GraphDriver": {"Name": "overlay", "Data": null},
        "RootFS": {"Type": "layers", "Layers": layers},
        "Metadata": {"LastTagTime": NEVER},
    })
}

/// Renders a volume. `users` is the number of containers that mount it; `None` if they were not counted.
pub fn volume(volume: &VolumeInfo, users: Option<usize>) -> Value {
    let mut shown = json!({
        "CreatedAt": volume.created.to_string(),
        "Driver": "local",
        "Labels": volume.settings.labels,
        "Mountpoint": volume.path.display().to_string(),
        "Name": volume.name,
        "Options": Some(&volume.settings.options).filter(|options| !options.is_empty()),
        "Scope": "local",
    });
    if let (Some(users), Some(bytes)) = (users, volume.bytes) {
        shown["UsageData"] = json!({"RefCount": users, "Size": bytes});
    }
    shown
}
