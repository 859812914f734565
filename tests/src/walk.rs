//! The walk through shoal's features: from three daemons to a service that survives the death of its node.
//!
//! The demo and the end-to-end tests run the same steps. Each step checks its result and fails if that is wrong.

use std::collections::BTreeSet;
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};

use crate::always;
use crate::evidence;
use crate::http::{TlsClient, in_namespace};
use crate::lab::{IMAGE, Lab};
use crate::load::{Load, Tally};
use crate::shoal::text;
use crate::wait::{wait_for, wait_until};

/// The port that the walk's service publishes.
pub const PUBLISHED: u16 = 8080;

/// The name under which the walk's service is served.
const SITE: &str = "demo.test";

/// The port of the service that sends requests to another service.
const FRONT: u16 = 8081;

/// Timeout of each wait.
const WAIT: Duration = Duration::from_secs(60);

/// Timeout of one request, after which it is retried.
const REQUEST_WAIT: Duration = Duration::from_secs(10);

/// Requests per second while a node dies.
const LOAD_PER_SECOND: u32 = 50;

/// Prints one line for each step, with what was checked. If it is verbose, the commands and their times come before it.
#[derive(Debug)]
struct Report {
    is_verbose: bool,
    steps: usize,
    skipped: Vec<&'static str>,
}

impl Report {
    /// Ends a step whose checks have passed.
    fn step(&mut self, text: &str) {
        self.steps += 1;
        println!("{:>2}. {text}", self.steps);
        self.detail("");
    }

    /// Leaves out a step that this machine cannot run.
    fn skip(&mut self, name: &'static str, reason: &str) {
        println!("    Skipped: {name}. {reason}");
        self.skipped.push(name);
    }

    fn detail(&self, text: &str) {
        if self.is_verbose {
            println!("{}", format!("    {text}").trim_end());
        }
    }

    fn measured(&self, text: &str, took: Duration) {
        self.detail(&format!("[{:.2} s] {text}", took.as_secs_f64()));
    }

    /// Runs a command on a node and returns its standard output.
    fn run(&self, lab: &Lab, index: usize, args: &[&str]) -> Result<String> {
        self.detail(&format!("n{index}$ shoal {}", args.join(" ")));
        let output = lab.node(index).shoal().run(args)?;
        output
            .stdout
            .lines()
            .chain(output.stderr.lines())
            .for_each(|line| self.detail(&format!("   {line}")));
        self.measured("", output.took);
        output
            .success()
            .with_context(|| format!("shoal {}", args.join(" ")))
    }
}

/// Prints a command and its table, whether the report is verbose or not.
fn show(lab: &Lab, index: usize, args: &[&str]) -> Result<()> {
    println!("\n    n{index}$ shoal {}", args.join(" "));
    lab.node(index)
        .shoal()
        .ok(args)?
        .lines()
        .for_each(|line| println!("    {}", line.trim_end()));
    println!();
    Ok(())
}

/// Runs all steps in a test cluster of three peers that have not started. `archive` is the path of the demo image. Returns the names
/// of the steps that this machine could not run.
pub fn run_walkthrough(lab: &Lab, archive: &Path, is_verbose: bool) -> Result<Vec<&'static str>> {
    ensure!(
        lab.config.nodes == 3 && lab.config.has_peers(),
        "the walk needs three peers"
    );
    let report = &mut Report {
        is_verbose,
        steps: 0,
        skipped: Vec::new(),
    };

    form_cluster(lab, report).context("forming a cluster")?;
    create_service(lab, report, archive).context("creating a service")?;
    serve_https(lab, report).context("serving a name")?;
    inspect_cluster(lab, report).context("looking around")?;
    call_between_services(lab, report).context("letting services talk")?;

    scale(lab, report, 5).context("scaling up")?;
    report.step("Scaled to 5: five containers run, and each answers through every node.");
    show(lab, 1, &["service", "ps", "http"])?;

    let lost_tasks = kill_under_load(lab, report, 2, 5).context("killing node 2")?;
    restart_node(lab, report, 2, lost_tasks).context("node 2 comes back")?;

    scale(lab, report, 1).context("scaling down")?;
    report.step("Scaled to 1: the other seven containers are gone.");
    kill_lease_holder(lab, report).context("killing the node that holds most leases")?;

    Ok(report.skipped.clone())
}

