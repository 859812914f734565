//! The command `shoal service logs`.

use std::collections::BTreeMap;

use shoal_protocol::docker_api::{Node, Service, Task};

use crate::client::{Client, escape};
use crate::commands::tasks::slot_name;
use crate::error::CliError;
use crate::multiplex;
use crate::output::short_id;
use crate::time;

/// Flags of `service logs`.
#[derive(Debug, clap::Args)]
pub(crate) struct LogsArgs {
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
    /// Show logs since timestamp (e.g. 2013-01-02T13:23:37Z) or relative (e.g. 42m for 42 minutes)
    #[arg(long, value_parser = time::api_since, value_name = "TIME")]
    since: Option<String>,
    /// Do not include task IDs in output
    #[arg(long)]
    no_task_ids: bool,
    /// Do not map IDs to Names in output
    #[arg(long)]
    no_resolve: bool,
    /// Do not truncate output
    #[arg(long)]
    no_trunc: bool,
    /// Name or ID of a service or task (e.g. db or db.1)
    #[arg(value_name = "SERVICE|TASK")]
    name: String,
}

fn tail(text: &str) -> Result<String, String> {
    if text == "all" || text.parse::<i64>().is_ok() {
        Ok(text.to_owned())
    } else {
        Err("expected a number of lines or 'all'".to_owned())
    }
}

/// Prints the output of tasks.
pub(crate) async fn run(client: &Client, args: LogsArgs) -> Result<(), CliError> {
    let path = match client.get::<Service>(&format!("/services/{}", escape(&args.name))).await {
        Ok(service) => format!("/services/{}/logs", escape(&service.id)),
        Err(error) if error.is_not_found() => {
            match client.get::<Task>(&format!("/tasks/{}", escape(&args.name))).await {
                Ok(task) => format!("/tasks/{}/logs", escape(&task.id)),
                Err(error) if error.is_not_found() => {
                    return Err(CliError::Failed(format!("no such task or service: {}", args.name)));
                }
                Err(error) => return Err(error),
            }
        }
        Err(error) => return Err(error),
    };
    let query = format!(
        "?follow={}&stdout=1&stderr=1&details={}&timestamps={}&tail={}&since={}",
        u8::from(args.follow),
        u8::from(!args.raw),
        u8::from(args.timestamps),
        args.tail,
        args.since.as_deref().unwrap_or("0")
    );
    let body = client.stream(&(path + &query)).await?;
    let mut prefixes = Prefixes { client, args: &args, known: BTreeMap::new() };
    multiplex::show(body, async |line| if args.raw { Ok(line) } else { prefixes.replace(&line).await }).await
}

/// The prefixes that tell which task wrote a line. Each task is looked up once.
struct Prefixes<'a> {
    client: &'a Client,
    args: &'a LogsArgs,
    known: BTreeMap<String, String>,
}

impl Prefixes<'_> {
    /// Replaces the details at the start of a line, after its timestamp, by the task's name and node.
    async fn replace(&mut self, line: &[u8]) -> Result<Vec<u8>, CliError> {
        let Some(parts) = split_details(line, self.args.timestamps) else { return Ok(line.to_vec()) };
        let (time, details, text) = parts;
        if !self.known.contains_key(details) {
            let prefix = self.look_up(details).await;
            self.known.insert(details.to_owned(), prefix);
        }
        let mut out = Vec::with_capacity(line.len());
        // Docker's client prints the timestamp first.
        if !time.is_empty() {
            out.extend_from_slice(time.as_bytes());
            out.push(b' ');
        }
        out.extend_from_slice(self.known[details].as_bytes());
        out.extend_from_slice(b"    | ");
        out.extend_from_slice(text);
        Ok(out)
    }

    async fn look_up(&self, details: &str) -> String {
        let detail = |name: &str| {
            let mut pairs = details.split(',').filter_map(|pair| pair.split_once('='));
            pairs.find(|(key, _)| *key == name).map_or("", |(_, value)| value)
        };
        let node_id = detail("com.docker.swarm.node.id");
        let service_id = detail("com.docker.swarm.service.id");
        let task_id = detail("com.docker.swarm.task.id");
        let shown = |id: &str| if self.args.no_trunc { id.to_owned() } else { short_id(id).to_owned() };
        // An object that no longer exists is shown by its ID, because the line itself matters more.
        let (service, node) = if self.args.no_resolve {
            (service_id.to_owned(), node_id.to_owned())
        } else {
            let service = self.client.get::<Service>(&format!("/services/{}", escape(service_id))).await;
            let node = self.client.get::<Node>(&format!("/nodes/{}", escape(node_id))).await;
            (
                service.map_or_else(|_| shown(service_id), |service| service.spec.name),
                node.map_or_else(|_| shown(node_id), |node| node.description.hostname),
            )
        };
        let slot = match self.client.get::<Task>(&format!("/tasks/{}", escape(task_id))).await {
            Ok(task) => format!(".{}", if task.slot.is_none() { shown(&task.node_id) } else { slot_name(&task) }),
            Err(_) => String::new(),
        };
        let task = if self.args.no_task_ids { String::new() } else { format!(".{}", shown(task_id)) };
        format!("{service}{slot}{task}@{node}")
    }
}

/// Splits a line into timestamp (empty if not requested), details and text. Returns `None` if the line has no details.
fn split_details(line: &[u8], has_time: bool) -> Option<(&str, &str, &[u8])> {
    let blank = |bytes: &[u8]| bytes.iter().position(|byte| *byte == b' ');
    let (time, rest) = if has_time {
        let at = blank(line)?;
        (std::str::from_utf8(&line[..at]).ok()?, &line[at + 1..])
    } else {
        ("", line)
    };
    let at = blank(rest)?;
    let details = std::str::from_utf8(&rest[..at]).ok()?;
    details.contains("com.docker.swarm.task.id=").then_some((time, details, &rest[at + 1..]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn details_are_found_before_the_text() {
        let details = "com.docker.swarm.node.id=n,com.docker.swarm.service.id=s,com.docker.swarm.task.id=t";
        let line = format!("2026-11-23T01:52:37.3Z {details} listening on 8080\n");
        let (time, found, text) = split_details(line.as_bytes(), true).unwrap();
        assert_eq!((time, found, text), ("2026-11-23T01:52:37.3Z", details, b"listening on 8080\n".as_slice()));
        assert!(split_details(b"plain text\n", false).is_none());
    }
}
