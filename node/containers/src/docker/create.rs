//! Converts a plan to the engine's container creation request. Source: Docker Engine API v1.41,
//! `POST /containers/create`.

use std::collections::HashMap;
use std::net::Ipv4Addr;

use bollard::models::{
    ContainerCreateBody, DeviceMapping, DeviceRequest, HealthConfig, HostConfig,
    HostConfigLogConfig, Mount, MountBindOptions, MountBindOptionsPropagationEnum,
    MountTmpfsOptions, MountType, MountVolumeOptions, MountVolumeOptionsDriverConfig, PortBinding,
    ResourcesUlimits,
};
use shoal_control::task::ContainerPlan;
use shoal_network::resolv_conf::ResolvConf;
use shoal_protocol::spec::container::{Dns, Ulimit};
use shoal_protocol::spec::mount::{self, MountKind, Propagation};
use shoal_protocol::spec::{self, ContainerSpec, Healthcheck, LogDriver, NodeNetwork};

use crate::driver::DriverError;

/// The first API version that can mount a volume subpath. Source: Docker Engine API, "Version history", v1.45.
const SUBPATH_SINCE: (usize, usize) = (1, 45);

/// Size and number of a container's log files; the oldest is dropped.
const LOG_FILE_SIZE: &str = "10m";
const LOG_FILES: &str = "3";

/// Converts a plan. `leaves_bridge` is true if the container will be connected only to the cluster's networks,
/// in which the engine opens no ports. It opens those of other containers on `port_address`.
pub(super) fn body(
    plan: &ContainerPlan,
    leaves_bridge: bool,
    port_address: Option<Ipv4Addr>,
) -> ContainerCreateBody {
    let ports = if leaves_bridge {
        Vec::new()
    } else {
        host_ports(plan)
    };
    let hostname = match plan.network {
        NodeNetwork::Host => non_empty(&plan.spec.hostname),
        NodeNetwork::Bridge | NodeNetwork::None => Some(hostname_or_task_id(plan)),
    };

    // Unlike an empty string, an empty list keeps the image's command.
    let entrypoint = if plan.spec.command == [""] {
        Some(Vec::new())
    } else {
        non_empty_list(&plan.spec.command)
    };

    ContainerCreateBody {
        hostname,
        open_stdin: Some(plan.spec.open_stdin),
        stdin_once: Some(plan.spec.is_stdin_once()),
        user: non_empty(&plan.spec.user),
        env: Some(plan.spec.env.clone()),
        cmd: non_empty_list(&plan.spec.args),
        entrypoint,
        image: Some(plan.spec.image.clone()),
        working_dir: non_empty(&plan.spec.dir),
        labels: Some(plan.spec.labels.clone().into_iter().collect()),
        tty: Some(plan.spec.tty),
        stop_signal: non_empty(&plan.spec.stop_signal),
        stop_timeout: Some(i64::try_from(grace_secs(plan)).unwrap_or(i64::MAX)),
        healthcheck: plan.spec.healthcheck.as_ref().map(health_config),
        exposed_ports: Some(ports.iter().map(|(target, _)| target.clone()).collect()),
        host_config: Some(HostConfig {
            port_bindings: Some(port_bindings(&ports, port_address)),
            ..host_config(plan, leaves_bridge)
        }),
        ..ContainerCreateBody::default()
    }
}

/// Converts a health check for the engine.
fn health_config(check: &Healthcheck) -> HealthConfig {
    HealthConfig {
        test: non_empty_list(&check.test),
        interval: limit(check.interval),
        timeout: limit(check.timeout),
        retries: limit(check.retries),
        start_period: limit(check.start_period),
        start_interval: limit(check.start_interval),
    }
}

/// Returns the host-mode ports as pairs of `TARGET/PROTOCOL` and published port.
fn host_ports(plan: &ContainerPlan) -> Vec<(String, String)> {
    let mut ports = Vec::new();
    for port in &plan.host_ports {
        // The engine chooses a port if the string is empty.
        let published = if port.published_port == 0 {
            String::new()
        } else {
            port.published_port.to_string()
        };
        ports.push((format!("{}/{}", port.target_port, port.protocol), published));
    }
    ports
}

fn hostname_or_task_id(plan: &ContainerPlan) -> String {
    non_empty(&plan.spec.hostname).unwrap_or_else(|| plan.task.short())
}

