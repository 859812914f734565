//! Nodes that cannot dial each other, or whose addresses change: relays, gossip, and what the operator sees of it.

use std::fs;
use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use shoal_containers::conformance::TestImage;
use shoal_tests::lab::{Driver, IMAGE, Lab, LabConfig, Link, Nat};
use shoal_tests::shoal::text;
use shoal_tests::traffic::{Requests, Route, Transfer};
use shoal_tests::wait::wait_until;
use shoal_tests::{evidence, http};

use crate::containers::leftovers::output;
use crate::images::registry::Registry;
use crate::images::transfer::layer;
use crate::intrusion_checks::MARKER;
use crate::networks::overlay::wait_found;
use crate::{CREATE, Cluster, PUBLISHED, START_WAIT, WAIT, check, cluster, load_busybox};

/// Size of an image, a volume or a transfer: several windows of a stream.
const BULK_BYTES: usize = 2_000_000;

#[test]
#[ignore = "needs root"]
fn a_manager_relays_between_the_workers_of_a_star() -> Result<()> {
    let lab = behind_nats(Nat::Masquerade, |config| config.mesh_limit = Some(2))?;
    scenario(&lab, || {
        deploy(&lab)?;
        check_workers_reach_each_other(&lab)?;
        wait_status(&lab, 0, "relayed links: n2 and n3 (via n1)").map(drop)
    })
}

/// No node advertises its public address. Only the manager sees those of the workers, and only gossip passes them on.
#[test]
#[ignore = "needs root"]
fn gossip_tells_nodes_behind_one_to_one_nat_where_to_dial() -> Result<()> {
    let lab = behind_nats(Nat::OneToOne, |config| {
        config.nat.extend([(1, Nat::OneToOne)])
    })?;
    scenario(&lab, || {
        let printed = lab.node(1).shoal().run(&["join-token", "worker"])?;
        ensure!(
            printed
                .stderr
                .contains("replace it with this node's public address"),
            "{printed:?}"
        );
        wait_path(&lab, "direct")?;
        for node in [lab.node(2), lab.node(3)] {
            node.kill_daemon()?;
            node.change_address()?;
        }
        [2, 3]
            .into_iter()
            .try_for_each(|node| lab.node(node).start_and_wait(START_WAIT).map(drop))?;
        wait_path(&lab, "direct").map(drop)
    })
}

/// Without gossip, only managers are tried as relays.
#[test]
#[ignore = "needs root"]
fn gossip_finds_a_worker_that_relays_to_the_only_manager() -> Result<()> {
    let lab = cluster(3, Driver::Embedded, |config| config.managers = Some(1))?;
    scenario(&lab, || {
        lab.node(3).set_link(Link {
            block_node: Some(1),
            ..Link::default()
        })?;
        wait_status(&lab, 0, "relayed links: n1 and n3 (via n2)")?;
        deploy(&lab).map(drop)
    })
}

#[test]
#[ignore = "needs root"]
fn a_machine_on_a_lan_gets_a_new_address_and_keeps_its_tasks() -> Result<()> {
    let lab = cluster(3, Driver::Embedded, |config| config.managers = Some(1))?;
    scenario(&lab, || {
        let requests = Requests::start(&deploy(&lab)?)?;
        let tasks = evidence::containers(&lab);
        let change = "ip -4 addr flush dev eth0 && ip addr add 10.78.0.103/24 dev eth0";
        output(
            &lab.node(3).namespace().context("no namespace")?,
            &["sh", "-c", change],
        )?;
        println!("answers again after {:.1?}", wait_answers(&requests)?);
        wait_status(&lab, 0, "10.78.0.103")?;
        ensure!(!fs::read_to_string(lab.node(1).log_path())?.contains("node failed"));
        ensure!(evidence::containers(&lab) == tasks, "a task was replaced");
        requests.stop().map(drop)
    })
}

