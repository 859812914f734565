//! A stack file of five services that know each other only by name: web, API, queue, worker and database
//! (`tests/stacks/jobs`).

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::process::Command;
use std::time::Duration;

use anyhow::{Result, ensure};
use shoal_tests::lab::{Driver, Lab, repository};
use shoal_tests::wait::wait_until;
use shoal_tests::{http, shoal};

use crate::{PUBLISHED, WAIT, check, cluster};

/// The path at which `web` accepts jobs and lists the completed ones.
const JOBS: &str = "/cgi-bin/jobs";

/// Timeout of a request, which passes through three services and a database.
const LIMIT: Duration = Duration::from_secs(5);

/// Timeout of `docker stack`.
const COMMAND_WAIT: Duration = Duration::from_secs(60);

#[test]
#[ignore = "needs root"]
fn a_stack_of_five_services_works_by_names_alone() -> Result<()> {
    on(Driver::Embedded)
}

fn on(driver: Driver) -> Result<()> {
    let cluster = cluster(3, driver, |_| {})?;
    cluster.form()?;
    cluster.load_packages(
        "databases",
        &[
            "postgresql-15",
            "postgresql-client-15",
            "redis-server",
            "redis-tools",
        ],
    )?;
    check(&cluster, jobs_are_done(&cluster))
}

fn jobs_are_done(lab: &Lab) -> Result<()> {
    let mut deploy = Command::new("docker");
    deploy
        .arg("-H")
        .arg(format!("unix://{}", lab.node(1).socket().display()));
    deploy
        .args(["stack", "deploy", "-c", "jobs.yml", "jobs"])
        .current_dir(repository().join("tests/stacks/jobs"));
    shoal::run(deploy, COMMAND_WAIT)?.success()?;
    wait_until("the database answers through web and API", WAIT, || {
        Ok(done(lab, 1)?.is_empty())
    })?;
    let mut posted = BTreeSet::new();
    for node in lab.nodes() {
        let job = format!("job of n{}", node.index);
        let address = SocketAddr::new(node.address(), PUBLISHED);
        wait_until("the job is queued", WAIT, || {
            let post = || http::request(address, "POST", JOBS, &job, LIMIT);
            Ok(http::in_namespace(lab.client_namespace().as_deref(), post)?.status == 200)
        })?;
        posted.insert(job);
        // The result must be visible through another node's port.
        let other = node.index % lab.config.nodes + 1;
        wait_until("the job is done", WAIT, || Ok(done(lab, other)? == posted))?;
    }
    Ok(())
}

/// Returns the jobs in the database, read through a node's published port.
fn done(lab: &Lab, index: usize) -> Result<BTreeSet<String>> {
    let answer = lab.get(index, PUBLISHED, JOBS, LIMIT)?;
    let text = String::from_utf8(answer.body)?;
    ensure!(answer.status == 200, "{text}");
    Ok(text
        .lines()
        .filter(|line| !line.is_empty())
        .map(str::to_owned)
        .collect())
}

mod twin {
    use super::*;

    #[test]
    #[ignore = "needs root and Docker Engine"]
    fn a_stack_of_five_services_works_on_the_docker_driver() -> Result<()> {
        on(Driver::Docker)
    }
}
