//! A cluster works for half an hour, with deployments, jobs and clients that vanish, and nothing grows.

use std::fs;
use std::process::Stdio;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use shoal_tests::footprint::Footprint;
use shoal_tests::http;
use shoal_tests::lab::{IMAGE, Lab, Node};

use crate::networks::slow_clients::hang_up;
use crate::{CREATE, PUBLISHED, WAIT, check, formed, load_busybox};

/// The growth that is allowed between the second sixth of the time and the last one. Histories of tasks and events fill
/// up to their limits in between, and so do logs.
const SLACK: Footprint = Footprint {
    memory_kb: 6_000,
    descriptors: 8,
    threads: 4,
    mounts: 0,
    disk_kb: 8_000,
};

#[test]
#[ignore = "needs root and half an hour"]
fn nothing_grows_in_a_soak() -> Result<()> {
    let minutes: u64 =
        std::env::var("SHOAL_SOAK_MINUTES").map_or(Ok(29), |minutes| minutes.parse())?;
    let cluster = formed(3)?;
    check(&cluster, soak(&cluster, Duration::from_secs(minutes * 60)))
}

fn soak(lab: &Lab, time: Duration) -> Result<()> {
    let shoal = lab.node(1).shoal();
    let image = load_busybox(lab)?;
    let ports = format!("{PUBLISHED}:80");
    shoal.ok(&[
        &CREATE[..],
        &["--name", "http", "--replicas", "2", "-p", &ports, IMAGE],
    ]
    .concat())?;
    let talks = [
        "--name",
        "talks",
        "--stop-signal",
        "KILL",
        &image,
        "sh",
        "-c",
        "while :; do seq 9; sleep 0.1; done",
    ];
    shoal.ok(&[
        &CREATE[..],
        &["--log-driver", "local", "--log-opt", "max-size=100k"],
        &talks,
    ]
    .concat())?;
    let began = Instant::now();
    let mut sixths = vec![vec![Vec::new(); 3]; 6];
    let mut rounds = 0;
    while let Some(sixth) =
        sixths.get_mut((began.elapsed().as_secs() * 6 / time.as_secs()) as usize)
    {
        rounds += 1;
        let node = lab.node(rounds % 3 + 1);
        work(node, &image, rounds)?;
        vanish(node)?;
        hang_up(lab, node.index, 50)?;
        for (node, samples) in lab.nodes().zip(sixth) {
            samples.push(Footprint::of(node)?);
        }
    }
    println!("{rounds} rounds; the least of each sixth of the time:");
    let least = |sixth: usize, node: Node<'_>| Footprint::least(&sixths[sixth][node.index - 1]);
    for node in lab.nodes() {
        (0..sixths.len()).for_each(|sixth| println!("n{} {:?}", node.index, least(sixth, node)));
    }
    for node in lab.nodes() {
        ensure!(
            least(5, node).is_within(least(1, node), SLACK),
            "node {} has grown",
            node.index
        );
    }
    Ok(())
}

/// Deploys and removes a stack, and runs an update, a job and a standalone container.
fn work(node: Node<'_>, image: &str, round: usize) -> Result<()> {
    let shoal = node.shoal();
    let file = node.dir().join("soak.yml");
    let service = format!(
        "{{image: {IMAGE}, configs: [text], deploy: {{replicas: 2, update_config: {{monitor: 1s}}}}}}"
    );
    fs::write(
        &file,
        format!("services: {{web: {service}}}\nconfigs: {{text: {{content: round {round}}}}}\n"),
    )?;
    let stack = format!("soak{round}");
    shoal.ok(&[
        "stack",
        "deploy",
        "-q",
        "-c",
        &file.to_string_lossy(),
        &stack,
    ])?;
    shoal.ok(&[
        "service",
        "update",
        "-q",
        "--env-add",
        &format!("ROUND={round}"),
        "http",
    ])?;
    ensure!(
        shoal.ok(&[
            "run",
            "--rm",
            "--network",
            &format!("{stack}_default"),
            image,
            "echo",
            "done"
        ])? == "done\n"
    );
    let create = format!(r#"{{"Image": "{IMAGE}"}}"#);
    for (method, path, body) in [
        ("POST", "/containers/create?name=own", &*create),
        ("POST", "/containers/own/start", ""),
        ("DELETE", "/containers/own?force=1", ""),
    ] {
        let answer = http::unix(&node.socket(), method, path, body, WAIT)?;
        ensure!(answer.status < 300, "{method} {path}: {answer:?}");
    }
    shoal
        .ok(&["stack", "rm", "--detach=false", &stack])
        .map(drop)
}

/// Starts a client for each kind of stream, and kills them all.
fn vanish(node: Node<'_>) -> Result<()> {
    let lines: [&[&str]; 5] = [
        &["logs", "-f", "talks"],
        &["events"],
        &["stats"],
        &["attach", "talks"],
        &["exec", "talks", "seq", "200000"],
    ];
    let start = |line| {
        node.shoal()
            .command(line)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()
    };
    let clients = lines
        .into_iter()
        .map(start)
        .collect::<Result<Vec<_>, _>>()?;
    // This is how long they live, not a wait for a condition.
    std::thread::sleep(Duration::from_secs(1));
    for mut client in clients {
        client.kill()?;
        client.wait()?;
    }
    Ok(())
}
