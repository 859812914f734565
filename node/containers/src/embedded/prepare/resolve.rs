//! Combines the plan of a container with the defaults of its image. Pure, except for the container's identifier, and
//! the files that describe its devices.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::path::{Component, Path, PathBuf};

use sha2::{Digest, Sha256};
use shoal_control::task::ContainerPlan;
use shoal_control::task::health::Policy;
use shoal_images::{Image, platform_architecture};
use shoal_protocol::image::oci_architecture;
use shoal_protocol::network::subnet::Subnet;
use shoal_protocol::spec::{Healthcheck, NodeNetwork};

use super::settings;
use crate::cdi;
use crate::clock::wall_now;
use crate::driver::DriverError;
use crate::driver::image_volumes;
use crate::driver::path_lookup::PATH_DEFAULT;
use crate::embedded::bundle::Bundle;
use crate::embedded::cgroup::node_group;
use crate::embedded::config::EmbeddedConfig;
use crate::embedded::network::ipam::AddressPool;
use crate::embedded::process::parse_signal;
use crate::embedded::supervisor::stdio::journald;
use crate::embedded::volumes;

/// Upper bound on a host name in bytes, set by the kernel.
const HOSTNAME_BYTES_MAX: usize = 64;

/// Resolves everything in a plan except the address. Fails with `Refused` if the image is for another platform, and
/// with `Invalid` if the settings cannot work on any node.
pub fn resolve(
    plan: &ContainerPlan,
    image: &Image,
    config: &EmbeddedConfig,
    subnet: Subnet,
) -> Result<Bundle, DriverError> {
    check_platform(plan, image)?;
    let defaults = image.config.config.clone().unwrap_or_default();

    let mut plan = plan.clone();
    let declared = defaults.volumes.unwrap_or_default().into_keys();
    let image_volumes = image_volumes::mounts(&plan, declared);
    plan.spec.mounts.extend(image_volumes);
    plan.choose_hostname();

    let mut cdi = cdi::edits_for(&plan.cdi_devices, &config.cdi_directories)
        .map_err(|error| DriverError::Refused(error.to_string()))?;
    plan.spec.env.append(&mut cdi.env);
    let groups = cdi.additional_gids.drain(..).filter(|gid| *gid != 0);
    plan.spec.groups.extend(groups.map(|gid| gid.to_string()));

    let args = arguments(&plan, defaults.entrypoint, defaults.cmd);
    if args.is_empty() {
        return Err(DriverError::Invalid("no command specified".to_owned()));
    }
    let hostname = first_non_empty(&plan.spec.hostname, None, &default_hostname(&plan, config));
    if hostname.len() > HOSTNAME_BYTES_MAX {
        return Err(DriverError::Invalid(format!(
            "host name '{hostname}' exceeds {HOSTNAME_BYTES_MAX} bytes"
        )));
    }
    let dir = directory(&first_non_empty(&plan.spec.dir, defaults.working_dir, "/"))?;

    let mut image_env = defaults.env.unwrap_or_default();
    if plan.spec.tty {
        image_env.insert(0, "TERM=xterm".to_owned());
    }
    let env = environment(&hostname, &image_env, &plan.spec.env);
    let health = health_policy(&plan, defaults.healthcheck)?;

    let check_command = health.iter().flat_map(|policy| &policy.command);
    let has_nul = args
        .iter()
        .chain(check_command)
        .chain(&env)
        .chain([&dir, &hostname])
        .any(|text| text.contains('\0'));
    if has_nul {
        return Err(DriverError::Invalid(
            "the command, health check, environment, directory or host name contains a NUL byte"
                .to_owned(),
        ));
    }

    let bundle_dir = config
        .data_dir
        .join("containers")
        .join(plan.task.to_string());
    let bundle = Bundle {
        cluster: config.cluster,
        container_id: new_id(config, &plan),
        image_id: image.id.clone(),
        layers: image.layers.clone(),
        volumes: volumes::resolve(&plan.spec.mounts, &config.data_dir, &bundle_dir),
        args,
        env,
        dir,
        user: first_non_empty(&plan.spec.user, defaults.user, ""),
        hostname,
        exposed: exposed(defaults.exposed_ports.as_ref()),
        health,
        init: settings::init(&plan),
        log: settings::log_limits(plan.log_driver.as_ref())?,
        stop_signal: stop_signal(&plan.spec.stop_signal, defaults.stop_signal.as_deref())?,
        is_behind_router: !plan.attachments.is_empty(),
        address: Ipv4Addr::UNSPECIFIED,
        gateway: subnet.host(AddressPool::GATEWAY),
        prefix: subnet.prefix(),
        cgroup: format!("{}/{}", node_group(config.node), plan.task),
        profile: None,
        processes: 0,
        cdi,
        standalone: None,
        plan,
    };
    journald::check(&bundle)?;
    Ok(bundle)
}

