//! `shoal stack`: a file is deployed, changed and removed.

use std::collections::BTreeSet;
use std::fs;
use std::process::Command;

use anyhow::{Result, ensure};
use shoal_tests::lab::{Lab, repository};
use shoal_tests::shoal::text;
use shoal_tests::wait::wait_until;

use crate::{PUBLISHED, WAIT, check, formed};

mod anonymous_volumes;
mod failures;
mod init;
mod labels;
pub(crate) mod laptop;
mod mounts;
mod overlap;
mod planted_secret;
mod removal;
mod secret_variables;

/// The job has to complete before `web` is created, and `web` has to be healthy before `late` is.
const FILE: &str = r#"
x-common: &common
  image: shoal/whoami:latest
  healthcheck: {test: ["CMD", "/whoami", "check"], interval: 1s}
services:
  web:
    <<: *common
    ports: ["8080:80"]
    environment: {FROM_FILE: "${TAG:-none}"}
    configs: [{source: conf, target: /conf}]
    secrets: [key]
    volumes: ["data:/data"]
    depends_on: {job: {condition: service_completed_successfully}}
    deploy: {replicas: 2, update_config: {monitor: 1s, parallelism: 2}}
  late: {<<: *common, depends_on: {web: {condition: service_healthy}}}
  job: {image: "shoal/whoami:latest", command: [work, "1"]}
configs: {conf: {file: ./conf}}
secrets: {key: {content: hidden}}
volumes: {data: }
"#;

/// `docker` has to be installed.
#[test]
#[ignore = "needs root"]
fn either_client_continues_with_a_stack_of_the_other() -> Result<()> {
    let cluster = formed(1)?;
    check(&cluster, take_turns(&cluster))
}

fn take_turns(lab: &Lab) -> Result<()> {
    let shoal = lab.node(1).shoal();
    let dir = repository().join("tests/compat/files");
    let file = dir.join("stack.yml").to_string_lossy().into_owned();
    let docker = || {
        let mut deploy = Command::new("docker");
        deploy
            .arg("-H")
            .arg(format!("unix://{}", lab.node(1).socket().display()));
        deploy
            .args(["stack", "deploy", "-c", "stack.yml", "st"])
            .current_dir(&dir);
        shoal_tests::shoal::run(deploy, WAIT)?.success()
    };
    docker()?;
    // The fourth service wants a worker, which is not there.
    wait_until("three services run", WAIT, || {
        let counts = shoal.ok(&["stack", "services", "st", "--format", "{{.Replicas}}"])?;
        Ok(counts
            .lines()
            .filter(|line| matches!(*line, "1/1" | "2/2"))
            .count()
            == 3)
    })?;
    let before = task_ids(lab)?;
    for turn in ["docker", "shoal", "docker again"] {
        let planned = shoal.ok(&["stack", "deploy", "--dry-run", "-c", &file, "st"])?;
        ensure!(planned == "nothing to change\n", "after {turn}: {planned}");
        if turn == "docker" {
            shoal.ok(&["stack", "deploy", "-d", "-c", &file, "st"])?;
        } else {
            docker()?;
        }
    }
    ensure!(
        task_ids(lab)? == before,
        "tasks were replaced without a change"
    );
    Ok(())
}

fn task_ids(lab: &Lab) -> Result<BTreeSet<String>> {
    let tasks = lab.node(1).shoal().json(&["stack", "ps", "st"])?;
    Ok(tasks
        .iter()
        .map(|task| text(task, "ID").to_owned())
        .collect())
}

