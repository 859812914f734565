//! Keeps `Privileged`, `Devices`, `DeviceRequests`, `PidMode` and `IpcMode` across updates by clients that do not know
//! these extensions of Swarm's spec.
//!
//! Such a client drops unknown fields when it reads a spec, so `docker service scale` would replace all tasks by ones
//! without their devices.

use axum::http::HeaderMap;
use serde_json::Value;
use shoal_protocol::spec::ServiceSpec;
use shoal_protocol::{Level, json};

use crate::server::client_version::client_level;

/// Copies the extensions that the request's `body` does not mention from the `current` spec. Returns a warning if there
/// were any.
pub(super) fn keep_omitted(
    spec: &mut ServiceSpec,
    current: &ServiceSpec,
    headers: &HeaderMap,
    body: &str,
) -> Option<String> {
    let level = client_level(headers);
    let is_dropped =
        |field: &str, since: Level| level < Some(since) && container_field(body, field).is_none();

    let container = &mut spec.task_template.container_spec;
    let current = &current.task_template.container_spec;
    let mut kept = Vec::new();
    if current.privileged && is_dropped("Privileged", Level::OLDEST) {
        container.privileged = true;
        kept.push("stays privileged");
    }
    if !current.devices.is_empty() && is_dropped("Devices", Level::OLDEST) {
        container.devices.clone_from(&current.devices);
        kept.push("keeps its devices");
    }
    if !current.device_requests.is_empty() && is_dropped("DeviceRequests", Level::OLDEST) {
        container
            .device_requests
            .clone_from(&current.device_requests);
        kept.push("keeps its CDI devices");
    }
    if current.pid_mode.is_host() && is_dropped("PidMode", Level::HOST_NAMESPACES) {
        container.pid_mode = current.pid_mode;
        kept.push("stays in its node's PID namespace");
    }
    if current.ipc_mode.is_host() && is_dropped("IpcMode", Level::HOST_NAMESPACES) {
        container.ipc_mode = current.ipc_mode;
        kept.push("stays in its node's IPC namespace");
    }

    if kept.is_empty() {
        return None;
    }
    Some(format!(
        "the service {}; use shoal's own client to change that",
        kept.join(" and ")
    ))
}

/// Returns a field of `TaskTemplate.ContainerSpec` in a request's body.
fn container_field(body: &str, name: &str) -> Option<Value> {
    let mut value: Value = serde_json::from_str(body).ok()?;
    for field in ["TaskTemplate", "ContainerSpec", name] {
        value = json::take(value.as_object_mut()?, field)?;
    }
    Some(value)
}

#[cfg(test)]
mod tests {
    use axum::http::header::USER_AGENT;

    use super::*;

    #[test]
    fn dockers_client_keeps_the_gpus_of_a_service() {
        let json = r#"{"TaskTemplate":{"ContainerSpec":{"DeviceRequests":[{"Count":1}]}}}"#;
        let current = ServiceSpec::read(json).unwrap();
        for (agent, want) in [("Docker-Client/28.2.2", 1), ("shoal/0.7.0", 0)] {
            let headers = HeaderMap::from_iter([(USER_AGENT, agent.parse().unwrap())]);
            let mut spec = ServiceSpec::default();
            keep_omitted(&mut spec, &current, &headers, "{}");
            assert_eq!(
                spec.task_template.container_spec.device_requests.len(),
                want,
                "{agent}"
            );
        }
    }

    #[test]
    fn a_client_before_0_8_keeps_the_namespaces_of_a_service() {
        let json = r#"{"TaskTemplate":{"ContainerSpec":{"PidMode":"host","IpcMode":"host"}}}"#;
        let current = ServiceSpec::read(json).unwrap();
        let own_pids = r#"{"TaskTemplate":{"ContainerSpec":{"PidMode":""}}}"#;
        for (agent, body, want) in [
            ("Docker-Client/28.2.2", "{}", [true, true]),
            ("shoal/0.7.0", "{}", [true, true]),
            ("shoal/0.8.0", "{}", [false, false]),
            ("curl/8", own_pids, [false, true]),
        ] {
            let headers = HeaderMap::from_iter([(USER_AGENT, agent.parse().unwrap())]);
            let mut spec = ServiceSpec::read(body).unwrap();
            keep_omitted(&mut spec, &current, &headers, body);
            let container = spec.task_template.container_spec;
            let got = [container.pid_mode.is_host(), container.ipc_mode.is_host()];
            assert_eq!(got, want, "{agent}");
        }
    }

    #[test]
    fn only_a_client_that_knows_an_extension_removes_it() {
        let body = |fields: &str| format!(r#"{{"TaskTemplate":{{"ContainerSpec":{{{fields}}}}}}}"#);
        let current = ServiceSpec::read(&body(
            r#""Privileged":true,"Devices":[{"PathOnHost":"/dev/dri"}]"#,
        ))
        .unwrap();
        for (agent, fields, want) in [
            ("Docker-Client/28.2.2 (linux)", "", (true, 1)),
            ("shoal/0.7.0", "", (false, 0)),
            ("curl/8", r#""privileged":false"#, (false, 1)),
            ("curl/8", r#""Privileged":false,"Devices":[]"#, (false, 0)),
        ] {
            let mut spec = ServiceSpec::read(&body(fields)).unwrap();
            let headers = HeaderMap::from_iter([(USER_AGENT, agent.parse().unwrap())]);
            let warning = keep_omitted(&mut spec, &current, &headers, &body(fields));
            let container = spec.task_template.container_spec;
            assert_eq!(
                (container.privileged, container.devices.len()),
                want,
                "{agent} {fields}"
            );
            assert_eq!(warning.is_some(), want != (false, 0), "{agent} {fields}");
        }
    }
}
