//! Alerts and heartbeats, received by a webhook that the test serves at the switch of its own network.

use std::fs;
use std::time::Duration;

use anyhow::{Result, ensure};
use shoal_tests::http;
use shoal_tests::lab::Lab;
use shoal_tests::shoal::Shoal;
use shoal_tests::wait::{wait_for, wait_until};
use shoal_tests::webhook::Webhook;

use crate::services::deploy::laptop::Laptop;
use crate::{
    START_WAIT, WAIT, catalog_holder, check, formed, formed_with_roles, load_busybox, serve,
};

const DELAY: Duration = Duration::from_secs(5);

fn fail_a_run(shoal: &Shoal, image: &str) -> Result<()> {
    let create = [
        "service",
        "create",
        "--name=job",
        "--mode=replicated-job",
        "--schedule=0 0 29 2 *",
    ];
    shoal.ok(&[&create[..], &[image, "sh", "-c", "exit 1"]].concat())?;
    ensure!(shoal.run(&["service", "run", "job"])?.code == 1);
    Ok(())
}

fn fix_the_job(shoal: &Shoal) -> Result<()> {
    shoal.ok(&["service", "update", "--args=sh -c 'exit 0'", "job"])?;
    shoal.ok(&["service", "run", "job"]).map(drop)
}

#[test]
#[ignore = "needs root"]
fn each_problem_gives_one_message_and_one_all_clear_through_a_change_of_holder() -> Result<()> {
    let cluster = formed_with_roles(5)?;
    check(&cluster, once_each(&cluster))
}