#[test]
#[ignore = "needs root"]
fn status_names_links_that_are_slow_or_lossy_or_drop_large_packets() -> Result<()> {
    let lab = cluster(3, Driver::Embedded, |config| config.managers = Some(1))?;
    scenario(&lab, || {
        // Without UDP, the overlay's packets take the link.
        lab.node(3).set_link(Link {
            block_udp: true,
            ..Link::wan(120, 3.0, 2.0)
        })?;
        let transfer = Transfer::start(&deploy(&lab)?, 1)?;
        for kind in ["slow", "lossy"] {
            wait_until(kind, WAIT, || {
                let status = lab.node(1).shoal().ok(&["status"])?;
                Ok(status
                    .lines()
                    .any(|line| line.contains(kind) && line.contains("n2 and n3")))
            })?;
        }
        print!("{}", lab.node(1).shoal().ok(&["node", "links"])?);
        lab.node(3).set_link(Link {
            block_udp: true,
            mtu: Some(1400),
            ..Link::wan(20, 0.0, 8.0)
        })?;
        let took = wait_status(
            &lab,
            1,
            "packets above 1400 bytes are dropped between n2 and n3",
        )?;
        let before = transfer.bytes();
        let more = wait_until("the transfer continues", WAIT, || {
            Ok(transfer.bytes() > before + BULK_BYTES as u64)
        })?;
        println!("a black hole is named after {took:.1?}; data have passed {more:.1?} later");
        transfer.stop()?;
        lab.node(3).set_link(Link::default())?;
        wait_status(&lab, 0, "").map(drop)
    })
}

fn behind_nats(nat: Nat, change: impl FnOnce(&mut LabConfig)) -> Result<Cluster> {
    cluster(3, Driver::Embedded, |config| {
        config.managers = Some(1);
        config.nat = [(2, nat), (3, nat)].into();
        change(config);
    })
}

fn scenario(lab: &Lab, steps: impl FnOnce() -> Result<()>) -> Result<()> {
    check(
        lab,
        lab.form()
            .and_then(|()| lab.load_image())
            .and_then(|()| steps()),
    )
}

/// Starts a task on each worker, and returns the route from one to the other.
fn deploy(lab: &Lab) -> Result<Route> {
    let shoal = lab.node(1).shoal();
    shoal.ok(&["network", "create", "-d", "overlay", "app"])?;
    let flags = [
        "--name=http",
        "--network=app",
        "--replicas=2",
        "--constraint=node.role==worker",
        "-p",
    ];
    shoal.ok(&[&CREATE[..], &flags, &[&format!("{PUBLISHED}:80"), IMAGE]].concat())?;
    let tasks = wait_found(lab, "http", 2)?;
    let on = |node| {
        tasks
            .values()
            .find(|place| place.node == node)
            .context("a worker has no task")
    };
    Route::new(&on(2)?.namespace, &on(3)?.namespace, on(3)?.address.into())
}

/// Checks that each worker reaches the task of the other: on the overlay, through its port, and for its output.
fn check_workers_reach_each_other(lab: &Lab) -> Result<()> {
    let tasks = wait_found(lab, "http", 2)?;
    for place in tasks.values() {
        let node = lab.node(place.node);
        let (task, other) = tasks
            .iter()
            .find(|(_, other)| other.node != place.node)
            .context("one node has both")?;
        wait_until("the overlay reaches the other task", WAIT, || {
            Ok(place.get(other.address)? == *task)
        })?;
        let port = SocketAddr::new(node.local_address(), PUBLISHED);
        wait_until("the port reaches the other task", WAIT, || {
            let answer =
                http::in_namespace(node.namespace().as_deref(), || http::get(port, "/", WAIT))?;
            Ok(answer.fields().get("Task") == Some(task))
        })?;
        node.shoal().ok(&["service", "logs", task])?;
    }
    Ok(())
}

/// Checks that a worker takes a layer from the only node that has it, and not from the registry.
fn share_image(lab: &Lab, registry: &Registry, from: usize, to: usize) -> Result<()> {
    let image = registry.image(&from.to_string());
    let archive = lab.node(from).dir().join("image.tar");
    fs::write(
        &archive,
        TestImage::from_layer(&image, &layer(BULK_BYTES + from)?)?.archive,
    )?;
    lab.node(from)
        .shoal()
        .ok(&["image", "load", "-i", &archive.to_string_lossy()])?;
    registry
        .shoal(lab.node(from), MARKER, &["push", &image])?
        .success()?;

    let manager = lab.node(1).shoal();
    let place = format!("--constraint=node.hostname==n{from}");
    let flags = [
        "--with-registry-auth",
        "--name=box",
        "--stop-signal=SIGKILL",
        &place,
        &image,
        "sleep",
        "1000",
    ];
    registry
        .shoal(lab.node(1), MARKER, &[&CREATE[..], &flags].concat())?
        .success()?;

    let pinned = manager.ok(&[
        "service",
        "inspect",
        "-f",
        "{{.Spec.TaskTemplate.ContainerSpec.Image}}",
        "box",
    ])?;
    let before = registry.sent_bytes()?;
    registry
        .shoal(lab.node(to), MARKER, &["pull", pinned.trim()])?
        .success()?;
    ensure!(
        ((registry.sent_bytes()? - before) as usize) < BULK_BYTES,
        "the layer came from the registry"
    );
    manager.ok(&["service", "rm", "box"]).map(drop)
}

