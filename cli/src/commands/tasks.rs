//! The listing of tasks for `service ps`, `node ps` and `stack ps`.

use shoal_protocol::image::without_digest;
use std::cmp::Reverse;
use std::collections::BTreeMap;

use serde::Serialize;
use shoal_protocol::TaskState;
use shoal_protocol::docker_api::{Service, Task};
use shoal_protocol::spec::PublishMode;
use shoal_protocol::text::natural_sort::Natural;

use crate::client::Client;
use crate::error::CliError;
use crate::filter::{Filter, query};
use crate::flags::ports;
use crate::output::{
    ListArgs, Listing, TABLE, capital, ellipsis, listed_id, print, short_id, warn,
};
use crate::time;

/// Number of characters shown from the start of a long error, and from its end, which has the cause.
const ERROR_START_CHARS: usize = 30;
const ERROR_END_CHARS: usize = 90;

/// Upper bound on the tasks that one footnote names.
const FOOTNOTE_TASKS_MAX: usize = 3;

/// A row of the listing, with Docker's field names.
#[derive(Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "PascalCase")]
struct Row {
    current_state: String,
    desired_state: String,
    error: String,
    #[serde(rename = "ID")]
    id: String,
    image: String,
    name: String,
    node: String,
    ports: String,
    /// Only set for a format that names it, so that JSON has Docker's fields.
    #[serde(skip_serializing_if = "Option::is_none")]
    reason: Option<String>,
}

const LISTING: Listing = Listing {
    table: r"{{.ID}}\t{{.Name}}\t{{.Image}}\t{{.Node}}\t{{.DesiredState}}\t{{.CurrentState}}\t{{.Error}}\t{{.Ports}}",
    headings: &[
        ("ID", "ID"),
        ("Name", "NAME"),
        ("Image", "IMAGE"),
        ("Node", "NODE"),
        ("DesiredState", "DESIRED STATE"),
        ("CurrentState", "CURRENT STATE"),
        ("Error", "ERROR"),
        ("Ports", "PORTS"),
        ("Reason", "REASON"),
    ],
};

/// Prints the tasks that match the filters of `args` and `extra`.
pub(crate) async fn list(
    client: &Client,
    args: &ListArgs,
    no_resolve: bool,
    extra: &[Filter],
) -> Result<(), CliError> {
    show(client, find(client, args, extra).await?, args, no_resolve).await
}

/// Returns the tasks that match the filters of `args` and `extra`.
pub(crate) async fn find(
    client: &Client,
    args: &ListArgs,
    extra: &[Filter],
) -> Result<Vec<Task>, CliError> {
    let filters: Vec<Filter> = args.filter.iter().chain(extra).cloned().collect();
    client.get(&format!("/tasks?{}", query(&filters))).await
}

/// Prints tasks as a list.
pub(crate) async fn show(
    client: &Client,
    mut tasks: Vec<Task>,
    args: &ListArgs,
    no_resolve: bool,
) -> Result<(), CliError> {
    let services = if no_resolve {
        // Without a hostname, the node's ID is shown.
        for task in &mut tasks {
            task.node_hostname.clear();
        }
        BTreeMap::new()
    } else {
        let services: Vec<Service> = client.get("/services").await?;
        services
            .into_iter()
            .map(|service| (service.id, service.spec.name))
            .collect()
    };

    print(&render(&mut tasks, &services, args, time::now_nanos())?)?;
    if args.format == TABLE && !args.is_quiet() {
        warn(&footnotes(&tasks));
    }
    Ok(())
}

/// Returns a line for each reason that the column of errors does not show, with the tasks that have it.
fn footnotes(tasks: &[Task]) -> Vec<String> {
    let mut by_reason: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for task in tasks {
        let is_obvious = task.reason == task.status.err || task.status.state == TaskState::Complete;
        if !task.reason.is_empty() && !is_obvious {
            by_reason
                .entry(&task.reason)
                .or_default()
                .push(short_id(&task.id));
        }
    }

    let mut lines = Vec::new();
    for (reason, ids) in by_reason {
        let (named, others) = ids.split_at(ids.len().min(FOOTNOTE_TASKS_MAX));
        let more = match others.len() {
            0 => String::new(),
            count => format!(" and {count} more"),
        };
        lines.push(format!("{}{more}: {reason}", named.join(", ")));
    }
    lines
}

