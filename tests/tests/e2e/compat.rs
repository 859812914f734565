//! Docker's clients get the same answers from shoal as from Docker Swarm, whose answers are recorded in
//! `tests/compat/swarm/`. The scripts are in `tests/compat/`, and `src/bin/compat` runs them.

use anyhow::Result;
use shoal_tests::isolation::isolate_network;
use shoal_tests::lab::bin_dir;

use crate::scripts::{command, run};
use crate::seed;

mod compose;
mod compose_up;
mod gpus;

fn compare(arguments: &[&str]) -> Result<()> {
    isolate_network()?;
    let dir = tempfile::Builder::new().prefix("shoal-compat").tempdir()?;
    let mut compat = command(bin_dir()?.join("compat"))?;
    compat.env("SHOAL_COMPAT_WHOLE", "1");
    run(compat.arg("--dir").arg(dir.path()).args(arguments))
}

/// Runs one script that creates its own cluster, with the embedded driver.
fn compare_script(name: &str) -> Result<()> {
    let path = format!("tests/compat/{name}.steps");
    compare(&["--recorded", "--driver=embedded", &path])
}

#[test]
#[ignore = "needs root and Docker's clients"]
fn commands_get_swarms_answers_with_the_embedded_driver() -> Result<()> {
    compare(&["--recorded", "--driver=embedded"])
}

/// With this driver, other code answers all requests about one machine.
#[test]
#[ignore = "needs root, Docker's clients and Docker Engine"]
fn commands_get_swarms_answers_with_the_docker_driver() -> Result<()> {
    compare(&["--recorded", "--driver=docker"])
}

/// What a program sees depends on the kernel, so a record from another machine would not do.
#[test]
#[ignore = "needs root, Docker's clients and Docker Engine"]
fn a_program_sees_what_it_sees_in_a_task_of_swarm() -> Result<()> {
    compare(&["--driver=embedded", "inside"])
}

#[test]
#[ignore = "needs root and Docker's clients"]
fn names_lead_where_they_lead_in_swarm() -> Result<()> {
    compare(&["--recorded", "--driver=embedded", "names"])
}

#[test]
#[ignore = "needs root and Docker's clients"]
fn the_tests_of_docker_py_end_as_with_swarm() -> Result<()> {
    compare_script("91-docker-py-tests")
}

#[test]
#[ignore = "needs root and Docker's clients"]
fn the_tests_of_aiodocker_end_as_with_swarm() -> Result<()> {
    compare_script("92-aiodocker-tests")
}

#[test]
#[ignore = "needs root and Docker's clients"]
fn the_tests_of_ansible_end_as_with_swarm() -> Result<()> {
    compare_script("93-ansible-tests")
}

#[test]
#[ignore = "needs root and Docker's clients"]
fn stack_files_deploy_as_with_swarm() -> Result<()> {
    compare_script("94-stacks")
}

#[test]
#[ignore = "needs root and Docker's clients"]
fn standalone_containers_work_as_with_docker_engine() -> Result<()> {
    compare_script("95-standalone")
}

#[test]
#[ignore = "needs Docker Compose"]
fn stack_config_prints_what_compose_prints() -> Result<()> {
    run(command("/usr/bin/python3")?
        .arg("tests/compose/compare.py")
        .arg(format!("--seed={}", seed()?))
        .arg(bin_dir()?.join("shoal"))
        .arg("target/compat-client/usr/bin/docker-compose"))
}
