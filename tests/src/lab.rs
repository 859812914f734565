//! A test cluster: real daemons on one machine, one per node, with ways to cause faults.
//!
//! There are two layouts. With `namespaces`, node *i* has the network namespace `shoal-i` and the address 10.78.0.*i*
//! behind a switch, so that its cable can be cut; a network can have one such test cluster at a time. With `loopback`,
//! node *i* has the address 127.0.0.*i* in the network namespace of the process that started it.
//!
//! By default the nodes start as users start them: as peers, from one `shoald.toml`, and without address flags.
//!
//! A test cluster's state is in its directory. So any process can open it, and [`Lab::down`] removes everything, even
//! if the process that created it has crashed.

use std::collections::BTreeMap;
use std::fs;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use clap::ValueEnum;
use serde::{Deserialize, Serialize};

use crate::http::{self, Answer};
use crate::isolation::in_host_network;
use crate::shoal::{self, text};
use crate::wait::wait_until;

pub mod engine;
pub mod hosts;
mod link;
mod nat;
pub mod network;
pub mod node;
pub mod process;
mod shaper;

pub use link::Link;
pub use nat::Nat;
pub use node::Node;
pub use shaper::Shaper;

/// Upper bound on the nodes of a test cluster: a node's number is the last byte of its address.
pub const NODES_MAX: usize = 200;

/// The port on which nodes talk to each other.
pub const PORT: u16 = 2377;

/// Upper bound on the seeds of peers.
const SEEDS_MAX: usize = 3;

/// Reference of the demo image.
pub const IMAGE: &str = "shoal/whoami:latest";

/// Timeout until a new daemon answers.
const START_WAIT: Duration = Duration::from_secs(30);

/// Timeout for downloading Debian's packages, and for loading their image on all nodes.
pub const PACKAGES_WAIT: Duration = Duration::from_secs(600);

/// Timeout for building the programs of a released version.
const PROGRAMS_WAIT: Duration = Duration::from_secs(1500);

/// Timeout until all nodes of a new cluster are ready.
const FORM_WAIT: Duration = Duration::from_secs(60);

/// The container driver of the daemons.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum Driver {
    /// libcontainer, inside the daemon.
    Embedded,
    /// A Docker Engine.
    Docker,
}

impl Driver {
    /// Returns the word that `shoald --driver` takes.
    pub fn name(self) -> &'static str {
        match self {
            Self::Embedded => "embedded",
            Self::Docker => "docker",
        }
    }
}

/// The place of the nodes in the machine's network.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Layout {
    /// A network namespace for each node, connected by a switch.
    Namespaces,
    /// As `Namespaces`, with IPv6 addresses.
    NamespacesV6,
    /// All nodes in the caller's network namespace.
    Loopback,
}

impl Layout {
    /// Returns true if each node has its own network namespace.
    pub fn has_namespaces(self) -> bool {
        match self {
            Self::Namespaces | Self::NamespacesV6 => true,
            Self::Loopback => false,
        }
    }
}

/// The description of a test cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LabConfig {
    /// Directory of all the test cluster's files.
    pub dir: PathBuf,
    /// Number of nodes, at least 1.
    pub nodes: usize,
    /// `None` for peers, which start from one `shoald.toml`. Otherwise the first nodes are this many managers and the
    /// others are workers, which join with tokens.
    pub managers: Option<usize>,
    /// Container driver of all nodes.
    pub driver: Driver,
    /// Place of the nodes in the machine's network.
    pub layout: Layout,
    /// The Docker Engine that all nodes of a loopback test cluster share, such as `unix:///run/docker.sock`.
    pub docker_host: Option<String>,
    /// Directory of the binaries `shoal` and `shoald`.
    pub bin_dir: PathBuf,
    /// True if the daemons start without a cluster, for a user to create one and join the nodes.
    pub bare: bool,
    /// Number of nodes up to which all are linked; `None` for the daemon's default.
    pub mesh_limit: Option<usize>,
    /// The nodes that are behind a router, each with the way in which that translates at first.
    #[serde(default)]
    pub nat: BTreeMap<usize, Nat>,
    /// True if the names of the network namespaces are private to the process that made them, and end with it. Those
    /// that another process sees belong to another test cluster.
    #[serde(default)]
    pub is_apart: bool,
    /// Further flags of every daemon.
    #[serde(default)]
    pub flags: Vec<String>,
    /// Further environment variables of every daemon.
    #[serde(default)]
    pub environment: BTreeMap<String, String>,
}

