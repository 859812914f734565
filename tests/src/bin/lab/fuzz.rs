//! Sends valid and invalid requests of all kinds to the API of a real node: `scripts/lab fuzz --seed N --for 10m`.
//!
//! The daemon must not panic, hang or leak memory. It has to answer, refuse or cut off each request before a timeout,
//! and to explain each status of 500 and above. Afterwards the node has to run a service as before. At the end, each
//! endpoint of the daemon must have given at least one answer other than that it does not exist.
//!
//! The requests follow from the seed and from the objects on the node. Their results also depend on the requests that
//! run at the same time.

use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use serde_json::Value;
use shoal_tests::evidence;
use shoal_tests::http;
use shoal_tests::lab::{Driver, Guard, IMAGE, Lab, LabConfig};
use shoal_tests::shoal::text;
use shoal_tests::wait::{parse_duration, wait_until};

mod archive;
mod endpoints;
mod exchange;
mod mutate;
mod objects;
mod report;
mod request;
mod service;
mod wire;

use self::objects::{Objects, Shared};
use endpoints::ENDPOINTS;
use exchange::Outcome;
use report::Tally;
use request::Request;

/// Number of concurrent clients.
const CLIENTS: u64 = 6;

/// Timeout of a valid request.
const WAIT: Duration = Duration::from_secs(60);

/// Pause between two updates of the list of known objects.
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// Number of updates after which everything that requests have created is removed.
const LOOKS_A_SWEEP: usize = 5;

/// Name of a service that always exists and whose tasks have written logs; and of a secret and a config.
const STEADY: &str = "steady";

/// Name of a service for update requests. It is created again after a request has removed it.
const MOVING: &str = "moving";

/// Number of connections that send an incomplete request head. Only runs longer than the timeout of `HALF_HEAD_WAIT`
/// have them.
const HALF_HEADS: usize = 10;
const HALF_HEAD_WAIT: Duration = Duration::from_secs(150);

/// Extra time at the end of a run for endpoints that have not answered as they should.
const MISSED_WAIT: Duration = Duration::from_secs(240);

/// Upper bound on the growth of the daemon's memory in bytes.
const GROWTH_MAX: u64 = 256 << 20;

/// The port of the service that shows that the node is healthy.
const PORT: u16 = 8080;

/// Send random requests to a new node and check that it stays healthy
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Seed of the requests
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Duration of the run, such as 30s or 10m
    #[arg(long = "for", value_parser = parse_duration, default_value = "30s", value_name = "DURATION")]
    duration: Duration,
    /// Container driver of the node
    #[arg(long, value_enum, default_value_t = Driver::Embedded)]
    driver: Driver,
}

pub(crate) fn run(dir: &Path, args: &Args) -> Result<()> {
    let lab = Guard(Lab::create(LabConfig::new(dir, 1, args.driver)?)?);
    lab.form()?;
    lab.load_image()?;
    let result = attack(&lab, args);
    if result.is_err() {
        lab.print_logs();
    }
    result
}

fn attack(lab: &Lab, args: &Args) -> Result<()> {
    let node = lab.node(1);
    let socket = node.socket();
    let daemon = node.daemon().context("no daemon")?;
    let before = memory(daemon, "VmRSS")?;
    let tally = Mutex::new(Tally::default());
    let shared = Shared::default();
    let begun = Instant::now();
    // After the planned time, requests continue only for endpoints that have not answered yet.
    let goes_on = || {
        let took = begun.elapsed();
        let tally = tally.lock();
        let is_over =
            |tally: &Tally| took >= args.duration + MISSED_WAIT || tally.missed().is_empty();
        tally.faults.is_empty() && (took < args.duration || !is_over(&tally))
    };
    std::thread::scope(|scope| {
        for client in 0..CLIENTS {
            let socket = &socket;
            let tally = &tally;
            let shared = &shared;
            let goes_on = &goes_on;
            scope.spawn(move || {
                let mut random =
                    StdRng::seed_from_u64(args.seed.wrapping_mul(CLIENTS).wrapping_add(client));
                while goes_on() {
                    let missed = match begun.elapsed() < args.duration {
                        true => None,
                        false => tally.lock().missed().choose(&mut random).copied(),
                    };
                    let known = shared.get();
                    let request = match missed {
                        Some(place) => request::to(place, &mut random, &known),
                        None => request::any(&mut random, &known),
                    };
                    one(socket, &request, &mut random, tally);
                }
            });
        }
        scope.spawn(|| {
            for look in 0.. {
                if !goes_on() {
                    break;
                }
                // A step that fails now is tried again by the next update.
                let _ = keep_steady(lab, &socket, look);
                shared.set(Objects::fetch(&socket));
                std::thread::sleep(LOOK_EVERY);
            }
        });
        if args.duration > HALF_HEAD_WAIT {
            for _ in 0..HALF_HEADS {
                scope.spawn(|| match exchange::half_a_head(&socket, HALF_HEAD_WAIT) {
                    Ok(took) => tally.lock().half_heads.push(took),
                    Err(error) => tally.lock().faults.push(format!("{error:#}")),
                });
            }
        }
    });
    let tally = tally.into_inner();
    let peak = memory(daemon, "VmHWM")?;
    tally.report(begun.elapsed(), before, peak);
    ensure!(
        tally.faults.is_empty(),
        "seed {}: {}",
        args.seed,
        tally.faults.join("\n")
    );
    ensure!(
        node.daemon() == Some(daemon),
        "seed {}: the daemon ended",
        args.seed
    );
    node.lab
        .check_panics()
        .with_context(|| format!("seed {}", args.seed))?;
    let missed: Vec<String> = tally
        .missed()
        .into_iter()
        .map(|place| ENDPOINTS[place].to_string())
        .collect();
    ensure!(
        missed.is_empty(),
        "seed {}: no answer from these endpoints: {}",
        args.seed,
        missed.join(", ")
    );
    ensure!(
        peak < before + GROWTH_MAX,
        "seed {}: the daemon had {peak} bytes, {before} at first",
        args.seed
    );
    is_well(lab, &socket)
}