fn form_cluster(lab: &Lab, report: &mut Report) -> Result<()> {
    report.detail("$ cat shoald.toml");
    for line in std::fs::read_to_string(lab.settings_file())?.lines() {
        report.detail(line);
    }

    for node in lab.nodes() {
        report.detail(&format!("n{}$ shoald --config shoald.toml", node.index));
        node.start()?;
    }
    let took = wait_until("three ready nodes on each node", WAIT, || lab.all_ready())?;
    report.measured("every node sees three ready nodes", took);

    for index in [2, 3] {
        report.run(lab, index, &["node", "ls"])?;
    }
    report.step(
        "Three daemons with the same shoald.toml find each other: each node sees three ready nodes.",
    );
    show(lab, 1, &["node", "ls"])
}

fn create_service(lab: &Lab, report: &mut Report, archive: &Path) -> Result<()> {
    let archive = archive.to_str().context("path of the image is not UTF-8")?;
    report.run(lab, 1, &["image", "load", "-i", archive, "--all"])?;
    report.step("An image is loaded on n1 and reaches every node, without a registry.");

    let ports = format!("{PUBLISHED}:80");
    report.run(
        lab,
        1,
        &[
            "service",
            "create",
            "--name",
            "http",
            "--replicas",
            "2",
            "-p",
            &ports,
            IMAGE,
        ],
    )?;
    wait_replicas(lab, report, 2)?;

    for node in lab.running() {
        let what = format!("both replicas answer through node {}", node.index);
        let (seen, took) = wait_for(&what, WAIT, || {
            let seen = evidence::responding_tasks(lab, node.index, PUBLISHED, 2)?;
            Ok((seen.len() == 2).then_some(seen))
        })?;
        let slots: Vec<_> = seen
            .iter()
            .map(|seen| format!("slot {} on {}", seen.slot, seen.node))
            .collect();
        report.measured(
            &format!(
                "{}:{PUBLISHED} reaches {}",
                node.address(),
                slots.join(" and ")
            ),
            took,
        );
    }

    report.step(&format!(
        "The service 'http' has two replicas: both answer on port {PUBLISHED} of every node."
    ));
    Ok(())
}

/// Gives the service a name, and checks its certificate on every node against the root of the private CA.
fn serve_https(lab: &Lab, report: &mut Report) -> Result<()> {
    let first = lab.node(1);
    let bind = |port| {
        in_namespace(first.namespace().as_deref(), || {
            Ok(TcpListener::bind((first.address(), port))?)
        })
    };
    if bind(80).and(bind(443)).is_err() {
        report.skip("HTTPS for a name", "Another program uses port 80 or 443.");
        return Ok(());
    }

    report.run(
        lab,
        1,
        &[
            "service",
            "update",
            "--detach",
            "--http-add",
            &format!("{SITE}:80,tls=internal"),
            "http",
        ],
    )?;
    let (root, _) = wait_for("the private CA has a root", WAIT, || {
        first.shoal().ok(&["route", "ca"]).map(Some)
    })?;

    let client = TlsClient::new(&root)?;
    for node in lab.running() {
        let get = || {
            client.get(
                &mut TcpStream::connect((node.address(), 443))?,
                SITE,
                "/",
                REQUEST_WAIT,
            )
        };
        let what = format!("both replicas answer https://{SITE} at {}", node.address());
        let mut slots = BTreeSet::new();
        let took = wait_until(&what, WAIT, || {
            slots.extend(
                in_namespace(lab.client_namespace().as_deref(), get)?
                    .fields()
                    .remove("Slot"),
            );
            Ok(slots.len() == 2)
        })?;
        report.measured(&what, took);
    }

    report.step(&format!(
        "'http' gets a name: every node serves https://{SITE}, certified by the private CA."
    ));
    show(lab, 1, &["route", "ls"])
}