impl LabConfig {
    /// Describes a test cluster of peers in namespaces.
    pub fn new(dir: impl Into<PathBuf>, nodes: usize, driver: Driver) -> Result<Self> {
        Ok(Self {
            dir: dir.into(),
            nodes,
            managers: None,
            driver,
            layout: Layout::Namespaces,
            docker_host: None,
            bin_dir: bin_dir()?,
            bare: false,
            mesh_limit: None,
            nat: BTreeMap::new(),
            is_apart: false,
            flags: Vec::new(),
            environment: BTreeMap::new(),
        })
    }

    /// Asks for Swarm's roles instead of peers: up to three managers, and workers.
    pub fn with_roles(mut self) -> Self {
        self.use_roles();
        self
    }

    /// As [`LabConfig::with_roles`], in place.
    pub fn use_roles(&mut self) {
        self.managers = Some(self.nodes.min(3));
    }

    /// Returns true if the nodes start as peers.
    pub fn has_peers(&self) -> bool {
        self.managers.is_none() && !self.bare
    }

    /// Returns the number of nodes that are managers at first. All peers are.
    pub fn manager_count(&self) -> usize {
        self.managers.unwrap_or(self.nodes)
    }

    fn validate(&self) -> Result<()> {
        if self.nodes == 0 || self.nodes > NODES_MAX {
            bail!(
                "a test cluster has 1 to {NODES_MAX} nodes, not {}",
                self.nodes
            );
        }
        if !(1..=self.nodes).contains(&self.manager_count()) {
            bail!(
                "{} nodes have 1 to {} managers, not {}",
                self.nodes,
                self.nodes,
                self.manager_count()
            );
        }

        if let Some(index) = self
            .nat
            .keys()
            .find(|index| !(1..=self.nodes).contains(index))
        {
            bail!(
                "there is no node {index} to put behind NAT, only 1 to {}",
                self.nodes
            );
        }
        if !self.nat.is_empty()
            && (self.layout != Layout::Namespaces || self.nodes > nat::NODES_MAX)
        {
            bail!(
                "NAT needs namespaces with IPv4, and at most {} nodes",
                nat::NODES_MAX
            );
        }

        for binary in ["shoal", "shoald"] {
            if !self.bin_dir.join(binary).is_file() {
                bail!(
                    "no {binary} in {}: run scripts/build",
                    self.bin_dir.display()
                );
            }
        }
        Ok(())
    }
}

/// Returns the directory of the binaries under test: `SHOAL_BIN_DIR`, or else where `scripts/build` puts them.
pub fn bin_dir() -> Result<PathBuf> {
    match std::env::var_os("SHOAL_BIN_DIR") {
        Some(dir) => {
            fs::canonicalize(&dir).with_context(|| format!("SHOAL_BIN_DIR {}", dir.display()))
        }
        None => Ok(repository().join("target/debug")),
    }
}

/// Returns the root directory of the repository.
pub fn repository() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .parent()
        .unwrap_or(Path::new("."))
        .to_path_buf()
}

/// Builds the image `shoal/NAME` with `scripts/debian-image`, and returns the path of its archive.
pub fn debian_image(name: &str, packages: &[&str]) -> Result<String> {
    let mut command = in_host_network(&repository().join("scripts/debian-image"));
    command.arg(name).args(packages);
    Ok(shoal::run(command, PACKAGES_WAIT)?
        .success()?
        .trim()
        .to_owned())
}

