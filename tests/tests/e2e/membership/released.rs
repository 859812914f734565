//! Data directories of released versions, started with this version: everything that was stored and offered is there.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;

use anyhow::{Context, Result, ensure};
use shoal_protocol::Level;
use shoal_tests::lab::{Driver, Lab};
use shoal_tests::released::{
    Contents, Release, populate, since_0_4, since_0_6, since_0_7, surface,
};
use shoal_tests::shoal::text;
use shoal_tests::wait::wait_until;

use crate::{WAIT, check, cluster};

/// Lines of the previous surface that this version does not have, with the reason. They begin with these words.
const CORRECTED: [(&str, &str); 4] = [
    (
        "GET /configs/ID.Spec.Labels.shoal.stack.",
        "since 0.8, the history of a stack is no config",
    ),
    (
        "GET /configs[].Spec.Labels.shoal.stack.",
        "since 0.8, the history of a stack is no config",
    ),
    (
        "metric shoal_document_",
        "since 0.8, these metrics have only their names with 'state'",
    ),
    (
        "flag shoal stack deploy --run-old-migrations",
        "since 0.8, each migration that the file names runs",
    ),
];

fn start_from_release(release: &Release) -> Result<()> {
    let cluster = cluster(2, Driver::Embedded, |config| {
        config.managers = Some(1);
        // The archived logs are as old as the release.
        config.flags.push("--log-retention=off".to_owned());
    })?;
    check(&cluster, check_release(&cluster, release)).with_context(|| release.commit())
}

fn check_release(lab: &Lab, release: &Release) -> Result<()> {
    for node in lab.nodes() {
        release.unpack(node.index, &node.data_dir())?;
        node.start_and_wait(WAIT)?;
    }
    wait_until("both nodes are ready", WAIT, || lab.all_ready())?;
    // The records of releases before 0.3 hold no images. Their services name a tag, so today's image serves.
    if release.contents() < Contents::LoadedImage {
        lab.load_image()?;
    }
    populate::settle(lab)?;

    // An older cluster has no way back, so its level rises by itself.
    let level = if release.is_previous() {
        Level::OLDEST
    } else {
        Level::CURRENT
    };
    wait_until(&format!("the cluster is at {level}"), WAIT, || {
        Ok(lab
            .node(1)
            .shoal()
            .ok(&["upgrade", "--format", "{{.Level}}"])?
            .trim()
            == level.to_string())
    })?;

    let mut wanted = release.lines("stored.txt")?;
    let histories = take_histories(&mut wanted);
    let found = surface::stored(lab)?;
    let lost: Vec<&String> = wanted.difference(&found).collect();
    ensure!(
        lost.is_empty(),
        "stored and not there, or changed: {lost:#?}"
    );
    let kept = fs::read_to_string(lab.node(1).data_dir().join(populate::KEPT))
        .context("the volume's file")?;
    ensure!(kept == populate::KEPT_TEXT, "the volume has {kept:?}");

    check_histories(lab, &histories)?;
    if release.is_previous() {
        finish_upgrade(lab)?;
        check_histories(lab, &histories)?;
    }
    wait_until("only the configs of users are left", WAIT, || {
        let configs = lab
            .node(1)
            .shoal()
            .ok(&["config", "ls", "--format", "{{.Name}}"])?;
        Ok(!configs.lines().any(is_of_history))
    })?;

    if release.contents() >= Contents::Since0_7 {
        since_0_7::check(lab)?;
        // The status shows a failed release for one day, and the record is older.
        since_0_7::fail_release(lab)?;
    }

    if release.is_previous() {
        check_surface(lab, release)?;
    }

    if release.contents() >= Contents::Since0_4 {
        since_0_4::check(lab)?;
    }
    if release.contents() >= Contents::Since0_6 {
        since_0_6::check(lab)?;
        since_0_6::deploy_again(lab)?;
        since_0_6::roll_back(lab)?;
    }
    Ok(())
}

/// Returns true for a config in which a client before 0.8 has kept the past of a stack.
fn is_of_history(name: &str) -> bool {
    [".history.", ".rollback.", ".revision."]
        .iter()
        .any(|part| name.contains(part))
}

/// Removes the lines about those configs. Returns the number of entries in the history of each stack.
fn take_histories(stored: &mut BTreeSet<String>) -> BTreeMap<String, usize> {
    let lines = stored.extract_if(.., |line| line.split(' ').nth(1).is_some_and(is_of_history));
    let histories = lines.filter_map(|line| {
        let (stack, entries) = line.split(' ').nth(1)?.split_once(".history.")?;
        Some((stack.to_owned(), entries.parse().ok()?))
    });
    histories.collect()
}

fn check_histories(lab: &Lab, histories: &BTreeMap<String, usize>) -> Result<()> {
    for (stack, entries) in histories {
        let history = lab.node(1).shoal().json(&["stack", "history", stack])?;
        ensure!(
            history.len() == *entries && text(&history[0], "Result") == "succeeded",
            "the history of {stack} is {history:?}"
        );
    }
    Ok(())
}

/// Until the upgrade is finished, `shoal stack` says that it changes nothing.
fn finish_upgrade(lab: &Lab) -> Result<()> {
    let shoal = lab.node(1).shoal();
    let refused = shoal.run_within(&["stack", "rollback", "checked"], WAIT)?;
    ensure!(
        refused.code == 1 && refused.stderr.contains("run 'shoal upgrade finish'"),
        "{refused:?}"
    );
    shoal.ok(&["upgrade", "finish"]).map(drop)
}

fn check_surface(lab: &Lab, release: &Release) -> Result<()> {
    let offered = release.lines("surface.txt")?;
    ensure!(
        offered.len() > 1000,
        "only {} lines in surface.txt",
        offered.len()
    );
    wait_until("everything is offered as before", WAIT, || {
        let now = surface::of(lab)?;
        let mut gone = surface::missing(&offered, &now);
        gone.retain(|line| !CORRECTED.iter().any(|(start, _)| line.starts_with(start)));
        ensure!(
            gone.is_empty(),
            "gone, although programs may use it (see docs/upgrades.md): {gone:#?}"
        );
        Ok(true)
    })?;

    Ok(())
}

mod central {
    use super::*;

    #[test]
    #[ignore = "needs root"]
    fn clusters_of_released_versions_continue_with_all_that_they_had() -> Result<()> {
        Release::all()?.iter().try_for_each(start_from_release)
    }
}