fn render(
    tasks: &mut [Task],
    services: &BTreeMap<String, String>,
    args: &ListArgs,
    now: i128,
) -> Result<String, CliError> {
    tasks.sort_by(|a, b| {
        sort_key(name(services, &a.service_id), a).cmp(&sort_key(name(services, &b.service_id), b))
    });
    if args.is_quiet() {
        // Docker's client only shortens IDs in the table.
        return Ok(tasks.iter().map(|task| format!("{}\n", task.id)).collect());
    }

    let mut rows: Vec<Row> = tasks
        .iter()
        .map(|task| Row {
            id: listed_id(&task.id, args.no_trunc),
            name: format!("{}.{}", name(services, &task.service_id), slot_name(task)),
            image: image_name(&task.spec.container_spec.image, args.no_trunc),
            node: task.node_name().to_owned(),
            desired_state: capital(task.desired_state.name()),
            current_state: current_state(task, now),
            error: error_text(task, args.no_trunc),
            reason: args.format.contains(".Reason").then(|| task.reason.clone()),
            ports: ports::show(
                &task.status.port_status.ports,
                PublishMode::Host,
                &Default::default(),
            ),
        })
        .collect();

    if args.format.starts_with(TABLE) {
        indent_history(&mut rows);
    }
    LISTING.render(&rows, &args.format)
}

/// Returns the name that belongs to an identifier, or the identifier if its name is unknown.
fn name<'a>(names: &'a BTreeMap<String, String>, id: &'a str) -> &'a str {
    names.get(id).map_or(id, String::as_str)
}

/// Returns the sort key of a task: by service, then by slot or node, then newest first.
pub(crate) fn sort_key<'a>(service: &'a str, task: &'a Task) -> impl Ord + use<'a> {
    let node = if task.slot.is_none() {
        task.node_id.as_str()
    } else {
        ""
    };
    (Natural(service), task.slot, node, Reverse(&task.created_at))
}

/// Describes a task's state and its age. The age is left out if the task's node is gone, because the last report is
/// older than the state.
fn current_state(task: &Task, now: i128) -> String {
    let state = capital(task.status.state.name());
    if task.status.state == TaskState::Orphaned {
        return state;
    }

    let age = time::ago(&task.status.timestamp, now);
    if task.provisional {
        format!("{state} {age} (provisional)")
    } else {
        format!("{state} {age}")
    }
}

/// Marks past tasks of a slot, which follow the current one in the list.
fn indent_history(rows: &mut [Row]) {
    let mut previous = String::new();
    for row in rows {
        if row.name == previous {
            row.name = format!(" \\_ {}", row.name);
        } else {
            previous.clone_from(&row.name);
        }
    }
}

/// Returns the number of a task's slot, or the identifier of its node for a global service.
pub(crate) fn slot_name(task: &Task) -> String {
    match task.slot {
        Some(slot) => slot.to_string(),
        None => task.node_id.clone(),
    }
}

/// Returns an image reference without its digest if it has a tag.
pub(crate) fn image_name(image: &str, no_trunc: bool) -> String {
    if no_trunc {
        image
    } else {
        without_digest(image)
    }
    .to_owned()
}

fn error_text(task: &Task, no_trunc: bool) -> String {
    let error = &task.status.err;
    if error.is_empty() {
        String::new()
    } else if no_trunc {
        format!("\"{error}\"")
    } else {
        format!("\"{}\"", shorten_error(error))
    }
}

