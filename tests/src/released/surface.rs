//! What programs can rely on: commands, flags, variables, exit codes, routes, fields and metrics, each as a line of
//! text.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context, Result};
use regex::Regex;
use serde_json::Value;

use crate::http;
use crate::lab::{IMAGE, Lab};
use crate::shoal::{Output, run};

const LIMIT: Duration = Duration::from_secs(20);

/// Requests whose answers' fields are listed. `ID` stands for each object of the list before it.
const READS: [&str; 28] = [
    "/_ping",
    "/version",
    "/info",
    "/swarm",
    "/swarm/unlockkey",
    "/shoal/status",
    "/shoal/routes",
    "/services",
    "/services/ID",
    "/services?status=true",
    "/services/http?insertDefaults=true",
    "/secrets",
    "/secrets/ID",
    "/configs",
    "/configs/ID",
    "/networks",
    "/networks/ID",
    "/nodes",
    "/nodes/ID",
    "/tasks",
    "/tasks/ID",
    "/containers/json",
    "/containers/ID/json",
    "/images/json",
    "/volumes",
    "/volumes/data",
    "/system/df",
    "/v1.41/services",
];

/// Commands that print objects.
const LISTS: [&str; 19] = [
    "node ls",
    "node ps n1",
    "node inspect self",
    "service ls",
    "service ps http",
    "service inspect http",
    "secret ls",
    "secret inspect key",
    "config ls",
    "config inspect page",
    "network ls",
    "network inspect inner",
    "volume ls",
    "image ls",
    "route ls",
    "node links",
    "status",
    "events --since 1h --until 0s",
    "service ps lost",
];

/// Commands whose exit status is listed. None of them changes anything.
const ENDS: [&str; 18] = [
    "--version",
    "join-token worker",
    "ca",
    "init",
    "join --token x 10.78.0.9",
    "unlock",
    "completion bash",
    "service",
    "service nosuch",
    "service create",
    "service create --name http IMAGE",
    "service inspect nosuch",
    "service rm nosuch",
    "service logs nosuch",
    "service scale http=x",
    "node update --role boss n1",
    "network create x",
    "secret rm key",
];

/// Returns a line for each thing that node 1 of a filled test cluster offers.
pub fn of(lab: &Lab) -> Result<BTreeSet<String>> {
    let mut lines = BTreeSet::new();
    commands(lab, "shoal", &mut Vec::new(), &mut lines)?;
    commands(lab, "shoald", &mut Vec::new(), &mut lines)?;
    answers(lab, &mut lines)?;
    outputs(lab, &mut lines)?;
    // Since 0.2 one of the commands makes this network, and would fail the next time.
    lab.node(1).shoal().run(&["network", "rm", "x"])?;
    Ok(lines)
}

/// Returns the lines of `earlier` that `later` does not keep. A field that was `null` may have any value.
pub fn missing<'a>(earlier: &'a BTreeSet<String>, later: &BTreeSet<String>) -> Vec<&'a str> {
    let has_any = |field: &str| {
        let start = format!("{field} ");
        later
            .range(start.clone()..)
            .next()
            .is_some_and(|line| line.starts_with(&start))
    };
    let is_kept =
        |line: &&str| later.contains(*line) || line.strip_suffix(" null").is_some_and(has_any);
    earlier
        .iter()
        .map(String::as_str)
        .filter(|line| !is_kept(line))
        .collect()
}

