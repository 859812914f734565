//! What commands do with a misspelled name. Runs every command that takes one, so a new command is covered as well.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::PathBuf;
use std::sync::{Arc, Mutex};

use clap::{Arg, Command, CommandFactory, Parser};
use serde_json::{Value, json};

use crate::Cli;
use crate::error::CliError;

/// The name that the user means.
const MEANT: &str = "web";
/// The name that the user types.
const TYPED: &str = "wep";

#[test]
fn only_commands_that_change_nothing_guess_what_was_meant() {
    let daemon = Daemon::start(MEANT, "worker");
    // Where the typed name exists, a command shows what it does. Promoting a manager would change nothing.
    let others = ["worker", "manager"].map(|role| Daemon::start(TYPED, role));
    let mut guesses = 0;
    for call in calls() {
        let (outcome, requests) = daemon.run(&call);
        let changed = requests
            .iter()
            .find(|request| !is_read(request) && request.contains(MEANT));
        assert_eq!(
            changed, None,
            "{call:?} acts on an object that was not named"
        );
        let message = outcome
            .err()
            .map(|error| error.to_string())
            .unwrap_or_default();
        if !message.contains(MEANT) {
            continue;
        }
        guesses += 1;
        for other in &others {
            let (outcome, requests) = other.run(&call);
            assert!(
                requests.iter().all(|request| is_read(request)),
                "{call:?} changes something, but says: {message}"
            );
            assert!(outcome.is_ok(), "{call:?}: {outcome:?}");
        }
    }
    assert!(guesses > 0, "no command says what was meant");
}

#[test]
fn outside_its_project_a_short_name_is_enough_to_look_but_not_to_change() {
    let daemon = Daemon::start("shop_web", "worker");
    for (line, changes) in [
        ("service ps web", false),
        ("service rm web", true),
        ("service update --force web", true),
        ("service scale web=0", true),
        ("service rollback web", true),
        ("service rebalance web", true),
        ("service run web", true),
        ("service move web shop_web", true),
        ("restart web", true),
    ] {
        let call: Vec<String> = line.split(' ').map(str::to_owned).collect();

        let (outcome, requests) = daemon.run(&call);

        let is_touched = requests
            .iter()
            .any(|request| request.contains("/services/shop_web"));
        assert_eq!(is_touched, !changes, "{line}: {requests:?}");
        if changes {
            let message = outcome.unwrap_err().to_string();
            assert!(message.contains("service web not found\n"), "{message}");
            assert!(message.ends_with("full name: shop_web"), "{message}");
        }
    }

    let (outcome, _) = daemon.run(&["service", "inspect", "web"].map(str::to_owned));
    assert!(outcome.is_err(), "scripts ask so whether a service exists");
}

fn is_read(request: &str) -> bool {
    request.starts_with("GET ")
}

/// Returns a command line for each visible command that takes a name, with [`TYPED`] for every name.
fn calls() -> Vec<Vec<String>> {
    let mut calls = Vec::new();
    let mut left = vec![(Vec::new(), Cli::command())];
    while let Some((words, command)) = left.pop() {
        // Their names are not the daemon's: they would log in to that host, or change the user's own contexts.
        if matches!(command.get_name(), "machine" | "context") {
            continue;
        }
        for below in command
            .get_subcommands()
            .filter(|below| !below.is_hide_set())
        {
            left.push((
                [&words[..], &[below.get_name().to_owned()]].concat(),
                below.clone(),
            ));
        }
        if command
            .get_positionals()
            .any(|arg| arg.get_possible_values().is_empty())
        {
            calls.push(words.into_iter().chain(arguments(&command)).collect());
        }
    }
    calls
}

