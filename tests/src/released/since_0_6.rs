//! What only versions since 0.6 store: a stack with a check path, a variable from a secret and a release that skipped
//! its checks, and the setting that ignores forwarded hosts.

use std::fs;
use std::time::Duration;

use anyhow::{Result, ensure};

use crate::lab::{IMAGE, Lab, Node};
use crate::shoal::run;
use crate::wait::wait_until;

/// The value of the secret from which the stack's task gets the variable `TOKEN`.
const TOKEN: &str = "what a secret holds";

const WAIT: Duration = Duration::from_secs(90);

/// Stores all of it, with the task on node 1.
pub fn fill(lab: &Lab) -> Result<()> {
    let node = lab.node(1);
    node.shoal()
        .ok(&["route", "config", "--ignore-forwarded-host"])?;

    deploy_stack(node, 1, &[])?;
    deploy_stack(node, 2, &["--skip-checks"])?;
    check(lab)
}

/// Fails unless the cluster has what [`fill`] stored.
pub fn check(lab: &Lab) -> Result<()> {
    let node = lab.node(1);
    let settings = node.shoal().ok(&["route", "config"])?;
    let is_ignored = settings
        .lines()
        .any(|line| line.starts_with("ignore-forwarded-host") && line.ends_with("true"));
    ensure!(is_ignored, "the settings of routes are {settings}");

    let history = node.shoal().json(&["stack", "history", "checked"])?;
    ensure!(history.len() == 2, "the stack's history is {history:?}");

    let variable = format!("TOKEN={TOKEN}");
    wait_until("a task has the variable from the secret", WAIT, || {
        let mut processes = node.tasks().into_values().flatten();
        Ok(processes.any(|process| has_variable(process, &variable)))
    })
    .map(drop)
}

/// Fails if a deployment of the stack's unchanged file replaces its task.
pub fn deploy_again(lab: &Lab) -> Result<()> {
    let node = lab.node(1);
    let tasks = || {
        node.shoal().ok(&[
            "stack",
            "ps",
            "-q",
            "-f",
            "desired-state=running",
            "checked",
        ])
    };
    let before = tasks()?;

    deploy_stack(node, 2, &["--skip-checks"])?;

    let after = tasks()?;
    ensure!(after == before, "the task {before} was replaced by {after}");
    Ok(())
}

/// Fails unless the stack returns to its first version, and then to its second revision.
pub fn roll_back(lab: &Lab) -> Result<()> {
    let shoal = lab.node(1).shoal();
    for (flags, variable) in [(&[][..], "V=1"), (&["--to=2"], "V=2")] {
        let args = [&["stack", "rollback", "--skip-checks", "checked"], flags].concat();
        shoal.run_within(&args, WAIT)?.success()?;

        let spec = shoal.ok(&[
            "service",
            "inspect",
            "--format={{.Spec.TaskTemplate.ContainerSpec.Env}}",
            "checked_web",
        ])?;
        ensure!(
            spec.contains(variable),
            "after the rollback, the variables are {spec}"
        );
    }
    Ok(())
}

fn deploy_stack(node: Node<'_>, version: u32, flags: &[&str]) -> Result<()> {
    let project = node.dir().join("checked");
    fs::create_dir_all(&project)?;
    fs::write(project.join("token"), TOKEN)?;
    let compose = format!(
        "services:
  web:
    image: {IMAGE}
    environment: {{V: '{version}'}}
    secrets: [{{source: token, target: /run/shoal-env/TOKEN}}]
    deploy:
      labels: {{shoal.http.80: checked.lan, shoal.http.80.tls: internal, shoal.http.80.check: /health}}
      placement: {{constraints: [node.hostname==n1]}}
secrets: {{token: {{file: token}}}}
"
    );
    fs::write(project.join("compose.yml"), compose)?;

    let mut command = node.shoal().command(&["stack", "deploy", "-q"]);
    command.args(flags).current_dir(project);
    run(command, WAIT)?.success().map(drop)
}

pub(super) fn has_variable(process: i32, variable: &str) -> bool {
    // A process that has ended has no variables.
    let environment = fs::read_to_string(format!("/proc/{process}/environ")).unwrap_or_default();
    environment.split('\0').any(|entry| entry == variable)
}
