//! `shoal stats`: `docker stats` for the tasks of all nodes. Source: docker/cli, `cli/command/container/stats.go`.

use std::collections::BTreeSet;
use std::io::{self, IsTerminal};
use std::time::Duration;

use serde::Serialize;
use shoal_protocol::docker_api::{NodeUsage, TaskUsage};
use shoal_protocol::text::natural_sort::Natural;
use shoal_protocol::text::units::{bytes_size, human_size};
use tokio::time::{MissedTickBehavior, interval};

use crate::client::Client;
use crate::error::CliError;
use crate::output::{Listing, TABLE, listed_id, print};
use crate::short_names;
use crate::usage::{Usages, percent};

/// Interval between two samples. An engine may take a second to produce one.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Text for an unknown number, as in Docker's client.
const UNKNOWN: &str = "--";

/// Escape sequences: move to the top left corner, clear the rest of a line, clear everything below.
const HOME: &str = "\u{1b}[H";
const CLEAR_LINE: &str = "\u{1b}[K";
const CLEAR_BELOW: &str = "\u{1b}[J";

/// Flags of `stats`.
#[derive(Debug, clap::Args)]
pub(crate) struct StatsArgs {
    /// Disable streaming stats and only pull the first result
    #[arg(long)]
    no_stream: bool,
    /// Do not truncate output
    #[arg(long)]
    no_trunc: bool,
    /// Format output: 'table', 'table TEMPLATE', 'json', or a Go template
    #[arg(long, default_value = TABLE, value_name = "FORMAT")]
    format: String,
    /// Service names, and task names or IDs [default: all tasks]
    #[arg(value_name = "SERVICE|TASK")]
    names: Vec<String>,
}

/// A row of the listing, with Docker's field names.
#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
struct Row {
    #[serde(rename = "BlockIO")]
    block_io: String,
    #[serde(rename = "CPUPerc")]
    cpu_perc: String,
    container: String,
    #[serde(rename = "ID")]
    id: String,
    mem_perc: String,
    mem_usage: String,
    name: String,
    #[serde(rename = "NetIO")]
    net_io: String,
    node: String,
    #[serde(rename = "PIDs")]
    pids: String,
}

const LISTING: Listing = Listing {
    table: concat!(
        r"{{.ID}}\t{{.Name}}\t{{.Node}}\t{{.CPUPerc}}\t{{.MemUsage}}\t{{.MemPerc}}\t",
        r"{{.NetIO}}\t{{.BlockIO}}\t{{.PIDs}}"
    ),
    headings: &[
        ("ID", "ID"),
        ("Name", "NAME"),
        ("Node", "NODE"),
        ("CPUPerc", "CPU %"),
        ("MemUsage", "MEM USAGE / LIMIT"),
        ("MemPerc", "MEM %"),
        ("NetIO", "NET I/O"),
        ("BlockIO", "BLOCK I/O"),
        ("PIDs", "PIDS"),
        ("Container", "CONTAINER"),
    ],
};

