//! `scripts/lab rivals`: clients compete for the same objects of a test cluster while faults occur. At the end, the
//! answers that they got are checked against the final state.
//!
//! Each client reads a service, changes its label and writes it back with the version that it read. By default the
//! label is a list, and every change appends its own tag. Each acknowledged tag has to be there once, in an order that
//! the times of the requests allow, and no tag that was denied or refused. With `--equal` the label is a counter that
//! every change increments. It has to equal the number of acknowledged changes.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::{Value, json};
use shoal_protocol::docker_api::KnownError;
use shoal_tests::faults::{Fault, RunArgs};
use shoal_tests::http;
use shoal_tests::lab::{IMAGE, Lab};
use shoal_tests::wait::wait_for;

/// Timeout of a request: longer than a daemon waits for the lease holder.
const ANSWER_WAIT: Duration = Duration::from_secs(20);

/// Timeout until all nodes have the same state after the faults.
const AGREE_WAIT: Duration = Duration::from_secs(60);

/// Number of services that the clients compete for.
const OBJECTS: usize = 2;

/// Let clients compete for the same objects while faults occur in a test cluster
#[derive(Debug, clap::Args)]
#[command(mut_arg("duration", |flag| flag.default_value("60s")))]
pub(crate) struct Args {
    #[command(flatten)]
    run: RunArgs,
    /// Number of concurrent clients
    #[arg(long, default_value_t = 6)]
    clients: u64,
    /// Use counters instead of lists, so that clients write equal texts
    #[arg(long)]
    equal: bool,
    /// Faults to choose from; a fault that is given twice occurs twice as often
    #[arg(
        long,
        value_enum,
        value_delimiter = ',',
        default_value = "cut,kill,restart,crash,pause,link,loss,role,all"
    )]
    faults: Vec<Fault>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Said {
    Done,
    Denied,
    Refused,
    Unsure,
}

/// One attempt to change an object, with its result.
#[derive(Debug)]
struct Attempt {
    object: usize,
    tag: String,
    node: usize,
    asked: Instant,
    answered: Instant,
    said: Said,
    text: String,
}

/// Returns true if all answers agree with the final state.
pub(crate) fn run(lab: Lab, args: &Args) -> Result<bool> {
    let violations = find_violations(lab, args)?;
    violations
        .iter()
        .for_each(|violation| println!("violation: {violation}"));
    if violations.is_empty() {
        println!("held");
    }
    Ok(violations.is_empty())
}

fn find_violations(lab: Lab, args: &Args) -> Result<Vec<String>> {
    for object in 0..OBJECTS {
        let spec = json!({
            "Name": name(object),
            "Labels": {"log": ""},
            "TaskTemplate": {"ContainerSpec": {"Image": IMAGE}},
            "Mode": {"Replicated": {"Replicas": 0}},
        });
        call(
            &lab,
            1,
            "DELETE",
            &format!("/services/{}", name(object)),
            &Value::Null,
        )?;
        let (status, answer) = call(&lab, 1, "POST", "/services/create", &spec)?;
        ensure!(status == 201, "failed to create {}: {answer}", name(object));
    }
    let end = Instant::now() + args.run.duration;
    let attempts = Mutex::new(Vec::new());
    let faults = std::thread::scope(|scope| {
        for client in 0..args.clients {
            let lab = &lab;
            let attempts = &attempts;
            scope.spawn(move || compete(lab, args, client, end, attempts));
        }
        scope
            .spawn(|| strike(&lab, args, end))
            .join()
            .unwrap_or_else(|_| bail!("a fault could not be ended"))
    })?;
    let attempts = attempts.into_inner();
    let logs = agreed(&lab)?;
    let mut said: BTreeMap<Said, usize> = BTreeMap::new();
    attempts
        .iter()
        .for_each(|attempt| *said.entry(attempt.said).or_default() += 1);
    let slowest = attempts
        .iter()
        .filter(|attempt| attempt.said == Said::Done)
        .map(Attempt::took)
        .max();
    println!(
        "{} writes {said:?}, faults {faults:?}, slowest acknowledged {:.1?}",
        attempts.len(),
        slowest.unwrap_or_default()
    );
    ensure!(
        said.contains_key(&Said::Done),
        "no write was acknowledged, so the run proves nothing"
    );
    let check = if args.equal { count } else { compare };
    Ok((0..OBJECTS)
        .flat_map(|object| check(&logs[object], &of(&attempts, object)))
        .collect())
}

fn name(object: usize) -> String {
    format!("list{object}")
}

fn of(attempts: &[Attempt], object: usize) -> Vec<&Attempt> {
    attempts
        .iter()
        .filter(|attempt| attempt.object == object)
        .collect()
}

