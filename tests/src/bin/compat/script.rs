//! Runs scripts of Docker commands on one cluster and records their output.
//!
//! Each line is a command for Docker's client on a node, such as `n1 service ls`. Its exit status, output and errors
//! are recorded. Words are split and quoted as in a shell. `{n1}` stands for the address of that node, `{start}` for
//! the time of the cluster's start and `{now}` for the current time, both in seconds, and `{NAME}` for a text that
//! `let` has stored. Lines that begin with `#` are comments.
//!
//! A command may have one of these prefixes:
//!
//! - `sorted`: the lines of the output are sorted, because their order has no meaning;
//! - `follow "TEXT"`: the command does not end by itself, and is stopped once it has printed TEXT;
//! - `terminal "TEXT" "KEYS"`: the command runs in a terminal. Once the screen shows TEXT, the keys are pressed (`^C`
//!   is one key, `\n` is Enter). The screen at the end is recorded;
//! - `let NAME =`: the output is stored as NAME and not recorded;
//! - `until "TEXT"`: the command is repeated until its output is TEXT, with all blanks and line ends as single spaces.
//!   Nothing is recorded;
//! - `balanced "TEXT"`: as `until`, but only on shoal, because Swarm's virtual addresses need a kernel module that may
//!   be missing.
//!
//! `<<< TEXT` after a command sets its standard input. `n1 shoal exec ...` runs shoal's own client on shoal, and
//! Docker's client on Swarm. `n1 newest service ls` runs the newest client that can be had, on either cluster.
//!
//! Other lines are:
//!
//! - `answers N n1 PORT`: waits until N tasks answer through a port of the node. Only on shoal, because Swarm's routing
//!   mesh needs a kernel module that may be missing;
//! - `load n1`: loads the demo image on a node of shoal, which has to be in a cluster with the embedded driver. Swarm's
//!   nodes have the image from the start;
//! - `load n1 NAME...`: loads images that `images.py` makes, on either cluster;
//! - `python n1 FILE`: runs a Python program that uses docker-py, and records its steps. `python n1 FILE NAME` runs a
//!   part of the program, such as a client's own tests. `SHOAL_COMPAT_SOCKETS` has the sockets of all nodes;
//! - `bollard n1`: runs the steps of `rust_client.rs`;
//! - `fields n1`: changes each field of a service; see `fields.rs`.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result, bail};
use rustix::process::{Pid, Signal, kill_process};
use serde::{Deserialize, Serialize};
use shoal_tests::always;
use shoal_tests::evidence;
use shoal_tests::lab::hosts::load_image;
use shoal_tests::lab::repository;
use shoal_tests::shoal::{self, Output};
use shoal_tests::terminal::Terminal;
use shoal_tests::wait::{wait_for, wait_until};

use super::cluster::Cluster;
use super::{fields, rust_client};

/// Timeout of a command. The longest one waits until a service has run for its monitor period.
const COMMAND_WAIT: Duration = Duration::from_secs(60);

/// Timeout of a Python program, which may be the whole test suite of a client.
const PYTHON_WAIT: Duration = Duration::from_mins(45);

/// Timeout for a condition. Swarm needs about 20 s to notice that a node has left.
const WAIT: Duration = Duration::from_secs(90);

/// The size of the terminals in which commands run.
const COLUMNS: u16 = 100;
const ROWS: u16 = 30;

/// Docker's error for a change that collides with one of the engine itself, such as a new state of an update. It
/// depends on timing, and the same command succeeds when it is repeated.
pub const OUTPACED: &str = "update out of sequence";
/// Upper bound on the repetitions after [`OUTPACED`].
pub const OUTPACED_MAX: usize = 10;

/// The records of each script, by its name.
pub type Records = BTreeMap<String, Vec<Record>>;

/// The normalised result of a command.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    /// The command as written in the script.
    pub at: String,
    /// Exit status, output and errors.
    pub lines: Vec<String>,
}

