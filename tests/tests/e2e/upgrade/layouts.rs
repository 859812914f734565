//! A stack that 0.7 has deployed with each kind of storage, and with data in each, is deployed again by this version.

use anyhow::{Context, Result, ensure};
use shoal_tests::lab::{Driver, Lab, bin_dir, released_programs};
use shoal_tests::wait::wait_until;

use super::{PREVIOUS, containers, replace};
use crate::services::deploy::laptop::Laptop;
use crate::{WAIT, check, cluster, load_busybox, load_image_with_volume};

const FILE: &str = "services:
  copy: {<<: *idle, volumes: ['./app.conf:/app.conf']}
  merged: {<<: *idle, volumes: ['./config:/d']}
  once: {<<: *idle, volumes: ['./uploads:/d']}
  file: {<<: *idle, volumes: ['./app.sqlite:/d/row']}
  empty: {<<: *idle, volumes: ['./data:/d']}
  unnamed: {<<: *idle, volumes: [/d]}
  scratch: {<<: *idle, volumes: [/tmp]}
  image: {<<: *idle, image: declares}
  shared: {<<: *idle, scale: 2, restart: always, volumes: ['one:/d']}
  split: {<<: *idle, scale: 2, volumes: ['many:/d']}
volumes: {one: , many: }";

/// The tasks that write their own name into `/d/row`.
const WRITERS: [&str; 9] = [
    "merged", "once", "file", "empty", "unnamed", "image", "shared.1", "split.1", "split.2",
];

#[test]
#[ignore = "needs root"]
fn each_layout_of_0_7_keeps_its_data_with_the_line_that_the_refusal_names() -> Result<()> {
    let old = released_programs(PREVIOUS)?;
    let cluster = cluster(2, Driver::Embedded, |config| {
        config.bin_dir = old;
        config.managers = Some(1);
    })?;
    cluster.form()?;
    check(&cluster, deploy_again(&cluster))
}

fn deploy_again(lab: &Lab) -> Result<()> {
    let image = load_busybox(lab)?;
    load_image_with_volume(lab, &image, "/d")?;
    let mut laptop = Laptop::new(lab, &image)?;
    laptop.compose(FILE)?;
    for name in ["app.conf", "config/a", "uploads/a", "app.sqlite"] {
        laptop.write(name, "sent")?;
    }
    laptop.deploy(&[])?;
    for task in WRITERS {
        laptop.expect(task, &format!("echo {task} >/d/row"), "")?;
    }

    let before = containers(lab);
    for node in [1, 2] {
        replace(lab, node, &bin_dir()?)?;
    }
    laptop.shoal = lab.node(1).shoal();
    wait_until("the upgrade is finished", WAIT, || {
        Ok(laptop.shoal.run(&["upgrade", "finish"])?.code == 0)
    })?;

    let mut file = FILE.to_owned();
    let mut refuse = |text: &str, edit: &dyn Fn(&str, &str) -> Result<String>| {
        let refusal = laptop.fail(&[], &[text])?.stderr;
        file = edit(&file, &refusal)?;
        laptop.compose(&file)
    };
    refuse("shoal.image-volumes: discard", &|file, _| {
        Ok(file.replace(
            "[/tmp]",
            "[/tmp], deploy: {labels: {shoal.image-volumes: discard}}",
        ))
    })?;
    refuse("'./app.conf:/app.conf:ro'", &|file, _| {
        Ok(file.replace(":/app.conf", ":/app.conf:ro"))
    })?;
    for mount in ["'./app.sqlite:/d/row'", "'./uploads:/d'"] {
        refuse("move your files away", &|file, refusal| {
            let (_, advice) = refusal.split_once("mount '").context("no advice")?;
            let quoted = Vec::from_iter(advice.split('\''));
            let file = file.replace(mount, quoted[0]);
            Ok(file.replace("{one: ,", &format!("{{one: , {},", quoted[2])))
        })?;
    }
    refuse("shoal.volumes: per-replica", &|file, _| {
        let label = "deploy: {labels: {shoal.volumes: per-replica}}";
        Ok(file.replace("['many:/d']", &format!("['many:/d'], {label}")))
    })?;
    ensure!(containers(lab) == before, "a task was replaced");

    // The second deployment replaces every task.
    laptop.deploy(&[])?;
    laptop.compose(&file.replace("*idle,", "*idle, environment: [A=b],"))?;
    laptop.deploy(&[])?;
    for task in WRITERS {
        laptop.expect(task, "cat /d/row", task)?;
    }
    laptop.expect("shared.2", "cat /d/row", "shared.1")?;
    laptop.expect("copy", "cat /app.conf", "sent")?;
    laptop.expect("merged", "cat /d/a", "sent")?;
    laptop.expect("once", "cat /d/a", "sent")
}
