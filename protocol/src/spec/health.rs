//! Health checks of containers.

use serde::{Deserialize, Serialize};

use super::error::{SpecError, invalid};
use super::is_zero;

/// The shortest interval or timeout in nanoseconds. Source: SwarmKit, `minimumDuration`.
const NANOS_MIN: u64 = 1_000_000;

/// The health check of a container. Empty texts and zeros mean the image's own setting, else Docker's default.
///
/// Source: Docker Engine API v1.50, `HealthConfig`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct Healthcheck {
    /// `NONE`, `CMD` with a program and its arguments, or `CMD-SHELL` with a command line for the shell.
    #[serde(skip_serializing_if = "is_zero")]
    pub test: Vec<String>,
    /// Nanoseconds between the end of one check and the start of the next.
    #[serde(skip_serializing_if = "is_zero")]
    pub interval: u64,
    /// Nanoseconds after which a check is killed and counts as failed.
    #[serde(skip_serializing_if = "is_zero")]
    pub timeout: u64,
    /// Number of consecutive failures that make a container unhealthy.
    #[serde(skip_serializing_if = "is_zero")]
    pub retries: u64,
    /// Nanoseconds after the container's start during which failures do not count, until the first success.
    #[serde(skip_serializing_if = "is_zero")]
    pub start_period: u64,
    /// Nanoseconds between checks during the start period.
    #[serde(skip_serializing_if = "is_zero")]
    pub start_interval: u64,
}

/// Checks a spec's health check. Error texts are SwarmKit's where it has them.
pub(super) fn validate(check: &Healthcheck) -> Result<(), SpecError> {
    for (name, nanos) in [
        ("Interval", check.interval),
        ("Timeout", check.timeout),
        ("StartPeriod", check.start_period),
        ("StartInterval", check.start_interval),
    ] {
        if nanos != 0 && nanos < NANOS_MIN {
            return invalid(format!("ContainerSpec: {name} in HealthConfig cannot be less than 1ms"));
        }
    }
    match check.test.split_first().map(|(kind, rest)| (kind.as_str(), rest)) {
        None | Some(("NONE", _)) => Ok(()),
        Some(("CMD" | "CMD-SHELL", [])) => invalid("ContainerSpec: Test in HealthConfig has no command"),
        Some(("CMD" | "CMD-SHELL", _)) => Ok(()),
        Some((kind, _)) => invalid(format!("ContainerSpec: Unknown healthcheck type '{kind}' (expected 'CMD')")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checks_of_dockers_client_are_read_and_nonsense_refused() {
        let read = |json: &str| crate::json::read::<Healthcheck>(json).unwrap();
        let check = read(r#"{"Test":["CMD-SHELL","true"],"Interval":1000000000,"Retries":2}"#);
        assert_eq!((check.test.len(), check.interval, check.retries, check.timeout), (2, 1_000_000_000, 2, 0));
        for (json, good) in [
            (r#"{}"#, true),
            (r#"{"Test":null}"#, true),
            (r#"{"Test":["NONE"]}"#, true),
            (r#"{"Test":["CMD","a","b"],"Timeout":1000000}"#, true),
            (r#"{"Test":["CMD"]}"#, false),
            (r#"{"Test":["CMD-SHELL"]}"#, false),
            (r#"{"Test":["curl"]}"#, false),
            (r#"{"Interval":999999}"#, false),
            (r#"{"StartInterval":1}"#, false),
        ] {
            assert_eq!(validate(&read(json)).is_ok(), good, "{json}");
        }
    }
}