/// Sends a request to a node's API. Returns the status and the body, or null if that is not JSON.
fn call(lab: &Lab, node: usize, method: &str, path: &str, body: &Value) -> Result<(u16, Value)> {
    let body = if body.is_null() {
        String::new()
    } else {
        body.to_string()
    };
    let answer = http::unix(&lab.node(node).socket(), method, path, &body, ANSWER_WAIT)?;
    Ok((
        answer.status,
        serde_json::from_slice(&answer.body).unwrap_or_default(),
    ))
}

/// Changes random objects through random managers until `end`.
fn compete(lab: &Lab, args: &Args, client: u64, end: Instant, attempts: &Mutex<Vec<Attempt>>) {
    let mut random = StdRng::seed_from_u64(args.run.seed * 1000 + client);
    for count in 0.. {
        if Instant::now() >= end {
            return;
        }
        let node = random.random_range(1..=lab.config.manager_count());
        let object = random.random_range(0..OBJECTS);
        let tag = format!("c{client}.{count}");
        if let Some(attempt) = change(lab, args.equal, node, object, tag) {
            attempts.lock().push(attempt);
        }
        std::thread::sleep(Duration::from_millis(random.random_range(0..200)));
    }
}

/// Changes one object. Returns `None` if the object could not be read.
fn change(lab: &Lab, equal: bool, node: usize, object: usize, tag: String) -> Option<Attempt> {
    let (status, now) = call(
        lab,
        node,
        "GET",
        &format!("/services/{}", name(object)),
        &Value::Null,
    )
    .ok()?;
    let version = now["Version"]["Index"].as_u64().filter(|_| status == 200)?;
    let mut spec = now["Spec"].clone();
    let log = spec["Labels"]["log"]
        .as_str()
        .unwrap_or_default()
        .to_owned();
    let next = match equal {
        true => (log.parse::<u64>().unwrap_or_default() + 1).to_string(),
        false => format!("{log} {tag}").trim().to_owned(),
    };
    spec["Labels"]["log"] = next.into();
    let asked = Instant::now();
    let answer = call(
        lab,
        node,
        "POST",
        &format!("/services/{}/update?version={version}", name(object)),
        &spec,
    );
    let (said, text) = match answer {
        Ok((200, _)) => (Said::Done, String::new()),
        Ok((status, answer)) => {
            let text = answer["message"].as_str().unwrap_or_default().to_owned();
            let said = match KnownError::parse(&text) {
                Some(KnownError::WriteRefused) => Said::Refused,
                None if status >= 500 => Said::Unsure,
                Some(_) | None => Said::Denied,
            };
            (said, text)
        }
        Err(error) => (Said::Unsure, format!("{error:#}")),
    };
    Some(Attempt {
        object,
        tag,
        node,
        asked,
        answered: Instant::now(),
        said,
        text,
    })
}

impl Attempt {
    fn took(&self) -> Duration {
        self.answered - self.asked
    }
}

/// Causes faults and ends them again until `end`. Returns the number of faults of each kind.
fn strike(lab: &Lab, args: &Args, end: Instant) -> Result<BTreeMap<Fault, usize>> {
    let mut random = StdRng::seed_from_u64(args.run.seed);
    let mut counts = BTreeMap::new();
    while Instant::now() < end && !args.faults.is_empty() {
        let fault = args.faults[random.random_range(0..args.faults.len())];
        let at = random.random_range(1..=lab.config.nodes);
        let other = random.random_range(1..=lab.config.nodes);
        // Most faults hit the node that orders writes.
        let at = if random.random_range(0..10) < 6 {
            holder(lab).unwrap_or(at)
        } else {
            at
        };
        let length = Duration::from_millis(random.random_range(300..7_000));
        // Half of the daemons that end come back at once.
        let ends_daemon = matches!(
            fault,
            Fault::Kill | Fault::Restart | Fault::Crash | Fault::All
        );
        let length = if ends_daemon && length.as_millis().is_multiple_of(2) {
            Duration::ZERO
        } else {
            length
        };
        *counts.entry(fault).or_default() += 1;
        let ended = fault
            .begin_between(lab, at, other)
            .and_then(|ongoing| ongoing.end_after(length));
        ended.with_context(|| format!("{fault:?} of node {at}"))?;
        std::thread::sleep(Duration::from_millis(random.random_range(0..3_000)));
    }
    Ok(counts)
}

/// Returns the node that orders writes, or `None` if no node knows it.
fn holder(lab: &Lab) -> Option<usize> {
    let status = lab.running().find_map(|node| node.shoal().status().ok())?;
    let leases = status["Leases"].as_array()?;
    let holder = leases.iter().find(|lease| lease["Lease"] == "catalog")?["Holder"]
        .as_str()?
        .to_owned();
    lab.nodes()
        .find(|node| node.id().is_ok_and(|id| id == holder))
        .map(|node| node.index)
}

