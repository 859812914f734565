//! A service that takes all that it can, on small machines: its neighbours continue, and it can be removed.

use std::collections::BTreeSet;
use std::process::Command;
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use shoal_tests::lab::{Driver, Lab, Node, PACKAGES_WAIT, repository};
use shoal_tests::load::Load;
use shoal_tests::shoal;
use shoal_tests::wait::wait_until;

use crate::cgroups::Group;
use crate::{CREATE, PUBLISHED, WAIT, check, cluster, serve, wait_healthy};

/// What each machine has.
const DISK: &str = "4G";
const MEMORY_BYTES: u64 = 1 << 30;

/// Requests per second to the neighbours, through all nodes.
const PER_SECOND: u32 = 60;

/// Timeout until the service has taken all that it can.
const GREEDY_WAIT: Duration = Duration::from_secs(300);

/// Holds connections, floods its log, fills the disk, eats memory and forks, all at once. It has to outlive its own
/// limits, or the disk would be free again: a shell ends when it cannot fork, and awk does not.
const GREEDY: &str = r#"
again() { awk -v "command=$1" 'BEGIN { while (1) system(command) }' 2>/dev/null & }
fallocate -l 4G /full 2>/dev/null # takes what is free, in no time
again 'cat /dev/zero >>/full; sleep 1'
for node in $NODES; do for _ in $(seq 100); do sleep 100000 | nc $node $PORT & done; done
yes 'a line that fills the log' &
again 'echo 1000 >/proc/self/oom_score_adj; tail /dev/zero; sleep 1'
again 'fork() { fork | fork & }; fork; sleep 1'
wait"#;

/// Runs its argument without the image's variables, which would take most of the memory in hundreds of processes.
const WITHOUT_VARIABLES: &str =
    r#"exec env -i PATH="$PATH" NODES="$NODES" PORT="$PORT" sh -c "$0""#;

/// Makes an image with busybox, whose environment has this many variables.
const IMAGE: &str = "
import sys; sys.path.insert(0, sys.argv[1]); import images
images.pack(sys.argv[2], ['greedy'], variables=[f'VARIABLE_{number}=x' for number in range(25_000)])";

/// `SHOAL_SECONDS` is how long it continues, by default a minute.
#[test]
#[ignore = "needs root"]
fn a_greedy_neighbour_takes_nothing_that_others_need() -> Result<()> {
    let seconds = std::env::var("SHOAL_SECONDS").map_or(Ok(60), |text| text.parse())?;
    let cluster = cluster(3, Driver::Embedded, |_| {})?;
    cluster.nodes().try_for_each(|node| node.mount_disk(DISK))?;
    cluster.form()?;
    cluster.load_image()?;
    check(&cluster, endure(&cluster, Duration::from_secs(seconds)))
}

fn endure(lab: &Lab, time: Duration) -> Result<()> {
    let archive = lab.node(1).dir().join("greedy.tar");
    let mut command = Command::new("python3");
    command
        .args(["-c", IMAGE])
        .arg(repository().join("tests/compat"))
        .arg(&archive);
    shoal::run(command, WAIT)?.success()?;
    for node in lab.nodes() {
        node.shoal()
            .run_within(
                &["image", "load", "-i", &archive.to_string_lossy()],
                PACKAGES_WAIT,
            )?
            .success()?;
    }
    serve(lab, 6)?;
    let daemons: Vec<_> = lab.nodes().map(|node| node.daemon()).collect();
    let memory = lab.nodes().map(|node| {
        let group = Group::create("memory", &format!("daemon-{}", node.index))?;
        group.set(
            if group.is_unified {
                "memory.max"
            } else {
                "memory.limit_in_bytes"
            },
            MEMORY_BYTES,
        )?;
        group.add(node.daemon().context("a daemon does not run")?)?;
        Ok(group)
    });
    let _memory = memory.collect::<Result<Vec<_>>>()?;

    let shoal = lab.node(1).shoal();
    let addresses: Vec<String> = lab.nodes().map(|node| node.address().to_string()).collect();
    let variables = [
        format!("NODES={}", addresses.join(" ")),
        format!("PORT={PUBLISHED}"),
    ];
    // With control groups v1, the kernel takes minutes to end thousands of processes that are at their memory limit.
    let greedy = [
        "--detach",
        "--name",
        "greedy",
        "--mode=global",
        "--limit-memory=512M",
        "--limit-pids=1000",
    ];
    let run = [
        "-e",
        &variables[0],
        "-e",
        &variables[1],
        "greedy",
        "sh",
        "-c",
        WITHOUT_VARIABLES,
        GREEDY,
    ];
    let everywhere: Vec<usize> = lab.nodes().map(|node| node.index).collect();
    let load = Load::start(lab, &everywhere, PUBLISHED, PER_SECOND);
    shoal.ok(&[&CREATE[..], &greedy, &run].concat())?;
    let is_full = |node: Node<'_>| anyhow::Ok(rustix::fs::statvfs(node.data_dir())?.f_bavail == 0);
    wait_until("the disks are full", GREEDY_WAIT, || {
        lab.nodes()
            .try_fold(true, |all, node| Ok(all && is_full(node)?))
    })?;
    thread::sleep(time); // this is the fault, not a wait for its effect
    let requests = load.stop_without_loss(1)?;
    let slowest = requests
        .iter()
        .map(|request| request.ended - request.begun)
        .max()
        .unwrap_or_default();
    println!("the slowest request took {slowest:.2?}");

    let took = wait_until("the greedy service is removed", WAIT, || {
        if shoal.ok(&["service", "ls"])?.contains("greedy") {
            shoal.ok(&["service", "rm", "greedy"])?;
        }
        let left: BTreeSet<String> = lab
            .nodes()
            .flat_map(|node| node.tasks().into_keys())
            .collect();
        Ok(left.len() == 6)
    })?;
    println!("it was removed within {took:.2?}");
    ensure!(
        lab.nodes().map(|node| node.daemon()).eq(daemons),
        "a daemon was restarted"
    );
    wait_until("the cluster is healthy", WAIT, || {
        Ok(shoal.run(&["status"])?.code == 0)
    })?;
    shoal.ok(&["service", "scale", "http=9"])?;
    wait_healthy(lab, 9, &[])
}