/// Returns the directory of the programs of a released commit, which `scripts/build-release` builds at the first time.
pub fn released_programs(commit: &str) -> Result<PathBuf> {
    let mut command = in_host_network(&repository().join("scripts/build-release"));
    command.arg(commit);
    Ok(PathBuf::from(
        shoal::run(command, PROGRAMS_WAIT)?.success()?.trim(),
    ))
}

/// A test cluster. Its processes live on when this is dropped; see [`Guard`].
#[derive(Debug, Clone)]
pub struct Lab {
    /// The description from which it was created.
    pub config: LabConfig,
}

impl Lab {
    /// Sets up the network and the Docker Engines that the driver needs, but starts no daemon. First removes an old
    /// test cluster in the same directory.
    pub fn create(mut config: LabConfig) -> Result<Self> {
        config.validate()?;
        if let Ok(old) = Self::open(&config.dir) {
            old.down()?;
        }

        fs::create_dir_all(&config.dir)
            .with_context(|| format!("create {}", config.dir.display()))?;
        config.dir = fs::canonicalize(&config.dir)?;
        let lab = Self { config };
        let text = serde_json::to_vec_pretty(&lab.config)?;
        fs::write(lab.config.dir.join("lab.json"), text)?;

        for node in lab.nodes() {
            fs::create_dir_all(node.data_dir())?;
        }
        if lab.config.has_peers() {
            write_new_secret(&lab.secret_file())?;
            fs::write(lab.settings_file(), lab.peer_settings()?)?;
        }

        if lab.config.layout.has_namespaces() {
            network::SHOAL.up(lab.config.nodes)?;
        }
        lab.config
            .nat
            .iter()
            .try_for_each(|(index, nat)| lab.node(*index).insert_router(*nat))?;
        engine::up(&lab)?;
        Ok(lab)
    }

    /// Opens an existing test cluster.
    pub fn open(dir: &Path) -> Result<Self> {
        let path = dir.join("lab.json");
        let text =
            fs::read(&path).with_context(|| format!("no test cluster: {}", path.display()))?;
        let mut config: LabConfig =
            serde_json::from_slice(&text).with_context(|| path.display().to_string())?;
        config.dir = fs::canonicalize(dir)?;
        Ok(Self { config })
    }

