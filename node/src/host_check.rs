//! `shoald check-host`: tests that this machine has what tasks need, before it joins a cluster.

use std::io;

use shoal_api::docker_proxy::DockerProxy;
use shoal_containers::embedded::cgroup;
use shoal_containers::embedded::supervisor::host_check;

use crate::config::{Config, DriverChoice};
use crate::runtime::machine;

/// The name of the subcommand.
pub const SUBCOMMAND: &str = "check-host";

/// What this machine lacks. Each message includes the fix.
#[derive(Debug, Default)]
pub struct HostReport {
    /// Problems that would make tasks fail.
    pub errors: Vec<String>,
    /// Missing features that tasks can run without.
    pub warnings: Vec<String>,
}

/// Checks the machine for the container driver that the daemon would choose. It can run alongside the daemon.
pub fn run(config: &Config) -> io::Result<HostReport> {
    let mut report = HostReport {
        errors: shoal_network::host_check::find_problems(),
        warnings: cgroup::missing_controller_warnings(),
    };

    report.warnings.extend(machine::ipv6_only_note());

    let engine = engine_options(config)?;
    report
        .warnings
        .extend(engine.as_deref().and_then(selinux_warning));

    if engine.is_none() && matches!(config.driver, DriverChoice::Auto | DriverChoice::Embedded) {
        // The daemon creates the data directory, with its own permissions.
        let existing = config.data_dir.ancestors().find(|path| path.is_dir());
        let scratch = format!("shoal-check-{}", std::process::id());
        let problem = host_check::find_problem(existing.unwrap_or(".".as_ref()), &scratch);
        report.errors.extend(problem);
    }
    Ok(report)
}

/// Returns the security options of the Docker Engine that the daemon would use; `None` if there is none.
fn engine_options(config: &Config) -> io::Result<Option<Vec<String>>> {
    let address = match (config.driver, config.docker_host.parse()) {
        (DriverChoice::Auto | DriverChoice::Docker, Ok(address))
            if !config.serves_docker_socket() =>
        {
            address
        }
        _ => return Ok(None),
    };

    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    Ok(runtime.block_on(DockerProxy::new(address).security_options()))
}

/// Returns a warning if an engine labels its containers. Source: Docker Engine API v1.50, `SecurityOptions`.
fn selinux_warning(options: &[String]) -> Option<String> {
    let warning = "Docker Engine runs with SELinux, which denies containers their secrets, configs and sent files while it is \
                   enforcing; start dockerd without --selinux-enabled, or give such services 'security_opt: [label:disable]'";
    let mut fields = options.iter().flat_map(|option| option.split(','));
    fields
        .any(|field| field == "name=selinux")
        .then(|| warning.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_engine_with_selinux_gets_the_warning() {
        let options = ["name=seccomp,profile=builtin", "name=selinux"].map(str::to_owned);
        assert!(selinux_warning(&options).is_some());
        assert_eq!(selinux_warning(&options[..1]), None);
    }
}
