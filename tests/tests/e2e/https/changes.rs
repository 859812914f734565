//! Requests and streams while tasks, routes and nodes change.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use anyhow::{Result, anyhow, ensure};
use shoal_tests::lab::Lab;
use shoal_tests::wait::wait_until;

use super::site::Site;
use crate::{START_WAIT, WAIT, check, formed};

/// Kinds of load for h2load, each with four requests in flight. A POST is never repeated, so it shows every loss.
const GET_H2: &str = "-c1 -m4";
const GET_H1: &str = "--h1 -c4";
const POST_H2: &str = "-c1 -m4 -d root.pem";
const POST_H1: &str = "--h1 -c4 -d root.pem";
const IN_FLIGHT: usize = 4;

/// Requests of one run of h2load. Its connections are kept for some seconds.
const BATCH: usize = 300;

pub(super) fn on_three_nodes(test: impl FnOnce(&Lab) -> Result<()>) -> Result<()> {
    let cluster = formed(3)?;
    check(&cluster, test(&cluster))
}

/// Runs `change` under several loads, each through a node. Returns the number of failed requests of each.
fn under_load(
    site: Site<'_>,
    loads: &[(usize, &str)],
    change: impl FnOnce() -> Result<()>,
) -> Result<Vec<usize>> {
    let is_done = AtomicBool::new(false);
    let batches = AtomicUsize::new(0);
    let send = |node, flags| {
        let mut failed = 0;
        while !is_done.load(Ordering::Relaxed) {
            failed += Site { node, ..site }.h2load(flags, BATCH, "/work")?;
            batches.fetch_add(1, Ordering::Relaxed);
        }
        Ok(failed)
    };
    std::thread::scope(|scope| {
        let threads: Vec<_> = loads
            .iter()
            .map(|&(node, flags)| scope.spawn(move || send(node, flags)))
            .collect();
        let started = wait_until("the load runs", WAIT, || {
            Ok(batches.load(Ordering::Relaxed) >= loads.len())
        });
        let changed = started
            .and_then(|_| site.curl("", "/work"))
            .and_then(|_| change());
        is_done.store(true, Ordering::Relaxed);
        let joined = threads
            .into_iter()
            .map(|thread| thread.join().map_err(|_| anyhow!("a load panicked"))?);
        let failed = joined.collect::<Result<Vec<_>>>()?;
        println!(
            "{} requests, failed for each load: {failed:?}",
            batches.load(Ordering::Relaxed) * BATCH
        );
        changed.map(|()| failed)
    })
}

fn without_loss(site: Site<'_>, change: impl FnOnce() -> Result<()>) -> Result<()> {
    let failed = under_load(site, &[(1, POST_H2), (2, POST_H1), (3, GET_H2)], change)?;
    ensure!(failed == [0; 3], "requests failed: {failed:?}");
    Ok(())
}

fn wait_tasks(lab: &Lab, nodes: &[usize], count: usize) -> Result<()> {
    let running = || {
        nodes
            .iter()
            .map(|node| lab.node(*node).tasks().len())
            .sum::<usize>()
    };
    wait_until(&format!("nodes {nodes:?} run {count} tasks"), WAIT, || {
        Ok(running() == count)
    })
    .map(drop)
}

#[test]
#[ignore = "needs root"]
fn twenty_updates_a_drain_and_a_scale_down_lose_no_request() -> Result<()> {
    on_three_nodes(|lab| {
        let site = Site::deploy(lab, "shop", "http", "--replicas 3")?;
        without_loss(site, || {
            for order in ["stop-first", "start-first"].repeat(10) {
                site.shoal(&format!(
                    "service update --force --update-monitor 200ms --update-order {order} shop"
                ))?;
            }
            site.shoal("node update --availability drain n3")?;
            wait_tasks(lab, &[3], 0)?;
            site.shoal("service scale shop=1")?;
            wait_tasks(lab, &[1, 2], 1)
        })
    })
}

#[test]
#[ignore = "needs root"]
fn requests_wait_for_a_lone_task_and_its_streams_end_with_it() -> Result<()> {
    const TIMED_OUT: i32 = 28;
    on_three_nodes(|lab| {
        let site = Site::deploy(
            lab,
            "shop",
            "http",
            "--stop-grace-period 2s --update-order stop-first",
        )?;
        let mut events = site.spawn(site.curl_command("", "/events"))?;
        events.expect_line("data: 1")?;
        without_loss(site, || {
            (0..3).try_for_each(|_| site.shoal("service update --force shop").map(drop))
        })?;
        let status = events.child.wait()?;
        ensure!(
            !status.success() && status.code() != Some(TIMED_OUT),
            "the stream ended with {status}"
        );
        Ok(())
    })
}

#[test]
#[ignore = "needs root"]
fn a_lost_node_fails_only_requests_that_cannot_be_repeated() -> Result<()> {
    on_three_nodes(|lab| {
        let site = Site::deploy(lab, "shop", "http", "--mode global")?;
        let lose = |fault: &dyn Fn() -> Result<()>| {
            let failed = under_load(site, &[(1, GET_H2), (2, GET_H1), (1, POST_H2)], || {
                fault()?;
                wait_until("the node is down", WAIT, || {
                    Ok(site.shoal("node ls")?.contains("Down"))
                })
                .map(drop)
            })?;
            ensure!(
                failed[..2] == [0, 0] && failed[2] <= IN_FLIGHT,
                "requests failed: {failed:?}"
            );
            Ok(())
        };
        lose(&|| lab.node(3).crash().map(drop))?;
        lab.node(3).start_and_wait(START_WAIT)?;
        wait_until("all nodes are ready", WAIT, || lab.all_ready())?;
        wait_tasks(lab, &[3], 1)?;
        lose(&|| lab.cut(&[3]))
    })
}

#[test]
#[ignore = "needs root"]
fn a_websocket_outlives_a_hundred_changes_of_routes_and_a_new_certificate() -> Result<()> {
    on_three_nodes(|lab| {
        let chat = Site::deploy(lab, "chat", "websocket", "--constraint node.hostname==n2")?;
        let other = Site::deploy(lab, "other", "http", "")?;
        let mut sockets = [
            chat.spawn(chat.python("websocket"))?,
            chat.spawn(Site { node: 2, ..chat }.python("websocket"))?,
        ];
        let mut echo = |line: &str| {
            sockets
                .iter_mut()
                .try_for_each(|socket| socket.expect_echo(line))
        };
        for change in 0..100 {
            echo(&format!("before change {change}"))?;
            other.shoal(&format!(
                "service update -d --label-add shoal.http.8000=other.test/{change} other"
            ))?;
            other.expect_soon("", &format!("/{change}"), "HTTP/2 200")?;
        }
        let made = rcgen::generate_simple_self_signed(["chat.test".to_owned()])?;
        std::fs::write(
            chat.file("new.pem"),
            made.cert.pem() + &made.signing_key.serialize_pem(),
        )?;
        lab.node(1).shoal().ok(&[
            "secret",
            "create",
            "new",
            &chat.file("new.pem").to_string_lossy(),
        ])?;
        chat.shoal("service update -d --label-add shoal.http.8000.tls=secret:new chat")?;
        for node in [1, 2] {
            Site { node, ..chat }.expect_soon(
                "--cacert new.pem",
                "/.well-known/shoal/health",
                "HTTP/2 200",
            )?;
        }
        echo("with the new certificate")
    })
}