/// Lists the commands below `path` and their flags, as the help texts have them.
fn commands(
    lab: &Lab,
    program: &str,
    path: &mut Vec<String>,
    lines: &mut BTreeSet<String>,
) -> Result<()> {
    let command_line = Regex::new(r"^  ([a-z][a-z-]*)(  |$)")?;
    let flag_line = Regex::new(r"^ {2,6}(?:(-\w), )?(--[a-z0-9-]+)")?;
    let variable = Regex::new(r"\[env: ([^\]]*)\]")?;
    let mut command = std::process::Command::new(lab.config.bin_dir.join(program));
    command.args(&*path).arg("--help");
    let help = run(command, LIMIT)?
        .success()
        .with_context(|| format!("{program} {} --help", path.join(" ")))?;
    let name = [&[program.to_owned()], path.as_slice()].concat().join(" ");
    lines.insert(format!("command {name}"));
    let section = help
        .split_once("\nCommands:\n")
        .map_or("", |(_, rest)| rest.split("\n\n").next().unwrap_or(rest));
    for line in help.lines() {
        if let Some(found) = flag_line.captures(line) {
            lines.extend(
                found
                    .iter()
                    .skip(1)
                    .flatten()
                    .map(|flag| format!("flag {name} {}", flag.as_str())),
            );
        }
    }
    let joined = help.split_whitespace().collect::<Vec<_>>().join(" ");
    for found in variable.captures_iter(&joined) {
        let names = found[1]
            .split(", ")
            .map(|name| name.split('=').next().unwrap_or_default().to_owned());
        lines.extend(names.map(|variable| format!("variable {program} {variable}")));
    }
    for found in section
        .lines()
        .filter_map(|line| command_line.captures(line))
    {
        path.push(found[1].to_owned());
        commands(lab, program, path, lines)?;
        path.pop();
    }
    Ok(())
}

