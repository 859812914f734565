//! Clusters that are upgraded from the previous release while they work: node by node, back, and forward again.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use rand::seq::{IndexedRandom, SliceRandom};
use shoal_tests::database::{self, PACKAGES, PATHS, PRINT_ROWS};
use shoal_tests::lab::{Driver, IMAGE, Lab, bin_dir, process, released_programs, repository};
use shoal_tests::load::{Load, Request};
use shoal_tests::released::PREVIOUS;
use shoal_tests::shoal::text;
use shoal_tests::wait::{wait_for, wait_until};

use crate::{CREATE, PUBLISHED, START_WAIT, WAIT, check, cluster, seeded};

mod backups;
mod layouts;
mod mixed;
mod unfinished;
mod workloads;

/// Requests through the published port, by all nodes in turn.
const PER_SECOND: u32 = 50;

/// Names of objects that were written, in order.
struct Written(Vec<String>);

impl Written {
    /// Writes something through a node, and waits until all running nodes show everything that was ever written.
    fn write(&mut self, lab: &Lab, through: usize) -> Result<()> {
        // A write without an answer may have taken effect, so each attempt has a name of its own.
        let mut attempt = 0;
        let (name, _) = wait_for("a write is acknowledged", WAIT, || {
            attempt += 1;
            let name = format!("written-{}-{attempt}", self.0.len());
            lab.node(through).shoal().ok(&[
                "service",
                "create",
                "--detach",
                "--replicas",
                "0",
                "--name",
                &name,
                IMAGE,
            ])?;
            Ok(Some(name))
        })
        .with_context(|| format!("through n{through}"))?;
        self.0.push(name);
        self.check(lab)
    }

    fn check(&self, lab: &Lab) -> Result<()> {
        wait_until("all nodes know all writes", WAIT, || {
            lab.running().try_fold(true, |well, node| {
                let services = node.shoal().json(&["service", "ls"])?;
                let has =
                    |name: &String| services.iter().any(|service| text(service, "Name") == name);
                Ok(well && self.0.iter().all(has))
            })
        })
        .map(drop)
    }
}

/// The containers of all nodes, each with the start time and the id of its first process.
fn containers(lab: &Lab) -> BTreeMap<String, Option<(u64, i32)>> {
    let tasks = lab.nodes().flat_map(|node| node.tasks());
    // Health checks and `exec` come and go; the oldest process stays. Ids wrap, so it need not have the lowest.
    let with_start = |pid| Some((process::start_time(pid)?, pid));
    tasks
        .map(|(task, pids)| (task, pids.into_iter().filter_map(with_start).min()))
        .collect()
}

/// Starts a web server behind a published port, and a database on n4 whose client on n5 finds it by name.
fn serve(lab: &Lab, out: &Path) -> Result<()> {
    let shoal = lab.node(1).shoal();
    shoal.ok(&["network", "create", "--driver", "overlay", "app"])?;
    let ports = format!("{PUBLISHED}:80");
    shoal.ok(&[
        &CREATE[..],
        &[
            "--name",
            "http",
            "--replicas",
            "5",
            "--publish",
            &ports,
            IMAGE,
        ],
    ]
    .concat())?;
    let scripts = repository().join("tests/stacks/database");
    for name in ["db", "client"] {
        shoal.ok(&[
            "config",
            "create",
            name,
            &scripts.join(format!("{name}.sh")).to_string_lossy(),
        ])?;
    }
    let db = [
        "--name",
        "db",
        "--network",
        "app",
        "--mount",
        "type=volume,source=db,target=/data",
    ];
    let program = [
        "--config",
        "source=db,target=/db",
        "--env",
        PATHS,
        "--constraint",
        "node.hostname==n4",
    ];
    shoal.ok(&[&CREATE[..], &db, &program, &[database::IMAGE, "sh", "/db"]].concat())?;
    let client = database::client_flags(out);
    let client: Vec<&str> = client.iter().map(String::as_str).collect();
    let here = [
        "--constraint",
        "node.hostname==n5",
        database::IMAGE,
        "sh",
        "/client",
    ];
    shoal.ok(&[&CREATE[..], &client, &here].concat())?;
    wait_until("rows are acknowledged", WAIT, || {
        Ok(database::acknowledged(out)?.len() > 10)
    })
    .map(drop)
}

/// Restarts a node with other programs, and waits until it is part of the cluster again. Returns when that began and
/// ended.
fn replace(lab: &Lab, node: usize, programs: &Path) -> Result<(Instant, Instant)> {
    let begin = Instant::now();
    lab.node(node).stop()?;
    lab.node(node).install(programs)?;
    lab.node(node).start_and_wait(START_WAIT)?;
    wait_until("all nodes are ready on all nodes", WAIT, || lab.all_ready())
        .with_context(|| format!("n{node}"))?;
    Ok((begin, Instant::now()))
}

