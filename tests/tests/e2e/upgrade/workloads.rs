//! A route, a standby copy and a schedule of a released version work after each step of an upgrade and of a downgrade.

use std::fs;
use std::net::TcpStream;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use shoal_tests::http::{TlsClient, in_namespace};
use shoal_tests::lab::{Driver, IMAGE, Lab, bin_dir, released_programs};
use shoal_tests::shoal::text;
use shoal_tests::standby::wait_for_copies;
use shoal_tests::wait::{wait_for, wait_until};

use super::{PREVIOUS, containers, replace};
use crate::{CREATE, WAIT, check, cluster};

const SITE: &str = "site.lan";
/// This route has its only task on n2, so requests cross between the versions in both directions.
const REMOTE_SITE: &str = "db.lan";

#[test]
#[ignore = "needs root"]
fn workloads_on_three_peers_go_forward_and_back_with_no_container_replaced() -> Result<()> {
    let old = released_programs(PREVIOUS)?;
    let cluster = cluster(3, Driver::Embedded, |config| config.bin_dir = old.clone())?;
    cluster.form()?;
    cluster.load_image()?;
    check(&cluster, go_forward_and_back(&cluster, &old, &bin_dir()?))
}

fn go_forward_and_back(lab: &Lab, old: &Path, new: &Path) -> Result<()> {
    let client = create_site(lab)?;
    create_database(lab)?;
    // The job's containers come and go, so the others are listed before it exists.
    let before = containers(lab);
    ensure!(
        before.len() == 4,
        "not three of the site and one of the database: {before:?}"
    );
    create_job(lab)?;
    check_workloads(lab, &client, "before the upgrade")?;

    for (direction, programs) in [("forward", new), ("back", old)] {
        for node in 1..=3 {
            let step = format!("n{node} went {direction}");
            replace(lab, node, programs).with_context(|| step.clone())?;
            check_workloads(lab, &client, &step)?;

            let mut now = containers(lab);
            now.retain(|task, _| before.contains_key(task));
            ensure!(
                now == before,
                "{step}: containers were replaced: {before:?}, now {now:?}"
            );
        }
    }
    Ok(())
}

/// Returns a client that trusts only the root which the cluster has now.
fn create_site(lab: &Lab) -> Result<TlsClient> {
    let shoal = lab.node(1).shoal();
    let route = format!("--http={SITE}:80,tls=internal");
    let site = [
        "--name=site",
        "--replicas=3",
        "--label=shoal.update=guarded",
        &route,
        IMAGE,
    ];
    shoal.ok(&[&CREATE[..], &site].concat())?;

    let (root, _) = wait_for("the private CA has a root", WAIT, || {
        shoal.ok(&["route", "ca"]).map(Some)
    })?;
    TlsClient::new(&root)
}

/// Creates a service with its volume on n2, and the copy on n3.
fn create_database(lab: &Lab) -> Result<()> {
    let db = [
        "--name=db",
        &format!("--http={REMOTE_SITE}:80,tls=internal"),
        "--standby=1s",
        "--mount=source=db,target=/data",
        "--label=shoal.node=n2",
        "--constraint=node.hostname!=n1",
        IMAGE,
    ];
    lab.node(1).shoal().ok(&[&CREATE[..], &db].concat())?;
    wait_for_copies(lab, 1, WAIT).map(drop)
}

fn create_job(lab: &Lab) -> Result<()> {
    let job = [
        "service",
        "create",
        "--detach",
        "--name=job",
        "--mode=replicated-job",
        "--schedule=*/3 * * * * *",
        IMAGE,
        "work",
        "20",
    ];
    lab.node(1).shoal().ok(&job).map(drop)
}

fn check_workloads(lab: &Lab, client: &TlsClient, step: &str) -> Result<()> {
    wait_for_site(lab, client, SITE, step)?;
    wait_for_site(lab, client, REMOTE_SITE, step)?;
    wait_for_round(lab, step)?;
    wait_for_run(lab, step)
}

fn wait_for_site(lab: &Lab, client: &TlsClient, site: &str, step: &str) -> Result<()> {
    for node in lab.nodes() {
        let address = node.address();
        wait_until(&format!("{step}: {address} serves {site}"), WAIT, || {
            let answer = in_namespace(lab.client_namespace().as_deref(), || {
                client.get(&mut TcpStream::connect((address, 443))?, site, "/", WAIT)
            })?;
            ensure!(answer.status == 200, "status {}", answer.status);
            Ok(true)
        })?;
    }
    Ok(())
}

fn wait_for_round(lab: &Lab, step: &str) -> Result<()> {
    let shoal = lab.node(1).shoal();
    fs::write(lab.node(2).data_dir().join("volumes/db/_data/step"), step)?;
    wait_until(&format!("{step}: the copy has a new write"), WAIT, || {
        let copy = shoal.ok(&["volume", "inspect", "-f", "{{.Mountpoint}}", "db@standby"])?;
        Ok(fs::read_to_string(Path::new(copy.trim()).join("step"))? == step)
    })
    .map(drop)
}

fn wait_for_run(lab: &Lab, step: &str) -> Result<()> {
    let shoal = lab.node(1).shoal();
    let earlier = shoal.json(&["service", "ps", "job"])?;
    wait_until(
        &format!("{step}: the job completes a new run"),
        WAIT,
        || {
            let tasks = shoal.json(&["service", "ps", "job"])?;
            Ok(tasks.iter().any(|task| {
                let is_new = earlier.iter().all(|known| known["ID"] != task["ID"]);
                is_new && text(task, "CurrentState").starts_with("Complete")
            }))
        },
    )
    .map(drop)
}
