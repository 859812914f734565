//! A node that leaves its cluster while a container takes its time to end.

use std::time::Duration;

use anyhow::{Result, ensure};
use shoal_tests::lab::{IMAGE, Node};
use shoal_tests::wait::wait_until;

use crate::{WAIT, check, formed};

#[test]
#[ignore = "needs root"]
fn a_node_answers_while_its_last_containers_end() -> Result<()> {
    let cluster = formed(1)?;
    check(
        &cluster,
        answers_while_it_leaves(cluster.node(1), Duration::from_secs(15)),
    )
}

/// Client and daemon give up on most requests after a minute. A node that leaves kills its containers only then.
#[test]
#[ignore = "needs root"]
fn leave_may_take_over_a_minute() -> Result<()> {
    let cluster = formed(1)?;
    check(
        &cluster,
        answers_while_it_leaves(cluster.node(1), Duration::from_secs(65)),
    )
}

/// `grace` is the time for which the container ignores its stop signal.
fn answers_while_it_leaves(node: Node<'_>, grace: Duration) -> Result<()> {
    // The kernel ignores signals for which a container's first process has no handler.
    let period = format!("{}s", grace.as_secs());
    let stop = ["--stop-signal", "SIGUSR1", "--stop-grace-period", &period];
    node.shoal().ok(&[
        &["service", "create", "--name", "slow"],
        &stop[..],
        &[IMAGE],
    ]
    .concat())?;
    let task = node.tasks();
    std::thread::scope(|scope| {
        let leaves = scope.spawn(|| node.shoal().run(&["leave", "--force"]));
        wait_until("the node is in no cluster", WAIT, || {
            Ok(node.shoal().run(&["service", "ls"])?.code == 1)
        })?;
        ensure!(
            node.tasks() == task,
            "its container has ended at once, so this proves nothing"
        );
        let again = node.shoal().run(&["init"])?;
        ensure!(
            again.code == 1 && again.stderr.contains("its containers are still stopping"),
            "{again:?}"
        );
        let left = leaves.join().expect("the client does not panic")?;
        ensure!(
            left.code == 0 && left.took >= grace.min(Duration::from_secs(60)),
            "{left:?}"
        );
        ensure!(node.tasks().is_empty(), "a container is left");
        node.shoal().ok(&["init"]).map(drop)
    })
}
