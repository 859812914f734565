//! Creates services in which one field is unusual: absent, `null`, empty, zero, of another type, or with its name in
//! another case. Covers all fields of the types that the daemon reads.
//!
//! A service that is accepted is then read, updated with the spec as it was read, and removed. Only the status codes
//! are recorded.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use shoal_tests::http;

use super::rust_client::Steps;
use super::script::{OUTPACED, OUTPACED_MAX};

/// Timeout of a request.
const WAIT: Duration = Duration::from_secs(60);

/// The version of Docker's API for all requests, which both clusters support.
const API: &str = "/v1.41";

/// Name of the service and of its secret, config and network.
const NAME: &str = "fields";

/// Recorded in place of a status if the daemon closed the connection without an answer.
const NO_ANSWER: u16 = 0;

/// The changes that are tried with each field.
const CHANGES: [&str; 6] = [
    "absent",
    "null",
    "empty",
    "zero",
    "another type",
    "another case",
];

/// Sends all changed services to a manager. Returns one step per field.
pub fn run(socket: &Path) -> Result<Steps> {
    let ask = |method: &str, path: &str, body: &Value| -> Result<(u16, Value)> {
        let body = if body.is_null() {
            String::new()
        } else {
            body.to_string()
        };
        // An engine that panics in a request closes the connection.
        let Ok(answer) = http::unix(socket, method, &format!("{API}{path}"), &body, WAIT) else {
            return Ok((NO_ANSWER, Value::Null));
        };
        Ok((
            answer.status,
            serde_json::from_slice(&answer.body).unwrap_or_default(),
        ))
    };
    let made = |path: &str, id: &str, body: Value| -> Result<String> {
        let (status, answer) = ask("POST", path, &body)?;
        ensure!(status == 201, "{path}: {status} {answer}");
        Ok(answer[id].as_str().context("no identifier")?.to_owned())
    };
    let secret = made(
        "/secrets/create",
        "ID",
        json!({"Name": NAME, "Data": "YQ=="}),
    )?;
    let config = made(
        "/configs/create",
        "ID",
        json!({"Name": NAME, "Data": "YQ=="}),
    )?;
    let network = made(
        "/networks/create",
        "Id",
        json!({"Name": NAME, "Driver": "overlay"}),
    )?;
    let whole = service(&secret, &config, &network);
    let mut steps = Steps::new();
    for path in paths(&whole) {
        let mut answers = Vec::new();
        for change in CHANGES {
            let Some(body) = changed(&whole, &path, change) else {
                continue;
            };
            let (status, created) = ask("POST", "/services/create", &body)?;
            let mut told = status.to_string();
            if status == 201 {
                let id = created["ID"].as_str().context("no identifier")?;
                let service = format!("/services/{id}");
                let mut updated = NO_ANSWER;
                for _ in 0..OUTPACED_MAX {
                    let (_, found) = ask("GET", &service, &Value::Null)?;
                    let path = format!("{service}/update?version={}", found["Version"]["Index"]);
                    let (status, answer) = ask("POST", &path, &found["Spec"])?;
                    updated = status;
                    if !answer["message"]
                        .as_str()
                        .is_some_and(|text| text.contains(OUTPACED))
                    {
                        break;
                    }
                }
                let removed = ask("DELETE", &service, &Value::Null)?.0;
                told = format!("{told}, updated {updated}, removed {removed}");
            }
            answers.push(format!("{change}: {told}"));
        }
        steps.push((path, answers.join("\n")));
    }
    for (kind, id) in [
        ("secrets", secret),
        ("configs", config),
        ("networks", network),
    ] {
        ask("DELETE", &format!("/{kind}/{id}"), &Value::Null)?;
    }
    Ok(steps)
}