/// One line of a script.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Step {
    number: usize,
    kind: Kind,
    node: usize,
    /// The node and the command as written in the script, without prefix and input.
    text: String,
    words: Vec<String>,
    input: String,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Kind {
    Run {
        sorted: bool,
    },
    Follow(String),
    /// The text that the screen has to show, and the keys to press then.
    Terminal(String, String),
    Let(String),
    Until(String),
    Balanced(String),
    Answers(usize),
    Load,
    Python,
    Bollard,
    Fields,
}

/// Runs a script and returns the records of its commands. An error has the number of the line.
pub fn run(cluster: &Cluster, python: &Path, name: &str, text: &str) -> Result<Vec<Record>> {
    let steps = parse(text).with_context(|| name.to_owned())?;
    let mut runner = Runner {
        cluster,
        python,
        known: cluster.variables(),
        records: Vec::new(),
    };
    for step in &steps {
        let what = || format!("{name}, line {}: {}", step.number, step.text);
        if let Err(error) = runner.step(step).with_context(what) {
            eprintln!("{name}: these had failed before, as some shall:");
            let failed = runner.records.iter().filter(|record| {
                record
                    .lines
                    .first()
                    .is_none_or(|line| line != "exit status 0")
            });
            failed.for_each(|record| eprintln!("  {}: {}", record.at, record.lines.join("; ")));
            return Err(error);
        }
    }
    Ok(runner.records)
}

struct Runner<'a> {
    cluster: &'a Cluster,
    python: &'a Path,
    known: BTreeMap<String, String>,
    records: Vec<Record>,
}

