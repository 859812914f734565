//! Parses the request of `docker update`. Pure. Source: Docker Engine API v1.50, `ContainerUpdate`.

use serde_json::{Map, Value};
use shoal_containers::driver::container_manager::{StandaloneSettings, Update};
use shoal_protocol::json;
use shoal_protocol::spec::validate::validate_standalone;
use shoal_protocol::spec::{ContainerSpec, Limits};

use super::host_config::{HostConfig, ignored_warning};
use super::invalid_json;
use crate::ApiError;

/// The settings that can be updated. Clients send zero to leave one unchanged, or null for `PidsLimit`.
const UPDATABLE: [&str; 6] = [
    "RestartPolicy",
    "Memory",
    "NanoCpus",
    "CpuQuota",
    "CpuPeriod",
    "PidsLimit",
];

/// The settings that define the same CPU limit, so that an update of either replaces both.
const CPU_LIMITS: [&str; 2] = ["NanoCpus", "CpuQuota"];

/// Returns the change that a request asks for, and warnings about ignored settings.
pub(crate) fn parse_update(body: &str) -> Result<(Update, Vec<String>), ApiError> {
    let mut sent: Map<String, Value> = serde_json::from_str(body).map_err(invalid_json)?;
    let host: HostConfig = json::read_value(sent.clone().into()).map_err(invalid_json)?;
    host.refuse_unsupported()?;
    let ignored = host.ignored(&sent);

    let mut changes = Vec::new();
    for &name in UPDATABLE.iter().chain(&ignored) {
        // `take` returns `None` for null.
        if let Some(value) = json::take(&mut sent, name)
            && (name == "PidsLimit" || !json::is_zero(&value))
        {
            changes.push((name, value));
        }
    }

    let update: Update = Box::new(move |limits, settings| apply(changes, limits, settings));
    let warnings = ignored.into_iter().map(ignored_warning).collect();
    Ok((update, warnings))
}

/// Merges `changes` into a container's stored `HostConfig`, and derives its limits and restart policy from the result.
fn apply(
    changes: Vec<(&str, Value)>,
    limits: &mut Limits,
    settings: &mut StandaloneSettings,
) -> Result<(), String> {
    let mut merged = settings.shown["HostConfig"]
        .as_object()
        .cloned()
        .unwrap_or_default();
    if changes.iter().any(|(name, _)| CPU_LIMITS.contains(name)) {
        merged.retain(|name, _| !CPU_LIMITS.iter().any(|key| key.eq_ignore_ascii_case(name)));
    }
    for (name, value) in changes {
        // The stored name may differ in case.
        json::take(&mut merged, name);
        merged.insert(name.to_owned(), value);
    }

    let host: HostConfig =
        json::read_value(merged.clone().into()).map_err(|error| error.to_string())?;
    settings.restart = host.restart().map_err(|error| error.to_string())?;
    settings.shown["HostConfig"] = merged.into();
    *limits = host.limits();

    validate_standalone(&ContainerSpec::default(), limits).map_err(|error| error.to_string())
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use shoal_containers::driver::container_manager::Restart;

    use super::*;

    #[test]
    fn settings_that_a_request_leaves_at_zero_stay() {
        const MB: u64 = 1 << 20;
        let before = json!({"memory": 9 * MB, "NanoCpus": 7_000_000, "PidsLimit": 5, "RestartPolicy": {"Name": "always"}});
        for (request, want) in [
            (
                json!({"Memory": 0, "PidsLimit": null, "RestartPolicy": {"Name": ""}}),
                Ok((9, 7, 5, Restart::Always)),
            ),
            (
                json!({"Memory": 8 * MB, "PidsLimit": 0, "RestartPolicy": {"Name": "no"}}),
                Ok((8, 7, 0, Restart::Never)),
            ),
            (
                json!({"CpuQuota": 50_000, "PidsLimit": -1}),
                Ok((9, 500, 0, Restart::Always)),
            ),
            (json!({"Memory": 1}), Err("memory")),
            (
                json!({"RestartPolicy": {"Name": "often"}}),
                Err("unknown policy"),
            ),
        ] {
            let mut settings = StandaloneSettings {
                shown: json!({"HostConfig": before}),
                ..StandaloneSettings::default()
            };
            let mut limits = Limits::default();
            let updated = parse_update(&request.to_string()).unwrap().0(&mut limits, &mut settings);
            let got = (
                limits.memory_bytes / MB,
                limits.nano_cpus / 1_000_000,
                limits.pids,
                settings.restart,
            );
            match want {
                Ok(want) => assert_eq!((updated, got), (Ok(()), want), "{request}"),
                Err(words) => assert!(updated.unwrap_err().contains(words), "{request}"),
            }
        }
        assert_eq!(
            parse_update(r#"{"CpuShares":2}"#).unwrap().1,
            [ignored_warning("CpuShares")]
        );
    }
}
