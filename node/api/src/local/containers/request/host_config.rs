//! The settings of a standalone container that depend on its machine. Source: Docker Engine API v1.50, `HostConfig`.

use std::collections::BTreeMap;

use serde::Deserialize;
use serde_json::{Map, Value};
use shoal_containers::driver::container_manager::Restart;
use shoal_protocol::json::{self, Unsupported};
use shoal_protocol::spec::container::{AppArmorMode, Privileges, SeccompMode, Ulimit};
use shoal_protocol::spec::security::SecurityOption;
use shoal_protocol::spec::{DeviceMapping, Limits, LogDriver, Mount};

use super::needs_engine;
use crate::ApiError;

/// Settings that are ignored with a warning, as a container works without them: weights, hints and fine-grained limits.
const IGNORED: [&str; 22] = [
    "Annotations",
    "BlkioDeviceReadBps",
    "BlkioDeviceReadIOps",
    "BlkioDeviceWriteBps",
    "BlkioDeviceWriteIOps",
    "BlkioWeight",
    "BlkioWeightDevice",
    "CgroupParent",
    "CgroupnsMode",
    "CpuRealtimePeriod",
    "CpuRealtimeRuntime",
    "CpuShares",
    "CpusetCpus",
    "CpusetMems",
    "KernelMemory",
    "MaskedPaths",
    "MemoryReservation",
    "MemorySwap",
    "MemorySwappiness",
    "OomKillDisable",
    "ReadonlyPaths",
    "StorageOpt",
];

/// The period of `CpuQuota` in microseconds if the request names none.
const CPU_PERIOD_DEFAULT: u64 = 100_000;

