//! Stores everything that a cluster keeps for its users.

use std::fs;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use crate::lab::{IMAGE, Lab};
use crate::shoal::text;
use crate::standby::wait_for_copies;
use crate::wait::wait_until;

/// Timeout until the services run.
const RUN_WAIT: Duration = Duration::from_secs(90);

/// A file in a volume of node 1, below its data directory.
pub const KEPT: &str = "volumes/data/_data/kept";

/// The content of [`KEPT`].
pub const KEPT_TEXT: &str = "what a user wrote";

/// Objects that other commands name, in the order of their creation. Words are separated by spaces.
const OBJECTS: [&str; 9] = [
    "node update --label-add zone=a --label-add disk=ssd n1",
    "swarm update --task-history-limit 3",
    "secret create --label k=v key -",
    "secret create --template-driver golang template -",
    "config create --label a=b page -",
    "config create --template-driver golang template -",
    "network create --driver overlay --subnet 10.99.0.0/24 --gateway 10.99.0.1 --attachable --label n=1 inner",
    "network create --driver overlay --internal --opt encrypted back",
    "service create --detach --name zero --replicas 0 IMAGE",
];

/// Services, of which all but `lost` run or end.
const SERVICES: [&str; 8] = [
    "--name http --replicas 3 --publish 8080:80 --network inner --env V=1 --label team=x --health-interval 1s --health-retries 3 \
     --health-timeout 2s --health-start-period 2s --update-order start-first --update-parallelism 2 --update-delay 100ms \
     --update-monitor 100ms --update-failure-action rollback --update-max-failure-ratio 0.1 --rollback-order start-first \
     --rollback-parallelism 2 --rollback-delay 1s --rollback-monitor 2s --rollback-failure-action continue \
     --rollback-max-failure-ratio 0.2 IMAGE",
    "--name data --constraint node.hostname==n1 --mount type=volume,source=data,target=/data,volume-label=own=me --network inner \
     --stop-grace-period 2s IMAGE",
    "--name agent --mode global --publish published=9100,target=80,mode=host --mount type=tmpfs,target=/t,tmpfs-size=1m \
     --mount type=bind,source=/etc,target=/machine,readonly IMAGE",
    "--name full --replicas 1 --container-label cl=1 --constraint node.labels.disk==ssd \
     --secret source=key,target=k2,uid=0,gid=0,mode=0400 --secret template --config source=page,target=/page,mode=0444 \
     --config source=template,target=/template --network name=inner,alias=other --group 65534 --host box.example:10.0.0.9 \
     --dns 10.0.0.53 --dns-search example.com --dns-option ndots:2 --sysctl net.ipv4.ip_unprivileged_port_start=0 \
     --ulimit nofile=1024:2048 --placement-pref spread=node.labels.zone --endpoint-mode dnsrr --replicas-max-per-node 1 \
     --limit-cpu 0.5 --limit-memory 64m --limit-pids 50 --reserve-cpu 0.01 --reserve-memory 8m --restart-condition any \
     --restart-delay 1s --restart-max-attempts 5 --restart-window 10s --stop-grace-period 1s --stop-signal SIGINT --workdir /tmp \
     --user 0:0 --hostname {{.Node.Hostname}}-{{.Task.Slot}} --read-only --no-healthcheck --init --cap-add NET_ADMIN \
     --cap-drop CHOWN --oom-score-adj 100 --env SLOT={{.Task.Slot}} --mount type=volume,source=cache-{{.Task.Slot}},target=/cache \
     IMAGE",
    "--name udp --publish 5353:5353/udp --publish published=8081,target=80 --env UDP_PORT=5353 IMAGE",
    "--name job --mode replicated-job --replicas 3 --max-concurrent 2 IMAGE work 20",
    "--name everywhere --mode global-job IMAGE work 20",
    "--name lost --constraint node.labels.zone==nowhere IMAGE",
];

/// Creates one object of each kind, and services with nearly all flags that every released version has. Returns when
/// all is as wanted.
pub fn fill(lab: &Lab) -> Result<()> {
    let shoal = lab.node(1).shoal();
    let run = |line: &str| {
        let words: Vec<&str> = line
            .split_whitespace()
            .map(|word| if word == "IMAGE" { IMAGE } else { word })
            .collect();
        let input = if line.contains("--template-driver") {
            "{{.Service.Name}}"
        } else {
            "content"
        };
        let output = crate::shoal::run_with(shoal.command(&words), input.to_owned(), RUN_WAIT)?;
        output.success().with_context(|| format!("shoal {line}"))
    };
    lab.load_image()?;
    OBJECTS.iter().try_for_each(|line| run(line).map(|_| ()))?;
    SERVICES
        .iter()
        .try_for_each(|line| run(&format!("service create --detach {line}")).map(|_| ()))?;
    settle(lab)?;
    // So that there are former specs, and an update that has ended.
    run("service update --env-add V=2 http")?;
    run("service update --label-add x=y data")?;
    fs::write(lab.node(1).data_dir().join(KEPT), KEPT_TEXT).context("write into the volume")?;
    settle(lab)
}

/// Adds what only versions since 0.3 have: a route with its certificate, a standby copy and a schedule.
pub fn fill_since_0_3(lab: &Lab) -> Result<()> {
    let shoal = lab.node(1).shoal();
    for arguments in [
        &["--name=site", "--http=site.lan:80,tls=internal", IMAGE][..],
        &[
            "--name=copied",
            "--mount=source=copied,target=/data",
            "--standby=10s",
            IMAGE,
        ],
        &[
            "--name=nightly",
            "--mode=replicated-job",
            "--schedule=30 2 * * *",
            IMAGE,
            "work",
            "20",
        ],
    ] {
        shoal.ok(&[&["service", "create", "--detach"], arguments].concat())?;
    }
    wait_for_copies(lab, 1, RUN_WAIT)?;
    let has_certificate = |route: &Value| !text(route, "DaysLeft").is_empty();
    wait_until("the site has a certificate", RUN_WAIT, || {
        Ok(shoal.json(&["route", "ls"])?.iter().any(has_certificate))
    })?;
    settle(lab)
}

/// Adds what only versions since 0.5 have: a site that has had a guarded update.
pub fn fill_since_0_5(lab: &Lab) -> Result<()> {
    let shoal = lab.node(1).shoal();
    shoal.ok(&[
        "service",
        "create",
        "--name=guarded",
        "--http=guarded.lan:80,tls=internal",
        "--label=shoal.update=guarded",
        "--update-order=start-first",
        "--update-monitor=2s",
        IMAGE,
    ])?;
    shoal.ok(&["service", "update", "--env-add=V=2", "guarded"])?;
    settle(lab)
}

/// Waits until every service has what it wants, except for the one that no node fits.
pub fn settle(lab: &Lab) -> Result<()> {
    let is_well = |service: &Value| {
        let replicas = text(service, "Replicas");
        let (running, wanted) = replicas.split_once('/').unwrap_or_default();
        let wanted = wanted.split(' ').next().unwrap_or_default();
        text(service, "Name") == "lost"
            || replicas.contains("completed")
            || (running == wanted && !wanted.is_empty())
    };
    wait_until("all services run", RUN_WAIT, || {
        let services = lab.node(1).shoal().json(&["service", "ls"])?;
        let waiting: Vec<&str> = services
            .iter()
            .filter(|service| !is_well(service))
            .map(|row| text(row, "Name"))
            .collect();
        ensure!(
            waiting.is_empty(),
            "services without all replicas: {}",
            waiting.join(", ")
        );
        Ok(!services.is_empty())
    })
    .map(|_| ())
}
