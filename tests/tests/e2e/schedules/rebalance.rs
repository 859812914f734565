//! `shoal service rebalance` after nodes have returned, while a client sends requests.

use anyhow::{Result, anyhow, ensure};
use shoal_tests::lab::Lab;

use crate::{PUBLISHED, WAIT, check, formed, serve};

#[test]
#[ignore = "needs root"]
fn replicas_that_share_a_node_are_spread_without_a_failed_request() -> Result<()> {
    let cluster = formed(3)?;
    check(&cluster, spread(&cluster))
}

fn spread(lab: &Lab) -> Result<()> {
    const NOTE: &str = "Note: all replicas of http run on n1";
    let shoal = lab.node(1).shoal();
    let set_others = |to| {
        ["n2", "n3"].into_iter().try_for_each(|node| {
            shoal
                .ok(&["node", "update", "--availability", to, node])
                .map(drop)
        })
    };
    let counts = || {
        lab.nodes()
            .map(|node| node.tasks().len())
            .collect::<Vec<_>>()
    };
    set_others("drain")?;
    serve(lab, 6)?;
    ensure!(
        !shoal.run(&["status"])?.stdout.contains(NOTE),
        "no other node is free"
    );
    set_others("active")?;
    ensure!(shoal.run(&["status"])?.stdout.contains(NOTE));
    let planned = shoal.ok(&["service", "rebalance", "--dry-run"])?;
    ensure!(
        planned.matches("would move from n1").count() == 4 && counts() == [6, 0, 0],
        "{planned}"
    );

    let moved = std::thread::scope(|scope| {
        let command = scope.spawn(|| shoal.ok(&["service", "rebalance", "http"]));
        let mut requests = 0;
        while !command.is_finished() {
            ensure!(lab.get(requests % 3 + 1, PUBLISHED, "/", WAIT)?.status == 200);
            requests += 1;
        }
        println!("{requests} requests were answered meanwhile");
        command
            .join()
            .map_err(|_| anyhow!("the command panicked"))?
    })?;
    ensure!(
        moved == "http: 4 tasks moved\n" && counts() == [2, 2, 2],
        "{moved}: {:?}",
        counts()
    );
    ensure!(shoal.ok(&["service", "rebalance", "http"])? == "http: nothing to move\n");
    ensure!(!shoal.run(&["status"])?.stdout.contains(NOTE));
    Ok(())
}