/// Returns a service without tasks that has all fields which both clusters accept.
fn service(secret: &str, config: &str, network: &str) -> Value {
    let file = json!({"Name": "f", "UID": "0", "GID": "0", "Mode": 292});
    let policy = json!({"Parallelism": 1, "Delay": 1, "FailureAction": "continue", "Monitor": 1, "MaxFailureRatio": 0.5, "Order": "start-first"});
    let container = json!({
        "Image": "nosuch:1", "Labels": {"a": "b"}, "Command": ["a"], "Args": ["a"], "Hostname": "h", "Env": ["A=1"], "Dir": "/tmp",
        "User": "0", "Groups": ["1"], "Privileges": {"SELinuxContext": {"Disable": true}}, "Init": true, "StopSignal": "SIGTERM", "TTY": true, "OpenStdin": true,
        "ReadOnly": true, "StopGracePeriod": 1_000_000_000, "Isolation": "default", "Hosts": ["10.0.0.1 h"],
        "DNSConfig": {"Nameservers": ["10.0.0.1"], "Search": ["x"], "Options": ["ndots:1"]},
        "Healthcheck": {"Test": ["CMD", "a"], "Interval": 1_000_000_000, "Timeout": 1_000_000_000, "Retries": 1, "StartPeriod": 1_000_000_000},
        "Mounts": [{"Type": "volume", "Source": "vol", "Target": "/v", "ReadOnly": true, "Consistency": "default",
            "VolumeOptions": {"NoCopy": true, "Labels": {"a": "b"}, "DriverConfig": {"Name": "local"}}},
            {"Type": "tmpfs", "Target": "/t", "TmpfsOptions": {"SizeBytes": 65_536, "Mode": 511}},
            {"Type": "bind", "Source": "/tmp", "Target": "/b", "BindOptions": {"Propagation": "rprivate", "NonRecursive": true}}],
        "Secrets": [{"SecretID": secret, "SecretName": NAME, "File": file}],
        "Configs": [{"ConfigID": config, "ConfigName": NAME, "File": file}],
        "Sysctls": {"net.core.somaxconn": "512"}, "CapabilityAdd": ["CAP_NET_ADMIN"], "CapabilityDrop": ["CAP_CHOWN"],
        "Ulimits": [{"Name": "nofile", "Soft": 100, "Hard": 200}]
    });
    json!({
        "Name": NAME,
        "Labels": {"test": NAME},
        "Mode": {"Replicated": {"Replicas": 0}},
        "UpdateConfig": policy,
        "RollbackConfig": policy,
        "EndpointSpec": {"Mode": "vip", "Ports": [{"Name": "p", "Protocol": "tcp", "TargetPort": 80, "PublishedPort": 8099, "PublishMode": "ingress"}]},
        "TaskTemplate": {
            "ContainerSpec": container,
            "Resources": {"Limits": {"NanoCPUs": 100_000_000, "MemoryBytes": 16_777_216, "Pids": 50}, "Reservations": {"NanoCPUs": 1_000_000,
                "MemoryBytes": 4_194_304, "GenericResources": [{"DiscreteResourceSpec": {"Kind": "SSD", "Value": 1}}]}},
            "RestartPolicy": {"Condition": "on-failure", "Delay": 1, "MaxAttempts": 1, "Window": 1},
            "Placement": {"Constraints": ["node.role==manager"], "MaxReplicas": 3, "Preferences": [{"Spread": {"SpreadDescriptor": "node.labels.zone"}}],
                "Platforms": [{"Architecture": "x86_64", "OS": "linux"}]},
            "Networks": [{"Target": network, "Aliases": ["x"], "DriverOpts": {"a": "b"}}],
            "LogDriver": {"Name": "json-file", "Options": {"max-size": "1m"}},
            "ForceUpdate": 1,
            "Runtime": "container"
        }
    })
}

