//! Standbys of services with several volumes, of which one is new, too large, or declared by the image.

use std::fs;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use shoal_tests::lab::{Lab, Node};
use shoal_tests::shoal::run;
use shoal_tests::standby::copies;
use shoal_tests::wait::wait_until;

use crate::services::deploy::laptop::Laptop;
use crate::{START_WAIT, WAIT, check, formed, load_busybox};

/// Gives a node a disk of this size for its volumes. Of 300 MiB, about 40 are left beside the reserve.
pub(super) fn limit_disk(node: Node<'_>, size: &str) -> Result<()> {
    node.stop()?;
    let mut mount = Command::new("mount");
    mount.args(["-t", "tmpfs", "-o", &format!("size={size}"), "tmpfs"]);
    mount.arg(node.data_dir().join("volumes"));
    run(mount, WAIT)?.success()?;
    node.start_and_wait(START_WAIT).map(drop)
}

/// Waits until a volume has a fresh copy on a node.
fn wait_for_copy(lab: &Lab, volume: &str, node: &str) -> Result<()> {
    wait_until(
        &format!("{node} has a fresh copy of {volume}"),
        WAIT,
        || {
            let all = copies(lab)?;
            let copy = all
                .iter()
                .find(|copy| copy.volume == volume)
                .context("no standby")?;
            Ok(copy.node == node
                && copy.error.is_empty()
                && copy.age_seconds.is_some_and(|age| age < 3))
        },
    )
    .map(drop)
}

/// Returns a cluster's project whose volumes are on n2, and whose first standby is n3, which has a small disk.
fn prepare(lab: &Lab) -> Result<Laptop> {
    limit_disk(lab.node(3), "300m")?;
    let laptop = Laptop::new(lab, &load_busybox(lab)?)?;
    for volume in ["app_db", "app_uploads"] {
        laptop
            .shoal
            .ok(&["volume", "create", "--node", "n2", volume])?;
    }
    laptop
        .shoal
        .ok(&["node", "update", "--availability", "pause", "n1"])?;
    Ok(laptop)
}

fn fill_uploads(lab: &Lab) -> Result<()> {
    let path = lab
        .node(2)
        .data_dir()
        .join("volumes/app_uploads/_data/video");
    Ok(fs::write(path, vec![1; 100 << 20])?)
}

#[test]
#[ignore = "needs root"]
fn a_volume_that_outgrows_its_standby_gets_another_and_stops_no_other_copy() -> Result<()> {
    let cluster = formed(3)?;
    check(&cluster, outgrow(&cluster))
}

fn outgrow(lab: &Lab) -> Result<()> {
    let laptop = prepare(lab)?;
    laptop.compose(
        "services:
  db: {<<: *idle, volumes: ['db:/data'], labels: {shoal.standby: 1s}}
  web: {<<: *idle, volumes: ['uploads:/data'], labels: {shoal.standby: 1s}}
volumes: {db: , uploads: }",
    )?;
    laptop.deploy(&[])?;
    for volume in ["app_db", "app_uploads"] {
        wait_for_copy(lab, volume, "n3")?;
    }

    // A stray file among the volumes does no harm either.
    fs::write(lab.node(2).data_dir().join("volumes/db.tar"), "")?;
    fill_uploads(lab)?;
    wait_until("the copy of the uploads is late", WAIT, || {
        let all = copies(lab)?;
        Ok(all
            .iter()
            .any(|copy| copy.error.contains("not enough disk space") && copy.age_seconds > Some(6)))
    })?;
    wait_for_copy(lab, "app_db", "n3")?;

    laptop
        .shoal
        .ok(&["node", "update", "--availability", "active", "n1"])?;
    wait_for_copy(lab, "app_uploads", "n1")
}

#[test]
#[ignore = "needs root"]
fn a_forced_promotion_starts_a_volume_without_a_copy_empty() -> Result<()> {
    let cluster = formed(3)?;
    check(&cluster, force(&cluster))
}

fn force(lab: &Lab) -> Result<()> {
    let laptop = prepare(lab)?;
    let shoal = &laptop.shoal;
    fill_uploads(lab)?;
    laptop.compose(
        "services: {db: {<<: *idle, volumes: ['db:/data', 'uploads:/uploads'], labels: {shoal.standby: 1s}}}
volumes: {db: , uploads: }",
    )?;
    laptop.deploy(&[])?;
    laptop.expect("db", "touch /data/row", "")?;
    let copy = lab.node(3).data_dir().join("volumes");
    wait_until("the row is copied", WAIT, || {
        Ok(fs::read_dir(&copy)?
            .flatten()
            .any(|entry| entry.path().join("_data/row").exists()))
    })?;
    wait_for_copy(lab, "app_db", "n3")?;

    lab.node(2).crash()?;
    wait_until("the status has the command", WAIT, || {
        let status = shoal.run(&["status"])?;
        Ok(format!("{}{}", status.stdout, status.stderr)
            .contains("shoal volume promote --force app_db"))
    })?;
    let refused = shoal.run(&["volume", "promote", "-y", "app_db"])?;
    ensure!(
        refused.code == 1 && refused.stderr.contains("--force"),
        "{refused:?}"
    );
    shoal.ok(&["volume", "promote", "-y", "--force", "app_db"])?;
    laptop.expect("db", "ls /data; ls /uploads", "row")?;

    lab.node(2).start_and_wait(START_WAIT)?;
    let aside = lab
        .node(2)
        .data_dir()
        .join("volumes/app_uploads.aside-1/_data/video");
    wait_until("the uploads are set aside", WAIT, || Ok(aside.exists())).map(drop)
}
