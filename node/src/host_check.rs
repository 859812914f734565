//! `shoald check-host`: tests that this machine has what tasks need, before it joins a cluster.

use std::io;

use shoal_api::docker_proxy::DockerProxy;
use shoal_containers::embedded::cgroup;
use shoal_containers::embedded::supervisor::host_check;

use crate::config::{Config, DriverChoice};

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

    if uses_embedded_driver(config)? {
        // The daemon creates the data directory, with its own permissions.
        let existing = config.data_dir.ancestors().find(|path| path.is_dir());
        let scratch = format!("shoal-check-{}", std::process::id());
        let problem = host_check::find_problem(existing.unwrap_or(".".as_ref()), &scratch);
        report.errors.extend(problem);
    }
    Ok(report)
}

fn uses_embedded_driver(config: &Config) -> io::Result<bool> {
    match (config.driver, config.docker_host.parse()) {
        (DriverChoice::Docker | DriverChoice::Fake, _) => Ok(false),
        (DriverChoice::Auto, Ok(address)) if !config.serves_docker_socket() => {
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()?;
            Ok(!runtime.block_on(DockerProxy::new(address).has_responded()))
        }
        (DriverChoice::Auto | DriverChoice::Embedded, _) => Ok(true),
    }
}
