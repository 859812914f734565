//! The command `shoal service logs`.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::{StreamExt, stream};
use http_body_util::BodyExt;
use shoal_protocol::WallTime;
use shoal_protocol::docker_api::{Node, Service, Task};
use tokio::sync::mpsc::{self, Receiver, Sender};
use tokio::time::{Instant, timeout_at};

use self::reorder::ReorderBuffer;
use crate::client::{Client, escape};
use crate::commands::tasks::slot_name;
use crate::error::CliError;
use crate::multiplex::{FrameDecoder, Stream};
use crate::output::listed_id;
use crate::short_names;
use crate::table::printable;
use crate::time;

mod reorder;

/// How long a followed log is buffered at its start, so that the backlog of all nodes can arrive.
const BACKLOG_WINDOW: Duration = Duration::from_secs(1);
/// How long later lines are buffered.
const LIVE_WINDOW: Duration = Duration::from_millis(100);
/// Maximum number of logs that are read concurrently, unless they are followed. Over ssh, each uses one of the ten
/// sessions that sshd allows by default.
const READS_MAX: usize = 4;
/// Maximum number of logs that are followed, each on its own connection. More are refused.
const FOLLOWED_MAX: usize = 64;
/// Maximum number of lines that wait for their prefix. While the queue is full, no response is read.
const QUEUED_LINES_MAX: usize = 1024;

/// Flags of `service logs`.
#[derive(Debug, clap::Args)]
pub(crate) struct LogsArgs {
    #[command(flatten)]
    options: LogOptions,
    /// Name or ID of a service or task (e.g. shop_db, db or db.1)
    #[arg(value_name = "SERVICE|TASK")]
    name: String,
}

/// Flags of `service logs` and `stack logs`.
#[derive(Debug, clap::Args)]
pub(crate) struct LogOptions {
    /// Follow log output
    #[arg(short, long)]
    follow: bool,
    /// Do not neatly format logs
    #[arg(long)]
    raw: bool,
    /// Show timestamps
    #[arg(short, long)]
    timestamps: bool,
    /// Number of lines to show from the end of the logs
    #[arg(short = 'n', long, default_value = "all", value_parser = tail, value_name = "N")]
    tail: String,
    /// Show logs since a time, such as 2013-01-02T13:23:37Z, or 42m for 42 minutes ago
    #[arg(long, value_parser = time::api_since, value_name = "TIME")]
    since: Option<String>,
    /// Show logs before a time, such as 2013-01-02T13:23:37Z, or 42m for 42 minutes ago
    #[arg(long, value_parser = time::wall_time, value_name = "TIME", conflicts_with = "follow")]
    until: Option<WallTime>,
    /// Do not include task IDs in output
    #[arg(long)]
    no_task_ids: bool,
    /// Do not map IDs to Names in output
    #[arg(long)]
    no_resolve: bool,
    /// Do not truncate output
    #[arg(long)]
    no_trunc: bool,
}

impl LogOptions {
    /// Returns true unless the user asks only for the latest lines, which hundreds of removed tasks would bury.
    fn includes_removed_tasks(&self) -> bool {
        self.since.is_some() || self.until.is_some() || self.tail == "all" && !self.follow
    }
}

fn tail(text: &str) -> Result<String, String> {
    if text == "all" || text.parse::<i64>().is_ok() {
        Ok(text.to_owned())
    } else {
        Err("expected a number of lines or 'all'".to_owned())
    }
}

/// The log of a service or task.
pub(crate) struct Source {
    /// The name of the source in error messages.
    name: String,
    path: String,
}

impl Source {
    pub(crate) fn of_service(service: &Service) -> Self {
        Self {
            name: service.spec.name.clone(),
            path: format!("/services/{}/logs", escape(&service.id)),
        }
    }

    fn of_task(task: &Task) -> Self {
        Self {
            name: task.id.clone(),
            path: format!("/tasks/{}/logs", escape(&task.id)),
        }
    }
}

/// What the log readers send to the printer.
enum Item {
    /// A response has started, so its backlog is about to arrive.
    Opened,
    Line(Stream, Vec<u8>),
}

/// Prints the output of a service or task.
pub(crate) async fn run(client: &Client, args: LogsArgs) -> Result<(), CliError> {
    let name = short_names::resolve(client, &args.name).await?;
    let Some(source) = find_source(client, &name).await? else {
        return Err(CliError::no_such_service(
            "no such task or service",
            &args.name,
        ));
    };
    show(client, &[source], &args.options).await
}

/// Looks up a name as a service, and then as a task.
async fn find_source(client: &Client, name: &str) -> Result<Option<Source>, CliError> {
    match client.get(&format!("/services/{}", escape(name))).await {
        Ok(service) => return Ok(Some(Source::of_service(&service))),
        Err(error) if error.is_not_found() => {}
        Err(error) => return Err(error),
    }

    match client.get(&format!("/tasks/{}", escape(name))).await {
        Ok(task) => Ok(Some(Source::of_task(&task))),
        Err(error) if error.is_not_found() => Ok(None),
        Err(error) => Err(error),
    }
}

