//! The steps on one machine that the commands share.

use std::time::{Duration, Instant};

use shoal_protocol::level::Level;
use shoal_protocol::text::units::human_size;

use super::facts::Facts;
use super::firewall::{Opening, Sources};
use super::package::{Package, PackageArgs};
use super::shell::Shell;
use crate::client::{Client, Remote, SOCKET_DEFAULT, Target};
use crate::error::CliError;

/// Timeout for a node to become ready in the cluster, and the polling interval.
const READY_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The last line of the response to `check_host` if the check found an error.
const UNFIT: &str = "unfit";

/// A machine that can be a node, with a root shell.
pub(super) struct Host {
    pub(super) shell: Shell,
    pub(super) facts: Facts,
    /// A client of the machine's daemon. Its first request must wait until the user is in the socket's group.
    pub(super) daemon: Client,
    socket: String,
}

impl Host {
    /// Logs in to a machine and checks it, without changing it; `None` is the local machine.
    pub(super) async fn open(remote: Option<&Remote>) -> Result<Self, CliError> {
        let mut shell = Shell::open(remote).await?;
        shell.become_root().await?;

        let socket = remote.map_or(SOCKET_DEFAULT, Remote::socket).to_owned();
        let facts = read_facts(&mut shell, &socket).await?;
        facts.check().map_err(|reason| shell.error(reason))?;

        let installed = if facts.version.is_empty() {
            "is not installed"
        } else {
            &facts.version
        };
        shell.report(format!(
            "{} on {}, shoal {installed}",
            facts.system, facts.architecture
        ));

        let target = match remote {
            Some(remote) => Target::Ssh(remote.clone()),
            None => Target::Unix(SOCKET_DEFAULT.into()),
        };
        Ok(Self {
            shell,
            facts,
            daemon: Client::new(target),
            socket,
        })
    }

    /// Ensures that the machine runs a daemon. A member keeps its version, which only `upgrade` changes.
    pub(super) async fn provision(
        &mut self,
        packages: &PackageArgs,
        level: Option<Level>,
    ) -> Result<(), CliError> {
        let keeps_version = self.facts.is_member() && !self.facts.version.is_empty();
        if !keeps_version
            && !packages.is_preinstalled(&self.facts)
            && let Some(package) = self.stage(packages, level).await?
        {
            self.install(&package).await?;
        }

        self.check().await?;
        self.start().await?;
        self.shell
            .request("write /usr/local/bin/docker", "serve_docker")
            .await
            .map(drop)
    }

    /// Reports what the machine lacks for running tasks. Fails on an error, unless the machine is already a member.
    async fn check(&mut self) -> Result<(), CliError> {
        let output = self
            .shell
            .request("check the machine", &format!("check_host {}", self.socket))
            .await?;
        let is_unfit = output.lines().last() == Some(UNFIT);
        for line in output.lines().filter(|line| *line != UNFIT) {
            self.shell.report(line);
        }

        if is_unfit && !self.facts.is_member() {
            return Err(self.shell.error(
                "it cannot run tasks, and was not made a member; fix the errors above, then run the same command again",
            ));
        }
        Ok(())
    }

    /// Uploads a package, and checks that it runs on the machine and in a cluster of `level`. Returns `None` if the
    /// package is already installed.
    pub(super) async fn stage(
        &mut self,
        packages: &PackageArgs,
        level: Option<Level>,
    ) -> Result<Option<Package>, CliError> {
        let shell = &mut self.shell;
        let package = packages
            .load(&self.facts)
            .await
            .map_err(|reason| shell.error(reason))?;
        if package.digest == self.facts.digest {
            self.check_level(&self.facts.version, level)?;
            return Ok(None);
        }

        shell.report(format!(
            "sending {} from {}",
            human_size(package.bytes.len() as u64),
            package.origin
        ));
        shell.upload(&package.bytes, &package.digest).await?;

        let request = format!("inspect {}", package.format.name());
        let output = shell.request("use the package", &request).await?;
        let Some(version) = output.lines().find_map(|line| line.strip_prefix("shoald ")) else {
            return Err(shell.error("the file is not a package of shoal"));
        };
        self.check_level(version, level)?;
        Ok(Some(package))
    }

