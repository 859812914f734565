//! Runs programs in the containers of tasks, with `docker exec` of Docker's own client and with `shoal exec` from
//! another node.

use std::fs::{self, File};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use shoal_containers::conformance::TestImage;
use shoal_tests::http;
use shoal_tests::lab::{Driver, Lab};
use shoal_tests::shoal::text;
use shoal_tests::terminal::Terminal;
use shoal_tests::wait::wait_until;

use crate::{WAIT, check, cluster};

/// Much more than the buffers of sockets and pipes hold.
const PIPED_BYTES: usize = 8 << 20;

/// Returns a command that runs a program in the container. The arguments are the flags of `exec`, then the program with
/// its own arguments.
type Exec<'a> = &'a dyn Fn(&[&str], &[&str]) -> Command;

#[test]
#[ignore = "needs root"]
fn a_user_works_in_a_container_by_dockers_client() -> Result<()> {
    let cluster = cluster(1, Driver::Embedded, |_| {})?;
    cluster.form()?;
    check(&cluster, by_dockers_client(&cluster))
}

/// Starts a service on a node, with a container that only sleeps.
fn start_idle_service(lab: &Lab, node: usize, name: &str) -> Result<()> {
    let image = TestImage::build()?;
    let archive = lab.node(node).dir().join("busybox.tar");
    fs::write(&archive, &image.archive)?;
    lab.node(node).shoal().ok(&[
        "image",
        "load",
        "-i",
        archive.to_str().context("a path that is not UTF-8")?,
    ])?;

    let constraint = format!("node.hostname==n{node}");
    let create = [
        "service",
        "create",
        "--name",
        name,
        "--constraint",
        &constraint,
        &image.reference,
        "sleep",
        "1000",
    ];
    lab.node(1).shoal().ok(&create).map(drop)
}

fn by_dockers_client(lab: &Lab) -> Result<()> {
    start_idle_service(lab, 1, "box")?;
    let docker = |args: &[&str]| {
        let mut command = Command::new("docker");
        command
            .arg("-H")
            .arg(format!("unix://{}", lab.node(1).shoal().socket.display()))
            .args(args);
        command
    };
    let container = String::from_utf8(docker(&["ps", "-q"]).output()?.stdout)?
        .trim()
        .to_owned();
    check_exec(lab, &|flags, program| {
        docker(&[&["exec"], flags, &[&container], program].concat())
    })
}

fn exec_from_another_node(driver: Driver) -> Result<()> {
    let cluster = cluster(2, driver, |config| config.managers = Some(1))?;
    cluster.form()?;
    check(&cluster, check_remote_exec(&cluster))
}

fn check_remote_exec(lab: &Lab) -> Result<()> {
    start_idle_service(lab, 2, "far")?;
    start_idle_service(lab, 1, "near")?;

    let manager = lab.node(1).shoal();
    let worker = lab.node(2).shoal();
    let exec = |flags: &[&str], program: &[&str]| {
        manager.command(&[&["exec"], flags, &["far.1"], program].concat())
    };
    check_exec(lab, &exec)?;
    check_terminal_is_restored(&exec)?;
    check_stats(lab)?;

    println!("a worker reaches its own tasks alone");
    ensure!(worker.ok(&["exec", "far", "echo", "own"])? == "own\n");
    let refused = worker.run(&["exec", "near", "echo", "other"])?;
    ensure!(
        refused.code == 1 && refused.stderr.contains("this node is a worker"),
        "{refused:?}"
    );
    Ok(())
}

