//! Redis Sentinel knows each of two servers once. One that it counts twice ends as a replica of itself.

use std::fs;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use shoal_tests::lab::{Lab, PACKAGES_WAIT};
use shoal_tests::shoal::Shoal;
use shoal_tests::wait::wait_until;

use crate::{check, formed};

#[test]
#[ignore = "needs root"]
fn sentinel_keeps_its_master_with_no_setting() -> Result<()> {
    let cluster = formed(2)?;
    let story = || {
        let shoal = deploy(&cluster, false)?;
        fail_over(&shoal, "two", "one")?;
        fail_over(&shoal, "one", "two")
    };
    check(&cluster, story())
}

#[test]
#[ignore = "needs root"]
fn sentinel_follows_a_server_that_announces_its_name_to_another_node() -> Result<()> {
    let cluster = formed(2)?;
    let story = || {
        let shoal = deploy(&cluster, true)?;
        fail_over(&shoal, "two", "one")?;

        let moved = "service update -q --constraint-rm node.hostname==n1 --constraint-add node.hostname==n2 app_one";
        shoal.ok(&Vec::from_iter(moved.split(' ')))?;
        wait_settled(&shoal, "two", "one")?;

        fail_over(&shoal, "one", "two")?;
        fail_over(&shoal, "two", "one")
    };
    check(&cluster, story())
}

/// Deploys a stack as people write it for Compose. `announces` adds the settings that the manual names.
fn deploy(lab: &Lab, announces: bool) -> Result<Shoal> {
    let image = lab.load_packages("redis", &[])?;
    let server = |name: &str| {
        let announcement = announces.then(|| format!("--replica-announce-ip {name}"));
        format!(
            "redis-server --protected-mode no --repl-diskless-sync-delay 0 {}",
            announcement.unwrap_or_default()
        )
    };
    let (one, two) = (server("one"), server("two"));
    let by_name = if announces { "yes" } else { "no" };

    let file = lab.node(1).dir().join("compose.yml");
    let text = format!(
        "x-all: &all {{image: '{image}', restart: always, working_dir: /tmp}}
services:
  one:
    <<: *all
    command: {one}
    deploy: {{placement: {{constraints: [node.hostname==n1]}}}}
  two: {{<<: *all, command: {two} --replicaof one 6379}}
  watch:
    <<: *all
    depends_on: [one, two]
    command:
      - sh
      - -c
      - |
        printf 'sentinel %s\\n' 'resolve-hostnames yes' 'announce-hostnames {by_name}' 'monitor m one 6379 1' \\
          'down-after-milliseconds m 5000' 'failover-timeout m 10000' >conf
        exec redis-server conf --sentinel"
    );
    fs::write(&file, text)?;

    let shoal = lab.node(1).shoal();
    let deploy = ["stack", "deploy", "-qc", &file.to_string_lossy(), "app"];
    shoal.run_within(&deploy, PACKAGES_WAIT)?.success()?;
    wait_settled(&shoal, "one", "two")?;
    Ok(shoal)
}

fn fail_over(shoal: &Shoal, master: &str, replica: &str) -> Result<()> {
    wait_until("Sentinel begins a failover", PACKAGES_WAIT, || {
        let reply = ask(shoal, "watch", "-p 26379 sentinel failover m")?;
        ensure!(reply.trim() == "OK", "{reply}");
        Ok(true)
    })?;
    wait_settled(shoal, master, replica)
}

/// Waits until the servers have these roles, and checks what Sentinel learns from the master after that.
fn wait_settled(shoal: &Shoal, master: &str, replica: &str) -> Result<()> {
    wait_until("the replica follows its master", PACKAGES_WAIT, || {
        let state = ask(shoal, master, "info replication")?;
        ensure!(
            state.contains("role:master") && state.contains("state=online"),
            "{state}"
        );
        Ok(ask(shoal, replica, "role")?.starts_with("slave"))
    })?;

    let settled = Instant::now();
    wait_until("Sentinel asks the master", PACKAGES_WAIT, || {
        let since = settled.elapsed();
        let age = Duration::from_millis(master_field(shoal, "info-refresh")?);
        Ok(age < since && master_field(shoal, "num-slaves")? > 0)
    })?;

    let replicas = master_field(shoal, "num-slaves")?;
    ensure!(replicas == 1, "Sentinel counts {replicas} replicas");
    Ok(())
}

/// Returns a number that Sentinel has about the master.
fn master_field(shoal: &Shoal, name: &str) -> Result<u64> {
    let fields = ask(shoal, "watch", "-p 26379 sentinel master m")?;
    let mut lines = fields.lines().skip_while(|line| *line != name);
    Ok(lines.nth(1).unwrap_or_default().parse()?)
}

fn ask(shoal: &Shoal, service: &str, arguments: &str) -> Result<String> {
    let command = format!("exec app_{service} redis-cli {arguments}");
    shoal.ok(&Vec::from_iter(command.split(' ')))
}
