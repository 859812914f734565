//! `shoal status`, its exit status, the page and the alerts show one list of problems.

use std::time::Duration;

use anyhow::{Result, ensure};
use shoal_tests::lab::Lab;
use shoal_tests::problem_lists::ProblemLists;
use shoal_tests::wait::wait_until;
use shoal_tests::webhook::Webhook;

use crate::{WAIT, check, formed, load_busybox};

#[test]
#[ignore = "needs root"]
fn all_surfaces_show_a_dead_service_and_a_lost_machine_as_one_problem_each() -> Result<()> {
    let cluster = formed(3)?;
    check(&cluster, break_and_repair(&cluster))
}

fn break_and_repair(lab: &Lab) -> Result<()> {
    let image = load_busybox(lab)?;
    let webhook = Webhook::serve(lab, Duration::from_secs(1))?;
    let shoal = lab.node(1).shoal();
    let exit_statuses = || -> Result<[i32; 2]> {
        Ok([
            shoal.run(&["status"])?.code,
            shoal.run(&["status", "--nodes"])?.code,
        ])
    };
    let wait_for = |headline: Option<&str>, consequences: usize| {
        let took = wait_until(&format!("all surfaces show {headline:?}"), WAIT, || {
            let lists = ProblemLists::read(lab.node(1), &webhook)?;
            let is_shown = match (&lists.status[..], headline) {
                ([], None) => true,
                ([only], Some(text)) => {
                    only.message.contains(text) && only.consequences.len() >= consequences
                }
                _ => false,
            };
            ensure!(is_shown && lists.agree(), "{lists:?}");
            Ok(true)
        })?;
        println!("{headline:?} after {took:.1?}");
        anyhow::Ok(())
    };

    shoal.ok(&[
        "service",
        "create",
        "--detach",
        "--name=dead",
        "--restart-condition=none",
        &image,
        "sh",
        "-c",
        "exit 7",
    ])?;
    wait_for(Some("service dead runs 0 of 1 tasks"), 0)?;
    ensure!(exit_statuses()? == [3, 0]);
    shoal.ok(&["service", "update", "--detach", "--args=sleep 1000", "dead"])?;
    wait_for(None, 0)?;
    ensure!(exit_statuses()? == [0, 0]);

    for name in ["one", "two"] {
        let pinned = "--constraint=node.hostname==n3";
        shoal.ok(&[
            "service", "create", "--name", name, pinned, &image, "sleep", "1000",
        ])?;
    }
    lab.node(3).crash()?;
    wait_for(Some("node n3 is down"), 2)?;
    ensure!(exit_statuses()? == [1, 1]);
    lab.node(3).start()?;
    wait_for(None, 0)
}