/// Lists the fields of the API's answers and the metrics with their labels.
fn answers(lab: &Lab, lines: &mut BTreeSet<String>) -> Result<()> {
    let socket = lab.node(1).socket();
    let get = |path: &str| {
        http::unix(&socket, "GET", path, "", LIMIT).with_context(|| format!("GET {path}"))
    };
    let mut ids: Vec<String> = Vec::new();
    for path in READS {
        let paths: Vec<String> = match path.contains("ID") {
            true => ids.iter().map(|id| path.replace("ID", id)).collect(),
            false => vec![path.to_owned()],
        };
        for exact in paths {
            let answer = get(&exact)?;
            lines.insert(format!("GET {path} {}", answer.status));
            let Ok(value) = serde_json::from_slice::<Value>(&answer.body) else {
                continue;
            };
            fields(&format!("GET {path}"), &value, lines);
            if let Some(objects) = value.as_array() {
                let id = |object: &Value| {
                    object
                        .get("ID")
                        .or(object.get("Id"))?
                        .as_str()
                        .map(str::to_owned)
                };
                ids = objects.iter().filter_map(id).collect();
            }
        }
    }
    let metric = Regex::new(r"(?m)^(shoal[a-z0-9_]*)(?:\{(.*)\})? ")?;
    let label = Regex::new(r#"(\w+)=""#)?;
    let text = String::from_utf8(get("/metrics")?.body)?;
    for found in metric.captures_iter(&text) {
        let labels = found.get(2).map_or("", |labels| labels.as_str());
        lines.insert(format!("metric {}", &found[1]));
        lines.extend(
            label
                .captures_iter(labels)
                .map(|name| format!("metric {} {}", &found[1], &name[1])),
        );
    }
    Ok(())
}

/// Lists the fields that commands print as JSON, the columns of their tables, and exit statuses.
fn outputs(lab: &Lab, lines: &mut BTreeSet<String>) -> Result<()> {
    let shoal = lab.node(1).shoal();
    let output = |line: &str, more: &[&str]| -> Result<Output> {
        let words = line
            .split(' ')
            .map(|word| if word == "IMAGE" { IMAGE } else { word });
        shoal.run_within(
            &words.chain(more.iter().copied()).collect::<Vec<_>>(),
            LIMIT,
        )
    };
    for line in LISTS {
        for text in output(line, &["--format", "json"])?.stdout.lines() {
            let mut value: Value =
                serde_json::from_str(text).with_context(|| format!("shoal {line}: {text}"))?;
            // What an event tells depends on what has happened.
            if let Some(attributes) = value.pointer_mut("/Actor/Attributes") {
                attributes.take();
            }
            fields(&format!("shoal {line}"), &value, lines);
        }
        let table = output(line, &[])?.stdout;
        let head = table.lines().next().unwrap_or_default();
        if line.contains("ls") || line.contains("ps") {
            let columns = head
                .split("  ")
                .map(str::trim)
                .filter(|column| !column.is_empty());
            lines.extend(columns.map(|column| format!("shoal {line} column {column}")));
        }
    }
    for line in ENDS {
        lines.insert(format!(
            "shoal {line} exits with {}",
            output(line, &[])?.code
        ));
    }
    Ok(())
}

/// Adds a line for each field of a value, with its type. Identifiers among the names are shown as `ID`.
fn fields(path: &str, value: &Value, lines: &mut BTreeSet<String>) {
    let kind = match value {
        Value::Null => "null",
        Value::Bool(_) => "bool",
        Value::Number(_) => "number",
        Value::String(_) => "text",
        Value::Array(_) => "list",
        Value::Object(_) => "object",
    };
    lines.insert(format!("{path} {kind}"));
    match value {
        Value::Array(values) => values
            .iter()
            .for_each(|value| fields(&format!("{path}[]"), value, lines)),
        Value::Object(parts) => {
            for (name, value) in parts {
                let is_id = name.len() >= 25
                    && name
                        .bytes()
                        .all(|byte| byte.is_ascii_digit() || byte.is_ascii_lowercase());
                fields(
                    &format!("{path}.{}", if is_id { "ID" } else { name }),
                    value,
                    lines,
                );
            }
        }
        _ => {}
    }
}

/// Returns what users stored, as the API of node 1 tells it: a line for each value in the specs of all objects.
pub fn stored(lab: &Lab) -> Result<BTreeSet<String>> {
    let socket = lab.node(1).socket();
    let mut lines = BTreeSet::new();
    for path in [
        "/services",
        "/secrets",
        "/configs",
        "/networks",
        "/nodes",
        "/swarm",
    ] {
        let answer = http::unix(&socket, "GET", path, "", LIMIT)?;
        let value: Value =
            serde_json::from_slice(&answer.body).with_context(|| format!("GET {path}"))?;
        let objects = value.as_array().cloned().unwrap_or_else(|| vec![value]);
        for object in objects {
            let name = object
                .pointer("/Spec/Name")
                .or(object.get("Name"))
                .and_then(Value::as_str);
            let name = name.filter(|name| !name.is_empty()).or(object
                .pointer("/Description/Hostname")
                .and_then(Value::as_str));
            let name = name.unwrap_or_default();
            let id = object
                .get("ID")
                .or(object.get("Id"))
                .and_then(Value::as_str)
                .unwrap_or_default();
            if path == "/networks"
                && object.get("Driver").and_then(Value::as_str) != Some("overlay")
            {
                continue; // networks of the machine, which no user stored
            }
            lines.insert(format!("{path} {name} ID {id}"));
            for part in [
                "Spec",
                "PreviousSpec",
                "JoinTokens",
                "IPAM",
                "Options",
                "Labels",
                "Internal",
                "Attachable",
            ] {
                if let Some(value) = object.get(part) {
                    values(&format!("{path} {name} {part}"), value, &mut lines);
                }
            }
        }
    }
    Ok(lines)
}

fn values(path: &str, value: &Value, lines: &mut BTreeSet<String>) {
    match value {
        Value::Array(parts) => {
            parts
                .iter()
                .enumerate()
                .for_each(|(at, part)| values(&format!("{path}[{at}]"), part, lines));
        }
        Value::Object(parts) => parts
            .iter()
            .for_each(|(name, part)| values(&format!("{path}.{name}"), part, lines)),
        _ => {
            lines.insert(format!("{path} {value}"));
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn lines(value: &Value) -> BTreeSet<String> {
        let mut lines = BTreeSet::new();
        fields("GET /x", value, &mut lines);
        lines
    }

    #[test]
    fn outputs_that_a_later_version_lacks_are_found() {
        let earlier = lines(&json!([{ "Name": "a", "Ports": [], "Error": null }]));
        let grown = lines(
            &json!([{ "Name": "b", "Ports": [{ "Port": 1 }], "Error": { "Text": "x" }, "More": 1 }]),
        );
        assert_eq!(missing(&earlier, &grown), Vec::<&str>::new());
        let shrunk = lines(&json!([{ "Name": 1 }]));
        assert_eq!(
            missing(&earlier, &shrunk),
            [
                "GET /x[].Error null",
                "GET /x[].Name text",
                "GET /x[].Ports list"
            ]
        );
    }
}
