//! Containers reach other machines under many conditions of their machine's firewall, whether it was there first or is
//! loaded while they run.
//!
//! With the embedded driver each condition has a machine of its own, and all run at the same time, as the daemon looks
//! at the firewall every 30 s. Docker Engine is tried meanwhile. A difference is part of the table, with its reason.

use std::thread;

use super::machine::{Engine, enter};
use super::network::{Neighbour, run};
use super::*;

/// Timeout for a repair.
const REPAIR_TIMEOUT: Duration = Duration::from_secs(60);

/// When the commands of a condition are run.
#[derive(Clone, Copy, PartialEq, Eq)]
enum When {
    Before,
    /// While a container runs.
    Meanwhile,
}
use When::{Before, Meanwhile};

struct Condition {
    name: &'static str,
    when: When,
    commands: &'static str,
    /// Why Docker Engine leaves containers cut off; empty if it does not.
    engine_fails: &'static str,
}

const ONLY_AT_START: &str =
    "the engine sets its rules when it starts, and again only for firewalld";

const CONDITIONS: [Condition; 9] = [
    Condition {
        name: "no forwarding",
        when: Before,
        commands: "echo 0 >/proc/sys/net/ipv4/ip_forward",
        engine_fails: "",
    },
    Condition {
        name: "a policy that drops",
        when: Before,
        commands: "echo 1 >/proc/sys/net/ipv4/ip_forward; iptables -P FORWARD DROP",
        engine_fails: "",
    },
    Condition {
        name: "a last rule that rejects, as in images of some clouds",
        when: Before,
        commands: "echo 1 >/proc/sys/net/ipv4/ip_forward; iptables -A FORWARD -j REJECT --reject-with icmp-host-prohibited",
        engine_fails: "",
    },
    Condition {
        name: "rules of nftables that accept",
        when: Before,
        commands: "nft add table inet filter; nft add chain inet filter forward '{ type filter hook forward priority 0; }'",
        engine_fails: "",
    },
    Condition {
        name: "iptables-restore, as of netfilter-persistent",
        when: Meanwhile,
        commands: "printf '*filter\\n:FORWARD ACCEPT\\n-A FORWARD -j REJECT\\nCOMMIT\\n' | iptables-restore",
        engine_fails: ONLY_AT_START,
    },
    Condition {
        name: "iptables-restore with a policy, as of ufw",
        when: Meanwhile,
        commands: "printf '*filter\\n:FORWARD DROP\\n:ufw-forward -\\n-A FORWARD -j ufw-forward\\nCOMMIT\\n' | iptables-restore",
        engine_fails: ONLY_AT_START,
    },
    Condition {
        name: "all rules are flushed, as by a restart of nftables",
        when: Meanwhile,
        commands: "nft flush ruleset",
        engine_fails: ONLY_AT_START,
    },
    Condition {
        name: "rules of others go, the policy stays",
        when: Meanwhile,
        commands: "iptables -P FORWARD DROP; iptables -F FORWARD",
        engine_fails: ONLY_AT_START,
    },
    Condition {
        name: "forwarding is turned off, as by 'sysctl --system'",
        when: Meanwhile,
        commands: "echo 0 >/proc/sys/net/ipv4/ip_forward",
        engine_fails: ONLY_AT_START,
    },
];

impl Condition {
    fn apply(&self, when: When) -> anyhow::Result<()> {
        if self.when != when {
            return Ok(());
        }
        let output = Command::new("sh").args(["-ec", self.commands]).output()?;
        ensure!(
            output.status.success(),
            "{}",
            String::from_utf8_lossy(&output.stderr)
        );
        Ok(())
    }