/// The reason why a restart policy is invalid.
#[derive(Debug, thiserror::Error)]
pub(super) enum RestartPolicyError {
    #[error("invalid restart policy: maximum retry count can only be used with 'on-failure'")]
    RetryCount,
    #[error(
        "invalid restart policy: unknown policy '{0}'; use one of 'no', 'always', 'on-failure', or 'unless-stopped'"
    )]
    Unknown(String),
    #[error("can't create 'AutoRemove' container with restart policy")]
    AutoRemove,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct HostConfig {
    pub(super) binds: Vec<String>,
    pub(super) mounts: Vec<Mount>,
    pub(super) tmpfs: BTreeMap<String, String>,
    pub(super) shm_size: u64,
    pub(super) volumes_from: Vec<String>,
    pub(super) network_mode: String,
    pub(super) links: Vec<String>,
    pub(super) port_bindings: BTreeMap<String, Option<Vec<PortBinding>>>,
    pub(super) publish_all_ports: bool,
    pub(super) auto_remove: bool,
    pub(super) privileged: bool,
    pub(super) devices: Vec<DeviceMapping>,
    pub(super) readonly_rootfs: bool,
    pub(super) init: Option<bool>,
    pub(super) cap_add: Vec<String>,
    pub(super) cap_drop: Vec<String>,
    pub(super) group_add: Vec<String>,
    pub(super) dns: Vec<String>,
    pub(super) dns_search: Vec<String>,
    pub(super) dns_options: Vec<String>,
    pub(super) sysctls: BTreeMap<String, String>,
    pub(super) ulimits: Vec<Ulimit>,
    pub(super) oom_score_adj: i32,
    extra_hosts: Vec<String>,
    security_opt: Vec<String>,
    restart_policy: RestartPolicy,
    log_config: LogConfig,
    memory: u64,
    nano_cpus: u64,
    cpu_quota: i64,
    cpu_period: u64,
    pids_limit: i64,
    ipc_mode: String,
    runtime: String,
    volume_driver: String,
    pid_mode: Unsupported,
    #[serde(rename = "UTSMode")]
    uts_mode: Unsupported,
    device_requests: Unsupported,
    device_cgroup_rules: Unsupported,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct PortBinding {
    pub(super) host_ip: String,
    pub(super) host_port: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct RestartPolicy {
    name: String,
    maximum_retry_count: u64,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct LogConfig {
    r#type: String,
    config: BTreeMap<String, String>,
}

impl HostConfig {
    /// Rejects unsupported settings that cannot safely be ignored.
    pub(super) fn refuse_unsupported(&self) -> Result<(), ApiError> {
        let refused = [
            (self.device_cgroup_rules.is_set, "--device-cgroup-rule"),
            (self.device_requests.is_set, "--gpus"),
            (self.pid_mode.is_set, "--pid"),
            (self.uts_mode.is_set, "--uts"),
            (
                !matches!(&*self.ipc_mode, "" | "private" | "shareable"),
                "--ipc",
            ),
            (!matches!(&*self.runtime, "" | "runc"), "--runtime"),
            (
                !matches!(&*self.volume_driver, "" | "local"),
                "--volume-driver",
            ),
        ];

        match refused.into_iter().find(|(is_set, _)| *is_set) {
            Some((_, flag)) => Err(needs_engine(flag)),
            None => Ok(()),
        }
    }

    /// Returns the names of the settings in a request that have no effect.
    pub(super) fn ignored(&self, sent: &Map<String, Value>) -> Vec<&'static str> {
        IGNORED
            .into_iter()
            .filter(|name| is_set(sent, name))
            .collect()
    }

    pub(super) fn limits(&self) -> Limits {
        let period = if self.cpu_period == 0 {
            CPU_PERIOD_DEFAULT
        } else {
            self.cpu_period
        };
        let from_quota = u64::try_from(self.cpu_quota)
            .unwrap_or(0)
            .saturating_mul(1_000_000_000)
            / period;
        let nano_cpus = if self.nano_cpus == 0 {
            from_quota
        } else {
            self.nano_cpus
        };

        Limits {
            nano_cpus,
            memory_bytes: self.memory,
            pids: self.pids_limit.try_into().unwrap_or(0),
        }
    }

    pub(super) fn log_driver(&self) -> Option<LogDriver> {
        let driver = LogDriver {
            name: self.log_config.r#type.clone(),
            options: self.log_config.config.clone(),
        };
        (driver != LogDriver::default()).then_some(driver)
    }

    pub(super) fn restart(&self) -> Result<Restart, RestartPolicyError> {
        let policy = &self.restart_policy;
        let restart = match (policy.name.as_str(), policy.maximum_retry_count) {
            ("on-failure", retries_max) => Restart::OnFailure(retries_max),
            ("" | "no", 0) => return Ok(Restart::Never),
            ("always", 0) => Restart::Always,
            ("unless-stopped", 0) => Restart::UnlessStopped,
            (_, 1..) => return Err(RestartPolicyError::RetryCount),
            (other, 0) => return Err(RestartPolicyError::Unknown(other.to_owned())),
        };

        if self.auto_remove {
            return Err(RestartPolicyError::AutoRemove);
        }
        Ok(restart)
    }

    /// Returns the extra lines of `/etc/hosts`.
    pub(super) fn hosts(&self) -> Vec<String> {
        self.extra_hosts
            .iter()
            .map(|entry| hosts_line(entry))
            .collect()
    }

    pub(super) fn privileges(&self) -> Result<Privileges, ApiError> {
        let mut privileges = Privileges::default();
        for option in &self.security_opt {
            match option.parse::<SecurityOption>() {
                // The embedded driver sets no SELinux labels.
                Ok(SecurityOption::NoLabel) => {}
                Ok(parsed) if parsed.is_default_profile() => {}
                Ok(parsed) => parsed.apply(&mut privileges),
                Err(error) => {
                    return Err(needs_engine(&format!("this --security-opt {}", error.name)));
                }
            }
        }

        if self.privileged {
            SecurityOption::Seccomp(SeccompMode::Unconfined).apply(&mut privileges);
            SecurityOption::AppArmor(AppArmorMode::Disabled).apply(&mut privileges);
        }
        Ok(privileges)
    }
}

/// Returns true if the request has a value other than the default for a setting.
fn is_set(sent: &Map<String, Value>, name: &str) -> bool {
    sent.iter().any(|(key, value)| {
        // Docker's client sends -1 for a swappiness that the user has not set.
        key.eq_ignore_ascii_case(name) && !json::is_zero(value) && *value != -1
    })
}

/// Converts `NAME:ADDRESS` or `NAME=ADDRESS` to a line of `/etc/hosts`.
fn hosts_line(entry: &str) -> String {
    let (name, address) = entry
        .split_once('=')
        .or_else(|| entry.split_once(':'))
        .unwrap_or((entry, ""));
    let address = address.trim_start_matches('[').trim_end_matches(']');
    format!("{address} {name}")
}

/// Returns the warning for a setting that has no effect.
pub(super) fn ignored_warning(name: &str) -> String {
    format!("{name} has no effect on a node without Docker Engine")
}
