//! Prometheus as a service, which finds all others through Docker's API (`dockerswarm_sd_configs`) and scrapes their
//! tasks in a common network.

use std::fs;
use std::time::Duration;

use anyhow::{Context, Result};
use serde_json::Value;
use shoal_tests::lab::{Driver, IMAGE, Lab};
use shoal_tests::wait::wait_until;

use crate::{PUBLISHED, WAIT, check, cluster};

/// The port that Prometheus publishes.
const PORT: u16 = 9090;

/// Timeout of a request.
const LIMIT: Duration = Duration::from_secs(5);

/// Prometheus appends the published port to a task's address, whatever port the task listens on. So the rules replace
/// it.
const SETTINGS: &str = r#"
global: {scrape_interval: 1s, scrape_timeout: 1s}
scrape_configs:
- job_name: nodes
  dockerswarm_sd_configs: [{host: "unix:///var/run/docker.sock", role: nodes, port: 9100, refresh_interval: 1s}]
- job_name: services
  dockerswarm_sd_configs: [{host: "unix:///var/run/docker.sock", role: services, port: 80, refresh_interval: 1s}]
- job_name: tasks
  metrics_path: /bytes
  params: {n: ["0"]}
  dockerswarm_sd_configs: [{host: "unix:///var/run/docker.sock", role: tasks, port: 80, refresh_interval: 1s}]
  relabel_configs:
  - {source_labels: [__meta_dockerswarm_service_name], regex: prometheus, action: drop}
  - {source_labels: [__meta_dockerswarm_task_desired_state], regex: running, action: keep}
  - {source_labels: [__address__], regex: "(.*):.*", replacement: "$1:80", target_label: __address__}
"#;

#[test]
#[ignore = "needs root"]
fn prometheus_finds_services_and_asks_their_tasks() -> Result<()> {
    watch_with(Driver::Embedded)
}

fn watch_with(driver: Driver) -> Result<()> {
    let cluster = cluster(3, driver, |_| {})?;
    cluster.form()?;
    cluster.load_image()?;
    let image = cluster.load_packages("prometheus", &[])?;
    check(&cluster, finds_all(&cluster, &image))
}

/// For each job: whether Prometheus has to get answers, and what it finds. That is the nodes' names, or services with
/// their networks.
const FOUND: [(&str, bool, &[&str]); 3] = [
    ("nodes", false, &["n1", "n2", "n3"]),
    (
        "services",
        false,
        &[
            "alone in ingress",
            "back in watched",
            "front in ingress",
            "front in watched",
            "prometheus in ingress",
            "prometheus in watched",
        ],
    ),
    // One `front` runs on each node. No container is attached to `ingress`, so a task without another network has no
    // address.
    (
        "tasks",
        true,
        &[
            "back in watched",
            "back in watched",
            "front in watched",
            "front in watched",
            "front in watched",
        ],
    ),
];

fn finds_all(lab: &Lab, image: &str) -> Result<()> {
    serve(lab, image)?;
    for (job, is_well, want) in FOUND {
        let mut seen = Vec::new();
        let condition = wait_until(&format!("Prometheus finds {job}"), WAIT, || {
            seen = targets(lab, job, is_well)?;
            Ok(seen == want)
        });
        condition.with_context(|| format!("it found {seen:?}"))?;
    }
    Ok(())
}

/// Starts Prometheus and the services that it has to find.
fn serve(lab: &Lab, image: &str) -> Result<()> {
    let shoal = lab.node(1).shoal();
    let settings = lab.config.dir.join("prometheus.yml");
    fs::write(&settings, SETTINGS)?;
    shoal.ok(&[
        "config",
        "create",
        "settings",
        settings.to_str().context("the path is not UTF-8")?,
    ])?;
    shoal.ok(&["network", "create", "-d", "overlay", "watched"])?;
    let ports = format!("{PUBLISHED}:80");
    for arguments in [
        &[
            "--name",
            "front",
            "--network",
            "watched",
            "--mode",
            "global",
            "-p",
            &ports,
            IMAGE,
        ][..],
        &[
            "--name",
            "back",
            "--network",
            "watched",
            "--replicas",
            "2",
            IMAGE,
        ],
        &["--name", "alone", "-p", "8081:80", IMAGE],
        &[
            "--name=prometheus",
            "--network=watched",
            "--user=root",
            "--publish=9090:9090",
            "--config=source=settings,target=/settings.yml",
            "--mount=type=bind,source=/var/run/docker.sock,target=/var/run/docker.sock",
            "--mount=type=tmpfs,target=/data",
            image,
            "--config.file=/settings.yml",
            "--storage.tsdb.path=/data",
        ],
    ] {
        shoal.ok(&[&["service", "create", "-q"], arguments].concat())?;
    }
    Ok(())
}

/// Returns the targets that Prometheus has found for a job. If `is_well` is true, returns only those that answer.
fn targets(lab: &Lab, job: &str, is_well: bool) -> Result<Vec<String>> {
    let answer = lab.get(3, PORT, "/api/v1/targets?state=active", LIMIT)?;
    let answer: Value = serde_json::from_slice(&answer.body)?;
    let targets = answer["data"]["activeTargets"]
        .as_array()
        .context("no targets")?
        .iter();
    let targets = targets
        .filter(|target| target["scrapePool"] == job && (!is_well || target["health"] == "up"));
    let label = |target: &Value, name: &str| {
        let label = &target["discoveredLabels"][format!("__meta_dockerswarm_{name}")];
        label.as_str().unwrap_or_default().to_owned()
    };
    let name = |target| match job {
        "nodes" => label(target, "node_hostname"),
        _ => format!(
            "{} in {}",
            label(target, "service_name"),
            label(target, "network_name")
        ),
    };
    let mut names: Vec<String> = targets.map(name).collect();
    names.sort();
    Ok(names)
}

mod twin {
    use super::*;

    #[test]
    #[ignore = "needs root and Docker Engine"]
    fn prometheus_finds_services_on_the_docker_driver() -> Result<()> {
        watch_with(Driver::Docker)
    }
}
