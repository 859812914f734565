//! Nodes die or are cut off: tasks move, and requests still succeed.

use std::io::{ErrorKind, Read, Write};
use std::net::{Ipv4Addr, SocketAddrV4, TcpStream};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use rustix::net::{AddressFamily, SocketType, bind, connect, socket};
use serde_json::Value;
use shoal_tests::always;
use shoal_tests::http;
use shoal_tests::lab::{IMAGE, Lab, Node};
use shoal_tests::load::{Load, Tally};
use shoal_tests::wait::wait_until;

use crate::networks::overlay::wait_found;
use crate::{CREATE, PUBLISHED, START_WAIT, WAIT, check, formed, serve, wait_healthy};

/// Timeout until a client learns that its connection is dead. Nodes close a link after four seconds of silence.
const BREAK_WAIT: Duration = Duration::from_secs(30);

fn fail_nodes_under_load(lab: &Lab) -> Result<()> {
    serve(lab, 10)?;
    for (cable, victim) in [(false, 5), (true, 4), (true, 1)] {
        let others: Vec<usize> = (1..=5).filter(|index| *index != victim).collect();
        let load = Load::start(lab, &others[..1], PUBLISHED, 200);
        load.wait_for_requests(200)?;

        // Cutting takes some milliseconds, in which the node still accepts requests. Those are open at the fault.
        let onset = if cable {
            lab.cut(&[victim])?;
            Instant::now()..Instant::now()
        } else {
            lab.node(victim).crash()?
        };
        wait_healthy(lab, 10, &[victim])?;
        println!(
            "node {victim}, cable {cable}: healthy again after {:.2} s",
            onset.start.elapsed().as_secs_f64()
        );

        let tally = Tally::of(&load.stop()?, &onset);
        println!(
            "{} requests, {} open at the fault, {} of those failed",
            tally.all, tally.open, tally.failed_open
        );
        ensure!(tally.faults().is_empty(), "{}", tally.faults().join("; "));

        if cable {
            lab.heal(&[victim])?;
        } else {
            lab.node(victim).start_and_wait(START_WAIT)?;
        }
        wait_until("all nodes are ready", WAIT, || lab.all_ready())?;
        wait_healthy(lab, 10, &[])?;
    }
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn connections_to_a_node_that_fell_silent_break() -> Result<()> {
    let cluster = formed(3)?;
    check(&cluster, connections_break(&cluster))
}

/// A client's task is on a node that is cut off. The client has to learn of it once the link to that node is closed.
/// Its own connection leads to a healthy node, so it would notice nothing otherwise.
fn connections_break(lab: &Lab) -> Result<()> {
    let place = [
        "--name",
        "http",
        "--constraint",
        "node.hostname==n3",
        "-p",
        &format!("{PUBLISHED}:80"),
    ];
    lab.node(1)
        .shoal()
        .ok(&[&CREATE[..], &place, &[IMAGE]].concat())?;
    let mut stream = http::in_namespace(lab.client_namespace().as_deref(), || {
        TcpStream::connect((lab.node(1).address(), PUBLISHED)).context("connect")
    })?;
    stream.set_read_timeout(Some(BREAK_WAIT))?;
    stream.write_all(b"GET /health HTTP/1.1\r\nHost: test\r\nConnection: keep-alive\r\n\r\n")?;
    ensure!(stream.read(&mut [0; 4096])? > 0, "the task did not answer");
    let cut = Instant::now();
    lab.cut(&[3])?;
    let ended = stream.read(&mut [0; 4096]).map_err(|error| error.kind());
    println!("{ended:?} after {:.2} s", cut.elapsed().as_secs_f64());
    ensure!(
        matches!(ended, Ok(0) | Err(ErrorKind::ConnectionReset)),
        "the connection stays: {ended:?}"
    );
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn a_client_reaches_a_node_that_is_back_from_the_same_port() -> Result<()> {
    let cluster = formed(3)?;
    check(&cluster, reached_from_the_same_port(&cluster))
}

/// Clients with many connections soon use a port again, also one whose last connection broke as the node fell silent.
fn reached_from_the_same_port(lab: &Lab) -> Result<()> {
    const PORT: u16 = 33_333;
    let shoal = lab.node(1).shoal();
    shoal.ok(&["network", "create", "-d", "overlay", "app"])?;
    for (name, place) in [
        ("web", "node.hostname==n3"),
        ("client", "node.hostname==n1"),
    ] {
        let args = [
            "--name",
            name,
            "--network",
            "app",
            "--constraint",
            place,
            "--on-node-loss",
            "wait",
            IMAGE,
        ];
        // Connections to a replica that waits for its node are kept. Those to a task of a global service are reset.
        shoal.ok(&[&CREATE[..], &["--mode", "global"], &args].concat())?;
    }
    let client = wait_found(lab, "client", 1)?
        .into_values()
        .next()
        .context("no client")?;
    let web = *client
        .resolve("web")?
        .context("no web")?
        .first()
        .context("no virtual address")?;
    let open = || {
        http::in_namespace(Some(&client.namespace), || {
            let socket = socket(AddressFamily::INET, SocketType::STREAM, None)?;
            bind(&socket, &SocketAddrV4::new(Ipv4Addr::UNSPECIFIED, PORT))?;
            connect(&socket, &SocketAddrV4::new(web, 80))?;
            Ok(TcpStream::from(socket))
        })
    };
    let mut stream = open()?;
    stream.set_read_timeout(Some(BREAK_WAIT))?;
    lab.cut(&[3])?;
    let ended = stream.read(&mut [0; 1]).map_err(|error| error.kind());
    ensure!(
        ended == Err(ErrorKind::ConnectionReset),
        "the connection does not break: {ended:?}"
    );
    drop(stream);
    lab.heal(&[3])?;
    wait_until("the service answers again", WAIT, || {
        Ok(client.get(web).is_ok())
    })?;
    open()
        .map(drop)
        .context("from the port of the connection that broke")
}

fn lose_quorum(lab: &Lab) -> Result<()> {
    serve(lab, 3)?;
    let before = lab.node(1).tasks();
    wait_until("each node has measured both of its links", WAIT, || {
        lab.nodes()
            .try_fold(true, |all, node| Ok(all && measured_links(node)? == 2))
    })?;

    lab.node(2).crash()?;
    lab.node(3).crash()?;
    wait_until(
        "status says that there is no quorum and no link",
        WAIT,
        || {
            let output = lab.node(1).shoal().run(&["status", "--format", "json"])?;
            always!(
                output.code != 0 || !output.stdout.is_empty(),
                "status printed nothing"
            );
            let has_quorum =
                lab.node(1).shoal().status()?.get("Quorum") != Some(&Value::Bool(false));
            Ok(output.code == 1 && !has_quorum && measured_links(lab.node(1))? == 0)
        },
    )?;

    let args = [
        "service",
        "create",
        "--detach",
        "--name",
        "refused",
        "--replicas",
        "0",
        IMAGE,
    ];
    let output = lab.node(1).shoal().run(&args)?;
    ensure!(
        output.code == 1 && output.stderr.contains("quorum"),
        "a write without quorum: {output:?}"
    );
    ensure!(
        lab.node(1).shoal().ok(&["service", "ls"])?.contains("http"),
        "reads do not work without quorum"
    );

    let kept = lab.node(1).tasks();
    ensure!(
        before.keys().all(|task| kept.contains_key(task)),
        "running tasks did not stay"
    );

    lab.node(2).start_and_wait(START_WAIT)?;
    lab.node(3).start_and_wait(START_WAIT)?;
    wait_until("all nodes are ready", WAIT, || lab.all_ready())?;
    wait_healthy(lab, 3, &[])
}

/// Returns the number of links whose round-trip time a node knows.
fn measured_links(node: Node<'_>) -> Result<usize> {
    let status = node.shoal().status()?;
    let nodes = status["Nodes"]
        .as_array()
        .context("status lists no nodes")?;
    Ok(nodes
        .iter()
        .filter(|node| node["Link"]["RoundTripMs"].is_f64())
        .count())
}

mod central {
    use super::*;

    #[test]
    #[ignore = "needs root"]
    fn tasks_move_when_a_node_dies_and_requests_continue() -> Result<()> {
        let cluster = formed(5)?;
        check(&cluster, fail_nodes_under_load(&cluster))
    }

    #[test]
    #[ignore = "needs root"]
    fn without_quorum_writes_are_refused_and_tasks_stay() -> Result<()> {
        let cluster = formed(3)?;
        check(&cluster, lose_quorum(&cluster))
    }
}
