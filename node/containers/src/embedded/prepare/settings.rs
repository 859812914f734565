//! The settings of a container that the embedded driver supports, and their values on this node.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use shoal_control::task::ContainerPlan;
use shoal_protocol::spec::container::is_ipc_sysctl;
use shoal_protocol::spec::{ContainerSpec, LogDriver, NodeNetwork};

use crate::driver::{DriverError, interpreter};
use crate::embedded::supervisor::security::devices::Devices;

/// Paths of Docker's init binary, and of an equivalent one. Source: Debian, `docker.io` and `tini`; Docker's packages.
const INIT_PATHS: [&str; 4] = [
    "/usr/bin/docker-init",
    "/usr/libexec/docker/docker-init",
    "/usr/local/bin/docker-init",
    "/usr/bin/tini-static",
];

/// Upper bound on the files for one stream of a container's output.
pub const LOG_FILES_MAX: usize = 100;

/// The limits for a container's stored output. They apply to each of its streams.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogLimits {
    /// Size in bytes at which the file is rotated.
    pub file_bytes: u64,
    /// Number of files, including the current one; the oldest is removed. With 0, no output is stored.
    pub files: usize,
}

impl Default for LogLimits {
    fn default() -> Self {
        Self {
            file_bytes: 10 * 1024 * 1024,
            files: 3,
        }
    }
}

/// Refuses settings that this driver or this node does not support.
pub fn check(plan: &ContainerPlan) -> Result<(), DriverError> {
    let settings = &plan.spec;
    if plan.network == NodeNetwork::Host
        && let Some(name) = settings
            .sysctls
            .keys()
            .find(|name| name.starts_with("net."))
    {
        return Err(DriverError::Invalid(format!(
            "sysctl \"{name}\" is not allowed in the host's network"
        )));
    }
    if let Some(setting) = settings.engine_only_setting() {
        return Err(DriverError::Refused(format!(
            "{setting} is not supported by the embedded driver: use a node with Docker Engine"
        )));
    }
    if let Some(name) = settings
        .sysctls
        .keys()
        .find(|name| !is_namespaced(name, settings))
    {
        return Err(DriverError::Invalid(format!(
            "sysctl \"{name}\" is not in a separate kernel namespace"
        )));
    }

    Devices::find(settings).map_err(|error| DriverError::Refused(error.to_string()))?;
    Ok(())
}

fn is_namespaced(name: &str, settings: &ContainerSpec) -> bool {
    name.starts_with("net.")
        || (is_ipc_sysctl(name) && !settings.ipc_mode.is_host())
        || name == "kernel.domainname"
}

/// Returns the path of the init binary, if the container asks for one and the node has one. Without it, the supervisor
/// provides its own.
pub fn init(plan: &ContainerPlan) -> Option<PathBuf> {
    if plan.spec.init != Some(true) {
        return None;
    }
    // A container may have no dynamic loader.
    let is_static = |path: &Path| fs::read(path).is_ok_and(|elf| interpreter::is_static(&elf));
    let mut paths = INIT_PATHS.iter().map(Path::new);
    paths.find(|path| is_static(path))?.canonicalize().ok()
}

/// Returns the limits for a container's stored output. Source: Docker, logging drivers `json-file` and `none`.
pub fn log_limits(driver: Option<&LogDriver>) -> Result<LogLimits, DriverError> {
    let default = LogLimits::default();
    let Some(driver) = driver else {
        return Ok(default);
    };

    let limits = match driver.name.as_str() {
        "" => default,
        // The files are written too, and `logs` reads those.
        "journald" if !driver.needs_engine() => default,
        "journald" => {
            return Err(DriverError::Refused(
                "the embedded driver has no '-regex' options for journald: list the names in 'labels' or 'env'"
                    .to_owned(),
            ));
        }
        "json-file" if driver.options.is_empty() => default,
        "json-file" => LogLimits {
            files: 1,
            ..default
        },
        // Source: Docker Engine, whose driver of this name differs from json-file only in its format and its limits.
        "local" => LogLimits {
            file_bytes: 20_000_000,
            files: 5,
        },
        "none" if driver.options.is_empty() => {
            return Ok(LogLimits {
                files: 0,
                ..default
            });
        }
        "none" => {
            return Err(DriverError::Invalid(
                "the log driver 'none' has no options".to_owned(),
            ));
        }
        other => {
            return Err(DriverError::Refused(format!(
                "the log driver '{other}' is not supported by the embedded driver; use json-file, local, journald \
                 or none"
            )));
        }
    };
    with_options(limits, &driver.options)
}