    fn check_level(&self, version: &str, level: Option<Level>) -> Result<(), CliError> {
        match (Level::from_version(version), level) {
            (Some(offered), Some(level)) => {
                check_package(offered, level).map_err(|reason| self.shell.error(reason))
            }
            (None, _) | (_, None) => Ok(()),
        }
    }

    /// Installs a staged package, which restarts the daemon.
    pub(super) async fn install(&mut self, package: &Package) -> Result<(), CliError> {
        let request = format!("install {} {}", package.format.name(), package.digest);
        self.shell.request("install shoal", &request).await?;

        self.facts = read_facts(&mut self.shell, &self.socket).await?;
        self.shell
            .report(format!("installed shoal {}", self.facts.version));
        Ok(())
    }

    /// Starts the daemon unless it is running, and gives the user access to its socket.
    pub(super) async fn start(&mut self) -> Result<(), CliError> {
        let output = self.shell.request("start shoald", "start").await?;
        for line in output.lines() {
            self.shell.report(line);
        }

        // Connect now, so that later polling does not repeat a failed attempt.
        self.daemon.get_text("/_ping").await.map(drop)
    }

    /// Polls until `obstacle` returns `None`. After a timeout, fails with the last obstacle or error.
    pub(super) async fn wait(
        &self,
        obstacle: impl AsyncFn() -> Result<Option<String>, CliError>,
    ) -> Result<(), CliError> {
        let started = Instant::now();
        while let Some(reason) = obstacle()
            .await
            .unwrap_or_else(|error| Some(error.to_string()))
        {
            if started.elapsed() >= READY_TIMEOUT {
                return Err(self.shell.error(format!(
                    "not ready after {} s: {reason}; see 'shoal status', and 'journalctl -u shoald' on the machine",
                    READY_TIMEOUT.as_secs()
                )));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Reports that `--advertise-addr` has no effect on a member. This is not an error, as a command may be run again.
    pub(super) fn mention_kept_address(&self, advertise_addr: Option<&str>) {
        if advertise_addr.is_some() && self.facts.is_member() {
            self.shell.report("a member keeps its address; to change it, set advertise-addr in /etc/shoal/shoald.toml");
        }
    }

    /// Returns the traffic that the machine must allow: `sources` to the cluster's ports, and anyone to the web ports.
    pub(super) fn opening(&self, sources: Sources) -> Opening {
        Opening {
            name: self.shell.name.clone(),
            firewall: self.facts.firewall.clone(),
            tcp_port: self.facts.port,
            udp_port: self.facts.wireguard_port,
            sources,
            has_web_ports: true,
        }
    }
}

/// Collects the facts of a machine through a root shell. Its daemon listens at `socket`.
pub(super) async fn read_facts(shell: &mut Shell, socket: &str) -> Result<Facts, CliError> {
    let request = format!("facts {socket}");
    let output = shell.request("examine the machine", &request).await?;
    Ok(Facts::parse(&output))
}

/// Fails unless a daemon of the `offered` level can share a cluster of this `level`.
fn check_package(offered: Level, level: Level) -> Result<(), String> {
    let next = Level(level.0.saturating_add(1));
    if offered < level {
        Err(format!(
            "the package has shoal {offered}, and the cluster needs {level} or newer; name a newer --package"
        ))
    } else if offered > next {
        Err(format!(
            "the package has shoal {offered}, and the cluster is at {level}; first upgrade all nodes to {next}, and run \
             'shoal upgrade finish'"
        ))
    } else {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_package_has_the_version_of_the_cluster_or_the_next() {
        let allowed = [7, 8, 9, 10].map(|offered| check_package(Level(offered), Level(8)).is_ok());
        assert_eq!(allowed, [false, true, true, false]);
    }
}