impl Runner<'_> {
    fn step(&mut self, step: &Step) -> Result<()> {
        match &step.kind {
            Kind::Run { sorted } => {
                let mut output = self.output(step)?;
                for _ in 0..OUTPACED_MAX {
                    if !output.stderr.contains(OUTPACED) {
                        break;
                    }
                    output = self.output(step)?;
                }
                self.record(step, &output, *sorted);
            }
            Kind::Follow(wanted) => {
                let output = self.follow(step, wanted)?;
                self.record(step, &output, true);
            }
            Kind::Terminal(wanted, keys) => {
                let output = self.in_terminal(step, wanted, keys)?;
                self.record(step, &output, false);
            }
            Kind::Let(name) => {
                let output = self.output(step)?.success()?;
                self.known.insert(name.clone(), output.trim().to_owned());
            }
            Kind::Until(wanted) => self.wait_for(step, wanted)?,
            Kind::Balanced(wanted) => {
                if self.cluster.lab().is_some() {
                    self.wait_for(step, wanted)?;
                }
            }
            Kind::Python => {
                let mut command = Command::new(self.python);
                command
                    .args(&step.words)
                    .arg(self.cluster.socket(step.node));
                command.env("SHOAL_COMPAT_SOCKETS", self.cluster.sockets().join(" "));
                command.current_dir(repository().join("tests/compat"));
                let printed = shoal::run(command, PYTHON_WAIT)?.success()?;
                let steps = printed
                    .split("## ")
                    .skip(1)
                    .map(|step| step.split_once('\n').unwrap_or((step, "")));
                self.record_all(step.words.get(1).map_or("docker-py", String::as_str), steps);
            }
            Kind::Bollard => {
                let steps = rust_client::run(&self.cluster.socket(step.node), now()?)?;
                self.record_all(
                    "bollard",
                    steps
                        .iter()
                        .map(|(name, text)| (name.as_str(), text.as_str())),
                );
            }
            Kind::Fields => {
                let steps = fields::run(&self.cluster.socket(step.node))?;
                self.record_all(
                    "fields",
                    steps
                        .iter()
                        .map(|(name, text)| (name.as_str(), text.as_str())),
                );
            }
            Kind::Load if step.words.is_empty() => {
                if self.cluster.lab().is_some() {
                    load_image(&self.cluster.socket(step.node))?;
                }
            }
            Kind::Load => {
                let archive = self.cluster.dir().join("images.tar");
                let mut command = Command::new(self.python);
                command
                    .arg(repository().join("tests/compat/images.py"))
                    .arg(&archive)
                    .args(&step.words);
                shoal::run(command, COMMAND_WAIT)?.success()?;
                let mut command = self.cluster.docker(step.node);
                command.args(["load", "-q", "-i"]).arg(&archive);
                shoal::run(command, COMMAND_WAIT)?.success()?;
            }
            Kind::Answers(count) => {
                let Some(lab) = self.cluster.lab() else {
                    return Ok(());
                };
                let port = step.words.first().context("no port")?.parse()?;
                wait_for("tasks answer", WAIT, || {
                    let seen = evidence::responding_tasks(lab, step.node, port, *count)?;
                    Ok((seen.len() == *count).then_some(()))
                })?;
            }
        }
        Ok(())
    }

    fn record(&mut self, step: &Step, output: &Output, sorted: bool) {
        let normaliser = self.cluster.normaliser();
        let mut printed = normaliser.lines(&output.stdout);
        if sorted {
            printed.sort();
        }
        let errors = normaliser
            .lines(&output.stderr)
            .into_iter()
            .map(|line| format!("stderr: {line}"));
        let mut lines = vec![format!("exit status {}", output.code)];
        lines.extend(printed.into_iter().chain(errors));
        self.records.push(Record {
            at: step.text.clone(),
            lines,
        });
    }

    /// Records the steps of a client library.
    fn record_all<'s>(&mut self, client: &str, steps: impl Iterator<Item = (&'s str, &'s str)>) {
        let normaliser = self.cluster.normaliser();
        let record = |(name, text): (&str, &str)| Record {
            at: format!("{client} {name}"),
            lines: normaliser.lines(text),
        };
        self.records.extend(steps.map(record));
    }

    fn command(&mut self, step: &Step) -> Result<Command> {
        // Rounded up, so that events of the current second are before `{now}`.
        self.known.insert("now".into(), (now()? + 1).to_string());
        let (mut command, words) = match (&step.words[..], self.cluster.lab()) {
            ([first, words @ ..], Some(lab)) if first == "shoal" => {
                (lab.node(step.node).shoal().command(&[]), words)
            }
            ([first, words @ ..], None) if first == "shoal" => {
                (self.cluster.docker(step.node), words)
            }
            ([first, words @ ..], _) if first == "newest" => {
                (self.cluster.newest_docker(step.node), words)
            }
            (words, _) => (self.cluster.docker(step.node), words),
        };
        command.current_dir(repository().join("tests/compat"));
        command.args(words.iter().map(|word| fill_in(word, &self.known)));
        Ok(command)
    }

    fn output(&mut self, step: &Step) -> Result<Output> {
        let command = self.command(step)?;
        shoal::run_with(command, step.input.clone(), COMMAND_WAIT)
    }

    /// Repeats a command until its output is the wanted text.
    fn wait_for(&mut self, step: &Step, wanted: &str) -> Result<()> {
        let mut seen = String::new();
        let condition = wait_until("it prints what is waited for", WAIT, || {
            let output = self.output(step)?;
            seen = format!("{}{}", output.stdout, output.stderr);
            let printed: Vec<&str> = seen.split_whitespace().collect();
            Ok(printed.join(" ") == wanted)
        });
        condition.with_context(|| format!("at last it printed: {seen}"))?;
        Ok(())
    }

    /// Runs a command in a terminal and presses keys once the screen shows the wanted text.
    fn in_terminal(&mut self, step: &Step, wanted: &str, keys: &str) -> Result<Output> {
        let mut terminal = Terminal::run(&self.command(step)?, COLUMNS, ROWS)?;
        terminal.wait(&format!("it shows {wanted}"), WAIT, |text| {
            text.contains(wanted)
        })?;
        let code = if keys.is_empty() {
            0
        } else {
            terminal.press(keys)?;
            terminal
                .wait_end(COMMAND_WAIT)?
                .code()
                .context("the command was killed")?
        };
        Ok(Output {
            code,
            stdout: terminal.text().trim_end().to_owned(),
            stderr: String::new(),
            took: Duration::ZERO,
        })
    }

    /// Runs a command and stops it once it has printed the wanted text.
    fn follow(&mut self, step: &Step, wanted: &str) -> Result<Output> {
        let path = self.cluster.dir().join("followed");
        let mut command = self.command(step)?;
        let mut child = command
            .stdin(Stdio::null())
            .stdout(File::create(&path)?)
            .stderr(Stdio::null())
            .spawn()?;
        let printed = wait_until(&format!("it prints {wanted}"), WAIT, || {
            always!(child.try_wait()?.is_none(), "it has ended");
            Ok(fs::read_to_string(&path)?.contains(wanted))
        });
        let process =
            Pid::from_raw(i32::try_from(child.id())?).context("a process without a number")?;
        // Fails if the command has ended by itself.
        let _ = kill_process(process, Signal::TERM);
        child.wait()?;
        let stdout = fs::read_to_string(&path)?;
        printed.with_context(|| format!("it printed: {stdout}"))?;
        Ok(Output {
            code: 0,
            stdout,
            stderr: String::new(),
            took: Duration::ZERO,
        })
    }
}