fn with_options(
    mut limits: LogLimits,
    options: &BTreeMap<String, String>,
) -> Result<LogLimits, DriverError> {
    for (name, value) in options {
        match name.as_str() {
            "max-size" => match bytes(value) {
                Some(size) if size > 0 => limits.file_bytes = size,
                Some(_) | None => return Err(invalid_option(name, value)),
            },
            "max-file" => match value.parse() {
                Ok(files @ 1..=LOG_FILES_MAX) => limits.files = files,
                Ok(_) | Err(_) => return Err(invalid_option(name, value)),
            },
            // These add details to each line for clients that ask for them. Only the journal gets such details.
            "tag" | "labels" | "labels-regex" | "env" | "env-regex" => {}
            // These change how output is stored, not what is stored.
            "compress" | "mode" | "max-buffer-size" => {}
            other => {
                return Err(DriverError::Refused(format!(
                    "the log option '{other}' is not supported by the embedded driver; use max-size or max-file"
                )));
            }
        }
    }
    Ok(limits)
}

fn invalid_option(name: &str, value: &str) -> DriverError {
    DriverError::Invalid(format!("invalid log option {name}={value}"))
}

/// Parses a size. Units are powers of 1000. `-1`, which means no limit, is refused. Source: docker/go-units,
/// `FromHumanSize`.
fn bytes(text: &str) -> Option<u64> {
    let lower = text.to_ascii_lowercase();
    let digits = lower
        .find(|letter: char| !letter.is_ascii_digit() && letter != '.')
        .unwrap_or(lower.len());
    let (number, unit) = lower.split_at(digits);

    let power = match unit.trim().trim_end_matches('b') {
        "" => 0,
        "k" => 1,
        "m" => 2,
        "g" => 3,
        _ => return None,
    };
    let bytes = number.parse::<f64>().ok()? * 1000f64.powi(power);
    (bytes < u64::MAX as f64).then_some(bytes as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_options_are_read_or_refused_by_name() {
        let of = |name: &str, options: &[(&str, &str)]| {
            let options = options
                .iter()
                .map(|(name, value)| ((*name).to_owned(), (*value).to_owned()))
                .collect();
            let limits = log_limits(Some(&LogDriver {
                name: name.to_owned(),
                options,
            }));
            limits
                .map(|limits| (limits.file_bytes, limits.files))
                .map_err(|error| error.to_string())
        };
        let size = LogLimits::default().file_bytes;
        assert_eq!(log_limits(None).unwrap(), LogLimits::default());
        assert_eq!(of("json-file", &[]), Ok((size, 3)));
        assert_eq!(of("json-file", &[("max-size", "1m")]), Ok((1_000_000, 1)));
        assert_eq!(
            of("", &[("max-size", "20kb"), ("max-file", "5")]),
            Ok((20_000, 5))
        );
        assert_eq!(of("json-file", &[("tag", "{{.Name}}")]), Ok((size, 1)));
        assert_eq!(of("local", &[("max-size", "0.5g")]), Ok((500_000_000, 5)));
        assert_eq!(of("none", &[]), Ok((size, 0)));
        for (name, options, want) in [
            ("syslog", &[][..], "the log driver 'syslog'"),
            ("json-file", &[("path", "a")], "the log option 'path'"),
            (
                "json-file",
                &[("max-size", "big")],
                "invalid log option max-size=big",
            ),
            (
                "json-file",
                &[("max-file", "0")],
                "invalid log option max-file=0",
            ),
            ("none", &[("max-file", "1")], "has no options"),
        ] {
            assert!(
                of(name, options).unwrap_err().contains(want),
                "{name} {options:?}"
            );
        }
    }

    #[test]
    fn only_namespaced_sysctls_are_allowed() {
        for (name, want) in [
            ("net.ipv4.ip_forward", true),
            ("fs.mqueue.msg_max", true),
            ("kernel.shmmax", true),
            ("kernel.domainname", true),
            ("kernel.hostname", false),
            ("kernel.panic", false),
            ("vm.swappiness", false),
        ] {
            assert_eq!(
                is_namespaced(name, &ContainerSpec::default()),
                want,
                "{name}"
            );
        }
    }
}
