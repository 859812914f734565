//! One machine, in network and mount namespaces of the test's own, on which the same containers run with the embedded
//! driver, with the docker driver, and with Docker Engine alone.
//!
//! The machine has an `/etc/resolv.conf` of its own, which a test may write at any time.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use rustix::mount::{MountFlags, MountPropagationFlags, mount, mount_bind, mount_change};
use rustix::thread::{LinkNameSpaceType, UnshareFlags, move_into_link_name_space, unshare_unsafe};
use shoal_containers::docker::{DockerConfig, DockerDriver};

use super::network::run;
use super::*;

/// Name of the machine's network namespace, which only the test sees.
const NETWORK: &str = "machine";

pub(crate) struct Machine {
    pub(crate) node: Node,
    pub(crate) embedded: EmbeddedDriver,
    pub(crate) docker: DockerDriver,
    /// The node of the docker driver, and its part of the cluster's networks.
    pub(crate) docker_node: NodeIdentity,
    pub(crate) docker_overlay: Overlay,
    pub(crate) engine: Engine,
}

/// Runs a test on a machine of its own.
pub(crate) fn on_a_machine(test: impl AsyncFnOnce(&Machine) -> anyhow::Result<()>) {
    let files = tempfile::tempdir().expect("a directory");
    enter(files.path()).expect("tests need root");
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build();
    let result = runtime.expect("threads can be made").block_on(async {
        let machine = Machine::new(files.path()).await?;
        let result = test(&machine).await;
        machine.close().await.and(result)
    });
    result.expect("the test's own promises");
}

/// Moves this thread into the namespaces of a new machine.
pub(crate) fn enter(files: &Path) -> anyhow::Result<()> {
    // SAFETY: only mounts are separated; file descriptor tables stay shared.
    unsafe { unshare_unsafe(UnshareFlags::NEWNS) }?;
    mount_change(
        "/",
        MountPropagationFlags::PRIVATE | MountPropagationFlags::REC,
    )?;
    fs::create_dir_all("/run/netns")?;
    mount("none", "/run/netns", "tmpfs", MountFlags::empty(), None)?;
    run(&format!("ip netns add {NETWORK}"))?;
    let network = fs::File::open(Path::new("/run/netns").join(NETWORK))?;
    move_into_link_name_space(
        std::os::fd::AsFd::as_fd(&network),
        Some(LinkNameSpaceType::Network),
    )?;
    run("ip link set lo up")?;
    let resolv_conf = resolv_conf(files);
    fs::write(&resolv_conf, "")?;
    Ok(mount_bind(&resolv_conf, "/etc/resolv.conf")?)
}

fn resolv_conf(files: &Path) -> PathBuf {
    files.join("resolv.conf")
}

impl Machine {
    async fn new(files: &Path) -> anyhow::Result<Self> {
        let engine = Engine::new(files);
        engine.up()?;
        let (node, embedded) = Node::new().await?;
        let mut docker_node = conformance::test_node();
        docker_node.id =
            NodeId::from_public_key(&Sha256::digest(docker_node.id.to_string()).into());
        let docker_overlay =
            Overlay::start(docker_node.id, Handle::current(), OverlayMetrics::default())?;
        let docker = DockerDriver::connect(DockerConfig {
            host: Some(engine.host()),
            node: docker_node.id,
            cluster: Some(docker_node.cluster),
            hostname: docker_node.hostname.clone(),
            data_dir: files.to_owned(),
            container_pool: "10.212.0.0/16".parse()?,
            overlay: docker_overlay.clone(),
        });
        Ok(Self {
            node,
            embedded,
            docker: docker.await?,
            docker_node,
            docker_overlay,
            engine,
        })
    }

    /// Loads an image for all drivers.
    pub(crate) async fn load(&self, image: &TestImage) -> anyhow::Result<()> {
        self.embedded.load_image(&mut &image.archive[..]).await?;
        self.docker.load_image(&mut &image.archive[..]).await?;
        Ok(())
    }

    async fn close(self) -> anyhow::Result<()> {
        self.docker.close().await?;
        self.docker_overlay.close().await?;
        self.node.close(self.embedded).await
    }
}

/// A Docker Engine on the machine, which stops when this is dropped.
pub(crate) struct Engine {
    dir: PathBuf,
    resolv_conf: PathBuf,
}

impl Engine {
    /// Prepares an engine on the machine with these files.
    pub(crate) fn new(files: &Path) -> Self {
        Self {
            dir: files.join("engine"),
            resolv_conf: resolv_conf(files),
        }
    }

    pub(crate) fn host(&self) -> String {
        format!("unix://{}/docker.sock", self.dir.display())
    }

    pub(crate) fn up(&self) -> anyhow::Result<()> {
        self.script(
            "up",
            &[
                "--netns",
                NETWORK,
                "--resolv-conf",
                &self.resolv_conf.to_string_lossy(),
            ],
        )
    }

    /// Runs a command of Docker's client and returns the lines of its output.
    pub(crate) fn docker(&self, arguments: &[&str]) -> anyhow::Result<Vec<String>> {
        lines_of(self.client(arguments))
    }

    /// Like [`Self::docker`], without blocking the runtime.
    pub(crate) async fn docker_async(&self, arguments: &[&str]) -> anyhow::Result<Vec<String>> {
        let client = self.client(arguments);
        tokio::task::spawn_blocking(|| lines_of(client)).await?
    }

    fn client(&self, arguments: &[&str]) -> Command {
        let mut client = Command::new("docker");
        client.args(["--host", &self.host()]).args(arguments);
        client
    }

    fn script(&self, command: &str, options: &[&str]) -> anyhow::Result<()> {
        let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("../scripts/engine");
        let output = Command::new(script)
            .arg(command)
            .arg(&self.dir)
            .args(options)
            .output()?;
        ensure!(
            output.status.success(),
            "engine {command}: {}",
            String::from_utf8_lossy(&output.stderr)
        );
        Ok(())
    }
}

impl Drop for Engine {
    fn drop(&mut self) {
        if let Err(error) = self.script("down", &[]) {
            eprintln!("{error:#}");
        }
    }
}

fn lines_of(mut command: Command) -> anyhow::Result<Vec<String>> {
    let output = command.output()?;
    ensure!(
        output.status.success(),
        "{command:?}: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(String::from_utf8_lossy(&output.stdout)
        .lines()
        .map(str::to_owned)
        .collect())
}

/// Runs a container to its end with any driver, and returns its output.
pub(crate) async fn output_of(
    driver: &dyn Driver,
    plan: &ContainerPlan,
) -> anyhow::Result<Vec<String>> {
    driver.prepare(plan).await?;
    driver.start(plan.task).await?;
    tokio::time::timeout(TIMEOUT, driver.wait(plan.task)).await??;
    let lines: Vec<_> = driver
        .logs(plan.task, LogQuery::default())
        .await?
        .collect()
        .await;
    driver.remove(plan.task).await?;
    lines
        .into_iter()
        .map(|line| Ok(String::from_utf8_lossy(&line?.bytes).trim_end().to_owned()))
        .collect()
}
