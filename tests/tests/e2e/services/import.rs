//! `shoal import`: a real Docker Swarm is brought over by the commands that it prints.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use shoal_tests::lab::{IMAGE, Lab, PACKAGES_WAIT, repository};
use shoal_tests::shoal::run;
use shoal_tests::wait::wait_until;

use crate::{WAIT, check, formed};

const STACK: &str = r#"
version: "3.8"
services:
  web:
    image: shoal/whoami:latest
    ports: [{target: 80, published: 8080, mode: host}]
    configs: [site]
    deploy: {endpoint_mode: dnsrr}
  db:
    image: shoal/whoami:latest
    secrets: [key]
    volumes: ["data:/data"]
    deploy: {endpoint_mode: dnsrr}
configs: {site: {file: ./text}}
secrets: {key: {file: ./text}}
volumes: {data: }
"#;

/// The programs in the printed commands. The swarm's one machine is this one.
const PROGRAMS: &str = r#"set -eo pipefail
ssh() { sh -c "$2"; }
shoal() { "$SHOAL" "${@/#NODE/n1}"; }
"#;

fn import(lab: &Lab, dir: &Path) -> Result<()> {
    let shoal = lab.node(1).shoal();
    let swarm = format!("unix://{}/engine/docker.sock", dir.display());
    let shell = |script: &str| {
        let mut command = Command::new("bash");
        command
            .args(["-c", &format!("{PROGRAMS}{script}")])
            .current_dir(dir)
            .env("DOCKER_HOST", &swarm);
        command
            .env("SHOAL", &shoal.binary)
            .env("SHOAL_HOST", format!("unix://{}", shoal.socket.display()));
        run(command, WAIT)?
            .success()
            .with_context(|| script.to_owned())
    };
    fs::write(dir.join("stack.yml"), STACK)?;
    fs::write(dir.join("text"), "text")?;
    shell(&format!(
        "docker load -i {}/target/demo/whoami.tar",
        repository().display()
    ))?;
    shell(
        "docker swarm init --advertise-addr 127.0.0.1; docker stack deploy --resolve-image never -c stack.yml shop",
    )?;
    let all_run = |client: &str| {
        let replicas = format!("{client} service ls --format '{{{{.Replicas}}}}'");
        wait_until(&format!("both services of {client} run"), WAIT, || {
            Ok(shell(&replicas)? == "1/1\n1/1\n")
        })
    };
    all_run("docker")?;
    shell("echo row >$(docker volume inspect --format '{{.Mountpoint}}' shop_data)/table")?;

    let import = ["import", "--from", &swarm];
    let planned = shoal.ok(&[&import[..], &["--dry-run"]].concat())?;
    ensure!(
        planned.contains("Would create service shop_web")
            && !shoal.ok(&["service", "ls"])?.contains(IMAGE)
    );
    let first = shoal.run(&import)?;
    ensure!(
        first.code == 1
            && first
                .stdout
                .contains("cat /run/secrets/key' | shoal secret create"),
        "{first:?}"
    );
    // The image has no `cat`.
    shell("shoal secret create --label com.docker.stack.namespace=shop shop_key text")?;
    let second = shoal.ok(&import)?;
    let steps: Vec<&str> = second
        .lines()
        .filter(|line| line.starts_with("  "))
        .collect();
    ensure!(steps.len() == 4, "{second}");
    shell(&steps.join("\n"))?;
    all_run("shoal")?;
    ensure!(
        fs::read_to_string(lab.node(1).data_dir().join("volumes/shop_data/_data/table"))?
            == "row\n"
    );
    ensure!(shoal.ok(&import)?.is_empty(), "something is left to do");
    let changes = shell("shoal stack deploy --dry-run --resolve-image never -c stack.yml shop")?;
    let want = "update service shop_db: deploy.labels.shoal.on-node-loss is removed";
    ensure!(
        matches!(
            Vec::from_iter(changes.lines())[..],
            [note, change] if note.starts_with("note: shop_db keeps its update settings") && change == want
        ),
        "the stack is not as its file says: {changes}"
    );
    let warned = shell("shoal stack deploy --resolve-image never -c stack.yml shop 2>&1")?;
    ensure!(
        warned.contains("shop_db no longer always waits for a lost node"),
        "{warned}"
    );
    Ok(())
}

mod docker {
    use super::*;

    #[test]
    #[ignore = "needs root and Docker Engine"]
    fn a_swarm_on_docker_is_imported_with_its_data() -> Result<()> {
        let cluster = formed(1)?;
        let dir = tempfile::tempdir()?;
        let engine = |verb: &str| {
            let mut command = Command::new(repository().join("scripts/engine"));
            command.arg(verb).arg(dir.path().join("engine"));
            run(command, PACKAGES_WAIT)?.success().map(drop)
        };
        let result = engine("up").and_then(|()| import(&cluster, dir.path()));
        check(&cluster, result.and(engine("down")))
    }
}
