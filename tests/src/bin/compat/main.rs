//! `scripts/compat`: runs Docker's own clients with a real Docker Swarm and with shoal, and compares their output.
//!
//! The same scripts (`tests/compat/*.steps`) run on two Docker Engines in Swarm mode and on two nodes of shoal, with
//! either driver. Their output is normalised before it is compared; [`normalize`] has the rules. The run fails if there
//! is a difference that `tests/compat/differences.txt` does not list, or if a run of all scripts misses a listed one.
//!
//! Swarm's answers can come from a [`recording`] instead, so that only shoal has to run.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Instant;

use anyhow::{Context, Result, bail, ensure};
use clap::Parser;
use shoal_tests::lab::{Driver, Lab, hosts, repository};

mod cluster;
mod diff;
mod fields;
mod machine;
mod normalize;
mod recording;
mod rust_client;
mod script;

use cluster::{Clients, Cluster, Peer};
use script::{Record, Records};

/// Begin the records of what only asks. The answers are printed as a table.
const QUESTIONS: [&str; 3] = ["inside ", "names ", "reach "];

/// Scripts that take minutes, and run only if they are asked for.
const LONG: [&str; 2] = ["33-names", "95-standalone"];

/// Scripts that a run of all recorded ones leaves out. The answers to the first depend on the kernel. The others create
/// their own clusters, and are recorded one by one.
const RECORDED_APART: [&str; 5] = [
    "35-inside",
    "91-docker-py-tests",
    "92-aiodocker-tests",
    "93-ansible-tests",
    "94-stacks",
];

/// The script that creates the cluster for all others.
const FIRST: &str = "1-tutorial";

/// Compare Docker Swarm and shoal as Docker's clients see them
#[derive(Debug, Parser)]
#[command(name = "compat")]
struct Args {
    /// Scripts to run, such as 'stack'; all but 'names' and 'standalone' if omitted. The tutorial always runs,
    /// because it creates the cluster. The path of a script runs that one alone
    scripts: Vec<String>,
    /// Drivers of shoal to compare; both if omitted
    #[arg(long, value_enum)]
    driver: Vec<Driver>,
    /// Path of Docker's client
    #[arg(long, default_value = "docker")]
    docker: PathBuf,
    /// Path of the newest client of Docker that can be had
    #[arg(long, default_value_os_t = repository().join("target/compat-client/usr/bin/docker"))]
    newest: PathBuf,
    /// Path of a Python with the packages of tests/compat/requirements.txt
    #[arg(long, default_value_os_t = repository().join("target/compat-venv/bin/python"))]
    python: PathBuf,
    /// Directory for the test clusters
    #[arg(long, default_value_os_t = std::env::temp_dir().join("shoal-compat"))]
    dir: PathBuf,
    /// Only run the scripts on shoal, without a comparison
    #[arg(long)]
    alone: bool,
    /// Compare with Swarm's answers in tests/compat/swarm instead of starting Swarm
    #[arg(long, conflicts_with = "alone")]
    recorded: bool,
    /// Write Swarm's answers to tests/compat/swarm
    #[arg(long, conflicts_with_all = ["alone", "recorded"])]
    record: bool,
    /// Print all recorded output
    #[arg(long)]
    verbose: bool,
    /// Only remove what a killed run left in the directory
    #[arg(long)]
    down: bool,
}

