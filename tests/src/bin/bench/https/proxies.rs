//! The proxies that are compared: how each is started, and what its processes use.

use std::fs::{self, File};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::{Child, Command};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use rustix::process::{Pid, Signal, kill_process_group};
use shoal_tests::http::in_namespace;
use shoal_tests::lab::Node;

/// Another proxy. Each has all CPUs, keeps connections to the tasks, sets forwarded headers and logs no requests.
pub(super) struct Peer {
    pub(super) program: &'static str,
    version: &'static str,
    arguments: &'static str,
    /// The name and the text of its configuration file.
    config: (&'static str, &'static str),
}

pub(super) const PEERS: [Peer; 4] = [
    Peer {
        program: "caddy",
        version: "version",
        arguments: "run --config Caddyfile",
        config: ("Caddyfile", include_str!("Caddyfile")),
    },
    Peer {
        program: "traefik",
        version: "version",
        arguments: "--entrypoints.site.address=127.0.0.1:@PORT@ --providers.file.filename=routes.yml \
                    --global.checknewversion=false --global.sendanonymoususage=false",
        config: ("routes.yml", include_str!("traefik.yml")),
    },
    Peer {
        program: "nginx",
        version: "-v",
        arguments: "-p . -e stderr -c nginx.conf",
        config: ("nginx.conf", include_str!("nginx.conf")),
    },
    Peer {
        program: "haproxy",
        version: "-v",
        arguments: "-db -f haproxy.cfg",
        config: ("haproxy.cfg", include_str!("haproxy.cfg")),
    },
];

impl Peer {
    pub(super) fn print_version(&self) -> Result<()> {
        let output = Command::new(self.program).arg(self.version).output();
        let output = output.with_context(|| {
            format!(
                "failed to run {}; install it and add it to PATH",
                self.program
            )
        })?;
        let text = String::from_utf8([output.stdout, output.stderr].concat())?;
        eprintln!(
            "{}: {}",
            self.program,
            text.lines().next().unwrap_or_default()
        );
        Ok(())
    }

    /// Starts the proxy on a node, in front of two tasks.
    pub(super) fn start(&self, node: Node<'_>, port: u16, tasks: &[SocketAddr]) -> Result<Proxy> {
        let dir = &node.lab.config.dir;
        let fill = |text: &str| {
            let text = text.replace("@PORT@", &port.to_string());
            text.replace("@TASK1@", &tasks[0].to_string())
                .replace("@TASK2@", &tasks[1].to_string())
        };
        fs::write(dir.join(self.config.0), fill(self.config.1))?;
        let log = dir.join(format!("{}.log", self.program));
        let file = File::create(&log)?;
        // In a session of its own, as the kernel first divides CPU time among sessions.
        let mut command = Command::new("setsid");
        command
            .arg(self.program)
            .args(fill(self.arguments).split(' '))
            .stdout(file.try_clone()?)
            .stderr(file);
        command
            .current_dir(dir)
            .env_clear()
            .env("HOME", dir)
            .env("PATH", std::env::var("PATH")?);
        let child = in_namespace(node.namespace().as_deref(), || Ok(command.spawn()?))?;
        let pid = child.id().try_into()?;
        Ok(Proxy {
            name: self.program,
            namespace: node.namespace(),
            port,
            log,
            pid,
            child: Some(child),
        })
    }
}

/// A running proxy that answers on the loopback address of a node.
pub(super) struct Proxy {
    pub(super) name: &'static str,
    pub(super) namespace: Option<PathBuf>,
    pub(super) port: u16,
    pub(super) log: PathBuf,
    pid: i32,
    /// The process of a peer, which is killed on drop.
    child: Option<Child>,
}

impl Proxy {
    pub(super) fn shoal(name: &'static str, node: Node<'_>) -> Result<Self> {
        let pid = node.daemon().context("the daemon does not run")?;
        Ok(Self {
            name,
            namespace: node.namespace(),
            port: 443,
            log: node.log_path(),
            pid,
            child: None,
        })
    }

    /// Returns the memory that is not a file's, in kB.
    pub(super) fn memory_kb(&self) -> Result<u64> {
        self.sum("smaps_rollup", |text| {
            text.split_once("Pss_Anon:")?
                .1
                .split_whitespace()
                .next()?
                .parse()
                .ok()
        })
    }

    /// Returns `utime` and `stime` of proc_pid_stat(5), which count hundredths of a second.
    pub(super) fn cpu_time(&self) -> Result<Duration> {
        let ticks = self.sum("stat", |text| {
            text.rsplit_once(") ")?
                .1
                .split(' ')
                .skip(11)
                .take(2)
                .map(|ticks| ticks.parse::<u64>().ok())
                .sum()
        })?;
        Ok(Duration::from_millis(ticks * 10))
    }

    /// Adds up a figure of the process and of the children that serve requests.
    fn sum(&self, file: &str, parse: fn(&str) -> Option<u64>) -> Result<u64> {
        let is_own = |pid: &i32| {
            let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
            let is_worker = self.child.is_some() || status.starts_with("Name:\tshoal-proxy");
            *pid == self.pid || (is_worker && status.contains(&format!("\nPPid:\t{}\n", self.pid)))
        };
        let all = fs::read_dir("/proc")?
            .filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok());
        let pids: Vec<i32> = all.filter(is_own).collect();
        ensure!(!pids.is_empty(), "{} has ended", self.name);
        let read = |pid| {
            parse(&fs::read_to_string(format!("/proc/{pid}/{file}"))?)
                .context("unknown format in /proc")
        };
        pids.into_iter().map(read).sum()
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        if let Some(child) = &mut self.child {
            // It may have ended already.
            let _ = kill_process_group(Pid::from_child(child), Signal::KILL);
            let _ = child.wait();
        }
    }
}
