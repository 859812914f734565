//! `stack rm --volumes`.

use anyhow::{Result, ensure};
use shoal_tests::lab::Lab;
use shoal_tests::wait::wait_until;

use super::laptop::Laptop;
use crate::{WAIT, check, formed, load_busybox};

const SERVICES: &str = "
services:
  db: {<<: *idle, volumes: ['own:/own', 'shared:/shared', 'app_external:/external', '/anonymous', './data:/data']}
  shard: {<<: *idle, volumes: ['slot:/slot']}
volumes: {own: , shared: , app_external: {external: true}, slot: {name: 'app_slot{{.Task.Slot}}'}}
";

#[test]
#[ignore = "needs root"]
fn only_the_stacks_own_volumes_are_deleted_and_only_with_consent() -> Result<()> {
    let lab = formed(1)?;
    check(&lab, remove(&lab))
}

fn remove(lab: &Lab) -> Result<()> {
    let image = load_busybox(lab)?;
    let laptop = Laptop::new(lab, &image)?;
    let shoal = &laptop.shoal;
    shoal.ok(&["volume", "create", "--node=n1", "app_external"])?;
    laptop.compose(SERVICES)?;
    laptop.deploy(&[])?;
    shoal.ok(&[
        "service",
        "create",
        "-d",
        "--name=other",
        "--replicas=0",
        "--mount=source=app_shared,target=/s",
        &image,
    ])?;

    let unasked = laptop.stack(&["rm", "--volumes", "app"])?;
    ensure!(
        unasked.code == 1 && unasked.stderr.contains("--yes"),
        "{unasked:?}"
    );
    laptop.expect("db", "echo runs", "runs")?;

    laptop
        .stack(&["rm", "--volumes", "--yes", "app"])?
        .success()?;
    let left = shoal.ok(&["volume", "ls", "-q"])?;
    ensure!(left == "app_external\napp_shared\n", "{left}");

    // Nothing mounts the shared volume now, and it has the label of a stack that is gone.
    shoal.ok(&["service", "rm", "other"])?;
    let again = laptop.stack(&["rm", "--volumes", "--yes", "app"])?;
    ensure!(again.stderr.contains("app_shared on n1 stays"), "{again:?}");
    ensure!(shoal.ok(&["volume", "ls", "-q"])? == left);
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn standby_copies_are_deleted_with_their_volumes() -> Result<()> {
    let lab = formed(3)?;
    check(&lab, remove_copies(&lab))
}

fn remove_copies(lab: &Lab) -> Result<()> {
    let laptop = Laptop::new(lab, &load_busybox(lab)?)?;
    let volumes = || laptop.shoal.ok(&["volume", "ls", "-q"]);
    laptop.compose(
        "services: {db: {<<: *idle, volumes: ['db:/db'], labels: [shoal.standby=1s]}}\nvolumes: {db: }",
    )?;
    laptop.deploy(&[])?;
    laptop.expect("db", "echo row >/db/rows; cat /db/rows", "row")?;
    wait_until("the volume has a copy", WAIT, || {
        Ok(volumes()?.contains("app_db@standby"))
    })?;

    let removed = laptop
        .stack(&["rm", "--volumes", "--yes", "app"])?
        .success()?;
    ensure!(
        removed.contains("Removing volume app_db@standby"),
        "{removed}"
    );
    let left = volumes()?;
    ensure!(left.is_empty(), "{left}");

    // The cluster must not wait for the deleted data.
    laptop.deploy(&[])?;
    laptop.expect("db", "test -e /db/rows || echo empty", "empty")?;
    Ok(())
}