/// Prints the lines of all sources in chronological order.
pub(crate) async fn show(
    client: &Client,
    sources: &[Source],
    args: &LogOptions,
) -> Result<(), CliError> {
    if args.follow && sources.len() > FOLLOWED_MAX {
        return Err(CliError::Failed(format!(
            "cannot follow {} services at once; name at most {FOLLOWED_MAX}",
            sources.len()
        )));
    }

    // Reading continues while a prefix is looked up, as that request may be queued behind the requests for logs.
    let (sender, receiver) = mpsc::channel(QUEUED_LINES_MAX);
    let reading = async { Ok(read_all(client, sources, args, sender).await) };
    let (outcome, ()) = tokio::try_join!(reading, print_lines(client, args, receiver))?;
    outcome
}

/// Reads all sources to their end. If one of several fails, that is reported at once and the others continue.
async fn read_all(
    client: &Client,
    sources: &[Source],
    args: &LogOptions,
    items: Sender<Item>,
) -> Result<(), CliError> {
    let items = &items;
    if let [only] = sources {
        return read_source(client, only, args, items).await;
    }

    let limit = if args.follow { FOLLOWED_MAX } else { READS_MAX };
    let mut reads = stream::iter(sources)
        .map(|source| async move { (source, read_source(client, source, args, items).await) })
        .buffer_unordered(limit);

    let mut outcome = Ok(());
    while let Some((source, result)) = reads.next().await {
        if let Err(error) = result {
            eprintln!("{}", printable(&format!("{}: {error}", source.name)));
            outcome = Err(CliError::Failed(String::new()));
        }
    }
    outcome
}

/// Reads the lines of a source's removed tasks if they are wanted, and then those of the others.
async fn read_source(
    client: &Client,
    source: &Source,
    args: &LogOptions,
    items: &Sender<Item>,
) -> Result<(), CliError> {
    let own_lines = u8::from(!args.raw);
    let path = format!(
        "{}?follow={}&stdout=1&stderr=1&details=1&timestamps=1&ending={own_lines}&check={own_lines}&tail={}&since={}",
        source.path,
        u8::from(args.follow),
        args.tail,
        args.since.as_deref().unwrap_or("0")
    );

    let archived = if path.starts_with("/services/") && args.includes_removed_tasks() {
        let until = match args.until {
            Some(until) => time::api_seconds(until),
            None => "0".to_owned(),
        };
        read(client, &format!("/shoal{path}&until={until}"), items).await
    } else {
        Ok(())
    };

    read(client, &path, items).await.and(archived)
}

/// Forwards the lines of one response until it ends.
async fn read(client: &Client, path: &str, items: &Sender<Item>) -> Result<(), CliError> {
    let mut body = client.stream(path).await?;
    // Sending fails only after printing has failed, which ends the command.
    let _ = items.send(Item::Opened).await;

    let mut frames = FrameDecoder::default();
    while let Some(chunk) = body.frame().await {
        let chunk =
            chunk.map_err(|error| CliError::Failed(format!("the output ended early: {error}")))?;
        frames.feed(&chunk.into_data().unwrap_or_default());
        while let Some((stream, line)) = frames.next()? {
            let _ = items.send(Item::Line(stream, line)).await;
        }
    }
    frames.finish()
}

/// Collects lines until all readers have finished. Prints them whenever the buffer is full or its deadline passes.
async fn print_lines(
    client: &Client,
    args: &LogOptions,
    mut items: Receiver<Item>,
) -> Result<(), CliError> {
    let mut prefixes = Prefixes {
        client,
        args,
        known: BTreeMap::new(),
        names: BTreeMap::new(),
    };
    let mut buffer = ReorderBuffer::default();
    let mut due: Option<Instant> = None;

    loop {
        if buffer.is_full() || due.take_if(|due| *due <= Instant::now()).is_some() {
            flush(&mut buffer)?;
        }

        let item = match due {
            Some(due) => timeout_at(due, items.recv()).await,
            None => Ok(items.recv().await),
        };
        match item {
            Err(_elapsed) => {}
            Ok(None) => return flush(&mut buffer),
            Ok(Some(Item::Opened)) => due = args.follow.then(|| Instant::now() + BACKLOG_WINDOW),
            Ok(Some(Item::Line(stream, line))) => {
                add_line(&mut buffer, &mut prefixes, stream, line).await;
                if args.follow && due.is_none() {
                    due = Some(Instant::now() + LIVE_WINDOW);
                }
            }
        }
    }
}

