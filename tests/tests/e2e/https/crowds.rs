//! Thousands of visitors of one site, whose task is on another node, beside a site that has to keep responding.

use std::fs;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};

use anyhow::{Context, Result, ensure};
use rustix::net::{AddressFamily, SocketFlags, SocketType, sockopt};
use rustix::process::{Resource, getrlimit, setrlimit};
use shoal_tests::http::in_namespace;
use shoal_tests::lab::{Lab, Node};
use shoal_tests::wait::wait_until;

use super::changes::on_three_nodes;
use super::site::Site;
use crate::WAIT;

const UPGRADE: &str = "Connection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Version: 13\r\n\
    Sec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\n";

#[test]
#[ignore = "needs root"]
fn ten_thousand_websockets_leave_another_site_answering() -> Result<()> {
    with_two_sites(|lab, other| {
        let mut sockets = visit(lab, 1, "/socket", UPGRADE, 101)?;
        sockets.extend(visit(lab, 2, "/socket", UPGRADE, 101)?);
        for node in 1..=3 {
            Site { node, ..other }.expect("", "/", "HTTP/2 200")?;
            println!("node {node} has {} MiB", memory_kib(lab.node(node))? >> 10);
        }

        for socket in &mut sockets {
            socket.write_all(b"\x81\x82\0\0\0\0hi")?;
        }
        for socket in &mut sockets {
            let mut echo = [0; 4];
            socket.read_exact(&mut echo)?;
            ensure!(echo == *b"\x81\x02hi", "{echo:?}");
        }
        Ok(())
    })
}

#[test]
#[ignore = "needs root"]
fn five_thousand_paused_downloads_stay_within_the_budget() -> Result<()> {
    /// As docs/design/proxy.md states it.
    const BUDGET_KIB: u64 = (32 << 10) + 5000 * 192;

    with_two_sites(|lab, other| {
        let nodes = [lab.node(1), lab.node(3)];
        for node in nodes {
            // Otherwise the kernel would take gigabytes before the daemons hold anything.
            in_namespace(node.namespace().as_deref(), || {
                fs::write("/proc/sys/net/ipv4/tcp_wmem", "4096 16384 32768")?;
                Ok(fs::write(
                    "/proc/sys/net/ipv4/tcp_rmem",
                    "4096 32768 32768",
                )?)
            })?;
        }

        let downloads = visit(lab, 1, "/download", "", 200)?;
        other.expect("", "/", "HTTP/2 200")?;
        for node in nodes {
            let used = memory_kib(node)?;
            println!("node {} has {} MiB", node.index, used >> 10);
            ensure!(used < BUDGET_KIB, "that is over the budget");
        }

        drop(downloads);
        for node in nodes {
            wait_until("the memory is given back", WAIT, || {
                Ok(memory_kib(node)? < BUDGET_KIB / 10)
            })?;
        }
        Ok(())
    })
}

/// Runs a test with `crowd.test` and another site, both on node 3.
fn with_two_sites(test: impl FnOnce(&Lab, Site<'_>) -> Result<()>) -> Result<()> {
    let mut files = getrlimit(Resource::Nofile);
    files.current = files.maximum;
    setrlimit(Resource::Nofile, files)?;

    on_three_nodes(|lab| {
        let crowd = Site::deploy(lab, "crowd", "crowd", "--constraint node.hostname==n3")?;
        crowd.shoal("route config --trusted-proxies 10.78.0.254/32")?;
        test(
            lab,
            Site::deploy(lab, "other", "http", "--constraint node.hostname==n3")?,
        )
    })
}

/// Opens 5,000 connections to a node, as a balancer would for as many visitors, and reads the head of each response.
fn visit(lab: &Lab, node: usize, path: &str, headers: &str, status: u16) -> Result<Vec<TcpStream>> {
    let open = |visitor: u16| {
        let socket = rustix::net::socket_with(
            AddressFamily::INET,
            SocketType::STREAM,
            SocketFlags::CLOEXEC,
            None,
        )?;
        sockopt::set_socket_recv_buffer_size(&socket, 8192)?;
        rustix::net::connect(&socket, &SocketAddr::new(lab.node(node).address(), 80))?;
        let mut stream = TcpStream::from(socket);
        stream.set_read_timeout(Some(WAIT))?;
        let request = format!(
            "GET {path} HTTP/1.1\r\nHost: crowd.test\r\nX-Forwarded-Proto: https\r\n\
             X-Forwarded-For: 2001:db8:{visitor}::1\r\n{headers}\r\n"
        );
        stream.write_all(request.as_bytes())?;
        Ok(stream)
    };
    let confirm = |mut stream: TcpStream| -> Result<TcpStream> {
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            let mut byte = [0];
            stream.read_exact(&mut byte)?;
            head.push(byte[0].into());
        }
        ensure!(head.starts_with(&format!("HTTP/1.1 {status}")), "{head}");
        Ok(stream)
    };
    in_namespace(lab.client_namespace().as_deref(), || {
        let mut streams = Vec::new();
        for first in (0..5000).step_by(50) {
            for stream in (first..first + 50).map(open).collect::<Result<Vec<_>>>()? {
                streams.push(confirm(stream)?);
            }
        }
        Ok(streams)
    })
}

fn memory_kib(node: Node<'_>) -> Result<u64> {
    let status = fs::read_to_string(format!(
        "/proc/{}/status",
        node.daemon().context("no daemon")?
    ))?;
    let mut words = status
        .split_whitespace()
        .skip_while(|word| *word != "RssAnon:");
    Ok(words.nth(1).context("no RssAnon")?.parse()?)
}