fn now() -> Result<u64> {
    Ok(SystemTime::now()
        .duration_since(SystemTime::UNIX_EPOCH)?
        .as_secs())
}

/// Replaces `{NAME}` by the value of that variable. Go templates, which have two braces, are not changed.
fn fill_in(word: &str, known: &BTreeMap<String, String>) -> String {
    known.iter().fold(word.to_owned(), |word, (name, value)| {
        word.replace(&format!("{{{name}}}"), value)
    })
}

fn parse(text: &str) -> Result<Vec<Step>> {
    let lines = text
        .lines()
        .enumerate()
        .map(|(place, line)| (place + 1, line.trim()));
    let lines = lines.filter(|(_, line)| !line.is_empty() && !line.starts_with('#'));
    lines
        .map(|(number, line)| {
            parse_line(number, line).with_context(|| format!("line {number}: {line}"))
        })
        .collect()
}

fn parse_line(number: usize, line: &str) -> Result<Step> {
    let (line, input) = line.split_once(" <<< ").unwrap_or((line, ""));
    let (first, rest) = line
        .split_once(' ')
        .context("expected a node and a command")?;
    let (kind, text) = match first {
        "sorted" => (Kind::Run { sorted: true }, rest),
        "follow" | "until" | "balanced" => {
            let (quoted, rest) = rest
                .strip_prefix('"')
                .and_then(|rest| rest.split_once("\" "))
                .context("no text")?;
            let kind = match first {
                "follow" => Kind::Follow,
                "until" => Kind::Until,
                _ => Kind::Balanced,
            };
            (kind(quoted.to_owned()), rest)
        }
        "terminal" => {
            let mut quoted = rest.splitn(5, '"');
            let mut next = || quoted.next().context("expected a text and keys");
            let _ = next()?;
            let text = next()?;
            let _ = next()?;
            let keys = next()?;
            let rest = next()?;
            (
                Kind::Terminal(text.to_owned(), read_keys(keys)),
                rest.trim_start(),
            )
        }
        "let" => {
            let (name, rest) = rest.split_once(" = ").context("expected NAME = COMMAND")?;
            (Kind::Let(name.to_owned()), rest)
        }
        "load" => (Kind::Load, rest),
        "python" => (Kind::Python, rest),
        "bollard" => (Kind::Bollard, rest),
        "fields" => (Kind::Fields, rest),
        "answers" => {
            let (count, rest) = rest.split_once(' ').context("expected a number of tasks")?;
            (Kind::Answers(count.parse()?), rest)
        }
        _ => (Kind::Run { sorted: false }, line),
    };
    let mut words = split(text)?.into_iter();
    let node = words
        .next()
        .and_then(|node| node.strip_prefix('n')?.parse().ok())
        .context("expected a node")?;
    Ok(Step {
        number,
        kind,
        node,
        text: text.to_owned(),
        words: words.collect(),
        input: input.to_owned(),
    })
}