    /// Returns node `index`, counted from 1.
    pub fn node(&self, index: usize) -> Node<'_> {
        Node { lab: self, index }
    }

    /// Returns all nodes.
    pub fn nodes(&self) -> impl Iterator<Item = Node<'_>> {
        (1..=self.config.nodes).map(|index| self.node(index))
    }

    /// Returns the nodes whose daemon runs.
    pub fn running(&self) -> impl Iterator<Item = Node<'_>> {
        self.nodes().filter(|node| node.daemon().is_some())
    }

    /// Starts all daemons and makes them one cluster. Returns when every node sees all nodes as ready.
    pub fn form(&self) -> Result<()> {
        self.start_all()?;
        wait_until("all nodes are ready on all nodes", FORM_WAIT, || {
            Ok(self.running().count() == self.config.nodes && self.all_ready()?)
        })
        .map(drop)
    }

    /// Starts the first daemon, and then all others, which join it; peers start all at once. Does not wait for them.
    pub fn start_all(&self) -> Result<()> {
        if self.config.has_peers() {
            return self.nodes().try_for_each(Node::start);
        }

        let first = self.node(1);
        first.start()?;
        first.wait_answers(START_WAIT)?;
        self.record_tokens(first)?;
        self.nodes().skip(1).try_for_each(Node::start)
    }

    /// Stores the current join tokens of `manager`'s cluster; nodes that start later use them.
    pub fn record_tokens(&self, manager: Node<'_>) -> Result<()> {
        for role in ["manager", "worker"] {
            let token = manager.shoal().ok(&["join-token", "-q", role])?;
            fs::write(self.token_file(role), token)?;
        }
        Ok(())
    }

    /// Loads the demo image on every node.
    pub fn load_image(&self) -> Result<()> {
        let archive = repository().join("target/demo/whoami.tar");
        let path = archive
            .to_str()
            .context("path of the repository is not UTF-8")?;
        self.node(1)
            .shoal()
            .ok(&["image", "load", "-i", path, "--all"])?;
        Ok(())
    }

    /// Builds an image with [`debian_image`], loads it on every node and returns its reference.
    pub fn load_packages(&self, name: &str, packages: &[&str]) -> Result<String> {
        let path = debian_image(name, packages)?;
        self.node(1)
            .shoal()
            .run_within(&["image", "load", "-i", &path, "--all"], PACKAGES_WAIT)?
            .success()?;
        Ok(format!("shoal/{name}:latest"))
    }

    /// Returns true if each running node sees exactly as many ready nodes as there are running daemons.
    pub fn all_ready(&self) -> Result<bool> {
        let want = self.running().count();
        for node in self.running() {
            let nodes = node.shoal().json(&["node", "ls"])?;
            let ready = nodes
                .iter()
                .filter(|row| text(row, "Status").eq_ignore_ascii_case("ready"))
                .count();
            if ready != want {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Sends `GET path` to a published port of node `index`, from a client outside the cluster.
    pub fn get(&self, index: usize, port: u16, path: &str, limit: Duration) -> Result<Answer> {
        let address = SocketAddr::new(self.node(index).address(), port);
        http::in_namespace(self.client_namespace().as_deref(), || {
            http::get(address, path, limit)
        })
    }

    /// Returns the network namespace of the clients: the switch's, which stays connected when cables are cut.
    pub fn client_namespace(&self) -> Option<PathBuf> {
        match self.config.layout {
            Layout::Namespaces | Layout::NamespacesV6 => {
                Some(http::namespace_path(&network::SHOAL.switch()))
            }
            Layout::Loopback => None,
        }
    }

    /// Moves the cables of `nodes` to a second switch, so that they reach only each other. A single node is unplugged.
    pub fn cut(&self, nodes: &[usize]) -> Result<()> {
        self.require_namespaces()?;
        match nodes {
            [index] => network::SHOAL.unplug(*index),
            several => several
                .iter()
                .try_for_each(|index| network::SHOAL.plug(*index, network::Side::Second)),
        }
    }

    /// Plugs the cables of `nodes` into the first switch again; of all nodes if `nodes` is empty.
    pub fn heal(&self, nodes: &[usize]) -> Result<()> {
        self.require_namespaces()?;
        let all: Vec<usize> = (1..=self.config.nodes).collect();
        let nodes = if nodes.is_empty() { &all[..] } else { nodes };
        nodes
            .iter()
            .try_for_each(|index| network::SHOAL.plug(*index, network::Side::First))
    }

    fn require_namespaces(&self) -> Result<()> {
        match self.config.layout {
            Layout::Namespaces | Layout::NamespacesV6 => Ok(()),
            Layout::Loopback => bail!("a test cluster on loopback has no cables"),
        }
    }

    /// Kills all processes and removes everything, including the network and the directory. Continues after failures
    /// and returns the first.
    pub fn down(&self) -> Result<()> {
        let mut results = Vec::new();
        if self.config.layout == Layout::Loopback {
            self.leave_cluster();
        }
        for node in self.nodes() {
            results.push(node.crash().map(|_| ()));
            results.push(node.stop_shaper());
        }

        results.push(engine::down(self));
        if self.config.layout.has_namespaces() && !self.config.is_apart {
            results.push(network::SHOAL.down());
        }
        for node in self.nodes() {
            results.push(node.remove_traces());
        }
        results.push(process::remove_directory(&self.config.dir));
        results.into_iter().collect()
    }

    /// Has the daemons remove what they made in a network namespace that outlives them. Best effort, with timeouts:
    /// [`Node::remove_traces`] removes the rest if the tools for it are installed.
    fn leave_cluster(&self) {
        const LIMIT: Duration = Duration::from_secs(20);
        for node in self.running() {
            let shoal = node.shoal();
            let Ok(services) = shoal.json(&["service", "ls"]) else {
                continue;
            };
            let names: Vec<&str> = services
                .iter()
                .map(|service| text(service, "Name"))
                .collect();
            let args: Vec<&str> = ["service", "rm"]
                .into_iter()
                .chain(names.iter().copied())
                .collect();
            if names.is_empty()
                || shoal
                    .run_within(&args, LIMIT)
                    .is_ok_and(|output| output.code == 0)
            {
                break;
            }
        }

        // Tasks that are left after the timeout are killed by the caller.
        let _ = wait_until("tasks gone", LIMIT, || {
            Ok(self.running().all(|node| node.tasks().is_empty()))
        });

        for node in self.running() {
            let _ = node.shoal().run_within(&["leave", "--force"], LIMIT);
        }
    }

    /// Returns the `shoald.toml` of all peers.
    pub fn settings_file(&self) -> PathBuf {
        self.config.dir.join("shoald.toml")
    }

    /// Returns the text of that file: the three lines of the manual, with the first nodes as seeds.
    fn peer_settings(&self) -> Result<String> {
        if self.config.nodes == 1 {
            return Ok("init = true\n".to_owned());
        }

        let seeds: Vec<String> = self
            .nodes()
            .take(SEEDS_MAX)
            .map(|node| node.address().to_string())
            .collect();

        Ok(format!(
            "join = {seeds:?}\nbootstrap-expect = {}\ncluster-secret-file = {:?}\n",
            seeds.len(),
            self.secret_file()
        ))
    }

    /// Returns the file with the cluster secret that all peers are given.
    pub fn secret_file(&self) -> PathBuf {
        self.config.dir.join("cluster-secret")
    }

    pub(crate) fn token_file(&self, role: &str) -> PathBuf {
        self.config.dir.join(format!("token-{role}"))
    }
}

/// A test cluster that is taken down when dropped, which includes a panic of the test.
#[derive(Debug)]
pub struct Guard(pub Lab);

impl std::ops::Deref for Guard {
    type Target = Lab;
    fn deref(&self) -> &Lab {
        &self.0
    }
}

impl Drop for Guard {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.0.print_logs();
        }
        if let Err(error) = self.0.down() {
            eprintln!("failed to remove the test cluster: {error:#}");
        }
    }
}

