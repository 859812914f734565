//! `exec`, `logs` and `run` with the names that services have in their Compose file.

use std::fs;

use anyhow::{Result, ensure};
use shoal_tests::lab::Lab;
use shoal_tests::wait::wait_until;

use crate::{WAIT, check, formed, load_busybox};

const COMPOSE_FILE: &str = "
services:
  web:
    image: IMAGE
    command: [sh, -c, 'while true; do echo tick; sleep 0.2; done']
    environment: {COLOUR: blue, SIZE: small}
    secrets: [key]
    volumes: ['cache:/cache']
    deploy: {replicas: 3, update_config: {monitor: 1s}}
volumes: {cache: }
secrets:
  key: {file: ./key}
";

#[test]
#[ignore = "needs root"]
fn daily_commands_take_the_short_name_of_a_service() -> Result<()> {
    let cluster = formed(2)?;
    check(&cluster, work(&cluster))
}

fn work(lab: &Lab) -> Result<()> {
    let shoal = lab.node(1).shoal();
    let file = lab.node(1).dir().join("compose.yml");
    fs::write(&file, COMPOSE_FILE.replace("IMAGE", &load_busybox(lab)?))?;
    fs::write(file.with_file_name("key"), "sesame")?;
    let deploy = |stack| shoal.ok(&["stack", "deploy", "-c", &file.to_string_lossy(), stack]);
    deploy("shop")?;

    ensure!(shoal.ok(&["exec", "web", "cat", "/run/secrets/key"])? == "sesame");
    let script = "ping -c 1 tasks.web >/dev/null && echo $COLOUR $SIZE $(cat /run/secrets/key)";
    let output = shoal.ok(&[
        "run",
        "--rm",
        "-e",
        "SIZE=large",
        "--service",
        "web",
        "sh",
        "-c",
        script,
    ])?;
    ensure!(output == "blue large sesame\n", "{output}");

    let logs = || shoal.ok(&["logs", "--timestamps", "web"]);
    wait_until("the replicas have written 30 lines", WAIT, || {
        Ok(logs()?.lines().count() >= 30)
    })?;
    let logs = logs()?;
    ensure!(
        logs.lines().is_sorted_by_key(|line| line.split(' ').next()),
        "{logs}"
    );
    ensure!(shoal.ok(&["logs", "--raw", "--tail", "1", "web.2"])? == "tick\n");

    deploy("blog")?;
    let refused = shoal.run(&["exec", "web", "true"])?;
    ensure!(
        refused.code == 1 && refused.stderr.contains("use blog_web or shop_web"),
        "{refused:?}"
    );
    Ok(())
}