/// Waits until all nodes return the same lists or counters, and returns them.
fn agreed(lab: &Lab) -> Result<Vec<String>> {
    let read = |node: usize| -> Result<Vec<String>> {
        let log = |object| {
            let (_, service) = call(
                lab,
                node,
                "GET",
                &format!("/services/{}", name(object)),
                &Value::Null,
            )?;
            let log = service["Spec"]["Labels"]["log"]
                .as_str()
                .context("the service has no log")?;
            Ok(log.to_owned())
        };
        (0..OBJECTS).map(log).collect()
    };
    let (logs, _) = wait_for("all nodes agree", AGREE_WAIT, || {
        let seen = (1..=lab.config.nodes)
            .map(read)
            .collect::<Result<BTreeSet<_>>>()?;
        Ok(if seen.len() == 1 {
            seen.into_iter().next()
        } else {
            None
        })
    })?;
    Ok(logs)
}

/// Checks a list against the results of the attempts to append to it. Returns a description of each violation.
fn compare(log: &str, attempts: &[&Attempt]) -> Vec<String> {
    let mut broken = Vec::new();
    let tags: Vec<&str> = log.split(' ').filter(|tag| !tag.is_empty()).collect();
    let places: BTreeMap<&str, usize> = tags
        .iter()
        .enumerate()
        .map(|(place, tag)| (*tag, place))
        .collect();
    if places.len() != tags.len() {
        broken.push(format!("a change was made twice: {log}"));
    }
    let place = |attempt: &Attempt| places.get(attempt.tag.as_str()).copied();
    for attempt in attempts {
        let Attempt {
            tag,
            node,
            said,
            text,
            ..
        } = attempt;
        match (said, place(attempt)) {
            (Said::Done, None) => {
                broken.push(format!("{tag}, acknowledged by node {node}, is lost"))
            }
            (Said::Denied | Said::Refused, Some(_)) => {
                broken.push(format!(
                    "{tag} was {said:?} by node {node} and is there: {text}"
                ));
            }
            _ => {}
        }
    }
    let done = || attempts.iter().filter(|attempt| attempt.said == Said::Done);
    for (first, second) in done().flat_map(|first| done().map(move |second| (first, second))) {
        if first.answered < second.asked && place(first) > place(second) {
            broken.push(format!(
                "{} was requested after {} was acknowledged, and comes before it",
                second.tag, first.tag
            ));
        }
    }
    broken
}

/// Checks a counter against the results of the attempts to increment it. Returns a description of the violation, if
/// any.
fn count(log: &str, attempts: &[&Attempt]) -> Vec<String> {
    let of = |said: &[Said]| {
        attempts
            .iter()
            .filter(|attempt| said.contains(&attempt.said))
            .count()
    };
    let counted = log.parse().unwrap_or(0);
    let done = of(&[Said::Done]);
    let unsure = of(&[Said::Unsure]);
    match (done..=done + unsure).contains(&counted) {
        true => Vec::new(),
        false => vec![format!(
            "the counter is {counted}; {done} changes were acknowledged, {unsure} are unsure"
        )],
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn attempt(tag: &str, said: Said, asked: u64) -> Attempt {
        let at = |seconds| Instant::now() + Duration::from_secs(1000 + seconds);
        let object = 0;
        let node = 1;
        let text = String::new();
        Attempt {
            object,
            tag: tag.to_owned(),
            node,
            asked: at(asked),
            answered: at(asked + 1),
            said,
            text,
        }
    }

    #[test]
    fn broken_promises_are_seen() {
        for (name, log, said, want) in [
            ("all is well", "a b", [Said::Done, Said::Done], 0),
            ("one is lost", "b", [Said::Done, Said::Done], 1),
            (
                "one was denied and done",
                "a b",
                [Said::Done, Said::Denied],
                1,
            ),
            (
                "one was refused and done",
                "a b",
                [Said::Done, Said::Refused],
                1,
            ),
            ("nobody knows", "a b", [Said::Done, Said::Unsure], 0),
            ("in the wrong order", "b a", [Said::Done, Said::Done], 1),
            ("twice", "a b a", [Said::Done, Said::Done], 2),
        ] {
            let attempts = [attempt("a", said[0], 0), attempt("b", said[1], 5)];
            let broken = compare(log, &attempts.iter().collect::<Vec<_>>());
            assert_eq!(broken.len(), want, "{name}: {broken:?}");
        }
        let attempts = [attempt("a", Said::Done, 0), attempt("b", Said::Unsure, 5)];
        let attempts: Vec<&Attempt> = attempts.iter().collect();
        assert!(count("1", &attempts).is_empty() && count("2", &attempts).is_empty());
        assert!(count("0", &attempts).len() == 1 && count("3", &attempts).len() == 1);
    }
}
