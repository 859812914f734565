//! `shoal stack deploy`: images are built beside the client, and reach all nodes without a registry.

use std::fs;
use std::path::Path;

use anyhow::{Result, ensure};
use shoal_tests::lab::{Driver, Lab, PACKAGES_WAIT};
use shoal_tests::shoal::{Output, run};
use shoal_tests::wait::wait_until;

use crate::{START_WAIT, WAIT, check, cluster};

const DOCKERFILE: &str = "FROM scratch\nCOPY busybox /busybox\nCOPY code /code\nCMD [\"/busybox\", \"sleep\", \"900\"]\n";
const COMPOSE_FILE: &str = "
services:
  web:
    build: .
    stop_signal: SIGKILL
    deploy: {mode: global, update_config: {monitor: 1s, parallelism: 0}, rollback_config: {monitor: 1s, parallelism: 0}}
";

#[test]
#[ignore = "needs root and buildah"]
fn built_images_reach_all_nodes_and_later_ones() -> Result<()> {
    let cluster = cluster(3, Driver::Embedded, |config| config.managers = Some(1))?;
    check(&cluster, ship(&cluster))
}

pub(super) fn ship(lab: &Lab) -> Result<()> {
    let shoal = lab.node(1).shoal();
    lab.node(1).start()?;
    lab.node(1).wait_answers(START_WAIT)?;
    lab.record_tokens(lab.node(1))?;
    lab.node(2).start()?;
    let ready = || Ok(shoal.ok(&["node", "ls"])?.matches("Ready").count() == 2);
    wait_until("two nodes are ready", WAIT, ready)?;
    let runs = |node: usize, code: &str| {
        let read = || {
            Ok(shoal
                .run(&["exec", &format!("web.n{node}"), "/busybox", "cat", "/code"])?
                .stdout
                == code)
        };
        wait_until(&format!("n{node} runs the code '{code}'"), WAIT, read)
    };
    let laptop = tempfile::tempdir()?;
    let app = laptop.path().join("app");
    fs::create_dir(&app)?;
    fs::copy("/bin/busybox", app.join("busybox"))?;
    fs::write(app.join("Dockerfile"), DOCKERFILE)?;
    fs::write(app.join("code"), "one")?;

    fs::write(
        app.join("compose.yml"),
        format!("{COMPOSE_FILE}    platform: linux/s390x\n"),
    )?;
    let refused = deploy(lab, &app, &["--build"])?;
    ensure!(
        refused.code == 1
            && refused
                .stderr
                .contains("it is for linux/s390x, but the nodes are"),
        "{refused:?}"
    );
    ensure!(
        shoal.ok(&["image", "ls", "-q"])?.is_empty()
            && shoal.ok(&["service", "ls", "-q"])?.is_empty()
    );

    fs::write(app.join("compose.yml"), COMPOSE_FILE)?;
    let first = deploy(lab, &app, &[])?.success()?;
    ensure!(first.contains("(2 of 2 layers)"), "{first}");
    runs(2, "one")?;
    let unchanged = deploy(lab, &app, &[])?.success()?;
    ensure!(
        !unchanged.contains("Sending") && !unchanged.contains("Updating"),
        "{unchanged}"
    );

    fs::write(app.join("code"), "two")?;
    let planned = deploy(lab, &app, &["--dry-run"])?.success()?;
    ensure!(planned.contains("send image app-web:shoal-"), "{planned}");
    let second = deploy(lab, &app, &[])?.success()?;
    ensure!(
        second.contains("(1 of 2 layers)") && !second.contains("(2 of 2 layers)"),
        "{second}"
    );
    runs(2, "two")?;
    lab.node(3).start()?;
    runs(3, "two")?;
    shoal.ok(&["stack", "rollback", "app"])?;
    runs(3, "one")?;

    // A node that lacks the lower layers gets the whole image, although it has no task.
    shoal.ok(&["stack", "rm", "--detach=false", "app"])?;
    let worker = lab.node(2).shoal();
    let images = || worker.ok(&["image", "ls", "-q"]);
    wait_until("n2 has no image", WAIT, || {
        Ok(worker
            .ok(&["image", "prune", "-af"])
            .and_then(|_| images())?
            .is_empty())
    })?;
    shoal.ok(&["node", "update", "--availability", "pause", "n2"])?;
    fs::write(app.join("code"), "three")?;
    let third = deploy(lab, &app, &["--build"])?.success()?;
    ensure!(
        third.contains("(1 of 2 layers)") && !images()?.is_empty(),
        "{third}"
    );
    Ok(())
}

/// Deploys the application in `app`, with a store for buildah beside it.
fn deploy(lab: &Lab, app: &Path, flags: &[&str]) -> Result<Output> {
    let settings = app.with_file_name("storage.conf");
    let [store, state] = ["store", "run"].map(|name| app.with_file_name(name));
    fs::write(
        &settings,
        format!("[storage]\ndriver = 'vfs'\ngraphroot = {store:?}\nrunroot = {state:?}\n"),
    )?;
    let mut command = lab.node(1).shoal().command(&["stack", "deploy"]);
    command
        .args(flags)
        .current_dir(app)
        .env("SHOAL_BUILDER", "buildah")
        .env("CONTAINERS_STORAGE_CONF", settings);
    run(command, PACKAGES_WAIT)
}