fn inspect_cluster(lab: &Lab, report: &mut Report) -> Result<()> {
    let listed = report.run(lab, 2, &["service", "ps", "http"])?;
    ensure!(
        listed.contains("http.1") && listed.contains("http.2"),
        "service ps does not list both replicas"
    );

    let inspected = report.run(lab, 3, &["service", "inspect", "--pretty", "http"])?;
    ensure!(
        inspected.contains(IMAGE),
        "service inspect does not show the image"
    );

    report.run(lab, 1, &["node", "ps", "self"])?;
    report.run(lab, 1, &["node", "ps", &lab.node(3).id()?])?;
    report.step(
        "Any node answers for the cluster: n2 lists both replicas, and n3 shows their image.",
    );
    Ok(())
}

/// Creates two services on one network and checks that one reaches the other by its name.
fn call_between_services(lab: &Lab, report: &mut Report) -> Result<()> {
    if Command::new("nft").arg("--version").output().is_err() {
        report.skip(
            "calls between services",
            "They need nft (Debian's package nftables).",
        );
        return Ok(());
    }

    report.run(lab, 1, &["network", "create", "-d", "overlay", "shop"])?;
    report.run(
        lab,
        1,
        &[
            "service",
            "create",
            "--name",
            "back",
            "--network",
            "shop",
            "--replicas",
            "2",
            IMAGE,
        ],
    )?;
    let ports = format!("{FRONT}:80");
    report.run(
        lab,
        1,
        &[
            "service",
            "create",
            "--name",
            "front",
            "--network",
            "shop",
            "-p",
            &ports,
            IMAGE,
        ],
    )?;

    let mut asked = 0;
    let mut seen = BTreeSet::new();
    let took = wait_until("both tasks of 'back' answer 'front'", WAIT, || {
        asked += 1;
        let fields = lab
            .get(asked % 3 + 1, FRONT, "/ask?name=back", REQUEST_WAIT)?
            .fields();
        let field = |name: &str| {
            fields
                .get(name)
                .with_context(|| format!("no {name} in {fields:?}"))
        };
        always!(field("Service")? == "back", "another service answered");
        seen.insert(format!("slot {} on {}", field("Slot")?, field("Node")?));
        Ok(seen.len() == 2)
    })?;
    let seen = seen.into_iter().collect::<Vec<_>>().join(" and ");
    report.measured("both tasks of 'back' have answered", took);

    report.run(lab, 1, &["service", "rm", "front", "back"])?;
    wait_until("their tasks are gone", WAIT, || {
        Ok(lab.running().map(|node| node.tasks().len()).sum::<usize>() == 2)
    })?;
    report.run(lab, 1, &["network", "rm", "shop"])?;
    report.step(&format!(
        "On an overlay network 'front' calls http://back: {seen} answer."
    ));
    Ok(())
}

fn scale(lab: &Lab, report: &Report, replicas: usize) -> Result<()> {
    report.run(lab, 1, &["service", "scale", &format!("http={replicas}")])?;
    wait_replicas(lab, report, replicas)?;
    wait_healthy(lab, report, replicas)
}

fn wait_replicas(lab: &Lab, report: &Report, replicas: usize) -> Result<()> {
    let want = format!("{replicas}/{replicas}");
    let took = wait_until(
        &format!("service ls shows {want} on every node"),
        WAIT,
        || {
            lab.running().try_fold(true, |all, node| {
                Ok(all && evidence::replicas(lab, node.index, "http")? == want)
            })
        },
    )?;
    report.measured(&format!("service ls shows {want} on every node"), took);
    Ok(())
}

/// Waits until the containers and the answers are as wanted, checked from outside.
fn wait_healthy(lab: &Lab, report: &Report, replicas: usize) -> Result<()> {
    let took = wait_until("containers and answers are as wanted", WAIT, || {
        let problems = evidence::service_problems(lab, PUBLISHED, replicas, &BTreeSet::new());
        if problems.is_empty() {
            Ok(true)
        } else {
            bail!(problems.join("; "))
        }
    })?;
    report.measured(
        &format!("{replicas} containers run and answer through every node"),
        took,
    );
    Ok(())
}

