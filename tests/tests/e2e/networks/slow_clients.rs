//! Clients that hang up early, vanish or read slowly: they leave nothing behind, hold nothing up, and miss nothing.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use shoal_tests::footprint::Footprint;
use shoal_tests::http;
use shoal_tests::lab::{IMAGE, Lab};
use shoal_tests::wait::wait_until;

use crate::{CREATE, PUBLISHED, WAIT, check, formed, load_busybox};

const ON_N2: [&str; 2] = ["--constraint", "node.hostname==n2"];

/// Sends requests to the published port of a node, and closes each connection before its answer.
pub(crate) fn hang_up(lab: &Lab, node: usize, clients: usize) -> Result<()> {
    let address = SocketAddr::new(lab.node(node).address(), PUBLISHED);
    http::in_namespace(lab.client_namespace().as_deref(), || {
        for client in 0..clients {
            // The large answers do not fit into the window of a stream between nodes.
            let bytes = if client % 25 == 0 { 400_000 } else { 4_000 };
            let mut connection = TcpStream::connect_timeout(&address, WAIT)?;
            connection.write_all(format!("GET /bytes?n={bytes} HTTP/1.0\r\n\r\n").as_bytes())?;
            if client % 50 == 49 {
                // A patient client sets the pace, so that the others are not simply turned away.
                ensure!(
                    http::get(address, "/", WAIT)
                        .context("a patient client")?
                        .status
                        == 200,
                    "after {client}"
                );
            }
        }
        Ok(())
    })
}

#[test]
#[ignore = "needs root"]
fn a_hundred_thousand_impatient_clients_leave_nothing_behind() -> Result<()> {
    let cluster = formed(2)?;
    check(&cluster, impatient(&cluster))
}

fn impatient(lab: &Lab) -> Result<()> {
    let shoal = lab.node(1).shoal();
    let ports = format!("{PUBLISHED}:80");
    shoal.ok(&[
        &CREATE[..],
        &ON_N2,
        &["--name", "http", "-p", &ports, IMAGE],
    ]
    .concat())?;
    let measure = || lab.nodes().map(Footprint::of).collect::<Result<Vec<_>>>();
    let before = measure()?;
    hang_up(lab, 1, 100_000)?;
    // The allocator keeps some of what the busiest moment needed.
    let slack = Footprint {
        memory_kb: 12_000,
        descriptors: 4,
        threads: 8,
        mounts: 0,
        disk_kb: 1_000,
    };
    wait_until("all is given back", WAIT, || {
        let after = measure()?;
        ensure!(
            after
                .iter()
                .zip(&before)
                .all(|(after, before)| after.is_within(*before, slack)),
            "{before:?} {after:?}"
        );
        Ok(true)
    })?;
    println!("before: {before:?}\nafter: {:?}", measure()?);
    shoal.ok(&["exec", "http", "/whoami", "check"]).map(drop)
}

#[test]
#[ignore = "needs root"]
fn no_watcher_holds_a_task_up() -> Result<()> {
    let cluster = formed(2)?;
    check(&cluster, watchers(&cluster))
}

fn watchers(lab: &Lab) -> Result<()> {
    let shoal = lab.node(1).shoal();
    let image = load_busybox(lab)?;
    let script =
        "i=0; while :; do i=$((i+1)); seq 50000; echo $i >/next; mv /next /round; sleep 0.05; done";
    shoal.ok(&[
        &CREATE[..],
        &ON_N2,
        &[
            "--name",
            "loud",
            "--stop-signal",
            "KILL",
            &image,
            "sh",
            "-c",
            script,
        ],
    ]
    .concat())?;
    let round = || {
        anyhow::Ok(
            shoal
                .ok(&["exec", "loud", "cat", "/round"])?
                .trim()
                .parse::<u64>()?,
        )
    };
    for is_killed in [true, false] {
        let mut client = shoal
            .command(&["attach", "loud"])
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .spawn()?;
        client
            .stdout
            .as_mut()
            .context("no output")?
            .read_exact(&mut [0; 100])?;
        if is_killed {
            client.kill()?;
        }
        // Sixty rounds write more than all buffers on the way hold.
        let goal = round()? + 60;
        let continued = wait_until("the task continues", WAIT, || Ok(round()? > goal));
        client.kill()?;
        client.wait()?;
        continued.with_context(|| format!("with a client that is killed: {is_killed}"))?;
    }
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn a_late_reader_gets_all_output_of_a_job() -> Result<()> {
    let cluster = formed(2)?;
    check(&cluster, late_reader(&cluster))
}

fn late_reader(lab: &Lab) -> Result<()> {
    const BYTES: u64 = 48 << 20; // more than the log keeps
    let image = load_busybox(lab)?;
    let script = format!("yes {} | head -c {BYTES}", "x".repeat(200));
    let line = [&["run", "--rm"][..], &ON_N2, &[&image, "sh", "-c", &script]].concat();
    let mut client = lab
        .node(1)
        .shoal()
        .command(&line)
        .stdout(Stdio::piped())
        .spawn()?;
    // This is the reader's fault, not a wait for a condition. Watchers are dropped sooner.
    std::thread::sleep(Duration::from_secs(15));
    let read = std::io::copy(
        client.stdout.as_mut().context("no output")?,
        &mut std::io::sink(),
    )?;
    let status = client.wait()?;
    ensure!(
        status.success() && read == BYTES,
        "{read} of {BYTES} bytes, {status}"
    );
    Ok(())
}