/// Returns the paths of all fields as JSON Pointers (RFC 6901). The keys of maps are left out, because users choose
/// them.
fn paths(value: &Value) -> Vec<String> {
    const MAPS: [&str; 4] = ["Labels", "Sysctls", "Options", "DriverOpts"];
    let below = |name: String, value: &Value| {
        let is_map = MAPS.iter().any(|map| name == *map);
        let deeper = if is_map { Vec::new() } else { paths(value) };
        std::iter::once(format!("/{name}"))
            .chain(deeper.into_iter().map(move |path| format!("/{name}{path}")))
            .collect::<Vec<_>>()
    };
    match value {
        Value::Object(members) => members
            .iter()
            .flat_map(|(name, value)| below(name.clone(), value))
            .collect(),
        // Only the fields of an item are listed, because the item itself has no name.
        Value::Array(items) => items
            .iter()
            .enumerate()
            .filter(|(_, item)| item.is_object())
            .flat_map(|(place, item)| below(place.to_string(), item).into_iter().skip(1))
            .collect(),
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => Vec::new(),
    }
}

/// Returns the service with one field changed; `None` if the change does not apply to the field's type.
fn changed(whole: &Value, path: &str, change: &str) -> Option<Value> {
    let mut body = whole.clone();
    let (parent, name) = path.rsplit_once('/')?;
    let parent = body.pointer_mut(parent)?.as_object_mut()?;
    let value = parent.remove(name)?;
    let (name, value) = match (change, value) {
        ("absent", _) => return Some(body),
        ("null", _) => (name.to_owned(), Value::Null),
        ("empty", Value::String(_)) => (name.to_owned(), json!("")),
        ("empty", Value::Array(_)) => (name.to_owned(), json!([])),
        ("empty", Value::Object(_)) => (name.to_owned(), json!({})),
        ("zero", Value::Number(_)) => (name.to_owned(), json!(0)),
        ("zero", Value::Bool(_)) => (name.to_owned(), json!(false)),
        ("another type", Value::String(_) | Value::Bool(_)) => (name.to_owned(), json!(7)),
        ("another type", Value::Number(_) | Value::Array(_) | Value::Object(_)) => {
            (name.to_owned(), json!("x"))
        }
        ("another case", value) => (name.to_lowercase(), value),
        _ => return None,
    };
    parent.insert(name, value);
    Some(body)
}

#[cfg(test)]
mod tests {
    use shoal_protocol::json::ZeroValues;
    use shoal_protocol::spec::ServiceSpec;

    use super::*;

    #[test]
    fn every_field_that_is_taken_is_tried() {
        // Fields that exclude others in the service, fields that are newer than the engine to compare with, and
        // those that only shoal has.
        const OTHERS: [&str; 25] = [
            "PidMode",
            "IpcMode",
            "DeviceRequests",
            "Driver",
            "DeviceIDs",
            "Count",
            "Privileged",
            "Devices",
            "PathOnHost",
            "PathInContainer",
            "CgroupPermissions",
            "ResolvedImages",
            "Global",
            "GlobalJob",
            "ReplicatedJob",
            "MaxConcurrent",
            "TotalCompletions",
            "NamedResourceSpec",
            "StartInterval",
            "OomScoreAdj",
            "NoNewPrivileges",
            "Seccomp",
            "AppArmor",
            "CreateMountpoint",
            "Subpath",
        ];
        let whole = service("a", "b", "c");
        let paths = paths(&whole);
        for (parent, name) in ZeroValues::of_type::<ServiceSpec>().names() {
            let is_refused = ZeroValues::of_type::<ServiceSpec>().is_opaque(parent, name);
            let is_there = paths.iter().any(|path| path.ends_with(&format!("/{name}")));
            assert!(
                is_refused || is_there || OTHERS.contains(&name),
                "{parent}.{name}"
            );
        }
        assert!(paths.iter().all(|path| whole.pointer(path).is_some()));
    }

    #[test]
    fn one_field_is_changed() {
        let whole = json!({"A": {"B": [{"C": 1}]}});
        assert_eq!(paths(&whole), ["/A", "/A/B", "/A/B/0/C"]);
        for (change, want) in [
            ("absent", json!({"A": {"B": [{}]}})),
            ("zero", json!({"A": {"B": [{"C": 0}]}})),
            ("another case", json!({"A": {"B": [{"c": 1}]}})),
        ] {
            assert_eq!(changed(&whole, "/A/B/0/C", change), Some(want));
        }
        assert_eq!(changed(&whole, "/A/B/0/C", "empty"), None);
    }
}
