//! Describes the changes of a service with the keys of a Compose file.

use serde_json::Value;
use shoal_compose::IMAGE_LABEL;
use shoal_protocol::spec::guard::IMPLIED_ORDER;

use crate::diff::Change;
use shoal_protocol::image::without_digest;

/// The Compose key for each field of Docker's API. The first row whose field is a prefix of a path applies.
const KEYS: [(&str, &str); 27] = [
    ("TaskTemplate.ContainerSpec.Args", "command"),
    ("TaskTemplate.ContainerSpec.Command", "entrypoint"),
    ("TaskTemplate.ContainerSpec.Dir", "working_dir"),
    ("TaskTemplate.ContainerSpec.Mounts", "volumes"),
    ("TaskTemplate.ContainerSpec.Hosts", "extra_hosts"),
    ("TaskTemplate.ContainerSpec.Groups", "group_add"),
    ("TaskTemplate.ContainerSpec.OpenStdin", "stdin_open"),
    ("TaskTemplate.ContainerSpec.CapabilityAdd", "cap_add"),
    ("TaskTemplate.ContainerSpec.CapabilityDrop", "cap_drop"),
    ("TaskTemplate.ContainerSpec.Privileges", "security_opt"),
    ("TaskTemplate.ContainerSpec.DNSConfig", "dns"),
    ("TaskTemplate.ContainerSpec.PidMode", "pid"),
    ("TaskTemplate.ContainerSpec.IpcMode", "ipc"),
    ("TaskTemplate.ContainerSpec.", ""),
    (
        "TaskTemplate.Resources.Limits.MemoryBytes",
        "deploy.resources.limits.memory",
    ),
    (
        "TaskTemplate.Resources.Limits.NanoCPUs",
        "deploy.resources.limits.cpus",
    ),
    (
        "TaskTemplate.Resources.Reservations.MemoryBytes",
        "deploy.resources.reservations.memory",
    ),
    (
        "TaskTemplate.Resources.Reservations.NanoCPUs",
        "deploy.resources.reservations.cpus",
    ),
    ("TaskTemplate.RestartPolicy", "restart"),
    ("TaskTemplate.LogDriver", "logging"),
    ("TaskTemplate.Networks", "networks"),
    ("TaskTemplate.", "deploy."),
    ("EndpointSpec.Ports", "ports"),
    ("EndpointSpec.Mode", "deploy.endpoint_mode"),
    ("Mode.Replicated.Replicas", "deploy.replicas"),
    ("Mode", "deploy.mode"),
    ("", "deploy."),
];

/// Numbers from this one up are nanoseconds, bytes or billionths of a CPU, which no file writes in that form.
const PLAIN_NUMBER_MAX: u64 = 1_000_000;

/// Returns a line for each change, in Compose's terms.
pub fn describe(changes: &[Change]) -> Vec<String> {
    let mut lines = Vec::new();
    for change in changes {
        match change {
            Change::Field { path, old, new } => lines.extend(describe_field(path, old, new)),
            Change::Other(_) => lines.push(change.to_string()),
        }
    }

    // A change of labels that shoal sets itself is only shown if it is all that changes.
    if lines.is_empty() {
        lines.extend(changes.iter().map(ToString::to_string));
    }
    lines
}

fn describe_field(path: &str, old: &Value, new: &Value) -> Option<String> {
    if path.ends_with(IMAGE_LABEL) || path.ends_with(IMPLIED_ORDER) {
        return None;
    }

    let key = key_of(path);
    Some(match (old, plain(&key, old), plain(&key, new)) {
        _ if new.is_null() => format!("{key} is removed"),
        (Value::Null, _, Some(new)) => format!("{key}: {new}"),
        (Value::Null, _, None) => format!("{key} is added"),
        (_, Some(old), Some(new)) if old != new => format!("{key}: {old} -> {new}"),
        _ => format!("{key} changes"),
    })
}

fn key_of(path: &str) -> String {
    let (field, key) = KEYS
        .into_iter()
        .find(|(field, _)| path.starts_with(field))
        .unwrap_or_default();
    let rest = &path[field.len()..];

    // The name of a label is chosen by the user, so it keeps its case.
    match rest.split_once("Labels.") {
        Some((_, label)) => format!("{key}labels.{label}"),
        None => format!("{key}{}", snake_case(rest)),
    }
}

fn snake_case(path: &str) -> String {
    let mut text = String::new();
    let mut last = '.';
    for char in path.chars() {
        if char.is_ascii_uppercase() && last.is_ascii_lowercase() {
            text.push('_');
        }
        text.push(char.to_ascii_lowercase());
        last = char;
    }
    text
}

/// Formats a value as a Compose file would write it; `None` if it has a different form there.
fn plain(key: &str, value: &Value) -> Option<String> {
    match value {
        Value::String(text) if key == "image" => Some(without_digest(text).to_owned()),
        Value::String(text) => Some(text.clone()),
        Value::Bool(flag) => Some(flag.to_string()),
        Value::Number(number) => number
            .as_u64()
            .filter(|number| *number < PLAIN_NUMBER_MAX)
            .map(|number| number.to_string()),
        Value::Array(items) => {
            let words: Option<Vec<&str>> = items.iter().map(Value::as_str).collect();
            Some(words?.join(" "))
        }
        Value::Null | Value::Object(_) => None,
    }
}

#[cfg(test)]
mod tests {
    use crate::tests::fixture::Fixture;

    #[test]
    fn people_read_the_keys_of_their_file() {
        let mut fixture = Fixture::new();
        fixture.deploy("services: {web: {image: 'a:1', command: run, user: me, ports: ['80:80'], labels: {A.b: c}}}");
        let draft = fixture.plan(
            "services: {web: {image: 'a:2', command: run fast, ports: ['81:80'], labels: {A.b: d}, stop_signal: INT, \
             environment: {A: b}, deploy: {replicas: 2}}}",
        );

        let lines = draft.unwrap().describe();
        let changes = Vec::from_iter(
            lines
                .iter()
                .map(|line| line.trim_start_matches("update service s_web: ")),
        );
        assert_eq!(
            changes,
            [
                "variable A is added",
                "ports changes",
                "deploy.replicas: 1 -> 2",
                "command: run -> run fast",
                "image: a:1 -> a:2",
                "labels.A.b: c -> d",
                "stop_signal: INT",
                "user is removed",
            ]
        );
    }
}