fn life_cycle(lab: &Lab) -> Result<()> {
    let shoal = lab.node(1).shoal();
    let dir = tempfile::tempdir()?;
    let path = dir.path().join("stack.yml");
    let file = path.to_string_lossy().into_owned();
    fs::write(&path, FILE)?;
    fs::write(dir.path().join("conf"), "conf")?;
    fs::write(dir.path().join(".env"), "TAG=7\n")?;
    let deploy = |flags: &[&str]| {
        shoal.ok(&[&["stack", "deploy", "-c", &file][..], flags, &["st"]].concat())
    };

    let planned = deploy(&["--dry-run"])?;
    ensure!(
        planned.contains("create service st_web from shoal/whoami:latest"),
        "{planned}"
    );
    ensure!(
        shoal
            .ok(&["stack", "ls", "--format", "{{.Name}}"])?
            .is_empty(),
        "a dry run creates nothing"
    );

    let output = deploy(&[])?;
    let lines: Vec<&str> = output.lines().collect();
    let want = [
        "network st_default",
        "secret st_key",
        "config st_conf",
        "service st_job",
        "service st_web",
        "service st_late",
    ];
    ensure!(
        lines == want.map(|what| format!("Creating {what}")),
        "{output}"
    );
    ensure!(lab.get(1, PUBLISHED, "/", WAIT)?.status == 200);
    let spec = shoal.ok(&[
        "service",
        "inspect",
        "--format",
        "{{json .Spec.TaskTemplate.ContainerSpec.Env}}",
        "st_web",
    ])?;
    ensure!(spec.contains("FROM_FILE=7"), "{spec}");

    // The same file changes nothing, and another one what it says.
    let before = task_ids(lab)?;
    ensure!(deploy(&["--dry-run"])? == "nothing to change\n");
    deploy(&["--detach=false", "--quiet"])?;
    ensure!(
        task_ids(lab)? == before,
        "tasks were replaced without a change"
    );

    let lines = FILE.lines().filter(|line| !line.starts_with("  late:"));
    fs::write(
        &path,
        lines
            .collect::<Vec<_>>()
            .join("\n")
            .replace("replicas: 2", "replicas: 3"),
    )?;
    let planned = deploy(&["--dry-run", "--prune"])?;
    ensure!(
        planned == "update service st_web: deploy.replicas: 2 -> 3\nremove service st_late\n",
        "{planned}"
    );

    deploy(&["--prune"])?;
    let services = shoal.ok(&[
        "stack",
        "services",
        "st",
        "--format",
        "{{.Name}} {{.Replicas}}",
    ])?;
    ensure!(
        services.contains("st_web 3/3") && !services.contains("st_late"),
        "{services}"
    );
    ensure!(
        before.intersection(&task_ids(lab)?).count() >= 2,
        "tasks were replaced by a change of their number"
    );
    ensure!(shoal.ok(&["stack", "ls", "--format", "{{.Name}} {{.Services}}"])? == "st 2\n");

    fs::write(dir.path().join("conf"), "other")?;
    let planned = deploy(&["--dry-run"])?;
    ensure!(
        planned
            == "create config st_conf.v2\nupdate service st_job: it runs again, as st_web changes\n\
                    update service st_web: file /conf changes\n",
        "{planned}"
    );

    // A program that fails undoes its release. One that ends well is waited for until it has.
    let once = |command: &str| {
        format!(
            "{{image: 'shoal/whoami:latest', command: {command}, deploy: {{restart_policy: {{condition: none}}, update_config: {{monitor: 1s}}}}}}"
        )
    };
    fs::write(
        &path,
        format!(
            "services: {{good: {}, bad: {}}}",
            once("[work, '0']"),
            once("[check]")
        ),
    )?;
    let ended = shoal.run(&["stack", "deploy", "-c", &file, "st"])?;
    let expected = ["Rolling back st_good, st_bad", "st_bad: a task has failed"];
    ensure!(
        ended.code == 1 && expected.iter().all(|line| ended.stderr.contains(line)),
        "{ended:?}"
    );

    fs::write(
        &path,
        format!("services: {{good: {}}}", once("[work, '0']")),
    )?;
    // With the image of a service that has left the file, it counts as that one's new name.
    let ended = shoal.run(&["stack", "deploy", "--migrate-data=false", "-c", &file, "st"])?;
    ensure!(
        ended.code == 0 && ended.stderr.contains("Service st_good converged"),
        "{ended:?}"
    );

    shoal.ok(&["stack", "rm", "--detach=false", "st"])?;
    ensure!(
        shoal.ok(&["stack", "rm", "st"])?.is_empty(),
        "nothing is left"
    );
    wait_until("its tasks are gone", WAIT, || {
        Ok(shoal.run(&["stack", "ps", "st"])?.code == 1)
    })
    .map(drop)
}

mod central {
    use super::*;

    #[test]
    #[ignore = "needs root"]
    fn a_stack_is_deployed_changed_and_removed_with_shoal_alone() -> Result<()> {
        let cluster = formed(1)?;
        check(&cluster, life_cycle(&cluster))
    }
}