/// Prints the resource usage of tasks, once or until the user interrupts.
pub(crate) async fn run(client: &Client, mut args: StatsArgs) -> Result<(), CliError> {
    let mut ticks = interval(POLL_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    ticks.tick().await;

    let mut usages = Usages::default().refresh(client).await?;
    for name in &mut args.names {
        *name = resolve(client, &usages, name).await?;
    }

    let is_screen = !args.no_stream && io::stdout().is_terminal();
    let mut warned = BTreeSet::new();
    loop {
        // CPU usage is known only from the second sample on.
        ticks.tick().await;
        usages = usages.refresh(client).await?;

        let text = render(&usages, &args)?;
        let warnings = usages
            .nodes
            .iter()
            .filter(|node| !node.error.is_empty())
            .map(warning);
        if is_screen {
            let lines = text.lines().map(str::to_owned).chain(warnings);
            let lines: String = lines
                .map(|line| format!("{line}{CLEAR_LINE}\r\n"))
                .collect();
            print(&format!("{HOME}{lines}{CLEAR_BELOW}"))?;
        } else {
            print(&text)?;
            for warning in warnings {
                if warned.insert(warning.clone()) {
                    eprintln!("{}", crate::table::printable(&warning));
                }
            }
        }

        if args.no_stream {
            return Ok(());
        }
    }
}

fn warning(node: &NodeUsage) -> String {
    format!(
        "WARNING: node {} did not respond: {}",
        node.hostname, node.error
    )
}

/// Returns a name that refers to a running task: the given one, or else the full name for a short one.
async fn resolve(client: &Client, usages: &Usages, name: &str) -> Result<String, CliError> {
    if usages.tasks().any(|(_, task)| matches_name(task, name)) {
        return Ok(name.to_owned());
    }

    let full = short_names::resolve(client, name).await?;
    if usages.tasks().any(|(_, task)| matches_name(task, &full)) {
        Ok(full)
    } else {
        Err(CliError::no_such_service("no such task or service", name))
    }
}

/// Returns true if `name` is the task's name, its service's name, or a prefix of its ID or container ID.
fn matches_name(task: &TaskUsage, name: &str) -> bool {
    task.service == name
        || task.name == name
        || !name.is_empty() && (task.id.starts_with(name) || task.container_id.starts_with(name))
}

fn render(usages: &Usages, args: &StatsArgs) -> Result<String, CliError> {
    let wanted = usages.tasks().filter(|(_, task)| {
        args.names.is_empty() || args.names.iter().any(|name| matches_name(task, name))
    });
    let mut rows: Vec<Row> = wanted
        .map(|(node, task)| row(usages, node, task, args.no_trunc))
        .collect();
    rows.sort_by(|a, b| (Natural(&a.name), &a.id).cmp(&(Natural(&b.name), &b.id)));
    LISTING.render(&rows, &args.format)
}

fn row(usages: &Usages, node: &NodeUsage, task: &TaskUsage, no_trunc: bool) -> Row {
    let memory_percent = match (task.memory_bytes, task.memory_limit_bytes) {
        (Some(bytes), Some(limit)) if limit > 0 => Some(percent(bytes as f64 / limit as f64)),
        _ => None,
    };

    Row {
        block_io: size_pair(task.read_bytes, task.written_bytes, human_size),
        cpu_perc: or_unknown(usages.processor_text(&task.id)),
        container: listed_id(&task.container_id, no_trunc),
        id: listed_id(&task.id, no_trunc),
        mem_perc: or_unknown(memory_percent),
        mem_usage: size_pair(task.memory_bytes, task.memory_limit_bytes, bytes_size),
        name: task.name.clone(),
        net_io: size_pair(task.received_bytes, task.sent_bytes, human_size),
        node: node.hostname.clone(),
        pids: or_unknown(task.processes.map(|count| count.to_string())),
    }
}

/// Formats two sizes as `FIRST / SECOND`.
fn size_pair(first: Option<u64>, second: Option<u64>, format_size: fn(u64) -> String) -> String {
    let first = or_unknown(first.map(format_size));
    let second = or_unknown(second.map(format_size));
    format!("{first} / {second}")
}

fn or_unknown(text: Option<String>) -> String {
    text.unwrap_or_else(|| UNKNOWN.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::snapshot;

    fn task(id: &str, service: &str, slot: u64, processor_ns: u64) -> TaskUsage {
        TaskUsage {
            id: id.to_owned(),
            service: service.to_owned(),
            name: format!("{service}.{slot}"),
            container_id: format!("c0ffee{id}"),
            time_ns: 2_000_000_000 + processor_ns,
            processor_ns,
            memory_bytes: Some(5 << 20),
            memory_limit_bytes: Some(64 << 20),
            received_bytes: Some(1200),
            sent_bytes: Some(0),
            read_bytes: None,
            written_bytes: None,
            processes: Some(3),
        }
    }

    fn reading(busy_ns: u64) -> Vec<NodeUsage> {
        let node = |hostname: &str, tasks| NodeUsage {
            hostname: hostname.to_owned(),
            tasks,
            ..NodeUsage::default()
        };
        let web = task("zw28l6ocpszcx94qkcx0wpr9u", "web", 2, busy_ns);
        let db = task("ax71cpsr0tts8rho76677b555", "db", 1, 0);
        vec![node("n1", vec![web]), node("n2", vec![db])]
    }

    #[test]
    fn usage_of_tasks_is_listed_as_docker_lists_it() {
        let args = |names: &[&str], format: &str| StatsArgs {
            no_stream: true,
            no_trunc: false,
            format: format.to_owned(),
            names: names.iter().map(|name| (*name).to_owned()).collect(),
        };
        let usages = Usages::default()
            .next(reading(0))
            .next(reading(500_000_000));
        let text = render(&usages, &args(&[], TABLE)).unwrap();
        snapshot::check("output/stats.txt", &text);
        assert!(
            text.contains("web.2") && text.contains("100.00%") && text.contains("5MiB / 64MiB"),
            "{text}"
        );
        let json = render(&usages, &args(&["web"], "json")).unwrap();
        snapshot::check("output/stats.json", &json);
        for (name, want) in [
            ("db.1", "db.1\n"),
            ("ax71", "db.1\n"),
            ("c0ffeezw", "web.2\n"),
            ("web.1", ""),
        ] {
            assert_eq!(
                render(&usages, &args(&[name], "{{.Name}}")).unwrap(),
                want,
                "{name}"
            );
        }
    }
}
