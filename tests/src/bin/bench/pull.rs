//! Measures the start of a service on nodes that all lack its image. The registry is Debian's `docker-registry`, at the
//! first node's address. Uses only what 0.2.0 has too.

use std::fs::{self, File};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::{Child, Command};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde_json::json;
use shoal_tests::lab::network::SHOAL;
use shoal_tests::lab::{Driver, Guard, IMAGE, Lab, LabConfig, Node, repository};
use shoal_tests::pack_image;
use shoal_tests::wait::wait_until;
use shoal_tests::wan::noise;

use super::{LabArgs, Printer};

const NODES: usize = 5;
const ROUNDS: usize = 3;
const PADDING_BYTES: u64 = 100_000_000;
const REGISTRY_PORT: u16 = 5000;
const WAIT: Duration = Duration::from_secs(120);

pub(crate) fn pull(printer: &Printer, args: &LabArgs) -> Result<()> {
    let demo = fs::read(repository().join("target/demo/whoami.tar"))
        .context("failed to read the demo image")?;
    let archive = pack_image::padded(&demo, &noise(PADDING_BYTES)?)?;
    let address = SocketAddr::from((SHOAL.address(1), REGISTRY_PORT));
    let image = format!("{address}/lab/web:1");

    let mut seconds = Vec::new();
    let mut sent_mb = Vec::new();
    for _ in 0..ROUNDS {
        let lab = Guard(Lab::create(LabConfig {
            managers: Some(1),
            flags: vec![format!("--insecure-registry={address}")],
            ..LabConfig::new(&args.dir, NODES, Driver::Embedded)?
        })?);
        lab.form()?;
        let registry = Registry::start(lab.node(1), address)?;
        push(lab.node(1), &archive, &image)?;

        seconds.push(start_everywhere(&lab, &image).inspect_err(|_| lab.print_logs())?);
        sent_mb.push(registry.sent_bytes()? as f64 / 1e6);
    }

    printer.spread("pull", &seconds, "s", &[]);
    printer.spread("pull-from-registry", &sent_mb, "MB", &[]);
    Ok(())
}

/// Brings an image into the registry through a node, which does not keep it.
fn push(node: Node<'_>, archive: &[u8], image: &str) -> Result<()> {
    let path = node.dir().join("image.tar");
    fs::write(&path, archive)?;

    let shoal = node.shoal();
    shoal.ok(&["image", "load", "-i", &path.to_string_lossy()])?;
    shoal.ok(&["tag", IMAGE, image])?;
    shoal.ok(&["push", image])?;
    shoal.ok(&["system", "prune", "--all", "--force"])?;
    let left = shoal.ok(&["image", "ls", "-q"])?;
    ensure!(left.is_empty(), "the node still has the image");

    Ok(rustix::fs::syncfs(File::open(&path)?)?)
}

/// Returns the seconds from `service create` until each node runs a container.
fn start_everywhere(lab: &Lab, image: &str) -> Result<f64> {
    let create = [
        "service",
        "create",
        "-d",
        "--name=web",
        "--mode=global",
        image,
    ];

    let start = Instant::now();
    lab.node(1).shoal().ok(&create)?;
    wait_until("each node runs a task", WAIT, || {
        Ok(lab.nodes().all(|node| !node.tasks().is_empty()))
    })?;
    Ok(start.elapsed().as_secs_f64())
}

/// A registry without TLS and users. It ends on drop, or with the thread that started it.
struct Registry {
    child: Child,
    log: PathBuf,
}

impl Registry {
    fn start(node: Node<'_>, address: SocketAddr) -> Result<Self> {
        let config = json!({
            "version": "0.1",
            "log": {"level": "error"},
            "storage": {"filesystem": {"rootdirectory": node.dir().join("registry")}},
            "http": {"addr": address.to_string()},
        });
        let path = node.dir().join("registry.yml");
        fs::write(&path, config.to_string())?; // all JSON is YAML

        let namespace = node.namespace().context("the node has no namespace")?;
        let log = node.dir().join("registry.log");
        let child = Command::new("nsenter")
            .arg(format!("--net={}", namespace.display()))
            .args(["setpriv", "--pdeathsig=KILL", "docker-registry", "serve"])
            .arg(&path)
            .stdout(File::create(&log)?)
            .spawn()
            .context("failed to run nsenter")?;
        let registry = Self { child, log };

        wait_until("docker-registry answers", WAIT, || {
            Ok(node
                .lab
                .get(node.index, address.port(), "/v2/", WAIT)?
                .status
                == 200)
        })?;
        Ok(registry)
    }

    /// Returns the bytes of all blobs that it has sent. Its log has the format of Apache's.
    fn sent_bytes(&self) -> Result<u64> {
        let log = fs::read_to_string(&self.log)?;
        let bytes: u64 = log
            .lines()
            .filter(|line| line.contains("\"GET /v2/") && line.contains("/blobs/"))
            .filter_map(|line| line.split(' ').nth(9)?.parse::<u64>().ok())
            .sum();
        ensure!(
            bytes >= PADDING_BYTES,
            "the registry sent only {bytes} bytes, so a node had the image"
        );
        Ok(bytes)
    }
}

impl Drop for Registry {
    fn drop(&mut self) {
        // It may have ended already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
