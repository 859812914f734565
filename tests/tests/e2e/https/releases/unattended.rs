//! Releases of the Django stack behind nginx that lose their client, their lease holder, the quorum or all power.

use std::process::Stdio;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use shoal_tests::lab::{Lab, Node};
use shoal_tests::shoal::Output;
use shoal_tests::wait::wait_until;

use super::{DEPLOY, Project, on_three_nodes};
use crate::{START_WAIT, WAIT, catalog_holder};

impl Project<'_> {
    /// Deploys a backend that returns 500. Returns the time from its first error until the good version serves alone.
    fn break_site(&mut self, kills_client: bool) -> Result<Duration> {
        self.prepare(2, 1, "500")?;
        let mut command = self.command(DEPLOY);
        let mut client = command
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()?;
        wait_until("visitors see the bad version", WAIT, || {
            Ok(self.expect_version(1).is_err())
        })?;

        let broken = Instant::now();
        if kills_client {
            client.kill()?;
        }
        wait_until("the undo has begun", WAIT, || {
            Ok(self.detail()?.starts_with("undo"))
        })?;
        wait_until("the good version serves", WAIT, || {
            Ok(self.expect_version(1).is_ok())
        })?;
        let took = broken.elapsed();

        ensure!(!client.wait()?.success());
        Ok(took)
    }

    fn detail(&self) -> Result<String> {
        let details = self
            .shoal("stack history --format {{.Detail}}")?
            .success()?;
        Ok(details.lines().last().unwrap_or_default().to_owned())
    }

    /// Submits a good release, and returns once its migration is over.
    fn detach(&mut self, version: usize) -> Result<()> {
        self.prepare(version, 1, "")?;
        self.shoal(&format!("{DEPLOY} --detach"))?.success()?;
        let detail = self.detail()?;
        ensure!(detail.starts_with("running, step 3 of 3"), "{detail}");
        Ok(())
    }
}

fn watch(node: Node<'_>) -> Result<Output> {
    node.shoal()
        .run_within(&["stack", "watch", "shop"], WAIT * 4)
}

fn cut_power(lab: &Lab, nodes: &[usize]) -> Result<()> {
    for &node in nodes {
        lab.cut(&[node])?;
        lab.node(node).crash()?;
    }
    Ok(())
}

fn restore_power(lab: &Lab, nodes: &[usize]) -> Result<()> {
    lab.heal(nodes)?;
    nodes.iter().try_for_each(|&node| lab.node(node).start())?;
    nodes
        .iter()
        .try_for_each(|&node| lab.node(node).wait_answers(START_WAIT))
}

#[test]
#[ignore = "needs root"]
fn a_bad_backend_is_undone_without_its_client_and_every_view_has_the_cause() -> Result<()> {
    on_three_nodes(|lab| {
        let mut project = Project::with_django(lab, "nginx")?;
        for kills_client in [false, true] {
            let took = project.break_site(kills_client)?;
            println!("client killed: {kills_client}; the site is back after {took:.1?}");

            let watched = watch(lab.node(3))?;
            let reason = "the site responded before this deployment, and fails now";
            ensure!(
                watched.code == 1 && watched.stderr.contains(reason),
                "{watched:?}"
            );
            project.expect_release(1)?;
        }

        let cause = "shop.localhost responded before, and failed afterwards";
        for view in ["stack history", "status", "events --since 1h --until 0s"] {
            let shown = project.shoal(view)?.stdout;
            ensure!(
                shown.contains("undone") && shown.contains(cause),
                "{view}: {shown}"
            );
        }
        Ok(())
    })
}

#[test]
#[ignore = "needs root"]
fn a_detached_release_completes_although_its_holder_loses_power() -> Result<()> {
    on_three_nodes(|lab| {
        let mut project = Project::with_django(lab, "nginx")?;
        project.detach(2)?;

        // The database may be on that node, so it returns.
        let holder = catalog_holder(lab)?.index;
        cut_power(lab, &[holder])?;
        let successor = catalog_holder(lab)?;
        restore_power(lab, &[holder])?;

        watch(successor)?.success()?;
        project.expect_release(2)
    })
}

#[test]
#[ignore = "needs root"]
fn a_release_waits_without_a_quorum_and_ends_whole_after_a_power_failure() -> Result<()> {
    on_three_nodes(|lab| {
        let mut project = Project::with_django(lab, "nginx")?;
        project.detach(2)?;

        cut_power(lab, &[2, 3])?;
        wait_until("the release says why it waits", WAIT, || {
            Ok(project.detail()?.contains("no quorum"))
        })?;
        cut_power(lab, &[1])?;
        restore_power(lab, &[1, 2, 3])?;

        let watched = watch(lab.node(2))?;
        println!("{watched:?}");
        let version = if watched.code == 0 { 2 } else { 1 };
        ensure!(
            watched.code == 0 || project.detail()?.starts_with("undone"),
            "{watched:?}"
        );
        wait_until("one version serves", WAIT, || {
            Ok(project.expect_release(version).is_ok())
        })
        .map(drop)
    })
}
