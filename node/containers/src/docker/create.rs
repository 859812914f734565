//! Converts a plan to the engine's request for a container. Source: Docker Engine API v1.41, `POST /containers/create`.

use std::collections::HashMap;

use bollard::models::{
    ContainerCreateBody, DeviceMapping, HostConfig, HostConfigLogConfig, Mount, MountBindOptions,
    MountBindOptionsPropagationEnum, MountTmpfsOptions, MountType, MountVolumeOptions,
    MountVolumeOptionsDriverConfig, PortBinding, ResourcesUlimits,
};
use shoal_control::task::ContainerPlan;
use shoal_network::resolv_conf::ResolvConf;
use shoal_protocol::spec::container::{Dns, Ulimit};
use shoal_protocol::spec::mount::{self, MountKind, Propagation};
use shoal_protocol::spec::{self, ContainerSpec, LogDriver, NodeNetwork};

use crate::driver::DriverError;

/// The first API version that can mount a part of a volume. Source: Docker Engine API, "Version history", v1.45.
const SUBPATH_SINCE: (usize, usize) = (1, 45);

/// Size and number of the files for a container's output; the oldest is dropped.
const LOG_FILE_SIZE: &str = "10m";
const LOG_FILES: &str = "3";

/// Converts a plan. `leaves_bridge` is true if the container will be in the cluster's networks alone.
pub(super) fn body(plan: &ContainerPlan, leaves_bridge: bool) -> ContainerCreateBody {
    let ports: Vec<(String, String)> = plan
        .host_ports
        .iter()
        .map(|port| {
            // Without a number the engine chooses one.
            let published = if port.published_port == 0 {
                String::new()
            } else {
                port.published_port.to_string()
            };
            (format!("{}/{}", port.target_port, port.protocol), published)
        })
        .collect();
    ContainerCreateBody {
        hostname: match plan.network {
            NodeNetwork::Host => non_empty(&plan.spec.hostname),
            NodeNetwork::Bridge | NodeNetwork::None => {
                non_empty(&plan.spec.hostname).or_else(|| Some(plan.task.short()))
            }
        },
        open_stdin: Some(plan.spec.open_stdin),
        stdin_once: Some(plan.spec.is_stdin_once()),
        user: non_empty(&plan.spec.user),
        env: Some(plan.spec.env.clone()),
        cmd: non_empty_list(&plan.spec.args),
        // Unlike an empty word, an empty list keeps the image's command.
        entrypoint: if plan.spec.command == [""] {
            Some(Vec::new())
        } else {
            non_empty_list(&plan.spec.command)
        },
        image: Some(plan.spec.image.clone()),
        working_dir: non_empty(&plan.spec.dir),
        labels: Some(
            plan.spec
                .labels
                .iter()
                .map(|(key, value)| (key.clone(), value.clone()))
                .collect(),
        ),
        tty: Some(plan.spec.tty),
        stop_signal: non_empty(&plan.spec.stop_signal),
        stop_timeout: Some(i64::try_from(grace_secs(plan)).unwrap_or(i64::MAX)),
        healthcheck: plan.spec.healthcheck.as_ref().map(super::health::config),
        exposed_ports: Some(ports.iter().map(|(target, _)| target.clone()).collect()),
        host_config: Some(host_config(plan, &ports, leaves_bridge)),
        ..ContainerCreateBody::default()
    }
}