/// Fails unless each failed request went to a node while that was restarted. Prints how long its port was away at most.
fn check_requests(
    lab: &Lab,
    requests: &[Request],
    restarts: &[(usize, (Instant, Instant))],
) -> Result<()> {
    let mut longest = Duration::ZERO;
    for request in requests {
        let Err(error) = &request.result else {
            continue;
        };
        let was_restarted = |(node, (begin, end)): &&(usize, (Instant, Instant))| {
            lab.node(*node).address() == request.to.ip()
                && request.ended >= *begin
                && request.begun <= *end
        };
        let restart = restarts.iter().find(was_restarted);
        let (_, (begin, _)) = restart.with_context(|| {
            let last = restarts
                .iter()
                .rfind(|(_, (begin, _))| *begin <= request.ended);
            let last = last.map(|(node, (begin, _))| {
                format!(", {:.2?} after n{node} was stopped", request.ended - *begin)
            });
            let took = request.ended - request.begun;
            format!(
                "a request to {} failed in {took:.2?}{}: {error}",
                request.to,
                last.unwrap_or_default()
            )
        })?;
        longest = longest.max(request.ended - *begin);
    }
    let failed = requests
        .iter()
        .filter(|request| request.result.is_err())
        .count();
    println!(
        "{failed} of {} requests failed, {longest:.1?} after the stop of their node at the latest",
        requests.len()
    );
    Ok(())
}

fn upgrade_under_load(lab: &Lab, old: &Path) -> Result<()> {
    let mut random = seeded()?;
    let new = bin_dir()?;
    let out = tempfile::tempdir()?;
    lab.form()?;
    lab.load_image()?;
    lab.load_packages(PACKAGES[0], &PACKAGES[1..])?;
    serve(lab, out.path())?;

    let mut before = containers(lab);
    let mut written = Written(Vec::new());
    let mut restarts = Vec::new();
    let load = Load::start(lab, &[1, 2, 3, 4, 5], PUBLISHED, PER_SECOND);

    for (stage, programs) in [
        ("forward", new.as_path()),
        ("back", old),
        ("forward again", new.as_path()),
    ] {
        let mut order: Vec<usize> = (1..=5).collect();
        order.shuffle(&mut random);
        println!("{stage}: {order:?}");

        let seen = database::watch(out.path(), WAIT, || {
            for node in order {
                restarts.push((node, replace(lab, node, programs)?));
                let through = *[1, 2, 3].choose(&mut random).context("no manager")?;
                written
                    .write(lab, through)
                    .with_context(|| stage.to_owned())?;
            }
            Ok(())
        })?;
        ensure!(!seen.ran_twice, "{stage}: two servers used one directory");
        println!(
            "{stage}: {:.1?} without a row at most",
            seen.longest_silence
        );
        let now = containers(lab);
        ensure!(
            now == before,
            "{stage}: containers were restarted: {before:?}, now {now:?}"
        );

        // The next version adopts containers of this one.
        let name = format!("made-{}", restarts.len());
        let more = [
            "--name",
            &name,
            "--network",
            "app",
            "--mode",
            "global",
            IMAGE,
        ];
        lab.node(3).shoal().ok(&[&CREATE[..], &more].concat())?;
        before = containers(lab);
    }

    let shoal = lab.node(1).shoal();
    shoal.ok(&["upgrade", "finish"])?;
    written.write(lab, 2)?;

    check_requests(lab, &load.stop()?, &restarts)?;
    ensure!(
        containers(lab) == before,
        "containers were restarted: {before:?}, now {:?}",
        containers(lab)
    );

    let acknowledged = database::acknowledged(out.path())?;
    let client = [&["exec", "client"], &PRINT_ROWS[..]].concat();
    database::check_rows(&acknowledged, &lab.node(5).shoal().ok(&client)?)?;

    check_downgrade_is_refused(lab, old)?;
    written.check(lab)
}

/// After the upgrade was finished, the older daemon does not start, and says why.
fn check_downgrade_is_refused(lab: &Lab, old: &Path) -> Result<()> {
    let node = lab.node(5);
    node.stop()?;
    node.install(old)?;
    let output = shoal_tests::shoal::run(node.command()?, START_WAIT)?;
    let said = format!("{}{}", output.stdout, output.stderr);
    ensure!(
        output.code > 0 && said.contains("start a newer version"),
        "exit status {}: {said}",
        output.code
    );
    node.install(&bin_dir()?)?;
    node.start_and_wait(START_WAIT)?;
    wait_until("all nodes are ready on all nodes", WAIT, || lab.all_ready()).map(drop)
}

mod story {
    use super::*;

    #[test]
    #[ignore = "needs root"]
    fn a_cluster_of_0_7_is_upgraded_node_by_node_and_back_while_it_works() -> Result<()> {
        let old = released_programs(PREVIOUS)?;
        let cluster = cluster(5, Driver::Embedded, |config| {
            config.use_roles();
            config.bin_dir = old.clone();
        })?;
        check(&cluster, upgrade_under_load(&cluster, &old))
    }
}
