//! Peers on rented machines: private networks, mistakes in the configuration, removed and reinstalled machines.

use std::fs;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use shoal_manual::Page;
use shoal_tests::lab::network::SHOAL;
use shoal_tests::lab::process::remove_directory;
use shoal_tests::lab::{Driver, Lab, Node, write_new_secret};
use shoal_tests::shoal;
use shoal_tests::wait::wait_until;

use super::peers::{cluster_ids, wait_ready, waits_for};
use crate::scripts::{command, run};
use crate::{START_WAIT, WAIT, check, cluster, formed, serve};

/// Runs commands of the shell in the network of a node.
fn on(node: Node<'_>, commands: &str) -> Result<()> {
    let namespace = SHOAL.namespace(node.index);
    run(Command::new("ip").args(["netns", "exec", &namespace, "sh", "-ec", commands]))
}

/// Gives a node a public interface with the default route, by which it reaches no other node.
fn add_public_interface(node: Node<'_>) -> Result<()> {
    let index = node.index;
    on(
        node,
        &format!(
            "ip link add public up type veth peer name uplink; ip link set uplink up
         ip address add 192.0.2.{index}/24 dev public; ip route replace default via 192.0.2.254"
        ),
    )
}

/// Waits until a node's advertised address is that of the private network, according to node 1.
fn wait_private_address(node: Node<'_>) -> Result<()> {
    let inspect = ["node", "inspect", "--format={{.Status.Addr}}", &node.id()?];
    wait_until("it advertises its private address", WAIT, || {
        let address = node.lab.node(1).shoal().ok(&inspect)?;
        ensure!(address.trim() == node.address().to_string(), "{address}");
        Ok(true)
    })
    .map(drop)
}

fn reinstall(node: Node<'_>) -> Result<()> {
    node.crash()?;
    remove_directory(&node.data_dir())?;
    Ok(fs::create_dir(node.data_dir())?)
}

mod story {
    use super::*;

    #[test]
    #[ignore = "needs root"]
    fn rented_machines_with_the_manuals_configuration_survive_chaos() -> Result<()> {
        let cluster = cluster(3, Driver::Embedded, |_| {})?;
        check(&cluster, follow_the_manual(&cluster))
    }
}

fn follow_the_manual(lab: &Lab) -> Result<()> {
    let page = Page::read("docs/guides/peers.md");
    let settings = page.blocks.iter().find(|block| block.language == "toml");
    fs::write(
        lab.settings_file(),
        &settings.context("the page has no shoald.toml")?.text,
    )?;
    // This test has mounts of its own, so the machine's /etc stays as it is.
    run(Command::new("sh").current_dir(&lab.config.dir).args([
        "-ec",
        "mkdir upper work; mount -t overlay overlay -o lowerdir=/etc,upperdir=upper,workdir=work /etc
         install -D -m 600 cluster-secret /etc/shoal/cluster-secret",
    ]))?;
    lab.nodes().try_for_each(add_public_interface)?;

    lab.form()?;
    ensure!(cluster_ids(lab)?.len() == 1);
    lab.load_image()?;
    serve(lab, 3)?;
    for node in lab.nodes() {
        wait_private_address(node)?;
        ensure!(node.shoal().json(&["service", "ps", "http"])?.len() == 3);
    }

    lab.node(1).shoal().ok(&["service", "rm", "http"])?;
    run(command("scripts/chaos")?
        .env("SHOAL_LAB_DIR", &lab.config.dir)
        .args(["kill", "--for=10s", "--seed=1"]))?;
    lab.nodes().try_for_each(wait_private_address)
}

#[test]
#[ignore = "needs root"]
fn peers_need_no_default_route_and_wait_for_a_late_private_network() -> Result<()> {
    let cluster = cluster(3, Driver::Embedded, |_| {})?;
    check(&cluster, late_network(&cluster))
}

fn late_network(lab: &Lab) -> Result<()> {
    let late = lab.node(3);
    let address = format!("{}/24 dev eth0", late.address());
    on(lab.node(1), "ip route del default")?;
    add_public_interface(late)?;
    on(late, &format!("ip address del {address}"))?;
    lab.start_all()?;
    waits_for(late, "waiting for the seed")?;
    on(late, &format!("ip address add {address}"))?;
    wait_ready(lab)?;
    lab.nodes().try_for_each(wait_private_address)?;

    // The same happens at a later boot.
    late.stop()?;
    on(late, &format!("ip address del {address}"))?;
    late.start()?;
    waits_for(late, "the private network")?;
    on(late, &format!("ip address add {address}"))?;
    wait_ready(lab)?;
    wait_private_address(late)
}

#[test]
#[ignore = "needs root"]
fn a_corrected_secret_is_read_and_one_seed_with_bootstrap_expect_is_enough() -> Result<()> {
    let cluster = cluster(3, Driver::Embedded, |_| {})?;
    check(&cluster, correct_mistakes(&cluster))
}

fn correct_mistakes(lab: &Lab) -> Result<()> {
    let settings = fs::read_to_string(lab.settings_file())?;
    fs::write(
        lab.settings_file(),
        settings.replace("bootstrap-expect = 3", ""),
    )?;
    let own_secret = lab.node(3).dir().join("secret");
    write_new_secret(&own_secret)?;
    lab.node(1).start()?;
    lab.node(2).start()?;
    lab.node(3)
        .start_with(&[format!("--cluster-secret-file={}", own_secret.display())])?;
    waits_for(lab.node(3), "another cluster secret")?;

    fs::write(&own_secret, "half a secret")?;
    waits_for(lab.node(3), "not a cluster secret")?;
    fs::copy(lab.secret_file(), &own_secret)?;
    waits_for(lab.node(3), "none has bootstrap-expect")?;

    lab.node(2).stop()?;
    lab.node(2)
        .start_with(&["--bootstrap-expect=3".to_owned()])?;
    wait_ready(lab)
}

