//! Daemons that have next to no CPU time for a minute: their links break, and come back when there is time again.

use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use shoal_tests::lab::Lab;
use shoal_tests::wait::wait_until;

use crate::cgroups::Group;
use crate::{check, formed_with_roles, serve};

/// Duration of each shortage.
const HUNGRY: Duration = Duration::from_secs(60);
/// Time after which all nodes have to be linked again.
const LINKED_WAIT: Duration = Duration::from_secs(10);

/// CPU time that all daemons of a cluster share, and that their containers do not use.
struct Share(Group);

impl Share {
    fn of(lab: &Lab) -> Result<Self> {
        let group = Group::create("cpu", "starved")?;
        // They get what they may have, whatever else runs on this machine.
        let (weight, most) = if group.is_unified {
            ("cpu.weight", 10_000)
        } else {
            ("cpu.shares", 100_000)
        };
        group.set(weight, most)?;
        lab.nodes()
            .try_for_each(|node| group.add(node.daemon().context("a daemon does not run")?))?;
        Ok(Self(group))
    }

    /// Gives the daemons this part of one CPU.
    fn limit(&self, percent: u32) -> Result<()> {
        let period = 100_000;
        let quota = percent * 1000;
        if self.0.is_unified {
            return self.0.set("cpu.max", format!("{quota} {period}"));
        }
        self.0.set("cpu.cfs_period_us", period)?;
        self.0.set("cpu.cfs_quota_us", quota)
    }
}

/// `SHOAL_STARVED` sets the numbers of nodes, tasks and rounds, such as `40,40,5`.
#[test]
#[ignore = "needs root"]
fn starved_daemons_are_linked_once_they_have_a_core() -> Result<()> {
    let text = std::env::var("SHOAL_STARVED").unwrap_or_else(|_| "10,20,1".to_owned());
    let numbers = text
        .split(',')
        .map(str::parse)
        .collect::<Result<Vec<usize>, _>>()?;
    let &[nodes, tasks, rounds] = numbers.as_slice() else {
        anyhow::bail!("SHOAL_STARVED={text}: not three numbers")
    };
    let cluster = formed_with_roles(nodes)?;
    check(&cluster, starve(&cluster, tasks, rounds))
}

fn starve(lab: &Lab, tasks: usize, rounds: usize) -> Result<()> {
    serve(lab, tasks)?;
    let running = || lab.nodes().map(|node| node.tasks()).collect::<Vec<_>>();
    let before = running();
    let share = Share::of(lab)?;
    for round in 1..=rounds {
        share.limit(10)?;
        thread::sleep(HUNGRY); // this is the fault, not a wait for its effect
        share.limit(100)?;
        let took = wait_until("all nodes are linked", LINKED_WAIT, || lab.all_ready())?;
        println!(
            "round {round}: {nodes} nodes linked after {took:.1?}",
            nodes = lab.config.nodes
        );
    }
    ensure!(running() == before, "containers were touched");
    Ok(())
}
