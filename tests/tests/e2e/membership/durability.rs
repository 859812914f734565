//! Acknowledged writes and running containers survive the death of their daemons.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::str::FromStr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use rand::RngExt;
use shoal_tests::lab::{IMAGE, Lab, Node, process};
use shoal_tests::shoal::text;
use shoal_tests::wait::wait_until;

use crate::{START_WAIT, WAIT, check, formed, seeded, serve, wait_healthy};

/// The containers of a node as the kernel shows them: by task, each process with its start time.
type Containers = BTreeMap<String, BTreeSet<(i32, Option<u64>)>>;

fn containers_of(node: Node<'_>) -> Containers {
    let processes = |pids: BTreeSet<i32>| {
        pids.into_iter()
            .map(|pid| (pid, process::start_time(pid)))
            .collect()
    };
    node.tasks()
        .into_iter()
        .map(|(task, pids)| (task, processes(pids)))
        .collect()
}

fn all_containers(lab: &Lab) -> Containers {
    lab.nodes().flat_map(containers_of).collect()
}

fn restart_each_daemon(lab: &Lab) -> Result<()> {
    serve(lab, 6)?;
    let before = all_containers(lab);

    for announced in [true, false] {
        if !announced {
            // A crashed daemon counts as a lost node, whose tasks may otherwise move before it is back.
            lab.node(1).shoal().ok(&[
                "service",
                "update",
                "--detach",
                "--patience",
                "2m",
                "http",
            ])?;
        }

        for node in lab.nodes() {
            if announced {
                node.stop()?
            } else {
                node.kill_daemon()?
            }
            ensure!(
                !node.tasks().is_empty(),
                "the tasks of node {} died with its daemon",
                node.index
            );

            node.start_and_wait(START_WAIT)?;
            wait_until("all nodes are ready", WAIT, || lab.all_ready())?;
            wait_healthy(lab, 6, &[])?;
            ensure!(
                all_containers(lab) == before,
                "restarting the daemon of node {} changed containers",
                node.index
            );
        }
    }
    Ok(())
}

fn from_env<T: FromStr>(name: &str) -> Option<T> {
    std::env::var(name).ok().and_then(|text| text.parse().ok())
}

fn kill_all_during_writes(lab: &Lab) -> Result<()> {
    let rounds: usize = from_env("SHOAL_E2E_ROUNDS").unwrap_or(3);
    let mut random = seeded()?;
    serve(lab, 3)?;
    let mut acknowledged = BTreeSet::new();
    let mut adopted = 0;

    for round in 0..rounds {
        let kill_delay = Duration::from_millis(random.random_range(200..1200));
        let has_written = AtomicBool::new(false);
        std::thread::scope(|scope| -> Result<()> {
            let writer = scope.spawn(|| write_until_failure(lab, round, &has_written));
            wait_until("the first write has ended", WAIT * 2, || {
                Ok(has_written.load(Ordering::Relaxed) || writer.is_finished())
            })?;
            std::thread::sleep(kill_delay);
            lab.nodes().try_for_each(|node| node.kill_daemon())?;
            acknowledged.extend(
                writer
                    .join()
                    .map_err(|_| anyhow::anyhow!("the writer panicked"))?,
            );
            Ok(())
        })?;

        // Never node 1, through which the lost node is removed.
        let loser = lab.node(2 + round % 2);
        let lost = loser.id()?;
        lose_data(loser)?;
        let kept = all_containers(lab);
        lab.nodes().try_for_each(|node| node.start())?;
        wait_until("all nodes are ready", WAIT, || lab.all_ready())?;

        // A lost voter keeps its place until the voter timeout has passed. Removing the node replaces it at once.
        let root = lab.node(1).shoal().ok(&["ca"])?;
        lab.node(1).shoal().ok(&["node", "rm", "--force", &lost])?;
        let secret = lab.node(1).shoal().ok(&["cluster-secret"])?;
        fs::write(lab.secret_file(), secret)?;
        wait_until("the lost node's keys are replaced", WAIT, || {
            Ok(lab.node(1).shoal().ok(&["ca"])? != root)
        })?;
        wait_until("three voters are in place again", WAIT, || {
            let status = lab.node(1).shoal().status()?;
            let voters = status["Voters"].as_array().cloned().unwrap_or_default();
            let warnings = status["Warnings"].as_array().cloned().unwrap_or_default();
            let are_in_place = !warnings
                .iter()
                .any(|warning| warning.to_string().contains("have not caught up yet"));
            Ok(are_in_place
                && voters.len() == 3
                && !voters.iter().any(|voter| voter == lost.as_str()))
        })?;

        wait_healthy(lab, 3, &[])?;
        let now = all_containers(lab);
        let restarted: Vec<&String> = kept
            .iter()
            .filter(|(task, is)| now.get(*task) != Some(is))
            .map(|(task, _)| task)
            .collect();
        ensure!(
            restarted.is_empty(),
            "round {round}: not adopted as they were: {restarted:?}"
        );
        adopted += kept.len();

        for node in lab.nodes() {
            wait_until("every acknowledged object is there", WAIT, || {
                let rows = node.shoal().json(&["service", "ls"])?;
                let names: BTreeSet<String> = rows
                    .iter()
                    .map(|row| text(row, "Name").to_owned())
                    .collect();
                let lost: Vec<&String> = acknowledged.difference(&names).collect();
                if lost.is_empty() {
                    Ok(true)
                } else {
                    bail!("lost {lost:?}")
                }
            })?;
        }
    }

    println!(
        "{rounds} rounds, {} acknowledged objects, none lost, {adopted} tasks adopted",
        acknowledged.len()
    );
    ensure!(
        !acknowledged.is_empty() && adopted > 0,
        "nothing was written or ran, so nothing was tested"
    );
    Ok(())
}

/// Creates services through each node in turn until that fails. Returns the names of the acknowledged ones.
fn write_until_failure(lab: &Lab, round: usize, has_written: &AtomicBool) -> Vec<String> {
    let mut written = Vec::new();
    for number in 0.. {
        let name = format!("object-{round}-{number}");
        let args = [
            "service",
            "create",
            "--detach",
            "--name",
            &name,
            "--replicas",
            "0",
            IMAGE,
        ];
        match lab.node(1 + number % 3).shoal().run_within(&args, WAIT) {
            Ok(output) if output.code == 0 => written.push(name),
            _ => break,
        }
        has_written.store(true, Ordering::Relaxed);
    }
    written
}

/// Destroys a stopped node with its data. It has to join again as a new node.
fn lose_data(node: Node<'_>) -> Result<()> {
    node.crash()?;
    process::remove_directory(&node.data_dir())?;
    fs::create_dir_all(node.data_dir())?;
    Ok(())
}

mod central {
    use super::*;

    #[test]
    #[ignore = "needs root"]
    fn tasks_outlive_their_daemon() -> Result<()> {
        let cluster = formed(3)?;
        check(&cluster, restart_each_daemon(&cluster))
    }

    #[test]
    #[ignore = "needs root"]
    fn acknowledged_writes_survive_the_death_of_all() -> Result<()> {
        let cluster = formed(3)?;
        check(&cluster, kill_all_during_writes(&cluster))
    }
}
