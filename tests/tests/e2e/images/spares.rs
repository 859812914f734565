//! A failover needs no registry: a second node keeps each service's image, and hands it on.

use anyhow::{Context, Result, ensure};
use shoal_tests::lab::{Driver, IMAGE, Lab, Node, repository};
use shoal_tests::wait::wait_until;

use super::registry::Registry;
use crate::intrusion_checks::MARKER;
use crate::{CREATE, PUBLISHED, WAIT, check, cluster, wait_healthy};

#[test]
#[ignore = "needs root"]
fn a_service_outlives_its_registry_and_then_its_nodes() -> Result<()> {
    let cluster = cluster(5, Driver::Embedded, |_| {})?;
    cluster.form()?;
    check(&cluster, without_registry(&cluster))
}

fn without_registry(lab: &Lab) -> Result<()> {
    let mut registry = Registry::of_cluster(lab)?;
    registry.push("1", 1)?;
    let (image, ports) = (registry.image("1"), format!("{PUBLISHED}:80"));
    let http = [
        "--with-registry-auth",
        "--name",
        "http",
        "-p",
        &ports,
        &image,
    ];
    registry
        .shoal(lab.node(1), MARKER, &[&CREATE[..], &http].concat())?
        .success()?;
    wait_for_copies(lab, 2)?;
    registry.stop()?;

    for _ in 0..2 {
        crash_the_tasks_node(lab)?;
        wait_for_copies(lab, 2)?;
    }
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn an_image_that_was_loaded_on_one_node_outlives_it() -> Result<()> {
    let cluster = cluster(3, Driver::Embedded, |_| {})?;
    cluster.form()?;
    check(&cluster, loaded_once(&cluster))
}

fn loaded_once(lab: &Lab) -> Result<()> {
    let shoal = lab.node(1).shoal();
    let archive = repository().join("target/demo/whoami.tar");
    shoal.ok(&["image", "load", "-i", &archive.to_string_lossy()])?;
    let ports = format!("{PUBLISHED}:80");
    shoal.ok(&[&CREATE[..], &["--name", "http", "-p", &ports, IMAGE]].concat())?;
    wait_for_copies(lab, 2)?;

    crash_the_tasks_node(lab)
}

#[test]
#[ignore = "needs root"]
fn the_last_survivor_has_a_loaded_image_although_it_joined_later() -> Result<()> {
    let cluster = cluster(3, Driver::Embedded, |_| {})?;
    check(&cluster, join_late(&cluster))
}

#[test]
#[ignore = "needs root and Docker Engine"]
fn the_last_survivor_has_a_loaded_image_with_an_engine() -> Result<()> {
    let cluster = cluster(3, Driver::Docker, |_| {})?;
    check(&cluster, join_late(&cluster))
}

fn join_late(lab: &Lab) -> Result<()> {
    lab.form()?;
    lab.node(3).stop()?;
    let shoal = lab.node(1).shoal();
    let archive = repository().join("target/demo/whoami.tar");
    shoal.ok(&["image", "load", "-i", &archive.to_string_lossy()])?;
    let http = ["--name", "http", "--update-order", "start-first", IMAGE];
    shoal.ok(&[&CREATE[..], &http].concat())?;

    shoal.ok(&["service", "scale", "http=0"])?;

    // No task has the image meanwhile, and its spare must not count as dangling.
    lab.node(3).start_and_wait(WAIT)?;
    wait_for_copies(lab, 3)?;
    lab.node(3).shoal().ok(&["image", "prune", "--force"])?;
    ensure!(!lab.node(3).shoal().json(&["image", "ls"])?.is_empty());

    shoal.ok(&["service", "scale", "http=1"])?;
    lab.node(1).crash()?;
    lab.node(2).crash()?;
    wait_until("the last node runs the task", WAIT, || {
        Ok(!lab.node(3).tasks().is_empty())
    })?;
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn a_node_without_image_sharing_neither_sends_nor_gets_a_loaded_image() -> Result<()> {
    let cluster = cluster(2, Driver::Embedded, |config| config.managers = Some(1))?;
    cluster.form()?;
    check(&cluster, without_sharing(&cluster))
}

fn without_sharing(lab: &Lab) -> Result<()> {
    let restart = |node: usize, shares: bool| {
        lab.node(node).stop()?;
        lab.node(node)
            .start_with(&[format!("--image-sharing={shares}")])?;
        lab.node(node).wait_answers(WAIT)?;
        wait_until("all nodes are ready", WAIT, || lab.all_ready())
    };
    let shoal = lab.node(1).shoal();
    let archive = repository().join("target/demo/whoami.tar");
    shoal.ok(&["image", "load", "-i", &archive.to_string_lossy()])?;
    let create = |name: &str| {
        let flags = ["--name", name, "--constraint", "node.hostname==n2", IMAGE];
        shoal.ok(&[&["service", "create", "--detach"], &flags[..]].concat())
    };

    for node in [1, 2] {
        restart(node, false)?;
        let name = format!("off-on-n{node}");
        create(&name)?;
        wait_until(&format!("{name} lacks its image"), WAIT, || {
            let errors = ["--no-trunc", "--format", "{{.Error}}", &name];
            let errors = shoal.ok(&[&["service", "ps"], &errors[..]].concat())?;
            Ok(errors.contains("No such image"))
        })?;
        shoal.ok(&["service", "rm", &name])?;
        restart(node, true)?;
        ensure!(lab.node(2).shoal().json(&["image", "ls"])?.is_empty());
    }

    create("on")?;
    wait_for_copies(lab, 2)
}

fn crash_the_tasks_node(lab: &Lab) -> Result<()> {
    let home = lab.running().find(|node| !node.tasks().is_empty());
    home.context("no node runs the task")?.crash()?;
    wait_healthy(lab, 1, &[])
}

fn wait_for_copies(lab: &Lab, count: usize) -> Result<()> {
    let has_image = |node: &Node<'_>| {
        node.shoal()
            .json(&["image", "ls"])
            .is_ok_and(|images| !images.is_empty())
    };
    wait_until(&format!("{count} nodes have the image"), WAIT, || {
        let copies = lab.running().filter(has_image).count();
        ensure!(copies >= count, "{copies} have it");
        Ok(true)
    })?;
    Ok(())
}
