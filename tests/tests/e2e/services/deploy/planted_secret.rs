//! A task puts its secret into its arguments and its health checks. The value stays on its node.

use std::process::Command;

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use shoal_tests::http;
use shoal_tests::lab::{Driver, Lab};
use shoal_tests::shoal::{run, text};
use shoal_tests::webhook::Webhook;

use super::laptop::Laptop;
use crate::{WAIT, check, cluster, load_busybox};

const VALUE: &str = "herring-4711-planted";
/// The value backwards, which stands for each spelling that masking does not know.
const DISGUISED: &str = "detnalp-1174-gnirreh";

const SERVICES: &str = r#"
x-user: &user
  <<: *idle
  secrets: [{source: key, target: /run/shoal-env/KEY}]
  deploy: {placement: {constraints: [node.hostname==n1]}, update_config: {monitor: 1s}, restart_policy: {delay: 1s}}
services:
  plain: {<<: *idle, deploy: {placement: {constraints: [node.hostname==n1]}, update_config: {monitor: 1s}}}
  server:
    <<: *user
    command: sh -c 'exec busybox httpd -f -r $$KEY'
    healthcheck: {test: 'echo passed with $$KEY', interval: 1s}
  checked:
    <<: *user
    healthcheck: {test: 'echo "no route to /?key=$$KEY"; echo $$KEY | busybox rev; exit STATUS', interval: 1s, retries: 1}
secrets: {key: {environment: KEY}}
"#;

#[test]
#[ignore = "needs root"]
fn a_planted_secret_stays_with_its_task() -> Result<()> {
    plant_with(Driver::Embedded)
}

#[test]
#[ignore = "needs root and Docker Engine"]
fn a_planted_secret_stays_with_its_task_with_an_engine() -> Result<()> {
    plant_with(Driver::Docker)
}

fn plant_with(driver: Driver) -> Result<()> {
    let lab = cluster(2, driver, |config| {
        config.managers = Some(1);
        // Each daemon runs in its node's directory.
        let socket = "--read-only-host=unix:///proc/self/cwd/read.sock";
        config.flags.push(socket.to_owned());
    })?;
    check(&lab, plant_and_search(&lab))
}

fn plant_and_search(lab: &Lab) -> Result<()> {
    lab.form()?;
    let laptop = Laptop::new(lab, &load_busybox(lab)?)?;
    let webhook = Webhook::serve(lab, std::time::Duration::from_secs(5))?;
    laptop.write(".env", &format!("KEY={VALUE}\n"))?;
    laptop.compose(&SERVICES.replace("STATUS", "0"))?;
    laptop.deploy(&[])?;

    laptop.compose(&SERVICES.replace("STATUS", "1"))?;
    let cause = "the health check failed: no route to /?key=***";
    let failed = laptop.fail(&[], &[cause])?;
    let log = laptop.shoal.run(&["service", "logs", "app_checked"])?;
    ensure!(log.stderr.contains(cause), "{log:?}");
    ensure!(!format!("{failed:?} {log:?}").contains(VALUE));

    let starting = SERVICES.replace("STATUS', ", "2', start_period: 5m, ");
    laptop.compose(&starting)?;
    laptop.fail(&["--timeout", "12s"], &[cause])?;

    webhook.wait_for("EVENT", "health check failed")?;
    let shown = read_everything(lab)?;
    ensure!(shown.contains("unhealthy container") && shown.contains("sleep 999"));
    for spelling in [VALUE, DISGUISED] {
        ensure!(!shown.contains(spelling), "{shown}");
        ensure!(webhook.count("", spelling) == 0, "it is in an alert");

        for node in lab.nodes() {
            let mut grep = Command::new("grep");
            grep.args(["-rl", "--exclude-dir=containers", spelling]);
            grep.args([node.data_dir(), node.log_path()]);
            let found = run(grep, WAIT)?.stdout;
            ensure!(found.is_empty(), "{spelling} is in {found}");
        }
    }
    Ok(())
}

/// Returns what a read-only client learns about the tasks.
fn read_everything(lab: &Lab) -> Result<String> {
    let socket = lab.node(1).dir().join("read.sock");
    let get = |path: &str| -> Result<String> {
        let answer = http::unix(&socket, "GET", path, "", WAIT)?;
        Ok(String::from_utf8_lossy_owned(answer.body))
    };
    let ids = |path: &str, field: &str| -> Result<Vec<String>> {
        let list: Value = serde_json::from_str(&get(path)?)?;
        let objects = list.as_array().context("it is no list")?.iter();
        Ok(objects
            .map(|object| text(object, field).to_owned())
            .collect())
    };

    let mut paths = Vec::from(
        [
            "/",
            "/configs",
            "/metrics",
            "/services",
            "/shoal/page",
            "/shoal/stacks/app/releases",
            "/shoal/status",
            "/tasks",
        ]
        .map(str::to_owned),
    );
    for id in ids("/containers/json?all=1", "Id")? {
        paths.push(format!("/containers/{id}/json"));
        paths.push(format!("/containers/{id}/top"));
    }
    for id in ids("/tasks", "ID")? {
        paths.push(format!("/tasks/{id}/logs?stderr=1&ending=1&check=1"));
        paths.push(format!("/shoal/page/log/{id}"));
    }

    let shown = paths
        .iter()
        .map(|path| get(path))
        .collect::<Result<String>>()?;
    ensure!(
        shown.contains(r#""Titles""#),
        "top is refused for a task without secrets"
    );
    Ok(shown)
}