fn host_config(plan: &ContainerPlan, leaves_bridge: bool) -> HostConfig {
    let settings = &plan.spec;
    let dns = dns(plan);

    let mut mounts = Vec::new();
    let mut tmpfs = HashMap::new();
    for requested in &settings.mounts {
        if let Some((target, options)) = tmpfs_with_options(requested) {
            tmpfs.insert(target, options);
        } else {
            mounts.push(mount(requested));
        }
    }

    let mut hosts = Vec::from_iter(hostname_entry(plan, leaves_bridge));
    for entry in &settings.hosts {
        hosts.extend(extra_hosts(entry));
    }

    HostConfig {
        nano_cpus: limit(plan.limits.nano_cpus),
        memory: limit(plan.limits.memory_bytes),
        pids_limit: limit(plan.limits.pids),
        readonly_rootfs: Some(plan.spec.read_only),
        mounts: Some(mounts),
        tmpfs: Some(tmpfs),
        privileged: Some(settings.privileged),
        pid_mode: settings.pid_mode.is_host().then(|| "host".to_owned()),
        ipc_mode: settings.ipc_mode.is_host().then(|| "host".to_owned()),
        devices: (!settings.devices.is_empty())
            .then(|| settings.devices.iter().map(device).collect()),
        device_requests: cdi_request(plan).map(|request| vec![request]),
        network_mode: Some(plan.network.name().to_owned()),
        security_opt: non_empty_list(&security_options(&plan.spec)),
        log_config: Some(log_config(plan.log_driver.as_ref())),
        init: settings.init,
        group_add: non_empty_list(&settings.groups),
        extra_hosts: non_empty_list(&hosts),
        dns: non_empty_list(&dns.nameservers),
        dns_search: non_empty_list(&dns.search),
        dns_options: non_empty_list(&dns.options),
        sysctls: Some(settings.sysctls.clone().into_iter().collect()),
        cap_add: non_empty_list(&settings.capability_add),
        cap_drop: non_empty_list(&settings.capability_drop),
        ulimits: Some(settings.ulimits.iter().map(ulimit).collect()),
        oom_score_adj: Some(settings.oom_score_adj.into()),
        ..HostConfig::default()
    }
}

/// Groups the published ports by their target.
fn port_bindings(
    ports: &[(String, String)],
    address: Option<Ipv4Addr>,
) -> HashMap<String, Option<Vec<PortBinding>>> {
    let mut bindings: HashMap<String, Option<Vec<PortBinding>>> = HashMap::new();
    for (target, published) in ports {
        let binding = PortBinding {
            host_ip: address.map(|address| address.to_string()),
            host_port: Some(published.clone()),
        };
        bindings
            .entry(target.clone())
            .or_default()
            .get_or_insert_default()
            .push(binding);
    }
    bindings
}

/// Returns a container's DNS settings.
fn dns(plan: &ContainerPlan) -> Dns {
    let configured: &Dns = &plan.spec.dns;
    let Some(attachment) = plan.attachments.first() else {
        return configured.clone();
    };

    // The engine forwards names that it does not know to the network's gateway, which forwards them to the container's
    // own servers.
    let nameservers = vec![attachment.gateway.to_string()];
    let networks = plan.attachments.iter().map(|attachment| &*attachment.name);
    Dns {
        nameservers,
        ..ResolvConf::from_host_upstream().prefer_services_in_docker(configured, networks)
    }
}

/// Returns the security options of a container in the engine's format.
fn security_options(spec: &ContainerSpec) -> Vec<String> {
    let privileges = spec.privileges.unwrap_or_default();
    let has_no_label = privileges
        .selinux_context
        .is_some_and(|context| context.disable);

    let options = [
        (privileges.no_new_privileges, "no-new-privileges=true"),
        (has_no_label, "label=disable"),
        (privileges.is_seccomp_unconfined(), "seccomp=unconfined"),
        (privileges.is_app_armor_disabled(), "apparmor=unconfined"),
    ];
    options
        .into_iter()
        .filter(|(is_set, _)| *is_set)
        .map(|(_, text)| text.to_owned())
        .collect()
}

/// Converts the logging settings. Options without a driver name apply to the default driver.
fn log_config(driver: Option<&LogDriver>) -> HostConfigLogConfig {
    let named = driver.filter(|driver| !driver.name.is_empty());

    let mut options = HashMap::new();
    if named.is_none() {
        options.insert("max-size".to_owned(), LOG_FILE_SIZE.to_owned());
        options.insert("max-file".to_owned(), LOG_FILES.to_owned());
    }
    if let Some(driver) = driver {
        options.extend(driver.options.clone());
    }

    let name = named.map_or("json-file", |driver| &driver.name);
    HostConfigLogConfig {
        typ: Some(name.to_owned()),
        config: Some(options),
    }
}

