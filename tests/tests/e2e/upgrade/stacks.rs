//! A stack that a released version has deployed, and that this one deploys again.

use anyhow::{Result, ensure};
use shoal_tests::lab::{Driver, Lab, bin_dir, released_programs};
use shoal_tests::wait::wait_until;

use super::{V0_3, V0_4, containers, replace};
use crate::services::deploy::laptop::Laptop;
use crate::{WAIT, check, cluster, load_busybox};

const FILE: &str = "services:
  web: {<<: *idle, volumes: ['./app.conf:/app.conf', './site:/www:ro', './config:/config', './data:/data']}
  a: {<<: *idle, network_mode: host}
  b: {<<: *idle, network_mode: host}";

#[test]
#[ignore = "needs root"]
fn a_stack_of_0_3_keeps_its_tasks_and_its_data() -> Result<()> {
    let old = released_programs(V0_3)?;
    let cluster = cluster(2, Driver::Embedded, |config| {
        config.bin_dir = old;
        config.managers = Some(1);
    })?;
    cluster.form()?;
    check(&cluster, deploy_again(&cluster))
}

fn deploy_again(lab: &Lab) -> Result<()> {
    let mut laptop = Laptop::new(lab, &load_busybox(lab)?)?;
    laptop.compose(FILE)?;
    for name in ["app.conf", "site/a", "config/a", "data/a"] {
        laptop.write(name, "sent ")?;
    }
    laptop.deploy(&[])?;
    laptop.expect(
        "web",
        "echo -n 'kept ' | tee /config/b /data/b >/dev/null",
        "",
    )?;
    let before = containers(lab);

    for node in [1, 2] {
        replace(lab, node, &bin_dir()?)?;
    }
    laptop.shoal = lab.node(1).shoal();
    wait_until("the upgrade is finished", WAIT, || {
        Ok(laptop.shoal.run(&["upgrade", "finish"])?.code == 0)
    })?;
    laptop.fail(&[], &["'./app.conf:/app.conf:ro'"])?;
    ensure!(containers(lab) == before, "tasks were replaced");

    let file = FILE.replace(":/app.conf'", ":/app.conf:ro'");
    laptop.compose(&file.replace(":/config'", ":/config:rw'"))?;
    laptop.fail(&[], &["./data", "move your files away"])?;
    std::fs::remove_file(laptop.path("data/a"))?;
    laptop.deploy(&[])?;
    laptop.expect(
        "web",
        "echo -n 'written ' >>/config/a; cat /config/* /data/*",
        "sent written kept sent kept",
    )
}

#[test]
#[ignore = "needs root"]
fn services_of_0_4_continue_sharing_their_uploads() -> Result<()> {
    let old = released_programs(V0_4)?;
    let cluster = cluster(3, Driver::Embedded, |config| {
        config.bin_dir = old;
        config.use_roles();
    })?;
    cluster.form()?;
    check(&cluster, share_uploads(&cluster))
}

fn share_uploads(lab: &Lab) -> Result<()> {
    let file = "services:
  web: {<<: *idle, volumes: ['uploads:/uploads'], environment: [V=1]}
  worker: {<<: *idle, volumes: ['uploads:/uploads']}
volumes: {uploads: }";
    let mut laptop = Laptop::new(lab, &load_busybox(lab)?)?;
    laptop.compose(file)?;
    laptop.deploy(&[])?;
    laptop.expect("web", "touch /uploads/a", "")?;
    let before = containers(lab);

    // The new client also deploys through a daemon of 0.4, which reviews no plan.
    let redeploy = |laptop: &Laptop| {
        let again = laptop.stack(&["deploy", "-q"])?;
        ensure!(
            again.code == 0 && again.stdout == "nothing to change\n" && again.stderr.is_empty(),
            "{again:?}"
        );
        Ok(())
    };
    laptop.shoal.binary = bin_dir()?.join("shoal");
    redeploy(&laptop)?;
    for node in 1..=3 {
        replace(lab, node, &bin_dir()?)?;
        redeploy(&laptop)?;
    }
    wait_until("the upgrade is finished", WAIT, || {
        Ok(laptop.shoal.run(&["upgrade", "finish"])?.code == 0)
    })?;
    redeploy(&laptop)?;
    ensure!(containers(lab) == before, "tasks were replaced");

    laptop.compose(&file.replace("V=1", "V=2"))?;
    laptop.deploy(&[])?;
    laptop.expect("web", "touch /uploads/b", "")?;
    laptop.expect("worker", "ls /uploads", "a\nb")
}