/// Fails if the image is for another operating system or architecture.
fn check_platform(plan: &ContainerPlan, image: &Image) -> Result<(), DriverError> {
    let os = &*image.config.os.to_ascii_lowercase();
    let architecture = oci_architecture(&image.config.architecture);
    let native = platform_architecture();

    // Tools that build images from archives leave both empty.
    if !["", "linux"].contains(&os) || !["", native].contains(&architecture) {
        return Err(DriverError::Refused(format!(
            "image {} is for {os}/{architecture}, this node is linux/{native}",
            plan.spec.image
        )));
    }
    Ok(())
}

/// Returns the requested value, else the image's, else the fallback. An empty value counts as unset.
fn first_non_empty(requested: &str, from_image: Option<String>, fallback: &str) -> String {
    if !requested.is_empty() {
        return requested.to_owned();
    }
    match from_image {
        Some(value) if !value.is_empty() => value,
        Some(_) | None => fallback.to_owned(),
    }
}

/// Combines the health check of a plan with that of its image.
fn health_policy(
    plan: &ContainerPlan,
    from_image: Option<serde_json::Value>,
) -> Result<Option<Policy>, DriverError> {
    let image_check: Option<Healthcheck> = match from_image {
        Some(check) => serde_json::from_value(check).map_err(|error| {
            DriverError::Invalid(format!("failed to read the image's health check: {error}"))
        })?,
        None => None,
    };
    Ok(Policy::resolve(
        plan.spec.healthcheck.as_ref(),
        image_check.as_ref(),
    ))
}

/// Returns the number of the stop signal. As with Docker, an invalid one in the image is ignored.
fn stop_signal(requested: &str, from_image: Option<&str>) -> Result<i32, DriverError> {
    match requested {
        "" => Ok(from_image.and_then(parse_signal).unwrap_or(libc::SIGTERM)),
        _ => parse_signal(requested)
            .ok_or_else(|| DriverError::Invalid(format!("invalid signal: {requested}"))),
    }
}

/// Checks a working directory and returns it in its shortest form.
fn directory(dir: &str) -> Result<String, DriverError> {
    if !dir.starts_with('/') {
        let text =
            format!("the working directory '{dir}' is invalid, it needs to be an absolute path");
        return Err(DriverError::Invalid(text));
    }
    Ok(clean_path(dir).to_string_lossy().into_owned())
}

/// Returns a path as an absolute one, without `.`, `..` and doubled slashes.
pub(crate) fn clean_path(path: &str) -> PathBuf {
    let mut clean = PathBuf::from("/");
    for part in Path::new(path).components() {
        match part {
            Component::Normal(name) => clean.push(name),
            Component::ParentDir => drop(clean.pop()),
            Component::RootDir | Component::CurDir | Component::Prefix(_) => {}
        }
    }
    clean
}

/// Creates a container identifier of 64 hexadecimal digits.
fn new_id(config: &EmbeddedConfig, plan: &ContainerPlan) -> String {
    let seed = format!(
        "{} {} {} {}",
        config.cluster,
        config.node,
        plan.task,
        wall_now().0
    );
    hex::encode(Sha256::digest(seed))
}

/// Returns the ports that the image declares. A malformed value is ignored, because the ports are only shown.
fn exposed(ports: Option<&serde_json::Value>) -> Vec<String> {
    ports
        .and_then(|ports| ports.as_object())
        .map(|ports| ports.keys().cloned().collect())
        .unwrap_or_default()
}

