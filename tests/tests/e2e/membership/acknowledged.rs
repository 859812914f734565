//! The next command sees what a command has acknowledged.

use anyhow::{Result, ensure};
use shoal_tests::lab::{Driver, IMAGE, Lab};

use crate::{CREATE, WAIT, check, cluster, formed};

#[test]
#[ignore = "needs root"]
fn a_service_follows_a_volume_that_a_restarted_node_has_just_created() -> Result<()> {
    let cluster = formed(3)?;
    check(&cluster, create_after_restarts(&cluster))
}

fn create_after_restarts(lab: &Lab) -> Result<()> {
    let shoal = lab.node(1).shoal();
    for round in 1..=5 {
        lab.node(2).stop()?;
        lab.node(2).start_and_wait(WAIT)?;

        let name = format!("db{round}");
        let mount = format!("source={name},target=/data");
        shoal.ok(&["volume", "create", "--node", "n2", &name])?;
        shoal.ok(&[&CREATE[..], &["--name", &name, "--mount", &mount, IMAGE]].concat())?;

        let node = shoal.ok(&["service", "ps", "--format", "{{.Node}}", &name])?;
        ensure!(node.trim() == "n2", "{name} runs on {node}");
    }
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn no_member_lacks_a_quorum_after_a_join() -> Result<()> {
    let cluster = cluster(3, Driver::Embedded, |config| {
        config.managers = Some(3);
        config.bare = true;
    })?;
    check(&cluster, join_and_ask(&cluster))
}

fn join_and_ask(lab: &Lab) -> Result<()> {
    for node in lab.nodes() {
        node.start_and_wait(WAIT)?;
    }
    let (first, seed) = (lab.node(1).shoal(), lab.node(1).address().to_string());
    first.ok(&["init", "--advertise-addr", &seed])?;
    let token = first.ok(&["join-token", "--quiet", "manager"])?;

    for joined in 2..=3 {
        let join = ["join", "--token", token.trim(), &seed];
        lab.node(joined).shoal().ok(&join)?;

        // The third manager changes the voters a moment later.
        for member in (1..=joined).rev().cycle().take(12) {
            let status = lab.node(member).shoal().status()?;
            ensure!(status["Quorum"] == true, "n{member}: {status}");
        }
    }
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn a_rotation_names_the_node_that_keeps_the_former_keys() -> Result<()> {
    let cluster = formed(3)?;
    check(&cluster, rotate_twice(&cluster))
}

fn rotate_twice(lab: &Lab) -> Result<()> {
    let rotate = || lab.node(1).shoal().run(&["ca", "--rotate"]);
    let complete = rotate()?;
    ensure!(
        complete.code == 0 && complete.stderr.is_empty(),
        "{complete:?}"
    );

    lab.node(3).crash()?;
    let partial = rotate()?;
    let is_named =
        partial.stderr.contains("former keys: n3;") && partial.stderr.lines().count() == 1;
    ensure!(partial.code == 1 && is_named, "{partial:?}");
    Ok(())
}
