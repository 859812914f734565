//! Reads the request of `docker update`. Pure. Source: Docker Engine API v1.50, `ContainerUpdate`.

use serde_json::{Map, Value};
use shoal_containers::driver::keeper::{OwnSettings, Update};
use shoal_protocol::json;
use shoal_protocol::spec::validate::validate_standalone;
use shoal_protocol::spec::{ContainerSpec, Limits};

use super::host_config::{HostConfig, without_effect};
use crate::ApiError;

/// The settings that can change. Clients send zero for those that stay, but null for the last one.
const CHANGING: [&str; 6] = ["RestartPolicy", "Memory", "NanoCpus", "CpuQuota", "CpuPeriod", "PidsLimit"];

/// Returns the change that a request asks for, and warnings about what has no effect.
pub(crate) fn read_update(body: &str) -> Result<(Update, Vec<String>), ApiError> {
    let invalid = |error: &dyn std::fmt::Display| ApiError::invalid(format!("invalid JSON: {error}"));
    let mut sent: Map<String, Value> = serde_json::from_str(body).map_err(|error| invalid(&error))?;
    let host: HostConfig = json::read_value(sent.clone().into()).map_err(|error| invalid(&error))?;
    host.refuse_unsupported()?;
    let ignored = host.ignored(&sent);
    let is_given =
        |(name, value): &(&str, Value)| if *name == "PidsLimit" { !value.is_null() } else { !json::is_zero(value) };
    let names = CHANGING.iter().chain(&ignored);
    let given: Vec<_> = names.filter_map(|name| Some((*name, json::take(&mut sent, name)?))).filter(is_given).collect();
    let update = move |limits: &mut Limits, settings: &mut OwnSettings| {
        let mut shown = settings.shown["HostConfig"].as_object().cloned().unwrap_or_default();
        // Two ways to say the same, of which the newer one holds.
        if given.iter().any(|(name, _)| matches!(*name, "NanoCpus" | "CpuQuota")) {
            shown.retain(|name, _| !["NanoCpus", "CpuQuota"].iter().any(|own| own.eq_ignore_ascii_case(name)));
        }
        for (name, value) in given {
            json::take(&mut shown, name);
            shown.insert(name.to_owned(), value);
        }
        let host: HostConfig = json::read_value(shown.clone().into()).map_err(|error| error.to_string())?;
        (*limits, settings.restart, settings.shown["HostConfig"]) = (host.limits(), host.restart()?, shown.into());
        validate_standalone(&ContainerSpec::default(), limits).map_err(|error| error.to_string())
    };
    Ok((Box::new(update), ignored.into_iter().map(without_effect).collect()))
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use shoal_containers::driver::keeper::Restart;

    use super::*;

    #[test]
    fn settings_that_a_request_leaves_at_zero_stay() {
        const MB: u64 = 1 << 20;
        let before =
            json!({"memory": 9 * MB, "NanoCpus": 7_000_000, "PidsLimit": 5, "RestartPolicy": {"Name": "always"}});
        for (request, want) in [
            (json!({"Memory": 0, "PidsLimit": null, "RestartPolicy": {"Name": ""}}), Ok((9, 7, 5, Restart::Always))),
            (json!({"Memory": 8 * MB, "PidsLimit": 0, "RestartPolicy": {"Name": "no"}}), Ok((8, 7, 0, Restart::Never))),
            (json!({"CpuQuota": 50_000, "PidsLimit": -1}), Ok((9, 500, 0, Restart::Always))),
            (json!({"Memory": 1}), Err("memory")),
            (json!({"RestartPolicy": {"Name": "often"}}), Err("unknown policy")),
        ] {
            let mut settings = OwnSettings { shown: json!({"HostConfig": before}), ..OwnSettings::default() };
            let mut limits = Limits::default();
            let updated = read_update(&request.to_string()).unwrap().0(&mut limits, &mut settings);
            let got = (limits.memory_bytes / MB, limits.nano_cpus / 1_000_000, limits.pids, settings.restart);
            match want {
                Ok(want) => assert_eq!((updated, got), (Ok(()), want), "{request}"),
                Err(words) => assert!(updated.unwrap_err().contains(words), "{request}"),
            }
        }
        assert_eq!(read_update(r#"{"CpuShares":2}"#).unwrap().1, [without_effect("CpuShares")]);
    }
}