/// Returns the `NAME:ADDRESS` hosts entry for the container itself, because databases announce the first address that
/// their own name resolves to. After this entry the engine adds one for each interface, in any order. With a single
/// interface the engine's entry is enough, and a second one would make `hostname -i` print the address twice.
fn hostname_entry(plan: &ContainerPlan, leaves_bridge: bool) -> Option<String> {
    let first = plan.attachments.first()?;
    let has_one_interface = leaves_bridge && plan.attachments.len() == 1;
    if has_one_interface {
        return None;
    }

    let name = hostname_or_task_id(plan);
    Some(format!("{name}:{}", first.address))
}

/// Returns `NAME:ADDRESS` for each name in an entry in the format of hosts(5).
fn extra_hosts(entry: &str) -> Vec<String> {
    let mut words = entry.split_whitespace();
    let address = words.next().unwrap_or_default();
    words.map(|name| format!("{name}:{address}")).collect()
}

fn cdi_request(plan: &ContainerPlan) -> Option<DeviceRequest> {
    Some(DeviceRequest {
        driver: Some("cdi".to_owned()),
        device_ids: Some(non_empty_list(&plan.cdi_devices)?),
        ..DeviceRequest::default()
    })
}

fn device(device: &spec::DeviceMapping) -> DeviceMapping {
    DeviceMapping {
        path_on_host: Some(device.path_on_host.clone()),
        path_in_container: Some(device.target()),
        cgroup_permissions: Some(device.permissions().to_owned()),
    }
}

/// Returns a tmpfs with extra options as an entry of `HostConfig.Tmpfs`. `Mounts` has no options before API 1.46.
fn tmpfs_with_options(mount: &mount::Mount) -> Option<(String, String)> {
    let tmpfs = mount
        .tmpfs_options
        .as_ref()
        .filter(|tmpfs| !tmpfs.options.is_empty())?;
    let access = if mount.read_only { "ro" } else { "rw" };
    Some((
        mount.target.clone(),
        format!("{access},{}", tmpfs.mount_options().join(",")),
    ))
}

fn ulimit(limit: &Ulimit) -> ResourcesUlimits {
    ResourcesUlimits {
        name: Some(limit.name.clone()),
        soft: Some(limit.soft),
        hard: Some(limit.hard),
    }
}

/// Refuses volume subpaths if the engine's API is too old. Such an engine would ignore the subpath and mount the whole
/// volume.
pub(super) fn check_mounts(
    plan: &ContainerPlan,
    version: (usize, usize),
) -> Result<(), DriverError> {
    let has_subpath = plan
        .spec
        .mounts
        .iter()
        .filter_map(|mount| mount.volume_options.as_ref())
        .any(|options| !options.subpath.is_empty());

    if version < SUBPATH_SINCE && has_subpath {
        return Err(DriverError::Refused(
            "mounting a volume subpath needs Docker Engine 26 or later".to_owned(),
        ));
    }
    Ok(())
}

/// Returns true if this engine version does not forward DNS queries of containers that are only in internal networks,
/// so that they cannot resolve services. Source: moby, pull request 47538, fixed by 47821 in version 26.1.3.
pub(super) fn breaks_internal_dns(engine: &str) -> bool {
    let mut numbers = engine
        .split(['.', '-'])
        .map(|number| number.parse().unwrap_or(0u32));
    let major = numbers.next().unwrap_or(0);
    let minor = numbers.next().unwrap_or(0);
    let patch = numbers.next().unwrap_or(0);

    matches!(
        (major, minor, patch),
        (23, 0, 11..) | (25, 0, 5..) | (26, 0, _) | (26, 1, ..=2)
    )
}

/// Converts a mount. The engine refuses the kinds that it does not know.
fn mount(mount: &mount::Mount) -> Mount {
    let kind = match mount.kind {
        MountKind::Unset => None,
        MountKind::Bind => Some(MountType::BIND),
        MountKind::Volume => Some(MountType::VOLUME),
        MountKind::Tmpfs => Some(MountType::TMPFS),
        MountKind::Npipe => Some(MountType::NPIPE),
        MountKind::Cluster => Some(MountType::CLUSTER),
        MountKind::Image => Some(MountType::IMAGE),
    };

    Mount {
        typ: kind,
        source: non_empty(&mount.source),
        target: Some(mount.target.clone()),
        read_only: Some(mount.read_only),
        bind_options: mount.bind_options.as_ref().map(|options| MountBindOptions {
            propagation: propagation(options.propagation),
            non_recursive: Some(options.non_recursive),
            create_mountpoint: Some(options.create_mountpoint),
            ..MountBindOptions::default()
        }),
        volume_options: mount.volume_options.as_ref().map(volume_options),
        tmpfs_options: mount
            .tmpfs_options
            .as_ref()
            .map(|options| MountTmpfsOptions {
                size_bytes: limit(options.size_bytes),
                mode: limit(u64::from(options.mode)),
                options: None,
            }),
        ..Mount::default()
    }
}

