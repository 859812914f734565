//! The backups of released versions, restored with this version on an empty node.

use std::fs;

use anyhow::{Context, Result, ensure};
use shoal_tests::lab::{Driver, Lab};
use shoal_tests::released::{PASSPHRASE, Release, surface};
use shoal_tests::wait::wait_until;

use crate::{START_WAIT, WAIT, check, cluster};

#[test]
#[ignore = "needs root"]
fn each_recorded_backup_is_restored_with_all_that_it_had() -> Result<()> {
    let mut releases = Release::all()?;
    releases.retain(|release| release.dir.join("backup").exists());
    ensure!(releases.len() >= 8, "only {} backups", releases.len());

    for release in releases {
        let cluster = cluster(1, Driver::Embedded, |config| config.bare = true)?;
        check(&cluster, restore(&cluster, &release)).with_context(|| release.commit())?;
    }
    Ok(())
}

fn restore(lab: &Lab, release: &Release) -> Result<()> {
    let passphrase = lab.config.dir.join("passphrase");
    fs::write(&passphrase, PASSPHRASE)?;
    lab.node(1).start_and_wait(START_WAIT)?;

    let shoal = lab.node(1).shoal();
    shoal.ok(&[
        "init",
        &format!("--restore={}", release.dir.join("backup").display()),
        &format!("--passphrase-file={}", passphrase.display()),
    ])?;

    let wanted = release.lines("stored.txt")?;
    wait_until("everything that was stored is there", WAIT, || {
        let found = surface::stored(lab)?;
        // The former manager is replaced by this node.
        let mut lost = Vec::from_iter(wanted.difference(&found));
        lost.retain(|line| !line.starts_with("/nodes "));
        ensure!(
            lost.is_empty(),
            "stored and not there, or changed: {lost:#?}"
        );
        Ok(true)
    })?;

    wait_until("the restored cluster accepts a write", WAIT, || {
        shoal.ok(&["network", "create", "--driver=overlay", "restored"])?;
        Ok(true)
    })
    .map(drop)
}
