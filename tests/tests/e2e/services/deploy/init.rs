//! `init: true` on a machine that has neither Docker nor tini.

use std::path::Path;

use anyhow::{Result, ensure};
use shoal_tests::isolation::isolate_network;
use shoal_tests::lab::Lab;
use shoal_tests::wait::wait_until;

use super::laptop::Laptop;
use crate::{WAIT, check, formed, load_busybox};

/// The directories in which a node looks for an init program, and its names.
const DIRECTORIES: [&str; 3] = ["/usr/bin", "/usr/libexec/docker", "/usr/local/bin"];
const PROGRAMS: [&str; 2] = ["docker-init", "tini-static"];

#[test]
#[ignore = "needs root"]
fn a_node_without_tini_reaps_orphans_and_forwards_signals() -> Result<()> {
    isolate_network()?;
    for directory in DIRECTORIES {
        for program in PROGRAMS.map(|name| Path::new(directory).join(name)) {
            if program.is_file() {
                rustix::mount::mount_bind("/dev/null", &program)?;
            }
        }
    }
    let cluster = formed(1)?;
    check(&cluster, run_with_init(&cluster))
}

fn run_with_init(lab: &Lab) -> Result<()> {
    let shoal = lab.node(1).shoal();
    let laptop = Laptop::new(lab, &load_busybox(lab)?)?;
    laptop.compose(
        r#"services:
  app:
    <<: *idle
    init: true
    user: "1000"
    restart: "no"
    command: [sh, -c, 'trap "exit 7" USR1; (true &); while :; do sleep 0.1; done']"#,
    )?;
    laptop.deploy(&[])?;
    laptop.expect(
        "app",
        "cat /proc/1/comm; ls /proc/1/fd | xargs",
        "docker-init\n0 1 2",
    )?;
    wait_until("the orphan is reaped", WAIT, || {
        let states = shoal.ok(&["exec", "app_app", "ps", "-o", "stat"])?;
        Ok(!states.contains('Z'))
    })?;

    // The task may end before the command has answered.
    shoal.run(&["exec", "app_app", "kill", "-USR1", "1"])?;
    wait_until("the task has the program's status", WAIT, || {
        let tasks = shoal.ok(&["service", "ps", "--no-trunc", "app_app"])?;
        ensure!(tasks.contains("non-zero exit (7)"), "{tasks}");
        Ok(true)
    })?;

    // No kernel allows this many open files.
    laptop.compose("services: {app: {<<: *idle, restart: 'no', ulimits: {nofile: 4000000000}}}")?;
    laptop.fail(&[], &["lower or remove it, or raise LimitNOFILE"])?;
    Ok(())
}