fn volume_options(options: &mount::VolumeOptions) -> MountVolumeOptions {
    let driver = options.driver_config.as_ref();
    let driver_config = driver.map(|driver| MountVolumeOptionsDriverConfig {
        name: non_empty(&driver.name),
        options: Some(driver.options.clone().into_iter().collect()),
    });

    MountVolumeOptions {
        no_copy: Some(options.no_copy),
        labels: Some(options.labels.clone().into_iter().collect()),
        driver_config,
        subpath: non_empty(&options.subpath),
    }
}

fn propagation(propagation: Propagation) -> Option<MountBindOptionsPropagationEnum> {
    use MountBindOptionsPropagationEnum::{PRIVATE, RPRIVATE, RSHARED, RSLAVE, SHARED, SLAVE};
    match propagation {
        Propagation::Unset => None,
        Propagation::Private => Some(PRIVATE),
        Propagation::Rprivate => Some(RPRIVATE),
        Propagation::Slave => Some(SLAVE),
        Propagation::Rslave => Some(RSLAVE),
        Propagation::Shared => Some(SHARED),
        Propagation::Rshared => Some(RSHARED),
    }
}

/// Splits a reference into name and tag for a pull. Without a tag the engine would pull all of them.
pub(super) fn name_and_tag(image: &str) -> (&str, &str) {
    if let Some((name, digest)) = image.split_once('@') {
        return (name, digest);
    }
    match image.rsplit_once(':') {
        Some((name, tag)) if !tag.contains('/') => (name, tag),
        Some(_) | None => (image, "latest"), // a colon before a slash starts a registry's port
    }
}

/// Returns the grace period in seconds, rounded up because the engine accepts only whole seconds.
fn grace_secs(plan: &ContainerPlan) -> u64 {
    plan.stop_grace.as_secs() + u64::from(plan.stop_grace.subsec_nanos() > 0)
}

/// Converts a number for which 0 means unset.
fn limit(value: u64) -> Option<i64> {
    (value > 0).then(|| i64::try_from(value).unwrap_or(i64::MAX))
}

pub(super) fn non_empty(value: &str) -> Option<String> {
    (!value.is_empty()).then(|| value.to_owned())
}

fn non_empty_list(values: &[String]) -> Option<Vec<String>> {
    (!values.is_empty()).then(|| values.to_vec())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_entries_and_log_drivers_are_translated() {
        assert_eq!(extra_hosts("10.0.0.1  a b"), ["a:10.0.0.1", "b:10.0.0.1"]);
        let config = |name: &str, option: &str| {
            let options = [(option.to_owned(), "1".to_owned())].into();
            let config = log_config(Some(&LogDriver {
                name: name.to_owned(),
                options,
            }));
            let mut options: Vec<_> = config.config.unwrap_or_default().into_iter().collect();
            options.sort();
            (
                config.typ.unwrap_or_default(),
                options
                    .into_iter()
                    .map(|(k, v)| format!("{k}={v}"))
                    .collect::<Vec<_>>(),
            )
        };
        assert_eq!(
            config("syslog", "tag"),
            ("syslog".to_owned(), vec!["tag=1".to_owned()])
        );
        let want = vec!["max-file=1".to_owned(), format!("max-size={LOG_FILE_SIZE}")];
        assert_eq!(config("", "max-file"), ("json-file".to_owned(), want));
    }

    #[test]
    fn engines_that_hide_services_from_internal_networks_are_known() {
        for (engine, want) in [
            ("20.10.24", false),
            ("23.0.10", false),
            ("23.0.11", true),
            ("25.0.4", false),
            ("25.0.13", true),
            ("26.0.0-rc1", true),
            ("26.1.2", true),
            ("26.1.3", false),
            ("29.7.2", false),
            ("dev", false),
        ] {
            assert_eq!(breaks_internal_dns(engine), want, "{engine}");
        }
    }

    #[test]
    fn references_are_split_for_a_pull() {
        for (image, want) in [
            ("web", ("web", "latest")),
            ("shoal/web:1", ("shoal/web", "1")),
            ("registry:5000/web", ("registry:5000/web", "latest")),
            ("registry:5000/web:2", ("registry:5000/web", "2")),
            ("web@sha256:ab", ("web", "sha256:ab")),
        ] {
            assert_eq!(name_and_tag(image), want, "{image}");
        }
    }
}