fn main() -> ExitCode {
    let args = Args::parse();
    let outcome = run(&args);
    // Fails if the directory is not empty, so files that could not be cleaned up stay.
    let _ = fs::remove_dir(&args.dir);
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("compat: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn run(args: &Args) -> Result<()> {
    if args.down {
        return down(&args.dir);
    }
    ensure!(
        rustix::process::geteuid().is_root(),
        "this makes network namespaces: run it as root"
    );
    let list = fs::read_to_string(data("differences.txt"))?;
    let mut listed = diff::read(&list).context("differences.txt")?;
    listed.retain(|entry| {
        entry
            .files
            .iter()
            .all(|(path, exists)| Path::new(path).exists() == *exists)
    });

    let mut scripts = scripts(&args.scripts)?;
    if args.scripts.is_empty() && (args.recorded || args.record) {
        scripts.retain(|name, _| !RECORDED_APART.contains(&name.as_str()));
    }
    let drivers = if args.driver.is_empty() {
        vec![Driver::Docker, Driver::Embedded]
    } else {
        args.driver.clone()
    };
    let mut setup = client_versions(args)?;
    setup.extend(recording::kind_of_machine());

    // Swarm and shoal run at the same time. They use different names for their devices, and mostly wait.
    let (swarm, ours) = std::thread::scope(|scope| {
        let swarm = scope.spawn(|| answers_of_swarm(args, &scripts, &setup));
        let ours = drivers
            .iter()
            .map(|driver| (*driver, record(Peer::Shoal(*driver), args, &scripts)));
        let ours: BTreeMap<&str, Result<Records>> = ours
            .map(|(driver, records)| (driver.name(), records))
            .collect();
        (
            swarm
                .join()
                .unwrap_or_else(|_| bail!("the thread for Swarm panicked")),
            ours,
        )
    });
    let broken = |(peer, error): (&str, &anyhow::Error)| println!("{peer}: {error:#}");
    ours.iter()
        .filter_map(|(driver, records)| Some((*driver, records.as_ref().err()?)))
        .for_each(broken);
    let swarm = swarm.context("swarm")?;
    let mut failed = false;
    for (driver, records) in ours {
        failed |= match records {
            Ok(records) => !judge(driver, &swarm, &records, &listed, args.scripts.is_empty())?,
            Err(_) => true,
        }
    }
    ensure!(
        !failed,
        "a script failed, or there are differences that are not listed, or listed ones that do not occur"
    );
    Ok(())
}

/// Returns Swarm's answers to the scripts: from the recording if that is asked for and fits, else from a real Swarm.
fn answers_of_swarm(
    args: &Args,
    scripts: &BTreeMap<String, String>,
    setup: &[String],
) -> Result<Records> {
    if args.alone {
        return Ok(Records::new());
    }
    if args.recorded {
        match recording::read(&data("swarm"), scripts.keys(), setup)? {
            Some(records) => return Ok(records),
            None => println!(
                "swarm: the recording is of other clients or another kind of machine; asking a real Swarm"
            ),
        }
    }

    let records = record(Peer::Swarm, args, scripts)?;
    if args.record {
        recording::write(&data("swarm"), &records, setup)?;
    }
    Ok(records)
}

/// Creates a cluster and runs the scripts on it, in the order of their names.
fn record(peer: Peer, args: &Args, scripts: &BTreeMap<String, String>) -> Result<Records> {
    let mut records = Records::new();
    let begun = Instant::now();
    let clients = Clients {
        docker: args.docker.clone(),
        newest: args.newest.clone(),
    };
    let cluster = Cluster::create(peer, &args.dir, clients)
        .inspect_err(|error| println!("{}: failed to start: {error:#}", peer.name()))?;
    println!(
        "{}: started in {:.1} s",
        peer.name(),
        begun.elapsed().as_secs_f64()
    );
    for (name, text) in scripts {
        let begun = Instant::now();
        let recorded = script::run(&cluster, &args.python, name, text);
        if let Err(error) = &recorded {
            // The other cluster may continue for many minutes.
            println!("{}: {name} failed: {error:#}", peer.name());
            cluster.lab().inspect(|lab| lab.print_logs());
        }
        let recorded = recorded?;
        println!(
            "{}: {name}: {} commands in {:.1} s",
            peer.name(),
            recorded.len(),
            begun.elapsed().as_secs_f64()
        );
        if args.verbose {
            show(peer, &recorded);
        }
        records.insert(name.clone(), recorded);
    }
    Ok(records)
}

fn show(peer: Peer, records: &[Record]) {
    for record in records {
        println!("{}$ {}", peer.name(), record.at);
        record.lines.iter().for_each(|line| println!("    {line}"));
    }
}

/// Compares the records and prints the result. Returns true if exactly the listed differences occur.
fn judge(
    driver: &str,
    swarm: &Records,
    shoal: &Records,
    listed: &[diff::Entry],
    is_whole: bool,
) -> Result<bool> {
    let mut found = Vec::new();
    for (name, theirs) in swarm {
        let ours = shoal
            .get(name)
            .with_context(|| format!("{name} did not run"))?;
        found.extend(diff::differences(theirs, ours).with_context(|| name.clone())?);
        print_answers(driver, theirs, ours);
    }
    let asked: Vec<&str> = swarm
        .values()
        .flatten()
        .map(|record| record.at.as_str())
        .collect();
    let (unlisted, mut stale) = diff::unexpected(&found, listed, driver, &asked);
    if !is_whole {
        // Other scripts may ask what differs.
        stale.clear();
    }
    println!(
        "\n{driver}: {}; {} lines differ, {} of them unlisted",
        extent(swarm),
        found.len(),
        unlisted.len()
    );
    diff::print(&unlisted);
    if !stale.is_empty() {
        println!("{driver}: listed, and not seen:");
        stale.iter().for_each(|line| println!("  {line}"));
    }
    Ok(unlisted.is_empty() && stale.is_empty())
}

/// Prints the answers of a real Swarm, and those of shoal that differ.
fn print_answers(driver: &str, swarm: &[Record], shoal: &[Record]) {
    let is_question = |record: &&Record| QUESTIONS.iter().any(|first| record.at.starts_with(first));
    for (theirs, ours) in swarm
        .iter()
        .filter(is_question)
        .zip(shoal.iter().filter(is_question))
    {
        println!("{:45} {}", theirs.at, theirs.lines.join(", "));
        if ours.lines != theirs.lines {
            println!(
                "{:>45} {}",
                format!("with shoal ({driver}):"),
                ours.lines.join(", ")
            );
        }
    }
}

/// Describes the extent of the comparison: the numbers of commands, of different flags, and of printed lines.
fn extent(records: &Records) -> String {
    let all = || records.values().flatten();
    let flags: BTreeSet<&str> = all().flat_map(|record| flags(&record.at)).collect();
    let lines: usize = all().map(|record| record.lines.len()).sum();
    format!(
        "{} commands with {} different flags, {lines} lines compared",
        all().count(),
        flags.len()
    )
}

/// Returns the long and short flags of a command.
fn flags(command: &str) -> impl Iterator<Item = &str> {
    let flags = command
        .split_whitespace()
        .filter(|word| word.starts_with('-') && word.len() > 1);
    flags.map(|flag| flag.split('=').next().unwrap_or(flag))
}

/// Prints and returns the versions of Docker's clients. Any will do, as long as both clusters get the same ones.
fn client_versions(args: &Args) -> Result<Vec<String>> {
    let mut versions = Vec::new();
    for client in [&args.docker, &args.newest] {
        let mut command = std::process::Command::new(client);
        command.arg("--version");
        let version = shoal_tests::shoal::run(command, std::time::Duration::from_secs(20));
        let version = version
            .with_context(|| format!("failed to run {}", client.display()))?
            .success()?;
        println!("client: {}", version.trim());
        versions.push(version.trim().to_owned());
    }
    Ok(versions)
}

/// Returns the texts of the wanted scripts by name, with the one that creates the cluster.
fn scripts(wanted: &[String]) -> Result<BTreeMap<String, String>> {
    if let [path] = wanted
        && path.ends_with(".steps")
    {
        let name = Path::new(path)
            .file_stem()
            .unwrap_or_default()
            .to_string_lossy()
            .into_owned();
        let text = fs::read_to_string(path).with_context(|| path.clone())?;
        return Ok(BTreeMap::from([(name, text)]));
    }
    let mut scripts = BTreeMap::new();
    for entry in fs::read_dir(data(""))?.flatten() {
        let name = entry.file_name().to_string_lossy().into_owned();
        let Some(name) = name.strip_suffix(".steps") else {
            continue;
        };
        if wanted.is_empty() && !LONG.contains(&name)
            || name.starts_with(FIRST)
            || wanted.iter().any(|wanted| name.contains(wanted))
        {
            scripts.insert(name.to_owned(), fs::read_to_string(entry.path())?);
        }
    }
    ensure!(
        scripts.len() > 1 || wanted.iter().all(|wanted| FIRST.contains(wanted)),
        "there is no such script"
    );
    Ok(scripts)
}

/// Returns the path of a file in `tests/compat`.
fn data(name: &str) -> PathBuf {
    repository().join("tests/compat").join(name)
}

/// Removes the clusters of a run that was killed before it could remove them.
fn down(dir: &Path) -> Result<()> {
    let swarm = hosts::remove(&Peer::Swarm.dir(dir));
    for driver in [Driver::Docker, Driver::Embedded] {
        let dir = Peer::Shoal(driver).dir(dir);
        if dir.join("lab.json").exists() {
            Lab::open(&dir)?.down()?;
        }
    }
    swarm
}