/// Returns the program and its arguments. A command replaces the image's entrypoint and with it the image's arguments.
/// Source: Docker.
fn arguments(
    plan: &ContainerPlan,
    entrypoint: Option<Vec<String>>,
    cmd: Option<Vec<String>>,
) -> Vec<String> {
    let (program, default_args) = match &plan.spec.command[..] {
        [] => (entrypoint.unwrap_or_default(), cmd.unwrap_or_default()),
        [word] if word.is_empty() => (Vec::new(), cmd.unwrap_or_default()),
        command => (command.to_vec(), Vec::new()),
    };
    let args = if plan.spec.args.is_empty() {
        default_args
    } else {
        plan.spec.args.clone()
    };

    // An image clears the entrypoint of its base in the same way.
    let program = if program == [""] { Vec::new() } else { program };
    program.into_iter().chain(args).collect()
}

/// Returns the default host name. In the host's network that is the host's own name.
fn default_hostname(plan: &ContainerPlan, config: &EmbeddedConfig) -> String {
    if plan.network == NodeNetwork::Host {
        config.hostname.clone()
    } else {
        plan.task.short()
    }
}

/// Returns the environment. The service's variables override the image's, and both override the default `PATH` and
/// `HOSTNAME`. If a name is repeated, the last value wins. A name without a value unsets what it would override.
/// Source: moby, `ReplaceOrAppendEnvValues`.
fn environment(hostname: &str, image: &[String], requested: &[String]) -> Vec<String> {
    let mut env = vec![
        Some(format!("PATH={PATH_DEFAULT}")),
        Some(format!("HOSTNAME={hostname}")),
    ];
    let mut indexes = BTreeMap::from([("PATH", 0), ("HOSTNAME", 1)]);

    let overridden: BTreeSet<&str> = requested
        .iter()
        .map(|variable| variable_name(variable))
        .collect();
    let from_image = image
        .iter()
        .filter(|variable| !overridden.contains(variable_name(variable)));
    for variable in from_image.chain(requested) {
        let name = variable_name(variable);
        if name.is_empty() {
            continue;
        }

        if variable.contains('=') {
            match indexes.get(name) {
                Some(&index) => env[index] = Some(variable.clone()),
                None => {
                    indexes.insert(name, env.len());
                    env.push(Some(variable.clone()));
                }
            }
        } else if ["PATH", "HOSTNAME"].contains(&name)
            && let Some(index) = indexes.remove(name)
        {
            env[index] = None;
        }
    }

    let mut env: Vec<String> = env.into_iter().flatten().collect();
    // The supervisor takes a missing `HOME` from the container's `/etc/passwd`.
    env.retain(|variable| variable != "HOME=");
    env
}

fn variable_name(variable: &str) -> &str {
    variable.split('=').next().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn texts(texts: &[&str]) -> Vec<String> {
        texts.iter().map(|text| (*text).to_owned()).collect()
    }

    /// An image may have as many variables as fit into its configuration, and they are merged under a node-wide lock.
    ///
    /// Guards against CVE-2026-47262: an image's text costs the daemon its time.
    #[test]
    fn merging_many_variables_is_not_quadratic() {
        let image: Vec<String> = (0..200_000).map(|number| format!("V{number}=")).collect();
        assert_eq!(environment("web", &image, &image).len(), image.len() + 2);
    }

    #[test]
    fn variables_replace_each_other_by_name() {
        let env = environment(
            "web",
            &texts(&["PATH=/bin", "A=1", "B=2"]),
            &texts(&["B=3=4", "A", "C", "D="]),
        );
        assert_eq!(env, texts(&["PATH=/bin", "HOSTNAME=web", "B=3=4", "D="]));
        assert_eq!(
            environment("web", &[], &[])[0],
            format!("PATH={PATH_DEFAULT}")
        );
        let env = environment("web", &texts(&["HOSTNAME", "A=1", "A=2", "A", "=x"]), &[]);
        assert_eq!(env, texts(&[&format!("PATH={PATH_DEFAULT}"), "A=2"]));
    }

    #[test]
    fn an_invalid_stop_signal_fails_a_service_but_not_an_image() {
        for (requested, from_image, want) in [
            ("", None, Some(15)),
            ("", Some("SIGQUIT"), Some(3)),
            ("", Some("SIGBYE"), Some(15)),
            ("INT", Some("SIGQUIT"), Some(2)),
            ("SIGBYE", Some("SIGQUIT"), None),
        ] {
            assert_eq!(
                stop_signal(requested, from_image).ok(),
                want,
                "{requested:?} {from_image:?}"
            );
        }
    }
}