fn host_config(
    plan: &ContainerPlan,
    ports: &[(String, String)],
    leaves_bridge: bool,
) -> HostConfig {
    let mut bindings: HashMap<String, Option<Vec<PortBinding>>> = HashMap::new();
    for (target, published) in ports {
        let binding = PortBinding {
            host_ip: None,
            host_port: Some(published.clone()),
        };
        bindings
            .entry(target.clone())
            .or_default()
            .get_or_insert_default()
            .push(binding);
    }
    let settings = &plan.spec;
    let dns = dns(plan);
    HostConfig {
        nano_cpus: limit(plan.limits.nano_cpus),
        memory: limit(plan.limits.memory_bytes),
        pids_limit: limit(plan.limits.pids),
        readonly_rootfs: Some(plan.spec.read_only),
        port_bindings: Some(bindings),
        mounts: Some(
            settings
                .mounts
                .iter()
                .filter(|mount| tmpfs_with_options(mount).is_none())
                .map(mount)
                .collect(),
        ),
        tmpfs: Some(
            settings
                .mounts
                .iter()
                .filter_map(tmpfs_with_options)
                .collect(),
        ),
        privileged: Some(settings.privileged),
        devices: (!settings.devices.is_empty())
            .then(|| settings.devices.iter().map(device).collect()),
        network_mode: Some(plan.network.name().to_owned()),
        security_opt: non_empty_list(&security_options(&plan.spec)),
        log_config: Some(log_config(plan.log_driver.as_ref())),
        init: settings.init,
        group_add: non_empty_list(&settings.groups),
        extra_hosts: non_empty_list(
            &hostname_entry(plan, leaves_bridge)
                .into_iter()
                .chain(settings.hosts.iter().flat_map(|entry| extra_hosts(entry)))
                .collect::<Vec<_>>(),
        ),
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

/// Returns the settings by which a container resolves names.
fn dns(plan: &ContainerPlan) -> Dns {
    let configured: &Dns = &plan.spec.dns;
    let Some(attachment) = plan.attachments.first() else {
        return configured.clone();
    };
    let networks = plan.attachments.iter().map(|attachment| &*attachment.name);
    // The engine asks the network's gateway for names that it does not know. The gateway asks the container's own
    // servers.
    let nameservers = vec![attachment.gateway.to_string()];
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

/// Converts the settings for logging. Options without a driver's name are for the default driver.
fn log_config(driver: Option<&LogDriver>) -> HostConfigLogConfig {
    let named = driver.filter(|driver| !driver.name.is_empty());
    let mut options: HashMap<String, String> = HashMap::new();
    if named.is_none() {
        options.extend(
            [("max-size", LOG_FILE_SIZE), ("max-file", LOG_FILES)]
                .map(|(k, v)| (k.to_owned(), v.to_owned())),
        );
    }
    options.extend(driver.iter().flat_map(|driver| driver.options.clone()));
    let name = named.map_or("json-file", |driver| &driver.name);
    HostConfigLogConfig {
        typ: Some(name.to_owned()),
        config: Some(options),
    }
}

/// Returns `NAME:ADDRESS` for the container itself, because databases announce the first address that they find for
/// their own name. The engine adds a line for each interface after this one, in any order. With a single one that is
/// enough, and `hostname -i` would print the address twice.
fn hostname_entry(plan: &ContainerPlan, leaves_bridge: bool) -> Option<String> {
    let name = non_empty(&plan.spec.hostname).unwrap_or_else(|| plan.task.short());
    let first = plan
        .attachments
        .first()
        .filter(|_| !leaves_bridge || plan.attachments.len() > 1)?;
    Some(format!("{name}:{}", first.address))
}

/// Returns `NAME:ADDRESS` for each name in an entry in the format of hosts(5).
fn extra_hosts(entry: &str) -> Vec<String> {
    let mut words = entry.split_whitespace();
    let address = words.next().unwrap_or_default();
    words.map(|name| format!("{name}:{address}")).collect()
}

fn device(device: &spec::DeviceMapping) -> DeviceMapping {
    DeviceMapping {
        path_on_host: Some(device.path_on_host.clone()),
        path_in_container: Some(device.target()),
        cgroup_permissions: Some(device.permissions().to_owned()),
    }
}

/// Returns a tmpfs with further options as an entry of `HostConfig.Tmpfs`. `Mounts` has no options before API 1.46.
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

/// Refuses mounts of a part of a volume if the engine's API is too old. Such an engine would ignore that and mount the
/// whole volume.
pub(super) fn check_mounts(
    plan: &ContainerPlan,
    version: (usize, usize),
) -> Result<(), DriverError> {
    let options = plan
        .spec
        .mounts
        .iter()
        .filter_map(|mount| mount.volume_options.as_ref());
    if version < SUBPATH_SINCE
        && options
            .into_iter()
            .any(|options| !options.subpath.is_empty())
    {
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
    let mut next = || numbers.next().unwrap_or(0);
    matches!(
        (next(), next(), next()),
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
        volume_options: mount
            .volume_options
            .as_ref()
            .map(|options| MountVolumeOptions {
                no_copy: Some(options.no_copy),
                labels: Some(options.labels.clone().into_iter().collect()),
                driver_config: options.driver_config.as_ref().map(|driver| {
                    MountVolumeOptionsDriverConfig {
                        name: non_empty(&driver.name),
                        options: Some(driver.options.clone().into_iter().collect()),
                    }
                }),
                subpath: non_empty(&options.subpath),
            }),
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
        Some(_) | None => (image, "latest"), // a colon before a slash is that of a registry's port
    }
}

/// Returns the grace period in seconds, rounded up, because the engine knows no fractions.
fn grace_secs(plan: &ContainerPlan) -> u64 {
    plan.stop_grace.as_secs() + u64::from(plan.stop_grace.subsec_nanos() > 0)
}

fn limit(value: u64) -> Option<i64> {
    (value > 0).then(|| i64::try_from(value).unwrap_or(i64::MAX))
}

fn non_empty(value: &str) -> Option<String> {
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