/// Returns the characters that a terminal sends for keys. `^C` is the letter with the control key, `\n` is Enter.
fn read_keys(text: &str) -> String {
    let mut letters = text.chars();
    let mut keys = String::new();
    while let Some(letter) = letters.next() {
        let key = match letter {
            '^' => letters.next().map(|letter| char::from(letter as u8 & 0x1f)),
            '\\' => letters.next().map(|_| '\r'),
            letter => Some(letter),
        };
        keys.extend(key);
    }
    keys
}

/// Splits a line into words. Quotes work as in a shell; there are no other special characters.
fn split(line: &str) -> Result<Vec<String>> {
    let mut words = Vec::new();
    let mut word = None::<String>;
    let mut quote = None;
    for c in line.chars() {
        match (quote, c) {
            (None, ' ') => words.extend(word.take()),
            (None, '"' | '\'') => {
                quote = Some(c);
                word.get_or_insert_default();
            }
            (Some(open), c) if open == c => quote = None,
            (_, c) => word.get_or_insert_default().push(c),
        }
    }
    if quote.is_some() {
        bail!("a quote is not closed");
    }
    words.extend(word);
    Ok(words)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_are_read() {
        let kind = |line: &str| {
            let step = parse_line(1, line).unwrap();
            (step.kind, step.node, step.words.join("|"), step.input)
        };
        let run = |sorted| Kind::Run { sorted };
        let none = String::new;
        assert_eq!(
            kind("n1 service ls"),
            (run(false), 1, "service|ls".into(), none())
        );
        assert_eq!(
            kind("sorted n2 ps -f 'a b' \"\""),
            (run(true), 2, "ps|-f|a b|".into(), none())
        );
        assert_eq!(
            kind("let t = n1 x"),
            (Kind::Let("t".into()), 1, "x".into(), none())
        );
        assert_eq!(
            kind("until \"1/1 x\" n1 y"),
            (Kind::Until("1/1 x".into()), 1, "y".into(), none())
        );
        assert_eq!(
            kind("balanced \"a\" n1 y"),
            (Kind::Balanced("a".into()), 1, "y".into(), none())
        );
        let terminal = Kind::Terminal("ready".into(), "a\r\u{3}".into());
        assert_eq!(
            kind("terminal \"ready\" \"a\\n^C\" n1 x \"y z\""),
            (terminal, 1, "x|y z".into(), none())
        );
        assert_eq!(
            kind("load n1 busybox"),
            (Kind::Load, 1, "busybox".into(), none())
        );
        assert_eq!(
            kind("follow \"a\" n1 y"),
            (Kind::Follow("a".into()), 1, "y".into(), none())
        );
        assert_eq!(
            kind("answers 3 n2 8080"),
            (Kind::Answers(3), 2, "8080".into(), none())
        );
        assert_eq!(
            kind("n1 secret create s - <<< hidden"),
            (run(false), 1, "secret|create|s|-".into(), "hidden".into())
        );
        for wrong in ["service ls", "n1", "until 3 n1 x", "let n1 ls", "n1 'x"] {
            assert!(parse_line(1, wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn templates_are_left_alone() {
        let known = BTreeMap::from([("n1".to_owned(), "10.0.0.1".to_owned())]);
        assert_eq!(
            fill_in("{n1}:2377 {{.ID}} {n2}", &known),
            "10.0.0.1:2377 {{.ID}} {n2}"
        );
    }
}
