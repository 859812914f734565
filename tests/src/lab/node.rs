//! One node of a test cluster: its daemon, its tasks, and the faults that can be caused there.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::ops::Range;
use std::os::fd::OwnedFd;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use rustix::process::Signal;

use super::{Driver, Lab, Layout, PORT, address, engine, network, process};
use crate::http::namespace_path;
use crate::shoal::{self, Shoal};
use crate::wait::wait_until;

/// Timeout until killed processes are gone.
const DEATH_WAIT: Duration = Duration::from_secs(60);

const METRICS_WAIT: Duration = Duration::from_secs(60);

const DISK_WAIT: Duration = Duration::from_secs(60);

/// A node of a test cluster.
#[derive(Debug, Clone, Copy)]
pub struct Node<'a> {
    /// The test cluster that the node belongs to.
    pub lab: &'a Lab,
    /// The node's number, counted from 1.
    pub index: usize,
}

impl Node<'_> {
    /// Returns the node's address in the test cluster's network. Behind NAT that is its public address.
    pub fn address(self) -> IpAddr {
        self.changed_address()
            .unwrap_or_else(|| address(self.lab.config.layout, self.index))
    }

    /// Returns true if the node joins as a manager.
    pub fn is_manager(self) -> bool {
        self.index <= self.lab.config.manager_count()
    }

    /// Returns the directory of all the node's files.
    pub fn dir(self) -> PathBuf {
        self.lab.config.dir.join(format!("n{}", self.index))
    }

    /// Returns the daemon's data directory.
    pub fn data_dir(self) -> PathBuf {
        self.dir().join("data")
    }

    /// Mounts a new ext4 file system of a size such as `4G` as the data directory. Taking the test cluster down
    /// unmounts it.
    pub fn mount_disk(self, size: &str) -> Result<()> {
        let (file, target) = (self.dir().join("disk"), self.data_dir());
        let (file, target) = (file.to_string_lossy(), target.to_string_lossy());
        for words in [
            &["truncate", "-s", size, &file][..],
            &["mkfs.ext4", "-q", &file],
            &["mount", "-o", "loop", &file, &target],
        ] {
            let mut command = Command::new(words[0]);
            command.args(&words[1..]);
            shoal::run(command, DISK_WAIT)?
                .success()
                .with_context(|| words.join(" "))?;
        }
        Ok(())
    }

    /// Makes the directory of the node's volumes a mount point, as a disk of their own does: no rename can leave it.
    pub fn separate_volumes(self) -> Result<()> {
        let volumes = self.data_dir().join("volumes");
        fs::create_dir_all(&volumes)?;
        rustix::mount::mount_bind(&volumes, &volumes)
            .with_context(|| format!("mount {}", volumes.display()))
    }

    /// Returns the path of the daemon's API socket.
    pub fn socket(self) -> PathBuf {
        self.dir().join("shoal.sock")
    }

    /// Returns the path of the daemon's log.
    pub fn log_path(self) -> PathBuf {
        self.dir().join("log")
    }

    /// Returns the path of the node's own network namespace, or `None` on loopback.
    pub fn namespace(self) -> Option<PathBuf> {
        match self.lab.config.layout {
            Layout::Namespaces | Layout::NamespacesV6 => {
                Some(namespace_path(&network::SHOAL.namespace(self.index)))
            }
            Layout::Loopback => None,
        }
    }

    /// Returns a client of the node's daemon.
    pub fn shoal(self) -> Shoal {
        Shoal {
            binary: self.programs().join("shoal"),
            socket: self.socket(),
        }
    }

    /// Installs the programs of another version on this node. The daemon has them once it is restarted.
    pub fn install(self, programs: &Path) -> Result<()> {
        Ok(fs::write(
            self.dir().join("programs"),
            programs.to_string_lossy().as_bytes(),
        )?)
    }

    /// Returns the directory of the node's programs: those of the test cluster, unless others were installed.
    fn programs(self) -> PathBuf {
        fs::read_to_string(self.dir().join("programs"))
            .map_or_else(|_| self.lab.config.bin_dir.clone(), PathBuf::from)
    }

    /// Returns the node's identifier in the cluster. Fails until the daemon has written it.
    pub fn id(self) -> Result<String> {
        let path = self.data_dir().join("node-id");
        Ok(fs::read_to_string(&path)
            .with_context(|| path.display().to_string())?
            .trim()
            .to_owned())
    }

    /// Returns the daemon's process ID, or `None` if it does not run.
    pub fn daemon(self) -> Option<i32> {
        let pid = fs::read_to_string(self.dir().join("pid"))
            .ok()?
            .trim()
            .parse()
            .ok()?;
        process::is_of_data_dir(pid, &self.data_dir()).then_some(pid)
    }

    /// Returns the tasks whose containers run on this node, each with its processes, as the kernel or the engine shows
    /// them.
    pub fn tasks(self) -> BTreeMap<String, BTreeSet<i32>> {
        let Ok(id) = self.id() else {
            return BTreeMap::new();
        };
        match self.lab.config.driver {
            Driver::Embedded => process::of_tasks(&id),
            Driver::Docker => engine::tasks(self, &id).unwrap_or_default(),
        }
    }

    /// Returns the value of a series of the daemon's metrics, given with its labels; 0 if nothing was counted yet.
    pub fn metric(self, series: &str) -> Result<u64> {
        let answer = crate::http::unix(&self.socket(), "GET", "/metrics", "", METRICS_WAIT)?;
        ensure!(
            answer.status == 200,
            "node {} shows no metrics: status {}",
            self.index,
            answer.status
        );

        let text = String::from_utf8(answer.body).context("metrics are not text")?;
        let value = text
            .lines()
            .find_map(|line| line.strip_prefix(series)?.strip_prefix(' '));
        value
            .map_or(Ok(0), str::parse)
            .with_context(|| format!("{series} is not a count"))
    }

    /// Restarts the node's own engine, as an upgrade of Docker does. Its containers end.
    pub fn restart_engine(self) -> Result<()> {
        engine::restart(self)
    }

    /// Stops the node's own engine; its data stay. Its containers end.
    pub fn stop_engine(self) -> Result<()> {
        engine::stop(self)
    }

    /// Starts the daemon, and the node's engine if that was killed too. Does not wait until the daemon answers.
    pub fn start(self) -> Result<()> {
        self.start_on(PORT)
    }

    /// Starts the daemon like [`Node::start`], but on another port than the one that its peers remember.
    pub fn start_on(self, port: u16) -> Result<()> {
        self.spawn_daemon(port, &[])
    }

    /// Starts the daemon like [`Node::start`], with additional flags.
    pub fn start_with(self, flags: &[String]) -> Result<()> {
        self.spawn_daemon(PORT, flags)
    }

    fn spawn_daemon(self, port: u16, flags: &[String]) -> Result<()> {
        if self.daemon().is_some() {
            bail!("node {} runs already", self.index);
        }
        engine::start(self)?;

        let log = File::options()
            .create(true)
            .append(true)
            .open(self.log_path())?;
        let mut command = self.command_on(port)?;
        command.args(flags);
        // In its own process group the daemon does not get the terminal's interrupt. That is for the process that runs
        // the test cluster, which cleans up.
        command
            .process_group(0)
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log);

        let mut child = command
            .spawn()
            .with_context(|| format!("run {command:?}"))?;
        fs::write(self.dir().join("pid"), child.id().to_string())?;
        let pid = i32::try_from(child.id())?;
        std::thread::spawn(move || child.wait());

        let data_dir = self.data_dir();
        let what = format!("node {} became shoald", self.index);
        wait_until(&what, DEATH_WAIT, || {
            Ok(process::is_of_data_dir(pid, &data_dir) || process::arguments(pid).is_empty())
        })?;
        Ok(())
    }

    /// Returns the command that starts the daemon, for tests that check how it ends.
    pub fn command(self) -> Result<Command> {
        self.command_on(PORT)
    }

    fn command_on(self, port: u16) -> Result<Command> {
        let mut command = self.command_in_namespace("shoald")?;
        command.args(self.arguments(port)?).current_dir(self.dir());
        // No test orders a real certificate. Released daemons ignore the variable, but would refuse the flag.
        command.env("SHOALD_LETS_ENCRYPT", "false");
        command.envs(&self.lab.config.environment);
        Ok(command)
    }

    /// Starts the daemon, waits until it answers and returns the time that took.
    pub fn start_and_wait(self, limit: Duration) -> Result<Duration> {
        let start = Instant::now();
        self.start()?;
        self.wait_answers(limit)?;
        Ok(start.elapsed())
    }

    /// Waits until the daemon answers a request.
    pub fn wait_answers(self, limit: Duration) -> Result<()> {
        let what = format!("node {} answers", self.index);
        wait_until(&what, limit, || {
            // The log is removed with the cluster, often before anyone reads this.
            ensure!(
                self.daemon().is_some(),
                "its daemon does not run; {} ends with:\n{}",
                self.log_path().display(),
                self.log_tail(10)
            );
            // Any answer will do: a daemon without a cluster refuses the request.
            let output = self.shoal().run_within(&["node", "ls"], limit)?;
            let silent = output.stderr.contains("is shoald running");
            Ok(output.code == 0 || !silent)
        })
        .map(|_| ())
    }

    /// Returns the last lines of the daemon's log.
    pub(super) fn log_tail(self, count: usize) -> String {
        let log = fs::read_to_string(self.log_path())
            .unwrap_or_else(|error| format!("failed to read it: {error}"));
        let lines: Vec<&str> = log.lines().collect();
        lines[lines.len().saturating_sub(count)..].join("\n")
    }

    /// Returns a command that runs one of shoal's binaries inside the node's network namespace.
    fn command_in_namespace(self, binary: &str) -> Result<Command> {
        let binary = self.programs().join(binary);
        let Some(namespace) = self.namespace() else {
            return Ok(Command::new(binary));
        };
        if network::SHOAL.path(self.index).is_none() {
            bail!("there is no namespace {}", namespace.display());
        }
        // Unlike `ip netns exec`, `nsenter` leaves the mounts alone, among them the cgroups.
        let mut command = Command::new("nsenter");
        command
            .arg(format!("--net={}", namespace.display()))
            .arg("--")
            .arg(binary);
        Ok(command)
    }

    fn arguments(self, port: u16) -> Result<Vec<String>> {
        let config = &self.lab.config;
        let text = |path: PathBuf| path.to_string_lossy().into_owned();
        // No daemon of a test reads the configuration of this machine's daemon.
        let settings = if config.has_peers() {
            self.lab.settings_file()
        } else {
            PathBuf::from("/dev/null")
        };

        // The nodes share a file system and a host name, which separate machines would not.
        let mut arguments: Vec<String> = [
            ("--config", text(settings)),
            ("--data-dir", text(self.data_dir())),
            ("--host", format!("unix://{}", text(self.socket()))),
            ("--hostname", format!("n{}", self.index)),
            ("--driver", config.driver.name().to_owned()),
            (
                "--log-level",
                std::env::var("SHOAL_LAB_LOG").unwrap_or_else(|_| "info".to_owned()),
            ),
        ]
        .into_iter()
        .flat_map(|(flag, value)| [flag.to_owned(), value])
        .collect();

        arguments.extend(self.address_flags(port));
        if let Some(host) = engine::docker_host(self) {
            arguments.extend(["--docker-host".to_owned(), host]);
        }
        arguments.extend(
            config
                .mesh_limit
                .map(|nodes| format!("--mesh-limit={nodes}")),
        );
        arguments.extend(self.cluster_flags());
        arguments.extend(config.flags.iter().cloned());
        Ok(arguments)
    }

    /// Returns the flags that tell the daemon its addresses. Peers need them only if they share one network.
    fn address_flags(self, port: u16) -> Vec<String> {
        let config = &self.lab.config;
        if self.is_behind_nat() || (config.has_peers() && config.layout.has_namespaces()) {
            let listen = SocketAddr::from((Ipv4Addr::UNSPECIFIED, port));
            return Vec::from_iter((port != PORT).then(|| format!("--listen-addr={listen}")));
        }

        let address = self.address();
        vec![
            format!("--listen-addr={}", SocketAddr::new(address, port)),
            format!("--advertise-addr={address}"),
        ]
    }

    /// Returns the flags with which a manager or a worker gets into the cluster.
    fn cluster_flags(self) -> Vec<String> {
        let config = &self.lab.config;
        if config.bare || config.has_peers() {
            return Vec::new();
        }
        if self.index == 1 {
            return vec!["--init".to_owned()];
        }

        let role = if self.is_manager() {
            "manager"
        } else {
            "worker"
        };
        vec![
            format!(
                "--join={}",
                SocketAddr::new(self.lab.node(1).address(), PORT)
            ),
            format!("--token-file={}", self.lab.token_file(role).display()),
        ]
    }

    /// Kills the containers of all the node's tasks, as if they had crashed, and returns these tasks.
    pub fn kill_tasks(self) -> BTreeSet<String> {
        let tasks = self.tasks();
        process::signal(
            &process::open_pidfds(tasks.values().flatten().copied()),
            Signal::KILL,
        );
        tasks.into_keys().collect()
    }

    /// Kills the daemon alone, like a crash. Its tasks keep running.
    pub fn kill_daemon(self) -> Result<()> {
        let daemon = self.signal_daemon(Signal::KILL)?;
        self.wait_gone("its daemon is gone", || process::have_ended(&daemon))
    }

    /// Sends the daemon SIGTERM and waits until it has ended. Its tasks keep running.
    pub fn stop(self) -> Result<()> {
        let daemon = self.signal_daemon(Signal::TERM)?;
        self.wait_gone("its daemon is gone", || process::have_ended(&daemon))
    }

    /// Suspends the daemon with SIGSTOP: it neither runs nor ends, and its connections stay open.
    pub fn pause(self) -> Result<()> {
        self.signal_daemon(Signal::STOP).map(|_| ())
    }

    /// Lets a suspended daemon continue.
    pub fn resume(self) -> Result<()> {
        self.signal_daemon(Signal::CONT).map(|_| ())
    }

    fn signal_daemon(self, signal: Signal) -> Result<Vec<OwnedFd>> {
        let pid = self
            .daemon()
            .with_context(|| format!("node {} does not run", self.index))?;
        let daemon = process::open_pidfds([pid]);
        process::signal(&daemon, signal);
        Ok(daemon)
    }

    /// Kills all processes of the node at once with SIGKILL: daemon, supervisors, containers and engine. Returns
    /// the time from the first signal to the last.
    pub fn crash(self) -> Result<Range<Instant>> {
        let pidfds = process::open_pidfds(self.processes());
        let start = Instant::now();
        process::signal(&pidfds, Signal::KILL);
        let onset = start..Instant::now();

        let id = self.id().unwrap_or_default();
        process::thaw(&id);
        self.wait_gone("all its processes are gone", || {
            let left = self.processes();
            process::signal(&process::open_pidfds(left.iter().copied()), Signal::KILL);
            // Process IDs of a shared engine's containers may differ in this PID namespace, so the engine has to kill
            // them.
            let killed = engine::has_own(self.lab) || engine::kill_tasks(self, &id).is_ok();
            left.is_empty() && killed && process::have_ended(&pidfds)
        })?;

        if !id.is_empty() {
            remove_runtime_files(&id)?;
        }
        Ok(onset)
    }

    fn processes(self) -> BTreeSet<i32> {
        let mut pids = process::of_data_dir(&self.data_dir());
        match self.lab.config.driver {
            Driver::Docker => pids.extend(engine::processes(self)),
            Driver::Embedded => pids.extend(self.tasks().into_values().flatten()),
        }
        pids
    }

    fn wait_gone(self, what: &str, gone: impl Fn() -> bool) -> Result<()> {
        wait_until(&format!("node {}: {what}", self.index), DEATH_WAIT, || {
            Ok(gone())
        })
        .map(|_| ())
    }

    /// Replaces this process with a command inside the node's network namespace. Returns only if that failed.
    pub fn exec(self, program: &str, arguments: &[String]) -> anyhow::Error {
        if let Err(error) = crate::http::enter(self.namespace().as_deref()) {
            return error;
        }
        anyhow::Error::new(Command::new(program).args(arguments).exec())
            .context(format!("run {program}"))
    }

    /// Removes what dead processes leave behind: cgroups and the router, and on loopback also the bridge and the
    /// firewall rules.
    pub(super) fn remove_traces(self) -> Result<()> {
        let Ok(id) = self.id() else { return Ok(()) };
        process::remove_cgroups(&id);
        remove_runtime_files(&id)?;

        if self.lab.config.layout == Layout::Loopback {
            let short = id.get(..8).unwrap_or(&id);
            try_removal("ip", &["link", "del", &format!("shl-{short}")]);
            for family in ["inet", "ip"] {
                try_removal(
                    "nft",
                    &["delete", "table", family, &format!("shoal-{short}")],
                );
            }
        }
        Ok(())
    }
}

/// Runs a command that removes something. If the object or the tool does not exist, there is nothing to remove.
fn try_removal(program: &str, arguments: &[&str]) {
    let mut command = Command::new(program);
    command.args(arguments);
    let _ = shoal::run(command, DEATH_WAIT);
}

/// Removes what a node has in `/run`: the secrets of its tasks, and its router, a network namespace that a mount keeps
/// alive.
fn remove_runtime_files(id: &str) -> Result<()> {
    let entries = ["/run/shoal", "/dev/shm"]
        .into_iter()
        .filter_map(|place| fs::read_dir(place).ok())
        .flatten();
    for entry in entries.flatten().filter(|entry| {
        entry
            .file_name()
            .to_string_lossy()
            .starts_with(&format!("shoal-{id}-"))
    }) {
        process::remove_directory(&entry.path())?;
    }

    let place = Path::new("/run/shoal").join(format!("router-{}", id.get(..8).unwrap_or(id)));
    if !place.exists() {
        return Ok(());
    }
    // Fails if nothing is mounted there, which is fine.
    let _ = rustix::mount::unmount(&place, rustix::mount::UnmountFlags::DETACH);
    fs::remove_file(&place).with_context(|| format!("failed to remove {}", place.display()))
}