async fn add_line(
    buffer: &mut ReorderBuffer,
    prefixes: &mut Prefixes<'_>,
    stream: Stream,
    line: Vec<u8>,
) {
    let Some((time, details, text)) = split_details(&line) else {
        buffer.push("", WallTime::default(), stream, line);
        return;
    };

    let written = WallTime::parse(time).unwrap_or_default();
    if prefixes.args.until.is_some_and(|until| written > until) {
        return;
    }

    // Drivers store a long line in parts, each with the time and the details.
    if buffer.is_within_line(details, stream) {
        buffer.push(details, WallTime::default(), stream, text.to_vec());
    } else {
        let line = prefixes.render(time, details, text).await;
        buffer.push(details, written, stream, line);
    }
}

fn flush(buffer: &mut ReorderBuffer) -> Result<(), CliError> {
    for (stream, line) in buffer.drain() {
        stream.write(&line)?;
    }
    Ok(())
}

/// The prefixes that show which task wrote a line. Each task is looked up once.
struct Prefixes<'a> {
    client: &'a Client,
    args: &'a LogOptions,
    /// The prefix of each task, by the details of its lines.
    known: BTreeMap<String, String>,
    /// The names of the service and of the node, by their IDs.
    names: BTreeMap<(String, String), (String, String)>,
}

impl Prefixes<'_> {
    /// Returns a line as it is printed: the timestamp if it is wanted, the task's name and node, and the text.
    async fn render(&mut self, time: &str, details: &str, text: &[u8]) -> Vec<u8> {
        let time = if self.args.timestamps {
            format!("{time} ")
        } else {
            String::new()
        };
        if self.args.raw {
            return [time.as_bytes(), text].concat();
        }

        if !self.known.contains_key(details) {
            let prefix = self.look_up(details).await;
            self.known.insert(details.to_owned(), prefix);
        }
        [
            time.as_bytes(),
            self.known[details].as_bytes(),
            b"    | ",
            text,
        ]
        .concat()
    }

    async fn look_up(&mut self, details: &str) -> String {
        let node_id = detail(details, "com.docker.swarm.node.id");
        let service_id = detail(details, "com.docker.swarm.service.id");
        let task_id = detail(details, "com.docker.swarm.task.id");
        let (service, node) = self.resolve_names(service_id, node_id).await;

        // A removed task cannot be looked up, so its lines include its slot.
        let slot = match detail(details, "slot") {
            "" => {
                let path = format!("/tasks/{}", escape(task_id));
                self.client.get(&path).await.ok().as_ref().map(slot_name)
            }
            slot => Some(slot.to_owned()),
        };

        let mut prefix = service;
        if let Some(slot) = slot {
            prefix += &format!(".{}", listed_id(&slot, self.args.no_trunc));
        }
        if !self.args.no_task_ids {
            prefix += &format!(".{}", listed_id(task_id, self.args.no_trunc));
        }
        format!("{prefix}@{node}")
    }

    /// Returns the names of a service and a node, or their IDs with `--no-resolve`.
    async fn resolve_names(&mut self, service_id: &str, node_id: &str) -> (String, String) {
        let ids = (service_id.to_owned(), node_id.to_owned());
        if self.args.no_resolve {
            return ids;
        }
        if let Some(names) = self.names.get(&ids) {
            return names.clone();
        }

        // An object that no longer exists is shown by its ID, because the line itself matters more.
        let service_path = format!("/services/{}", escape(service_id));
        let service = match self.client.get::<Service>(&service_path).await {
            Ok(service) => service.spec.name,
            Err(_) => listed_id(service_id, self.args.no_trunc),
        };
        let node_path = format!("/nodes/{}", escape(node_id));
        let node = match self.client.get::<Node>(&node_path).await {
            Ok(node) => node.description.hostname,
            Err(_) => listed_id(node_id, self.args.no_trunc),
        };

        self.names.insert(ids, (service.clone(), node.clone()));
        (service, node)
    }
}

/// Returns a value from comma-separated `NAME=VALUE` details, or an empty string if it is absent.
fn detail<'a>(details: &'a str, name: &str) -> &'a str {
    let mut pairs = details.split(',').filter_map(|pair| pair.split_once('='));
    pairs
        .find(|(key, _)| *key == name)
        .map_or("", |(_, value)| value)
}

/// Splits a line into timestamp, details and text. Returns `None` if the line has no details.
fn split_details(line: &[u8]) -> Option<(&str, &str, &[u8])> {
    let mut parts = line.splitn(3, |byte| *byte == b' ');
    let time = std::str::from_utf8(parts.next()?).ok()?;
    let details = std::str::from_utf8(parts.next()?).ok()?;
    details
        .contains("com.docker.swarm.task.id=")
        .then_some((time, details, parts.next()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn details_are_found_before_the_text() {
        let details =
            "com.docker.swarm.node.id=n,com.docker.swarm.service.id=s,com.docker.swarm.task.id=t";
        let line = format!("2026-11-23T01:52:37.3Z {details} listening on 8080\n");
        let (time, found, text) = split_details(line.as_bytes()).unwrap();
        assert_eq!(
            (time, found, text),
            (
                "2026-11-23T01:52:37.3Z",
                details,
                b"listening on 8080\n".as_slice()
            )
        );
        assert!(split_details(b"plain text\n").is_none());
    }
}