fn shorten_error(error: &str) -> String {
    let line = error.trim_end().replace('\n', " ");
    let chars = line.chars().count();
    if chars <= ERROR_START_CHARS + ERROR_END_CHARS {
        return line;
    }
    let end: String = line.chars().skip(chars - ERROR_END_CHARS).collect();
    ellipsis(&line, ERROR_START_CHARS) + &end
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::snapshot;
    use serde_json::json;

    fn args() -> ListArgs {
        ListArgs {
            quiet: false,
            no_trunc: false,
            filter: Vec::new(),
            format: TABLE.to_owned(),
        }
    }

    fn task(id: &str, slot: u64, state: &str, created: &str, error: &str) -> Task {
        shoal_protocol::json::read_value(
            json!({"ID": id, "CreatedAt": created, "ServiceID": "svc", "Slot": slot, "NodeID": "n",
            "NodeHostname": "n1", "Spec": {"ContainerSpec": {"Image": "lab/web:1@sha256:00", "Init": false, "DNSConfig": {}}, "Resources":
            {"Limits": {}, "Reservations": {}}, "Placement": {}, "ForceUpdate": 0}, "DesiredState": "running",
            "Status": {"Timestamp": "2026-11-23T01:52:37.4Z", "State": state, "Err": error, "PortStatus": {}}}),
        )
        .unwrap()
    }

    #[test]
    fn an_error_keeps_its_cause() {
        let short = "task: non-zero exit (137): out of memory";
        assert_eq!(shorten_error(short), short);
        let long = shorten_error(&format!(
            "No such image: {}: access denied",
            "é".repeat(200)
        ));
        assert!(long.starts_with("No such image") && long.ends_with("access denied"));
        assert_eq!(long.chars().count(), ERROR_START_CHARS + ERROR_END_CHARS);
    }

    #[test]
    fn tasks_are_listed_as_docker_lists_them() {
        let mut tasks = [
            task(
                "lost1psr0tts8rho76677b555",
                3,
                "orphaned",
                "2026-11-23T01:52:33.3Z",
                "the node is down",
            ),
            task(
                "ax71cpsr0tts8rho76677b555",
                2,
                "running",
                "2026-11-23T01:52:35.3Z",
                "",
            ),
            task(
                "old1cpsr0tts8rho76677b555",
                1,
                "failed",
                "2026-11-23T01:52:34.3Z",
                "task: non-zero exit (1)",
            ),
            task(
                "new1cpsr0tts8rho76677b555",
                1,
                "running",
                "2026-11-23T01:52:36.3Z",
                "",
            ),
        ];
        let services = BTreeMap::from([("svc".to_owned(), "web".to_owned())]);
        let now = time::parse_rfc3339("2026-11-23T01:52:48.5Z").unwrap();
        let text = render(&mut tasks, &services, &args(), now).unwrap();
        snapshot::check("output/service-ps.txt", &text);
        let quiet = render(
            &mut tasks,
            &services,
            &ListArgs {
                quiet: true,
                ..args()
            },
            now,
        )
        .unwrap();
        assert_eq!(quiet.lines().next(), Some("new1cpsr0tts8rho76677b555"));
        let want = [
            "ID             NAME        IMAGE       NODE      DESIRED STATE   CURRENT STATE            ERROR                       PORTS",
            "new1cpsr0tts   web.1       lab/web:1   n1        Running         Running 11 seconds ago                               ",
            "old1cpsr0tts    \\_ web.1   lab/web:1   n1        Running         Failed 11 seconds ago    \"task: non-zero exit (1)\"   ",
            "ax71cpsr0tts   web.2       lab/web:1   n1        Running         Running 11 seconds ago                               ",
            "lost1psr0tts   web.3       lab/web:1   n1        Running         Orphaned                 \"the node is down\"          ",
        ];
        assert_eq!(text.lines().collect::<Vec<_>>(), want);
        let json = render(
            &mut tasks,
            &services,
            &ListArgs {
                format: "json".to_owned(),
                ..args()
            },
            now,
        )
        .unwrap();
        snapshot::check("output/service-ps.json", &json);
        let first: serde_json::Value = serde_json::from_str(json.lines().next().unwrap()).unwrap();
        assert_eq!(first["CurrentState"], "Running 11 seconds ago");
        assert_eq!(first["Name"], "web.1");
    }

    #[test]
    fn footnotes_give_each_reason_once_unless_it_is_shown_as_an_error() {
        let mut tasks = Vec::new();
        for (id, reason) in ["", "lost", "updated", "updated", "updated", "updated"]
            .into_iter()
            .enumerate()
        {
            tasks.push(Task {
                id: id.to_string(),
                reason: reason.to_owned(),
                ..Task::default()
            });
        }
        tasks[1].status.err = "lost".to_owned();

        assert_eq!(footnotes(&tasks), ["2, 3, 4 and 1 more: updated"]);
    }
}