/// Kills node `victim` while requests go through the others. Returns the tasks that ran on it.
fn kill_under_load(
    lab: &Lab,
    report: &mut Report,
    victim: usize,
    replicas: usize,
) -> Result<BTreeSet<String>> {
    let lost: BTreeSet<String> = lab.node(victim).tasks().into_keys().collect();
    ensure!(
        !lost.is_empty(),
        "node {victim} runs no task, so its death would show nothing"
    );

    let survivors: Vec<usize> = (1..=3).filter(|index| *index != victim).collect();
    let load = Load::start(lab, &survivors, PUBLISHED, LOAD_PER_SECOND);
    // Sends some requests before the kill, to compare with.
    load.wait_for_requests(LOAD_PER_SECOND as usize)?;

    let onset = lab.node(victim).crash()?;
    let moment = onset.start;
    report.detail(&format!("killed its daemon and {} tasks", lost.len()));

    let what = format!("{replicas} replicas run on the others");
    wait_until(&what, WAIT, || {
        Ok(survivors
            .iter()
            .map(|index| lab.node(*index).tasks().len())
            .sum::<usize>()
            == replicas)
    })?;
    report.measured(&what, moment.elapsed());
    wait_healthy(lab, report, replicas)?;
    let repaired = moment.elapsed().as_secs_f64();

    let tally = Tally::of(&load.stop()?, &onset);
    report.detail(&format!(
        "{} requests; {} were open at the kill and {} of those failed; of those begun later {} failed",
        tally.all,
        tally.open,
        tally.failed_open,
        tally.failed_after.len()
    ));
    let faults = tally.faults();
    ensure!(faults.is_empty(), "{}", faults.join("; "));

    report.run(lab, survivors[0], &["node", "ls"])?;
    let failed = tally.failed_open + tally.failed_after.len();
    report.step(&format!(
        "n{victim} is killed under load: {repaired:.1} s later its tasks answer elsewhere; {failed} of {} requests failed.",
        tally.all
    ));
    show(lab, survivors[0], &["service", "ps", "http"])?;
    Ok(lost)
}

fn restart_node(
    lab: &Lab,
    report: &mut Report,
    index: usize,
    lost: BTreeSet<String>,
) -> Result<()> {
    let took = lab.node(index).start_and_wait(WAIT)?;
    report.measured("its daemon answers", took);
    let took = wait_until("three ready nodes on each node", WAIT, || lab.all_ready())?;
    report.measured("every node sees three ready nodes", took);

    let again = lab.node(index).tasks();
    ensure!(
        !again.keys().any(|task| lost.contains(task)),
        "a task that was replaced runs again"
    );

    scale(lab, report, 8)?;
    ensure!(
        !lab.node(index).tasks().is_empty(),
        "node {index} got none of the new tasks"
    );

    report.run(lab, 1, &["node", "ps", &lab.node(index).id()?])?;
    report.step(&format!(
        "n{index} comes back: it starts nothing that was replaced, and gets new tasks as 'http' grows to 8."
    ));
    Ok(())
}

fn kill_lease_holder(lab: &Lab, report: &mut Report) -> Result<()> {
    let (holder, _) = wait_for("leases are held", WAIT, || {
        evidence::main_lease_holder(lab, 1)
    })?;
    report.run(lab, holder, &["status"])?;
    let moment = lab.node(holder).crash()?.start;
    report.detail(&format!("killed node {holder}"));

    let asked = (1..=3)
        .find(|index| *index != holder)
        .context("no node is left")?;
    // Without --detach, the client would watch the recovered service for five more seconds.
    report.run(lab, asked, &["service", "scale", "--detach", "http=3"])?;
    wait_healthy(lab, report, 3)?;
    let scaled = moment.elapsed().as_secs_f64();

    let rows = lab.node(asked).shoal().json(&["node", "ls"])?;
    let down = rows
        .iter()
        .filter(|row| text(row, "Status").eq_ignore_ascii_case("down"))
        .count();
    ensure!(down == 1, "node ls shows {down} nodes as down instead of 1");

    report.step(&format!(
        "n{holder}, which holds most leases, is killed: {scaled:.1} s later n{asked} has scaled 'http' to 3."
    ));
    show(lab, asked, &["node", "ls"])
}
