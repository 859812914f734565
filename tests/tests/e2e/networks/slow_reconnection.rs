//! A restarted daemon that reaches no other node for a while resolves names, and leaves service addresses alone.

use std::io::ErrorKind;
use std::net::{SocketAddr, TcpStream};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use shoal_tests::http;
use shoal_tests::lab::{IMAGE, Lab, Node};
use shoal_tests::shoal::run;
use shoal_tests::wait::wait_until;

use super::overlay::wait_found;
use crate::{CREATE, START_WAIT, WAIT, check, formed_with_roles};

/// Longer than a daemon takes to declare a node down that it has never reached.
const OUTAGE: Duration = Duration::from_secs(12);
const CONNECT_TIMEOUT: Duration = Duration::from_millis(300);

const BLOCK: &str = "table ip slow { chain out { type filter hook output priority 0; tcp dport 2377 drop; tcp sport 2377 drop; }; }";

#[test]
#[ignore = "needs root"]
fn no_connection_is_refused_while_a_daemon_reconnects() -> Result<()> {
    let cluster = formed_with_roles(2)?;
    check(&cluster, restart_without_links(&cluster))
}

fn restart_without_links(lab: &Lab) -> Result<()> {
    let shoal = lab.node(1).shoal();
    shoal.ok(&["network", "create", "-d", "overlay", "skynet"])?;
    for (name, node) in [("http", "n1"), ("shop", "n2")] {
        let place = format!("--constraint=node.hostname=={node}");
        shoal.ok(&[
            &CREATE[..],
            &["--name", name, "--network=skynet", &place, IMAGE],
        ]
        .concat())?;
    }
    let shop = wait_found(lab, "shop", 1)?.into_values().next();
    let shop = shop.context("the client does not run")?;
    let address = shop.resolve("http")?.into_iter().flatten().next();
    let address = SocketAddr::from((address.context("no address")?, 80));
    let connect = || {
        http::in_namespace(Some(&shop.namespace), || {
            Ok(TcpStream::connect_timeout(&address, CONNECT_TIMEOUT).map_err(|error| error.kind()))
        })
    };
    wait_until("the service is reached", WAIT, || Ok(connect()?.is_ok()))?;

    lab.node(2).stop()?;
    nft(lab.node(2), BLOCK)?;
    lab.node(2).start_and_wait(START_WAIT)?;
    let started = Instant::now();
    wait_until("its name is resolved again", OUTAGE, || {
        Ok(shop.resolve("http").is_ok_and(|found| found.is_some()))
    })?;
    while started.elapsed() < OUTAGE {
        let error = connect()?.err();
        ensure!(
            error != Some(ErrorKind::ConnectionRefused),
            "after {:?}",
            started.elapsed()
        );
    }

    nft(lab.node(2), "delete table ip slow")?;
    wait_until("it is reached again", WAIT, || Ok(connect()?.is_ok())).map(drop)
}

fn nft(node: Node<'_>, commands: &str) -> Result<()> {
    let namespace = node.namespace().context("the node has no namespace")?;
    let mut nft = Command::new("nsenter");
    nft.arg(format!("--net={}", namespace.display()))
        .args(["nft", commands]);
    run(nft, WAIT)?.success().map(drop)
}