impl Lab {
    /// Fails if a daemon has panicked. A panic ends only one of its tasks, so a test might not notice it otherwise.
    pub fn check_panics(&self) -> Result<()> {
        for node in self.nodes() {
            // A node that was never started has no log.
            let log = fs::read(node.log_path()).unwrap_or_default();
            let log = String::from_utf8_lossy(&log);
            if let Some(start) = log.find(shoal::PANIC) {
                let lines: Vec<&str> = log[start..].lines().take(2).collect();
                bail!("node {}{}", node.index, lines.join(" "));
            }
        }
        Ok(())
    }

    /// Prints the end of each daemon's log, to help find out why a test failed.
    pub fn print_logs(&self) {
        const LINES: usize = 60;
        for node in self.nodes() {
            eprintln!(
                "--- end of the log of node {}\n{}",
                node.index,
                node.log_tail(LINES)
            );
        }
    }
}

/// Writes a random cluster secret to a file that only its owner can read.
pub fn write_new_secret(path: &Path) -> Result<()> {
    let digits = format!(
        "{:032x}{:032x}\n",
        rand::random::<u128>(),
        rand::random::<u128>()
    );
    fs::write(path, digits)?;
    Ok(fs::set_permissions(
        path,
        fs::Permissions::from_mode(0o600),
    )?)
}

/// Returns the address of node `index` in a layout.
fn address(layout: Layout, index: usize) -> IpAddr {
    match layout {
        Layout::Namespaces => IpAddr::V4(network::SHOAL.address(index)),
        Layout::NamespacesV6 => IpAddr::V6(network::SHOAL.address_v6(index)),
        Layout::Loopback => IpAddr::V4(Ipv4Addr::new(
            127,
            0,
            0,
            u8::try_from(index).unwrap_or(u8::MAX),
        )),
    }
}
