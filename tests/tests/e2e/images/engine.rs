//! Deploy, edit and redeploy on Docker Engine. `scripts/test docker-newest` runs these with containerd's image store.

use std::fs;
use std::process::Command;

use anyhow::{Result, ensure};
use shoal_tests::lab::{Driver, IMAGE, Lab, Node, PACKAGES_WAIT, repository};
use shoal_tests::pack_image;
use shoal_tests::shoal::run;

use crate::{WAIT, check, cluster};

#[test]
#[ignore = "needs root, buildah and Docker Engine"]
fn a_rebuild_sends_only_the_changed_layer() -> Result<()> {
    let lab = cluster(3, Driver::Docker, |config| config.managers = Some(1))?;
    check(&lab, super::build::ship(&lab))
}

#[test]
#[ignore = "needs root and Docker Engine"]
fn a_new_image_under_the_same_tag_is_deployed_and_a_damaged_one_is_refused() -> Result<()> {
    let lab = cluster(2, Driver::Docker, |config| config.managers = Some(1))?;
    lab.form()?;
    check(&lab, reload(&lab))
}

fn reload(lab: &Lab) -> Result<()> {
    let shoal = lab.node(1).shoal();
    let directory = tempfile::tempdir()?;
    let [archive, compose] = ["image.tar", "compose.yml"].map(|name| {
        let path = directory.path().join(name);
        path.to_string_lossy().into_owned()
    });
    let deploy = "{mode: global, update_config: {monitor: 1s, parallelism: 0}}";
    let services = format!("services: {{web: {{image: '{IMAGE}', deploy: {deploy}}}}}");
    fs::write(&compose, services)?;

    let original = fs::read(repository().join("target/demo/whoami.tar"))?;
    let load = |bytes: &[u8]| {
        fs::write(&archive, bytes)?;
        shoal.run(&["image", "load", "--all", "-i", &archive])
    };
    let deploy = || shoal.run_within(&["stack", "deploy", "-c", &compose, "shop"], PACKAGES_WAIT);

    for version in ["one", "two"] {
        load(&pack_image::padded(&original, version.as_bytes())?)?.success()?;
        let deployed = deploy()?;
        ensure!(
            deployed.code == 0 && !deployed.stderr.contains("could not be accessed"),
            "{deployed:?}"
        );

        for node in lab.nodes() {
            let loaded = docker(node, &["inspect", "--format", "{{.Id}}", IMAGE])?;
            let container = docker(node, &["ps", "--quiet"])?;
            let running = docker(
                node,
                &["inspect", "--format", "{{.Image}}", container.trim()],
            )?;
            ensure!(running == loaded, "{version}: {running} runs, not {loaded}");
        }
    }
    let unchanged = deploy()?.success()?;
    ensure!(!unchanged.contains("Updating"), "{unchanged}");

    let mut damaged = pack_image::padded(&original, b"three")?;
    let middle = damaged.len() / 2;
    damaged[middle] ^= 1;
    let refused = load(&damaged)?;
    ensure!(
        refused.code == 1 && !refused.stdout.contains("Loaded"),
        "{refused:?}"
    );
    Ok(())
}

pub(super) fn docker(node: Node<'_>, arguments: &[&str]) -> Result<String> {
    let mut docker = Command::new("docker");
    docker
        .arg(format!("--host=unix://{}", node.socket().display()))
        .args(arguments);
    run(docker, WAIT)?.success()
}