/// Sends one request and counts its result.
fn one(socket: &Path, request: &Request, random: &mut StdRng, tally: &Mutex<Tally>) {
    let begun = Instant::now();
    let outcome = exchange::send(socket, request, random.random());
    let mut tally = tally.lock();
    tally.slowest = tally.slowest.max(begun.elapsed());
    let told = match outcome {
        Ok(Outcome::Status(status)) => {
            if let Some(endpoint) = request.endpoint {
                *tally
                    .endpoints
                    .entry(endpoint)
                    .or_default()
                    .entry(status)
                    .or_default() += 1;
            }
            format!("{}xx", status / 100)
        }
        Ok(Outcome::Closed) => "closed".to_owned(),
        Ok(Outcome::GaveUp) => "given up by the client".to_owned(),
        Err(error) => {
            tally.faults.push(format!("{error:#}: {}", request.shown()));
            "fault".to_owned()
        }
    };
    *tally.outcomes.entry((request.kind, told)).or_default() += 1;
}

/// Makes sure that requests have objects to refer to. Every fifth time, first removes all others.
fn keep_steady(lab: &Lab, socket: &Path, look: usize) -> Result<()> {
    if look.is_multiple_of(LOOKS_A_SWEEP) {
        sweep(socket, Some(STEADY))?;
    }
    let client = lab.node(1).shoal();
    // Requests drain the node and remove the image or the service.
    client.run(&["node", "update", "--availability", "active", "self"])?;
    let tasks = http::unix(
        socket,
        "GET",
        "/tasks?filters=%7B%22service%22%3A%5B%22steady%22%5D%7D",
        "",
        WAIT,
    )?;
    let tasks: Vec<Value> = serde_json::from_slice(&tasks.body).unwrap_or_default();
    if !tasks
        .iter()
        .any(|task| text(&task["Status"], "State") == "running")
        && look.is_multiple_of(LOOKS_A_SWEEP)
    {
        lab.load_image()?;
        client.run(&["service", "rm", STEADY])?;
        let volume = "type=volume,source=vol,target=/v";
        client.run(&[
            "service",
            "create",
            "--detach",
            "--name",
            STEADY,
            "--replicas",
            "2",
            "--mount",
            volume,
            IMAGE,
        ])?;
    }
    let moving = format!(
        r#"{{"Name": "{MOVING}", "TaskTemplate": {{"ContainerSpec": {{"Image": "{IMAGE}"}}}}}}"#
    );
    http::unix(socket, "POST", "/services/create", &moving, WAIT)?;
    for kind in ["secrets", "configs"] {
        let body = format!(r#"{{"Name": "{STEADY}", "Data": "aGlkZGVu"}}"#);
        http::unix(socket, "POST", &format!("/{kind}/create"), &body, WAIT)?;
    }
    Ok(())
}

/// Removes everything that requests may have created, except objects called `kept`.
fn sweep(socket: &Path, kept: Option<&str>) -> Result<()> {
    for (list, id) in [
        ("services", "ID"),
        ("secrets", "ID"),
        ("configs", "ID"),
        ("networks", "Id"),
    ] {
        let answer = http::unix(socket, "GET", &format!("/{list}"), "", WAIT)?;
        let objects: Vec<Value> = serde_json::from_slice(&answer.body).unwrap_or_default();
        for object in objects {
            if kept.is_some() && object["Spec"]["Name"].as_str() == kept {
                continue;
            }
            http::unix(
                socket,
                "DELETE",
                &format!("/{list}/{}", text(&object, id)),
                "",
                WAIT,
            )?;
        }
    }
    Ok(())
}

/// Checks that the node still runs a service.
fn is_well(lab: &Lab, socket: &Path) -> Result<()> {
    wait_until("everything is removed", WAIT, || {
        sweep(socket, None)?;
        let services = http::unix(socket, "GET", "/services", "", WAIT)?;
        Ok(services.body == b"[]")
    })?;
    // Requests may have removed the image or replaced it with another one.
    lab.load_image()?;
    let node = lab.node(1).shoal();
    node.ok(&["node", "update", "--availability", "active", "self"])?;
    node.ok(&[
        "service",
        "create",
        "--name",
        "well",
        "--replicas",
        "2",
        "-p",
        &format!("{PORT}:80"),
        IMAGE,
    ])?;
    wait_until("two replicas answer", WAIT, || {
        let seen = evidence::responding_tasks(lab, 1, PORT, 2)?;
        if seen.len() == 2 {
            Ok(true)
        } else {
            bail!("only {} answer", seen.len())
        }
    })?;
    println!("the node is healthy afterwards");
    Ok(())
}

/// Returns a field of the kernel's statistics of a process's memory, in bytes. Source: proc(5), `status`.
fn memory(pid: i32, field: &str) -> Result<u64> {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).context("the daemon ended")?;
    let line = status
        .lines()
        .find_map(|line| line.strip_prefix(field)?.strip_prefix(':'))
        .context("no such field")?;
    let kilobytes: u64 = line.trim().trim_end_matches(" kB").parse()?;
    Ok(kilobytes << 10)
}
