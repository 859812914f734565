//! Other data take the place of a service's, or another service takes its data: by a restore, by an answer on a terminal,
//! and by Docker's client.

use std::fs;
use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use rustix::process::{Pid, Signal, kill_process};
use shoal_tests::lab::Lab;
use shoal_tests::shoal::{Output, run};
use shoal_tests::terminal::Terminal;
use shoal_tests::wait::wait_until;

use crate::services::deploy::laptop::Laptop;
use crate::{WAIT, check, formed, load_busybox};

fn database(volume: &str, more: &str) -> String {
    format!(
        "services: {{db: {{<<: *idle, volumes: ['{volume}:/data'], {more}}}}}\nvolumes: {{{volume}: }}"
    )
}

/// Runs a script in the project's directory, in which `shoal` is the client.
fn script(laptop: &Laptop, text: &str) -> Result<Output> {
    let client = laptop.shoal.command(&[]);
    let mut command = Command::new("bash");
    command.args([
        "-c",
        &format!("client=(\"$@\"); shoal() {{ \"${{client[@]}}\" \"$@\"; }}; {text}"),
        "-",
    ]);
    command.arg(client.get_program()).args(client.get_args());
    command.current_dir(laptop.path(""));
    run(command, WAIT * 2)
}

#[test]
#[ignore = "needs root"]
fn a_restore_replaces_all_data_or_none() -> Result<()> {
    let cluster = formed(3)?;
    check(&cluster, restore(&cluster))
}