fn once_each(lab: &Lab) -> Result<()> {
    const CAUSES: [&str; 3] = ["node n4 is", "the run of job", "flapper"];
    let image = load_busybox(lab)?;
    let webhook = Webhook::serve(lab, DELAY)?;
    let shoal = lab.node(1).shoal();
    fail_a_run(&shoal, &image)?;
    let flapper = [
        "--name=flapper",
        "--constraint=node.hostname==n5",
        "--restart-delay=1s",
        "--stop-grace-period=1s",
    ];
    shoal.ok(&[
        &["service", "create", "-d"],
        &flapper[..],
        &[&image, "sh", "-c", "sleep 2; exit 7"],
    ]
    .concat())?;
    lab.node(4).crash()?;
    CAUSES
        .iter()
        .try_for_each(|cause| webhook.wait_for("PROBLEM", cause))?;
    ensure!(
        webhook.count("PROBLEM", "non-zero exit (7)") == 1,
        "the cause is missing"
    );
    let heartbeats = webhook.heartbeats();
    let metrics = || {
        anyhow::Ok(String::from_utf8(
            http::unix(&lab.node(1).socket(), "GET", "/metrics", "", WAIT)?.body,
        )?)
    };
    for missing in [0, 1] {
        let series = format!(r#"shoal_service_missing_tasks{{service="flapper"}} {missing}"#);
        wait_until(&series, WAIT, || Ok(metrics()?.contains(&series)))?;
    }

    let holder = catalog_holder(lab)?;
    holder.crash()?;
    // Once the next holder has reported this, it has seen the other problems for as long.
    let lost_holder = format!("node n{} is", holder.index);
    webhook.wait_for("PROBLEM", &lost_holder)?;
    ensure!(
        webhook.heartbeats() == heartbeats,
        "a heartbeat was sent during a problem"
    );
    ensure!(
        CAUSES
            .iter()
            .all(|cause| webhook.count("RESOLVED", cause) == 0),
        "an all-clear came early"
    );

    let shoal = catalog_holder(lab)?.shoal();
    fix_the_job(&shoal)?;
    shoal.ok(&["service", "update", "-d", "--args=sleep 600", "flapper"])?;
    holder.start_and_wait(START_WAIT)?;
    lab.node(4).start_and_wait(START_WAIT)?;
    webhook.check_once(&[&CAUSES[..], &[&lost_holder]].concat())
}

#[test]
#[ignore = "needs root"]
fn a_test_and_a_promotion_are_reported_without_the_delay() -> Result<()> {
    let cluster = formed(1)?;
    check(&cluster, at_once(&cluster))
}

fn at_once(lab: &Lab) -> Result<()> {
    let shoal = |line: &str| lab.node(1).shoal().ok(&Vec::from_iter(line.split(' ')));
    ensure!(
        shoal("alert test").is_err_and(|error| format!("{error:#}").contains("--alert-webhook"))
    );
    let webhook = Webhook::serve(lab, DELAY)?;
    shoal("swarm update --alert-delay 1h")?;
    shoal("alert test")?;
    ensure!(webhook.count("TEST", "") == 1);

    let image = load_busybox(lab)?;
    shoal(&format!(
        "service create -d --name db --stop-signal SIGKILL --standby 1s --mount source=db,target=/data {image} sleep 1000"
    ))?;
    wait_until("the copy is promoted", WAIT, || {
        shoal("volume promote -dy --force db").map(|_| true)
    })?;
    webhook.wait_for("EVENT", "it lacks what n1 wrote after")
}

#[test]
#[ignore = "needs root"]
fn a_webhook_that_hangs_delays_nothing_and_is_told_later() -> Result<()> {
    let cluster = formed(1)?;
    check(&cluster, hanging(&cluster))
}

fn hanging(lab: &Lab) -> Result<()> {
    let shoal = lab.node(1).shoal();
    let webhook = Webhook::serve(lab, DELAY)?;
    ensure!(
        shoal
            .run(&["secret", "rm", "webhook"])?
            .stderr
            .contains("in use by the cluster's setting")
    );
    ensure!(
        shoal
            .run(&["swarm", "update", "--alert-webhook=missing"])?
            .stderr
            .contains("takes the name of a secret")
    );
    webhook.set_hanging(true);
    fail_a_run(&shoal, &load_busybox(lab)?)?;
    let (call, _) = wait_for("a call hangs", WAIT, || Ok(webhook.take_unanswered()))?;
    serve(lab, 1)?;
    call.set_nonblocking(true)?;
    ensure!(
        call.peek(&mut [0]).is_err(),
        "the deployment has waited for the end of the call"
    );
    wait_until("status names the webhook", WAIT, || {
        Ok(shoal
            .run(&["status"])?
            .stdout
            .contains("--alert-webhook: no response"))
    })?;
    webhook.set_hanging(false);
    webhook.wait_for("PROBLEM", "the run of job")?;
    fix_the_job(&shoal)?;
    webhook.check_once(&["the run of job"])?;
    let shown = fs::read_to_string(lab.node(1).log_path())? + &shoal.ok(&["status"])?;
    ensure!(!shown.contains("webhook-token"), "the URL is shown");
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn a_lost_quorum_and_what_only_a_worker_knows_are_reported() -> Result<()> {
    let cluster = formed_with_roles(4)?;
    check(&cluster, beyond_the_holder(&cluster))
}

fn beyond_the_holder(lab: &Lab) -> Result<()> {
    let webhook = Webhook::serve(lab, DELAY)?;
    let damaged = lab.node(4).data_dir().join("damaged/container");
    fs::create_dir_all(&damaged)?;
    webhook.wait_for("PROBLEM", "on n4: ")?;
    fs::remove_dir(damaged)?;
    webhook.check_once(&["on n4: "])?;
    [1, 2]
        .into_iter()
        .try_for_each(|index| lab.node(index).crash().map(drop))?;
    webhook.wait_for("PROBLEM", "on n3: no quorum")?;
    [1, 2]
        .into_iter()
        .try_for_each(|index| lab.node(index).start())?;
    webhook.check_once(&["on n3: no quorum"])
}

#[test]
#[ignore = "needs root"]
fn a_release_that_is_undone_is_reported() -> Result<()> {
    let cluster = formed(1)?;
    let result = (|| {
        let webhook = Webhook::serve(&cluster, DELAY)?;
        let laptop = Laptop::new(&cluster, &load_busybox(&cluster)?)?;
        laptop.compose("services: {web: {<<: *idle}}")?;
        laptop.deploy(&[])?;

        laptop.compose("services: {web: {<<: *idle, command: sh -c 'exit 3'}}")?;
        laptop.deploy(&["--detach"])?;
        webhook.wait_for(
            "EVENT: revision 2 of stack app",
            "was undone: the new version of app_web failed",
        )
    })();
    check(&cluster, result)
}