fn check_exec(lab: &Lab, exec: Exec<'_>) -> Result<()> {
    println!("output, errors and exit status");
    let output = exec(
        &["-e", "A=1", "-w", "/tmp"],
        &["sh", "-c", "echo $A; pwd >&2; exit 7"],
    )
    .output()?;
    ensure!(
        (output.status.code(), &output.stdout[..], &output.stderr[..])
            == (Some(7), b"1\n", b"/tmp\n"),
        "{output:?}"
    );

    println!("a shell in a terminal");
    let mut terminal = shell(exec)?;
    terminal.press("busybox stty size\n")?;
    terminal.wait("it has the size of the user's terminal", WAIT, |text| {
        text.contains("30 100")
    })?;
    terminal.resize(60, 20)?;
    wait_until("it is resized with it", WAIT, || {
        terminal.press("busybox stty size\n")?;
        Ok(terminal.written().contains("20 60"))
    })?;
    terminal.press("exit 5\n")?;
    ensure!(terminal.wait_end(WAIT)?.code() == Some(5));
    ensure!(terminal.is_as_found()?);

    println!("much that is piped through");
    let input = lab.node(1).dir().join("input");
    let output = lab.node(1).dir().join("output");
    fs::write(
        &input,
        (0..PIPED_BYTES)
            .map(|place| (place % 251) as u8)
            .collect::<Vec<_>>(),
    )?;
    let piped = |line: &str| -> Result<Option<i32>> {
        let mut command = exec(&["-i"], &["sh", "-c", line]);
        command
            .stdin(File::open(&input)?)
            .stdout(File::create(&output)?)
            .stderr(Stdio::inherit());
        Ok(command.status()?.code())
    };
    ensure!(piped("cat; exit 3")? == Some(3));
    ensure!(
        fs::read(&input)? == fs::read(&output)?,
        "{} bytes came back",
        fs::metadata(&output)?.len()
    );
    ensure!(
        piped("echo enough; exit 4")? == Some(4),
        "what is not read is no error"
    );
    ensure!(fs::read(&output)? == b"enough\n");

    println!("a client that goes away");
    let mut client = exec(&[], &["sleep", "777"]).spawn()?;
    let runs = || Ok(String::from_utf8(exec(&[], &["ps"]).output()?.stdout)?.contains("sleep 777"));
    wait_until("the program runs", WAIT, runs)?;
    client.kill()?;
    client.wait()?;
    ensure!(runs()?, "it ended with its client");
    Ok(())
}

/// Checks that all nodes show the resource usage of all tasks, and that the metrics have it.
fn check_stats(lab: &Lab) -> Result<()> {
    println!("what tasks use");
    for node in [1, 2] {
        let tasks = lab.node(node).shoal().json(&["stats", "--no-stream"])?;
        let shown: Vec<_> = tasks
            .iter()
            .map(|task| (text(task, "Name"), text(task, "Node")))
            .collect();
        ensure!(shown == [("far.1", "n2"), ("near.1", "n1")], "{tasks:?}");
        let is_known =
            |field| !text(&tasks[0], field).contains("--") && !text(&tasks[0], field).is_empty();
        ensure!(
            ["CPUPerc", "MemUsage", "NetIO", "PIDs"]
                .into_iter()
                .all(is_known),
            "{tasks:?}"
        );
    }

    wait_until("monitors are told", WAIT, || {
        let metrics = http::unix(&lab.node(2).socket(), "GET", "/metrics", "", WAIT)?;
        let metrics = String::from_utf8(metrics.body)?;
        Ok(metrics.contains("shoal_task_memory_bytes{service=\"far\",name=\"far.1\""))
    })?;
    Ok(())
}

fn shell(exec: Exec<'_>) -> Result<Terminal> {
    let terminal = Terminal::run(&exec(&["-it"], &["sh"]), 100, 30)?;
    terminal.wait("the shell waits", WAIT, |text| text.contains('#'))?;
    Ok(terminal)
}

/// Checks that the terminal is restored when the user detaches from a program and when the client is killed by a
/// signal.
fn check_terminal_is_restored(exec: Exec<'_>) -> Result<()> {
    println!("a user who leaves");
    let mut detached = shell(exec)?;
    ensure!(!detached.is_as_found()?, "the terminal was not taken over");
    detached.press("\u{10}\u{11}")?;
    ensure!(detached.wait_end(WAIT)?.code() == Some(1) && detached.is_as_found()?);
    ensure!(detached.written().contains("read escape sequence"));

    let mut ended = shell(exec)?;
    ended.signal(rustix::process::Signal::TERM)?;
    ensure!(ended.wait_end(WAIT)?.code() == Some(128 + 15) && ended.is_as_found()?);
    Ok(())
}

mod central {
    use super::*;

    #[test]
    #[ignore = "needs root"]
    fn a_user_works_in_a_task_of_another_node() -> Result<()> {
        exec_from_another_node(Driver::Embedded)
    }
}

mod twin {
    use super::*;

    #[test]
    #[ignore = "needs root and Docker Engine"]
    fn a_user_works_in_a_task_of_another_node_on_the_docker_driver() -> Result<()> {
        exec_from_another_node(Driver::Docker)
    }
}
