//! The clusters that are compared: two hosts of a real Docker Swarm, and two nodes of shoal with either driver.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result};
use shoal_tests::lab::hosts::Hosts;
use shoal_tests::lab::network::SWARM;
use shoal_tests::lab::{Driver, Guard, Lab, LabConfig};
use shoal_tests::shoal;

use crate::machine::Machine;
use crate::normalize::Normaliser;

/// Number of nodes in each cluster.
const NODES: usize = 2;

/// Timeout for a daemon to start and answer.
const START_WAIT: Duration = Duration::from_secs(30);

/// Timeout of `docker version`.
const VERSION_WAIT: Duration = Duration::from_secs(20);

/// The kind of a cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Peer {
    /// Docker Engines in Swarm mode.
    Swarm,
    /// Nodes of shoal.
    Shoal(Driver),
}

impl Peer {
    /// Returns `swarm`, or the name of shoal's driver.
    pub fn name(self) -> &'static str {
        match self {
            Self::Swarm => "swarm",
            Self::Shoal(driver) => driver.name(),
        }
    }

    /// Returns the cluster's directory, below that of all clusters.
    pub fn dir(self, below: &Path) -> PathBuf {
        below.join(self.name())
    }
}

#[derive(Debug)]
enum Nodes {
    Swarm(Hosts),
    Shoal(Guard),
}

/// Paths of Docker's clients.
#[derive(Debug, Clone)]
pub struct Clients {
    /// This machine's client.
    pub docker: PathBuf,
    /// The newest one that can be had.
    pub newest: PathBuf,
}

/// Two nodes, which at first are in no cluster. They are removed on drop.
#[derive(Debug)]
pub struct Cluster {
    nodes: Nodes,
    dir: PathBuf,
    clients: Clients,
    normaliser: Normaliser,
    started: SystemTime,
}

impl Cluster {
    /// Starts the daemons.
    pub fn create(peer: Peer, below: &Path, clients: Clients) -> Result<Self> {
        let dir = peer.dir(below);
        let nodes = match peer {
            Peer::Swarm => Nodes::Swarm(Hosts::create(&dir, NODES)?),
            Peer::Shoal(driver) => {
                let mut config = LabConfig::new(&dir, NODES, driver)?;
                config.bare = true;
                let lab = Guard(Lab::create(config)?);
                for node in lab.nodes() {
                    node.start_and_wait(START_WAIT)?;
                }
                Nodes::Shoal(lab)
            }
        };
        let started = SystemTime::now();
        let mut cluster = Self {
            nodes,
            dir,
            clients,
            normaliser: Normaliser::default(),
            started,
        };
        fs::create_dir_all(cluster.dir().join("client"))?;
        cluster.normaliser = Normaliser::new(cluster.versions()?, Machine::this(&cluster.dir)?);
        Ok(cluster)
    }

    /// Returns the versions of the daemon and its components.
    fn versions(&self) -> Result<Vec<String>> {
        let mut command = self.docker(1);
        command.args([
            "version",
            "--format",
            "{{.Server.Version}}{{range .Server.Components}} {{.Version}}{{end}}",
        ]);
        let printed = shoal::run(command, VERSION_WAIT)?
            .success()
            .context("docker version")?;
        Ok(printed.split_whitespace().map(str::to_owned).collect())
    }

    /// Returns the API socket of a node. Nodes are numbered from 1.
    pub fn socket(&self, index: usize) -> PathBuf {
        match &self.nodes {
            Nodes::Swarm(hosts) => hosts.socket(index),
            Nodes::Shoal(lab) => lab.node(index).socket(),
        }
    }

    /// Returns the API sockets of all nodes.
    pub fn sockets(&self) -> Vec<String> {
        (1..=NODES)
            .map(|index| self.socket(index).display().to_string())
            .collect()
    }

    /// Returns shoal's test cluster; `None` for Swarm.
    pub fn lab(&self) -> Option<&Lab> {
        match &self.nodes {
            Nodes::Swarm(_) => None,
            Nodes::Shoal(lab) => Some(lab),
        }
    }

    /// Returns the cluster's directory, in which scripts may create files.
    pub fn dir(&self) -> PathBuf {
        self.dir.clone()
    }

    /// Returns the normaliser that makes the output of this cluster comparable.
    pub fn normaliser(&self) -> &Normaliser {
        &self.normaliser
    }

    /// Returns a command that runs this machine's client with a node. The caller adds the arguments.
    pub fn docker(&self, index: usize) -> Command {
        self.client(&self.clients.docker, index)
    }

    /// Returns the same command for the newest client.
    pub fn newest_docker(&self, index: usize) -> Command {
        self.client(&self.clients.newest, index)
    }

    fn client(&self, docker: &Path, index: usize) -> Command {
        let mut command = Command::new(docker);
        command
            .arg("-H")
            .arg(format!("unix://{}", self.socket(index).display()));
        command
            .env("DOCKER_CONFIG", self.dir.join("client"))
            .env("DOCKER_CLI_HINTS", "false")
            .env("NO_COLOR", "1");
        for name in ["DOCKER_HOST", "DOCKER_CONTEXT", "DOCKER_API_VERSION"] {
            command.env_remove(name);
        }
        command
    }

    /// Returns the variables that scripts have from the start: the nodes' addresses, and the time of the cluster's
    /// start in seconds.
    pub fn variables(&self) -> BTreeMap<String, String> {
        let address = |index: usize| match &self.nodes {
            Nodes::Swarm(_) => SWARM.address(index).to_string(),
            Nodes::Shoal(lab) => lab.node(index).address().to_string(),
        };
        let mut known: BTreeMap<_, _> = (1..=NODES)
            .map(|index| (format!("n{index}"), address(index)))
            .collect();
        let start = self
            .started
            .duration_since(SystemTime::UNIX_EPOCH)
            .unwrap_or_default()
            .as_secs();
        known.insert("start".to_owned(), start.to_string());
        known
    }
}