fn arguments(command: &Command) -> Vec<String> {
    let value = |arg: &Arg| {
        let names = arg.get_value_names().unwrap_or_default();
        match arg.get_possible_values().first() {
            Some(word) => word.get_name().to_owned(),
            None if names.iter().any(|name| name.contains('=')) => format!("{TYPED}=2"),
            None if arg.get_id() == "ports" => "80".to_owned(),
            None => TYPED.to_owned(),
        }
    };
    let flags = command.get_opts().filter(|arg| arg.is_required_set());
    let flags = flags.map(|arg| format!("--{}={}", arg.get_long().unwrap(), value(arg)));
    flags.chain(command.get_positionals().map(value)).collect()
}

/// A daemon that has one object of each kind, all with the same name, and refuses every change.
struct Daemon {
    socket: PathBuf,
    requests: Arc<Mutex<Vec<String>>>,
    _dir: tempfile::TempDir,
}

impl Daemon {
    fn start(name: &'static str, role: &'static str) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("socket");
        let requests = Arc::<Mutex<Vec<String>>>::default();
        let listener = UnixListener::bind(&socket).unwrap();
        let heard = requests.clone();
        std::thread::spawn(move || {
            for stream in listener.incoming() {
                // A client may go away before it has read the answer.
                let _ = serve(&stream.unwrap(), (name, role), &heard);
            }
        });
        Self {
            socket,
            requests,
            _dir: dir,
        }
    }

    /// Runs a command. Returns its result and the requests that it sent.
    fn run(&self, call: &[String]) -> (Result<(), CliError>, Vec<String>) {
        let host = format!("unix://{}", self.socket.display());
        let words = ["shoal", "-H", &host]
            .into_iter()
            .chain(call.iter().map(String::as_str));
        let cli = Cli::try_parse_from(words).unwrap_or_else(|error| panic!("{call:?}: {error}"));
        let outcome = crate::run(cli);
        (outcome, std::mem::take(&mut *self.requests.lock().unwrap()))
    }
}

fn serve(stream: &UnixStream, object: (&str, &str), heard: &Mutex<Vec<String>>) -> io::Result<()> {
    let mut reader = BufReader::new(stream);
    let mut request = String::new();
    let mut length = 0;
    reader.read_line(&mut request)?;
    let mut line = String::new();
    while reader.read_line(&mut line)? > 2 {
        if let Some(bytes) = line.to_lowercase().strip_prefix("content-length:") {
            length = bytes.trim().parse().unwrap();
        }
        line.clear();
    }
    reader.take(length).read_to_string(&mut request)?;
    let target = request.split([' ', '?']).nth(1).unwrap_or_default();
    let path: Vec<&str> = target
        .split('/')
        .filter(|part| !["", "shoal"].contains(part))
        .collect();
    let (status, body) = answer(is_read(&request), &path, object);
    heard.lock().unwrap().push(request);
    write!(
        &*stream,
        "HTTP/1.1 {status} -\r\nContent-Length: {}\r\nConnection: close\r\n\r\n{body}",
        body.len()
    )
}

fn answer(is_read: bool, path: &[&str], (name, role): (&str, &str)) -> (u16, String) {
    let labels = match name.split_once('_') {
        Some((stack, _)) => json!({shoal_compose::NAMESPACE_LABEL: stack}),
        None => json!({}),
    };
    let object = json!({"ID": name, "Name": name, "Hostname": name, "Spec": {"Name": name, "Role": role, "Labels": labels}, "Version": {"Index": 1},
        "Description": {"Hostname": name}, "Volumes": [{"Name": name}]});
    match path {
        ["session"] => (200, "{}".to_owned()),
        [kind] if is_read && kind.ends_with('s') => (200, Value::from(vec![object]).to_string()),
        [_] if is_read => (200, object.to_string()),
        [_, wanted] if is_read && *wanted == name => (200, object.to_string()),
        [_, wanted, _, ..] if is_read && *wanted == name => (200, String::new()),
        [kind, wanted, ..] => (
            404,
            json!({"message": format!("{} {wanted} not found", kind.trim_end_matches('s'))})
                .to_string(),
        ),
        _ => (404, json!({"message": "page not found"}).to_string()),
    }
}