    /// Returns whether a container of the embedded driver reaches another machine, in the end.
    fn reaches_embedded(&self) -> anyhow::Result<bool> {
        let files = tempfile::tempdir()?;
        enter(files.path())?;
        let neighbour = remote_host()?;
        self.apply(Before)?;
        tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()?
            .block_on(async {
                let (node, driver) = Node::new().await?;
                let plan = node.plan(1, "sleep 1000");
                start(&driver, &plan).await?;
                let pid = node.state(&plan)?.container.pid;
                let reaches = || {
                    run(&format!(
                        "nsenter --net --target {pid} busybox ping -c 1 -W 1 {}",
                        neighbour.address()
                    ))
                    .is_ok()
                };
                let before = reaches();
                self.apply(Meanwhile)?;
                let began = Instant::now();
                ensure!(
                    self.when == Before || (before && !reaches()),
                    "the condition changed nothing"
                );
                let patience = if self.when == Before {
                    Duration::ZERO
                } else {
                    REPAIR_TIMEOUT
                };
                while !reaches() && began.elapsed() < patience {
                    tokio::time::sleep(Duration::from_millis(500)).await;
                }
                let result = reaches();
                node.close(driver).await?;
                Ok(result)
            })
    }
}

/// Tries conditions one after the other with Docker Engine, on one machine. Returns whether a container reaches another
/// machine under each.
fn try_engine(conditions: &[&Condition]) -> anyhow::Result<Vec<bool>> {
    let files = tempfile::tempdir()?;
    enter(files.path())?;
    let neighbour = remote_host()?;
    for condition in conditions {
        condition.apply(Before)?;
    }
    let engine = Engine::new(files.path());
    engine.up()?;
    let image = TestImage::build()?;
    let archive = files.path().join("image.tar");
    fs::write(&archive, &image.archive)?;
    engine.docker(&["load", "--input", &archive.to_string_lossy()])?;
    engine.docker(&[
        "run",
        "--detach",
        "--name",
        "asks",
        &image.reference,
        "sleep",
        "1000",
    ])?;
    let reaches = || {
        engine
            .docker(&[
                "exec",
                "asks",
                "busybox",
                "ping",
                "-c",
                "1",
                "-W",
                "1",
                &neighbour.address(),
            ])
            .is_ok()
    };
    run("sh -c iptables-save>/run/netns/rules")?;
    let mut results = Vec::new();
    for condition in conditions {
        ensure!(
            condition.when == Before || reaches(),
            "the engine's containers reached nothing before"
        );
        condition.apply(Meanwhile)?;
        results.push(reaches());
        run("sh -c iptables-restore</run/netns/rules")?;
        fs::write("/proc/sys/net/ipv4/ip_forward", "1")?;
    }
    Ok(results)
}

/// Returns another host. It has no route to containers, so it answers only masqueraded traffic.
fn remote_host() -> anyhow::Result<Neighbour> {
    let neighbour = Neighbour::new(1)?;
    neighbour.run("ip route delete default")?;
    Ok(neighbour)
}

#[test]
#[ignore = "needs root and Docker Engine"]
fn containers_reach_other_machines_whatever_the_firewall_does() {
    let (first, later): (Vec<_>, Vec<_>) = CONDITIONS
        .iter()
        .partition(|condition| condition.when == Before);
    let mut faults = Vec::new();
    let mut expect =
        |condition: &Condition, with: &str, want: bool, found: anyhow::Result<bool>| {
            if !matches!(found, Ok(reaches) if reaches == want) {
                faults.push(format!(
                    "{}, with {with}: {found:?}, not {want}",
                    condition.name
                ));
            }
        };
    // A thread stays on the machine that it has entered.
    thread::scope(|scope| {
        let embedded = CONDITIONS
            .each_ref()
            .map(|condition| scope.spawn(|| condition.reaches_embedded()));
        for group in first.chunks(1).chain([&later[..]]) {
            let found = scope
                .spawn(|| try_engine(group))
                .join()
                .expect("errors are returned");
            let (found, error) =
                found.map_or_else(|error| (Vec::new(), Some(error)), |found| (found, None));
            for (condition, reaches) in group.iter().zip(found) {
                expect(
                    condition,
                    "Docker Engine",
                    condition.engine_fails.is_empty(),
                    Ok(reaches),
                );
            }
            if let Some(error) = error {
                expect(group[0], "Docker Engine", true, Err(error));
            }
        }
        for (condition, reaches) in CONDITIONS.iter().zip(embedded) {
            expect(
                condition,
                "the embedded driver",
                true,
                reaches.join().expect("errors are returned"),
            );
        }
    });
    assert!(faults.is_empty(), "{}", faults.join("\n"));
}
