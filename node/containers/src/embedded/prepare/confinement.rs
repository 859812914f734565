//! The restrictions that the host adds to every container: an AppArmor profile, if the kernel supports it, and a
//! default pids limit.
//!
//! A container with `CAP_SYS_ADMIN` gets no profile, because the profile would deny its mounts.

use std::fs;
use std::io;
use std::path::Path;
use std::time::Duration;

use libcontainer::apparmor;
use tokio::process::Command;
use tokio::time::timeout;

use crate::embedded::bundle::Bundle;
use crate::embedded::supervisor::security::capabilities;

/// Name of the profile, as `/proc/PID/attr/current` shows it.
const NAME: &str = "shoal-container";

/// The profile. Among the kernel's files, it allows writes only to per-process files and to cgroups, which some
/// containers mount.
const PROFILE: &str = include_str!("confinement/profile");

/// The features that the profile is written for, which parsers before 3.0 lack. Under later ones, `network` no longer
/// covers Unix sockets. Source: containerd/containerd#12726.
const ABI_FILE: &str = "/etc/apparmor.d/abi/3.0";

/// Timeout for compiling the profile.
const LOAD_TIMEOUT: Duration = Duration::from_secs(30);

/// Files with the machine's limits on processes.
const LIMITS: [&str; 2] = ["/proc/sys/kernel/pid_max", "/proc/sys/kernel/threads-max"];

/// The restrictions that a container has in addition to those of its service.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Confinement {
    /// Name of the profile; `None` if the machine has no AppArmor.
    profile: Option<String>,
    /// Limit on the processes of a container whose service sets none; 0 means no limit.
    processes: u64,
}

impl Confinement {
    /// Loads the profile into the kernel. `processes` is the limit that the operator chose; 0 means half of the
    /// machine's maximum.
    pub async fn load(data_dir: &Path, processes: u64) -> Self {
        let profile = match load_profile(data_dir).await {
            Ok(true) => Some(NAME.to_owned()),
            Ok(false) => {
                tracing::debug!("AppArmor is not enabled, so containers run without a profile");
                None
            }
            Err(error) => {
                tracing::warn!(
                    %error,
                    "failed to load the AppArmor profile, so containers run without it; install the package apparmor"
                );
                None
            }
        };

        let limits = LIMITS.map(|file| fs::read_to_string(file).ok()?.trim().parse().ok());
        let processes = if processes > 0 {
            processes
        } else {
            default_pids_limit(limits)
        };
        Self { profile, processes }
    }

    /// Returns the container with these restrictions.
    pub fn apply(&self, bundle: Bundle) -> Bundle {
        let spec = &bundle.plan.spec;
        let is_unconfined = capabilities::granted(spec, false).contains(&"CAP_SYS_ADMIN")
            || spec
                .privileges
                .is_some_and(|privileges| privileges.is_app_armor_disabled());
        let profile = if is_unconfined {
            None
        } else {
            self.profile.clone()
        };

        Bundle {
            profile,
            processes: self.processes,
            ..bundle
        }
    }
}

/// Returns half of the smallest limit, so that one container cannot prevent others from starting a process.
fn default_pids_limit(limits: [Option<u64>; 2]) -> u64 {
    limits
        .into_iter()
        .flatten()
        .min()
        .map_or(0, |limit| (limit / 2).max(1))
}

/// Replaces the profile in the kernel with this version's. Returns false if the kernel has no AppArmor.
async fn load_profile(data_dir: &Path) -> io::Result<bool> {
    if !apparmor::is_enabled().unwrap_or(false) {
        return Ok(false);
    }

    let file = data_dir.join(format!("{NAME}.apparmor"));
    let abi = if Path::new(ABI_FILE).exists() {
        "abi <abi/3.0>,\n"
    } else {
        ""
    };
    fs::write(&file, [abi, PROFILE].concat())?;

    let mut command = Command::new("apparmor_parser");
    command
        .args(["--replace", "--skip-cache"])
        .arg(&file)
        .kill_on_drop(true);
    let output = timeout(LOAD_TIMEOUT, command.output())
        .await
        .map_err(|_| io::ErrorKind::TimedOut)??;
    if !output.status.success() {
        return Err(io::Error::other(format!(
            "apparmor_parser: {}",
            String::from_utf8_lossy(&output.stderr).trim()
        )));
    }
    Ok(true)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_default_pids_limit_is_half_of_the_hosts() {
        for (limits, want) in [
            ([Some(4_194_304), Some(7_000)], 3_500),
            ([Some(32_768), None], 16_384),
            ([Some(1), Some(9)], 1),
            ([None, None], 0),
        ] {
            assert_eq!(default_pids_limit(limits), want, "{limits:?}");
        }
    }
}
