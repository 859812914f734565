//! What only versions since 0.4 store: the manifest of a pulled image, the output of a removed task, and a stack with
//! its history and sent files.

use std::fs;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};

use crate::lab::{IMAGE, Lab, Node};
use crate::pack_image;
use crate::shoal::{run, text};
use crate::wait::wait_until;

/// An image of 2 kB that node 1 has pulled. No task has used it, so it is never collected.
pub const PULLED_IMAGE: &str = "127.0.0.1:5000/tiny:latest";

/// The registry of that image, inside the network namespace of node 1.
const REGISTRY: &str = "127.0.0.1:5000";

/// The content of a sent file after a program has written to it.
const EDITED: &str = "what a program wrote";

const WAIT: Duration = Duration::from_secs(90);

/// Stores all of it on node 1.
pub fn fill(lab: &Lab) -> Result<()> {
    let node = lab.node(1);
    deploy_stack(node).context("deploy a stack")?;
    archive_log(node).context("archive a log")?;
    pull_image(node).context("pull an image")?;
    check(lab)
}

/// Fails unless the cluster has what [`fill`] stored.
pub fn check(lab: &Lab) -> Result<()> {
    let shoal = lab.node(1).shoal();
    let archive = lab.node(1).dir().join("saved.tar");
    shoal.ok(&["save", "-o", &archive.to_string_lossy(), PULLED_IMAGE])?;

    let history = shoal.json(&["stack", "history", "app"])?;
    ensure!(
        history.len() == 1 && text(&history[0], "Result") == "succeeded",
        "the stack's history is {history:?}"
    );

    // A version that cannot read the list of sent files puts the original back.
    let content = fs::read_to_string(sent_file(lab.node(1))?)?;
    ensure!(content == EDITED, "the sent file has {content:?}");

    wait_until("the output of a removed task is shown", WAIT, || {
        let output = shoal.ok(&["service", "logs", "archived"])?;
        Ok(output.contains("whoami: listening"))
    })
    .map(drop)
}

fn deploy_stack(node: Node<'_>) -> Result<()> {
    let files = node.dir().join("files");
    let project = node.dir().join("project");
    fs::create_dir_all(files.join("site"))?;
    fs::create_dir_all(&project)?;
    fs::write(files.join("site/page"), "what was sent")?;
    let compose = format!(
        "services:
  web:
    image: {IMAGE}
    volumes: ['./site:/site:rw']
    deploy: {{placement: {{constraints: [node.hostname==n1]}}}}
"
    );
    fs::write(files.join("compose.yml"), compose)?;

    // Files that the nodes see are not sent, so the project has them in the client's mount namespace alone.
    let script = r#"mount --bind "$0" "$1" && cd "$1" && shift && exec "$@""#;
    let client = node
        .shoal()
        .command(&["stack", "deploy", "-q", "-c", "compose.yml", "app"]);
    let mut command = Command::new("unshare");
    command
        .args(["-m", "sh", "-c", script])
        .args([files, project])
        .arg(client.get_program())
        .args(client.get_args());
    run(command, WAIT)?.success()?;

    Ok(fs::write(sent_file(node)?, EDITED)?)
}

fn sent_file(node: Node<'_>) -> Result<PathBuf> {
    fs::read_dir(node.data_dir().join("volumes"))?
        .flatten()
        .map(|volume| volume.path().join("_data/page"))
        .find(|path| path.is_file())
        .context("no volume has the sent file")
}

fn archive_log(node: Node<'_>) -> Result<()> {
    let shoal = node.shoal();
    shoal.ok(&[
        "service",
        "create",
        "--name=archived",
        "--constraint=node.hostname==n1",
        IMAGE,
    ])?;
    shoal.ok(&["service", "scale", "archived=0"])?;

    let id = shoal.ok(&["service", "inspect", "--format={{.ID}}", "archived"])?;
    wait_until("the archive has a log of the service", WAIT, || {
        let mut logs = fs::read_dir(node.data_dir().join("logs"))?.flatten();
        Ok(logs.any(|log| log.file_name().to_string_lossy().starts_with(id.trim())))
    })
    .map(drop)
}

fn pull_image(node: Node<'_>) -> Result<()> {
    let shoal = node.shoal();
    let architecture = if cfg!(target_arch = "aarch64") {
        "arm64"
    } else {
        "amd64"
    };
    let archive = node.dir().join("tiny.tar");
    fs::write(
        &archive,
        pack_image::pack("shoal/tiny", b"never run", architecture)?,
    )?;
    shoal.ok(&["image", "load", "-i", &archive.to_string_lossy()])?;
    shoal.ok(&["tag", "shoal/tiny:latest", PULLED_IMAGE])?;

    let _registry = Registry::start(node)?;
    wait_until("the registry takes the image", WAIT, || {
        shoal.ok(&["push", PULLED_IMAGE]).map(|_| true)
    })?;
    shoal.ok(&["image", "rm", "shoal/tiny:latest", PULLED_IMAGE])?;
    shoal.ok(&["image", "pull", PULLED_IMAGE]).map(drop)
}

/// A registry that keeps its images in memory, and ends when it is dropped.
struct Registry(Child);

impl Registry {
    fn start(node: Node<'_>) -> Result<Self> {
        let config = node.dir().join("registry.yml");
        let settings = format!(
            "version: 0.1\nlog: {{level: error}}\nstorage: inmemory\nhttp: {{addr: '{REGISTRY}'}}\n"
        );
        fs::write(&config, settings)?;

        let namespace = node.namespace().context("the node has no namespace")?;
        Command::new("nsenter")
            .arg(format!("--net={}", namespace.display()))
            .args(["--", "docker-registry", "serve"])
            .arg(config)
            .stdout(Stdio::null())
            .spawn()
            .map(Self)
            .context("run docker-registry")
    }
}

impl Drop for Registry {
    fn drop(&mut self) {
        // The registry may have ended already.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}