#[test]
#[ignore = "needs root"]
fn validation_rejects_what_the_daemon_rejects() -> Result<()> {
    let cluster = cluster(1, Driver::Embedded, |config| config.bare = true)?;
    let node = cluster.node(1);
    fs::write(node.dir().join("file"), "neither a secret nor a token")?;
    let dir = node.dir().display().to_string();

    for flags in [
        "--join=10.78.0.2 --cluster-secret-file=missing".to_owned(),
        "--join=10.78.0.2 --cluster-secret-file=file".to_owned(),
        "--join=10.78.0.2 --cluster-secret-file=/dev/zero".to_owned(),
        "--join=10.78.0.2 --token-file=missing".to_owned(),
        "--join=10.78.0.2 --token-file=file".to_owned(),
        "--join=10.78.0.2 --token=short".to_owned(),
        "--host=tcp://0.0.0.0:2375".to_owned(),
        "--host=tcp://127.0.0.1 --tls --tlscert=file --tlskey=file".to_owned(),
        format!("--host=unix://{dir}/file"),
        format!("--host=unix://{dir}/file/shoal.sock"),
        format!("--host=unix://{dir}/{}", "long".repeat(30)),
    ] {
        for (mode, want) in [(Some("--validate"), 2), (None, 1)] {
            let mut daemon = node.command()?;
            daemon.args(flags.split(' ')).args(mode);
            let output = shoal::run(daemon, START_WAIT)?;
            ensure!(output.code == want, "{flags} {mode:?}: {output:?}");
        }
    }

    // A member does not read the file.
    node.start_and_wait(START_WAIT)?;
    node.shoal().ok(&["init"])?;
    let mut daemon = node.command()?;
    daemon.args([
        "--validate",
        "--join=10.78.0.2",
        "--cluster-secret-file=missing",
    ]);
    shoal::run(daemon, START_WAIT)?.success().map(drop)
}

#[test]
#[ignore = "needs root"]
fn a_removed_peer_rejoins_only_when_its_operator_says_so() -> Result<()> {
    let cluster = formed(4)?;
    check(&cluster, remove_and_restart(&cluster))
}

fn remove_and_restart(lab: &Lab) -> Result<()> {
    let manager = lab.node(1).shoal();
    let removed = lab.node(4);
    removed.stop()?;
    let said = manager.run(&["node", "rm", "--force", "n4"])?;
    ensure!(
        said.code == 0 && said.stderr.contains("'shoal cluster-secret' prints"),
        "{said:?}"
    );
    let secret = manager.ok(&["cluster-secret"])?;
    ensure!(secret != fs::read_to_string(lab.secret_file())?);

    removed.start()?;
    wait_until("it has learned of its removal", WAIT, || {
        Ok(removed.id().is_err())
    })?;

    removed.stop()?;
    removed.start()?;
    wait_until("it says that it stays outside", WAIT, || {
        Ok(fs::read_to_string(removed.log_path())?.contains("does not rejoin by itself"))
    })?;
    waits_for(removed, "not a swarm manager")?;
    ensure!(manager.json(&["node", "ls"])?.len() == 3);

    removed.stop()?;
    shoal_fs::remove_tree(&removed.data_dir())?;
    removed.start()?;
    waits_for(removed, "secret")?;
    ensure!(manager.json(&["node", "ls"])?.len() == 3);

    removed.stop()?;
    fs::write(lab.secret_file(), secret)?;
    removed.start()?;
    wait_ready(lab)
}

#[test]
#[ignore = "needs root"]
fn reinstalled_seeds_wait_for_the_old_cluster_and_join_it() -> Result<()> {
    let cluster = formed(5)?;
    check(&cluster, reinstall_seeds(&cluster))
}

fn reinstall_seeds(lab: &Lab) -> Result<()> {
    let survivor = lab.node(4).shoal();
    wait_until("all five vote", WAIT, || {
        Ok(survivor.status()?["Voters"]
            .as_array()
            .is_some_and(|voters| voters.len() == 5))
    })?;
    let before = cluster_ids(lab)?;
    let secret = fs::read(lab.secret_file())?;
    let seeds = [1, 2, 3].map(|index| lab.node(index));

    seeds.into_iter().try_for_each(reinstall)?;
    write_new_secret(&lab.secret_file())?;
    seeds.into_iter().try_for_each(Node::start)?;
    for seed in seeds {
        waits_for(seed, "is a member of an existing one")?;
    }

    fs::write(lab.secret_file(), secret)?;
    waits_for(seeds[0], "has not admitted it")?;
    survivor.ok(&["recover", "--yes"])?;
    wait_ready(lab)?;
    ensure!(cluster_ids(lab)? == before);
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn a_second_cluster_warns_once_a_member_of_the_first_calls() -> Result<()> {
    let cluster = formed(4)?;
    check(&cluster, reinstall_unnoticed(&cluster))
}

fn reinstall_unnoticed(lab: &Lab) -> Result<()> {
    let seeds = [1, 2, 3].map(|index| lab.node(index));
    lab.node(4).stop()?;
    seeds.into_iter().try_for_each(reinstall)?;
    seeds.into_iter().try_for_each(Node::start)?;
    wait_ready(lab)?;

    lab.node(4).start()?;
    wait_until("status warns", WAIT, || {
        let status = seeds[0].shoal().run(&["status"])?;
        Ok(status.code == 1
            && status
                .stdout
                .contains("a member of another cluster, at 10.78.0.4"))
    })
    .map(drop)
}
