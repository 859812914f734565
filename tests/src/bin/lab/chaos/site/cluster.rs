//! Three peers with default settings, each on its own disk, that run the site of `tests/stacks/site` for a visitor.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant, UNIX_EPOCH};

use anyhow::{Context, Result, ensure};
use shoal_protocol::WallTime;
use shoal_protocol::status::StatusReport;
use shoal_tests::lab::{Driver, Guard, IMAGE, Lab, LabConfig, Node, process, repository};
use shoal_tests::wait::wait_until;
use shoal_tests::webhook::Webhook;

use super::disk::Disk;
use super::visitor::{HOST, STEADY, Visitor};
use super::{containers, interrupt};

pub(super) const NODES: usize = 3;

/// Timeout until the cluster is healthy, in addition to the start time of a replica.
const HEALTHY_WAIT: Duration = Duration::from_secs(100);

/// Pause between two calls of `shoal status`, which would otherwise take the CPU from the daemons.
pub(super) const STATUS_INTERVAL: Duration = Duration::from_secs(1);

/// The shortest delay, so that alerts can be compared with `status`.
const ALERT_DELAY: Duration = Duration::from_secs(1);

/// A cluster that is removed when it is dropped.
pub(super) struct Cluster {
    pub(super) visitor: Arc<Visitor>,
    pub(super) lab: Guard,
    pub(super) webhook: Webhook,
    /// The IDs in the order of the nodes. They cannot be read from a failed disk.
    pub(super) node_ids: Vec<String>,
    start_time: Duration,
    logs: Option<PathBuf>,
}

impl Cluster {
    /// Starts the cluster and the site, and waits until both are healthy.
    pub(super) fn start(dir: &Path, start_time: Duration, logs: Option<PathBuf>) -> Result<Self> {
        let notify_socket = std::path::absolute(dir.join("notify.sock"))?;
        let path = format!("{}:{}", site_dir().display(), std::env::var("PATH")?);
        let mut config = LabConfig::new(dir, NODES, Driver::Embedded)?;
        // The daemons take themselves for units of systemd, and find the stand-in for `systemctl`.
        config.environment = BTreeMap::from([
            (
                "NOTIFY_SOCKET".to_owned(),
                notify_socket.display().to_string(),
            ),
            ("PATH".to_owned(), path),
        ]);

        let lab = Guard(Lab::create(config)?);
        discard_notifications(&notify_socket)?;
        lab.nodes().try_for_each(|node| Disk::of(node).create())?;
        lab.form().inspect_err(|_| lab.print_logs())?;
        lab.load_image()?;
        deploy(&lab, start_time)?;

        let cluster = Self {
            node_ids: lab.nodes().map(Node::id).collect::<Result<_>>()?,
            visitor: Visitor::start(&lab),
            webhook: Webhook::serve(&lab, ALERT_DELAY)?,
            lab,
            start_time,
            logs,
        };
        cluster.wait_healthy()?;
        Ok(cluster)
    }

    /// Returns `shoal status` of the visitor's node.
    pub(super) fn status(&self) -> Result<StatusReport> {
        let status = self.lab.node(self.visitor.ingress()).shoal().status()?;
        Ok(serde_json::from_value(status)?)
    }

    /// Returns the number of the node that has the database's volume.
    pub(super) fn database_node(&self) -> Result<usize> {
        let status = self.status()?;
        let standby = status.standbys.first().context("no volume has a standby")?;
        Ok(standby.primary.trim_start_matches('n').parse()?)
    }

    pub(super) fn runs_web_replica(&self, node: usize) -> bool {
        let serving = containers::serving(&self.node_ids[node - 1..node]);
        serving.iter().any(|container| container.service == "web")
    }

    /// Waits until `status` has no warning, all replicas run, the standby copy is current, and the site serves.
    pub(super) fn wait_healthy(&self) -> Result<()> {
        let start = Instant::now();
        let since = WallTime(UNIX_EPOCH.elapsed()?.as_nanos().try_into()?);
        wait_until(
            "the cluster is healthy",
            HEALTHY_WAIT + self.start_time,
            || {
                thread::sleep(STATUS_INTERVAL);
                interrupt::check()?;

                let status = self.status()?;
                ensure!(status.is_healthy(), "status warns: {:?}", status.warnings);
                let lacking = status.services;
                ensure!(lacking.is_empty(), "services lack tasks: {lacking:?}");
                let copy = status.standbys.first().context("no volume has a standby")?;
                ensure!(
                    WallTime::parse(&copy.copied_at) > Some(since),
                    "the standby copy is old: {copy:?}"
                );
                ensure!(self.visitor.is_served(), "requests fail");

                // The end of a fault can do harm too, which must not count towards the next one.
                Ok(start.elapsed() >= STEADY)
            },
        )
        .map(drop)
    }

    fn save_logs(&self, dir: &Path) -> Result<()> {
        fs::create_dir_all(dir)?;
        for node in self.lab.nodes() {
            let path = dir.join(format!("n{}.log", node.index));
            let mut saved = File::options().create(true).append(true).open(path)?;
            io::copy(&mut File::open(node.log_path())?, &mut saved)?;
        }
        Ok(())
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        // A process that waits for a frozen disk cannot be killed. Thawing any other disk fails, which does no harm.
        for node in self.lab.nodes() {
            let _ = Disk::of(node).thaw();
        }

        // The lab finds a node's cgroups by the ID on its disk, which may have failed to mount again.
        for id in &self.node_ids {
            process::remove_cgroups(id);
        }

        if let Some(dir) = &self.logs
            && let Err(error) = self.save_logs(dir)
        {
            eprintln!("failed to save the logs: {error:#}");
        }
    }
}

fn site_dir() -> PathBuf {
    repository().join("tests/stacks/site")
}

/// Reads the daemons' messages to systemd until this process ends. A full socket would block the daemons.
fn discard_notifications(path: &Path) -> Result<()> {
    let socket = UnixDatagram::bind(path)?;
    thread::spawn(move || while socket.recv(&mut [0]).is_ok() {});
    Ok(())
}

/// Creates the services. The demo image is the worker; for the others it is an empty root for the host's Python.
fn deploy(lab: &Lab, start_time: Duration) -> Result<()> {
    let bind = |source: &str, target: &str| {
        format!("--mount=type=bind,source={source},target={target},readonly")
    };
    let mut python = vec![
        "--entrypoint=/usr/bin/python3".to_owned(),
        bind(&site_dir().to_string_lossy(), "/site"),
    ];
    for dir in ["/usr", "/lib", "/lib64"] {
        if Path::new(dir).exists() {
            python.push(bind(dir, dir));
        }
    }

    let shoal = lab.node(1).shoal();
    let create = |mounts: &[String], rest: &str| {
        let mut arguments = vec!["service", "create", "--detach", "--network=back"];
        arguments.extend(mounts.iter().map(String::as_str));
        arguments.extend(rest.split(' '));
        shoal.ok(&arguments).map(drop)
    };
    let database = "--mount=source=db,target=/data --standby=5s --on-node-loss=promote";
    let seconds = start_time.as_secs_f64();
    let web = format!("--replicas=3 --http={HOST}:8000,tls=off --env=START_SECONDS={seconds}");

    shoal.ok(&["network", "create", "--driver=overlay", "back"])?;
    create(
        &python,
        &format!("--name=web {web} {IMAGE} /site/app.py web"),
    )?;
    create(
        &python,
        &format!("--name=db {database} {IMAGE} /site/app.py db"),
    )?;
    create(&[], &format!("--name=worker {IMAGE}"))
}