fn restore(lab: &Lab) -> Result<()> {
    let laptop = Laptop::new(lab, &load_busybox(lab)?)?;
    laptop.compose(&database("db", "labels: {shoal.standby: 1s}"))?;
    laptop.deploy(&[])?;
    laptop.expect("db", "echo first >/data/a; echo first >/data/b", "")?;
    script(&laptop, "shoal volume backup app_db >db.tar")?.success()?;
    wait_until("the service runs again", WAIT, || {
        laptop
            .expect("db", "echo second >/data/a", "")
            .map(|()| true)
    })?;

    for (archive, error) in [
        ("head -c -1024 db.tar", "truncated"),
        ("gzip <db.tar | head -c -4", "failed to read the archive"),
        ("head -c 10K /dev/zero", "has no files"),
        ("cat db.tar db.tar", "several archives"),
        ("true", "is empty"),
    ] {
        let output = script(
            &laptop,
            &format!("{archive} | shoal volume restore --replace app_db"),
        )?;
        ensure!(
            output.code == 1 && output.stderr.contains(error),
            "{archive}: {output:?}"
        );
        laptop.expect("db", "cat /data/a", "second")?;
    }

    script(
        &laptop,
        "gzip <db.tar | shoal volume restore --replace app_db",
    )?
    .success()?;
    laptop.expect("db", "cat /data/a /data/b", "first\nfirst")?;
    let kept = "shoal volume backup --live app_db.aside-1 | tar -xO --wildcards '*a'";
    ensure!(script(&laptop, kept)?.success()? == "second\n");
    wait_until("the standby follows", WAIT, || {
        let copied = script(
            &laptop,
            "shoal volume backup app_db@standby | tar -xO --wildcards '*a'",
        )?;
        Ok(copied.stdout == "first\n")
    })?;

    let misnamed = script(&laptop, "shoal volume restore db <db.tar")?;
    ensure!(
        misnamed.code == 0 && misnamed.stderr.contains("did you mean app_db?"),
        "{misnamed:?}"
    );
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn a_terminal_is_asked_before_a_service_gets_other_storage() -> Result<()> {
    let cluster = formed(1)?;
    check(&cluster, answer(&cluster))
}

fn answer(lab: &Lab) -> Result<()> {
    let laptop = Laptop::new(lab, &load_busybox(lab)?)?;
    laptop.compose(&database("old", ""))?;
    laptop.deploy(&[])?;
    laptop.expect("db", "touch /data/row", "")?;
    laptop.compose(&database("new", ""))?;

    for (keys, succeeds) in [("\n", false), ("y\n", true)] {
        let mut command = laptop.shoal.command(&["stack", "deploy", "-q", "-c"]);
        command.arg(laptop.path("compose.yml"));
        let mut terminal = Terminal::run(&command, 200, 24)?;
        terminal.wait("the question", WAIT, |text| {
            text.contains("volume app_old") && text.contains("[C]ancel")
        })?;
        terminal.press(keys)?;
        ensure!(
            terminal.wait_end(WAIT)?.success() == succeeds,
            "{}",
            terminal.text()
        );
        laptop.expect("db", "ls /data", "row")?;
    }

    // The old volume is listed until it is removed, which the container of the old task does not prevent.
    let is_listed = || {
        anyhow::Ok(
            laptop.shoal.status()?["Notes"]
                .to_string()
                .contains("app_old on n1"),
        )
    };
    wait_until("the old volume is listed", WAIT, is_listed)?;
    laptop.shoal.ok(&["volume", "rm", "app_old"])?;
    wait_until("it is gone", WAIT, || Ok(!is_listed()?)).map(drop)
}

#[test]
#[ignore = "needs root"]
fn a_migration_that_cannot_finish_leaves_the_service_as_it_was() -> Result<()> {
    let cluster = formed(1)?;
    check(&cluster, abandon_migration(&cluster))
}

fn abandon_migration(lab: &Lab) -> Result<()> {
    let laptop = Laptop::new(lab, &load_busybox(lab)?)?;
    let slow = "stop_signal: CONT, stop_grace_period: 15s";
    laptop.compose(&database("old", slow))?;
    laptop.deploy(&[])?;
    laptop.expect("db", "touch /data/row", "")?;

    laptop.compose(&database("old", slow).replace(":/data", ":/other"))?;
    let refused = script(&laptop, "shoal stack deploy --migrate-data")?;
    ensure!(
        refused.code == 1 && refused.stderr.contains("nothing has changed"),
        "{refused:?}"
    );

    laptop.compose(&database("new", slow))?;
    let mut command = laptop
        .shoal
        .command(&["stack", "deploy", "--migrate-data", "-c"]);
    command.arg(laptop.path("compose.yml"));
    let mut terminal = Terminal::run(&command, 200, 24)?;
    terminal.wait("the stop", WAIT, |text| text.contains("Stopping service"))?;
    terminal.press("\x03")?;
    ensure!(!terminal.wait_end(WAIT)?.success(), "{}", terminal.text());

    let replicas = [
        "service",
        "inspect",
        "-f",
        "{{.Spec.Mode.Replicated.Replicas}}",
        "app_db",
    ];
    ensure!(
        laptop.shoal.ok(&replicas)?.trim() == "1",
        "{}",
        terminal.text()
    );
    laptop.expect("db", "ls /data", "row")
}

#[test]
#[ignore = "needs root"]
fn ctrl_c_after_the_old_name_is_removed_still_creates_the_new_one() -> Result<()> {
    let cluster = formed(1)?;
    check(&cluster, interrupt_rename(&cluster))
}

fn interrupt_rename(lab: &Lab) -> Result<()> {
    let laptop = Laptop::new(lab, &load_busybox(lab)?)?;
    let file = database("old", "");
    laptop.compose(&file)?;
    laptop.deploy(&[])?;
    laptop.expect("db", "touch /data/row", "")?;

    laptop.compose(&file.replace("db:", "pg:"))?;
    interrupt_deployment(&laptop, "Removing service")?;
    wait_until("the new service has the data", WAIT, || {
        laptop.expect("pg", "ls /data", "row")?;
        Ok(true)
    })
    .map(drop)
}

/// Deploys with `--prune`, and sends SIGINT as soon as the client announces this step.
fn interrupt_deployment(laptop: &Laptop, step: &str) -> Result<()> {
    let mut command =
        laptop
            .shoal
            .command(&["stack", "deploy", "--prune", "--timeout", "60s", "-c"]);
    command
        .arg(laptop.path("compose.yml"))
        .stdout(Stdio::piped());
    let mut client = command.spawn()?;

    let mut is_interrupted = false;
    for line in BufReader::new(client.stdout.take().context("no output")?).lines() {
        if line?.starts_with(step) {
            kill_process(Pid::from_child(&client), Signal::INT)?;
            is_interrupted = true;
        }
    }

    client.wait()?;
    ensure!(is_interrupted, "the client never printed '{step}'");
    Ok(())
}

/// `docker` has to be installed.
#[test]
#[ignore = "needs root"]
fn dockers_client_shares_a_volume_only_between_the_services_of_one_file() -> Result<()> {
    let cluster = formed(1)?;
    check(&cluster, deploy_with_docker(&cluster))
}

fn deploy_with_docker(lab: &Lab) -> Result<()> {
    let shoal = lab.node(1).shoal();
    let image = load_busybox(lab)?;
    let directory = tempfile::tempdir()?;
    let deploy = |names: &[&str]| {
        let service = format!(
            "{{image: '{image}', command: sleep 999, stop_signal: KILL, volumes: ['db:/data']}}"
        );
        let services =
            Vec::from_iter(names.iter().map(|name| format!("{name}: {service}"))).join(", ");
        let file = directory.path().join("stack.yml");
        fs::write(
            &file,
            format!("version: '3.8'\nservices: {{{services}}}\nvolumes: {{db: }}"),
        )?;

        let mut command = Command::new("docker");
        command.args(["-H", &format!("unix://{}", lab.node(1).socket().display())]);
        command
            .args(["stack", "deploy", "--resolve-image", "never", "-c"])
            .arg(file)
            .arg("s");
        run(command, WAIT)?.success()
    };
    let runs = |name: &str| {
        Ok(shoal
            .run(&["exec", &format!("s_{name}"), "sh", "-c", ":"])?
            .code
            == 0)
    };

    // The client writes the services in a random order, so the file grows several times.
    let all = ["a", "b", "c", "d", "e"];
    for count in 2..=all.len() {
        deploy(&all[..count])?;
        for name in &all[..count] {
            wait_until("services of one file share their volume", WAIT, || {
                runs(name)
            })?;
        }
    }
    shoal.ok(&["service", "rm", "s_b", "s_c", "s_d", "s_e"])?;

    for _ in 0..2 {
        deploy(&["renamed"])?;
        wait_until("the new name waits for the old one", WAIT, || {
            let tasks = shoal.ok(&["service", "ps", "--no-trunc", "s_renamed"])?;
            Ok(tasks.contains("service s_a writes to volume s_db"))
        })?;
        ensure!(!runs("renamed")?);
    }
    shoal.ok(&["service", "rm", "s_a"])?;
    wait_until("the new name takes over", WAIT, || runs("renamed")).map(drop)
}