fn move_volume(lab: &Lab, from: usize, to: usize) -> Result<()> {
    let file = |node: usize| -> Result<_> {
        let volume = crate::networks::overlay::object(lab.node(node), "/volumes/data")?;
        Ok(format!("{}/file", text(&volume, "Mountpoint")))
    };
    let data = layer(BULK_BYTES + from)?;
    fs::write(file(from)?, &data)?;
    lab.node(1)
        .shoal()
        .ok(&["volume", "move", "data", &format!("n{to}")])?;
    ensure!(fs::read(file(to)?)? == data, "the volume has changed");
    Ok(())
}

fn wait_answers(requests: &Requests) -> Result<Duration> {
    let before = requests.answered();
    wait_until("a kept connection between two tasks answers", WAIT, || {
        Ok(requests.answered() > before + 1)
    })
}

/// Waits until the manager's status has an exit code and a text.
fn wait_status(lab: &Lab, code: i32, wanted: &str) -> Result<Duration> {
    wait_until(&format!("the status says '{wanted}'"), WAIT, || {
        let status = lab.node(1).shoal().run(&["status"])?;
        ensure!(
            status.code == code && status.stdout.contains(wanted),
            "{}",
            status.stdout
        );
        Ok(true)
    })
}

/// Waits until both workers have this path to each other.
fn wait_path(lab: &Lab, path: &str) -> Result<Duration> {
    wait_until(
        &format!("the path between the workers is {path}"),
        WAIT,
        || {
            let table = lab.node(1).shoal().ok(&[
                "node",
                "links",
                "--format",
                "{{.From}} {{.To}} {{.Path}}",
            ])?;
            ensure!(
                ["n2 n3", "n3 n2"]
                    .iter()
                    .all(|pair| table.contains(&format!("{pair} {path}"))),
                "{table}"
            );
            Ok(true)
        },
    )
}

mod story {
    use super::*;

    #[test]
    #[ignore = "needs root"]
    fn workers_behind_two_nats_do_everything_through_a_relay() -> Result<()> {
        let lab = behind_nats(Nat::Symmetric, |_| {})?;
        scenario(&lab, || {
            let route = deploy(&lab)?;
            let shell = [
                "--name=shell",
                "--network=app",
                "--constraint=node.hostname==n3",
                &load_busybox(&lab)?,
            ];
            let manager = lab.node(1).shoal();
            manager.ok(&[&CREATE[..], &shell, &["sleep", "1000"]].concat())?;
            manager.ok(&["volume", "create", "--node", "n2", "data"])?;
            let registry = Registry::of_cluster(&lab)?;

            let tasks = evidence::containers(&lab);
            let requests = Requests::start(&route)?;
            for (from, to) in [(2, 3), (3, 2)] {
                wait_status(&lab, 0, "relayed links: n2 and n3 (via n1)")?;
                check_workers_reach_each_other(&lab)?;
                ensure!(manager.ok(&["exec", "shell", "sh", "-c", "echo here"])? == "here\n");
                share_image(&lab, &registry, from, to)?;
                move_volume(&lab, from, to)?;

                lab.node(from).change_address()?;
                println!(
                    "answers again {:.1?} after a new address",
                    wait_answers(&requests)?
                );
            }

            ensure!(lab.node(2).metric("shoal_link_paths{path=\"relayed\"}")? == 1);
            lab.node(2).set_nat(Nat::OneToOne)?;
            println!(
                "direct {:.1?} after a port was forwarded",
                wait_path(&lab, "direct")?
            );
            wait_answers(&requests)?;
            requests.stop()?;
            ensure!(evidence::containers(&lab) == tasks, "a task was replaced");

            lab.node(3).kill_daemon()?;
            println!(
                "a killed daemon is down after {:.1?}",
                wait_status(&lab, 1, "node n3 is down")?
            );
            Ok(())
        })
    }
}
