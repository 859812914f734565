//! Health checks of containers.

use serde::{Deserialize, Serialize};

use super::error::{SpecError, invalid};
use super::is_zero;

/// The shortest interval or timeout in nanoseconds. Source: SwarmKit, `minimumDuration`.
const NANOS_MIN: u64 = 1_000_000;

/// What precedes a host name in a command line.
const HOST_PREFIXES: [&str; 7] = ["://", "@", "/dev/tcp/", " -h", " -h ", " --host ", "host="];

/// The health check of a container. Empty strings and zeros mean the image's own setting, else Docker's default.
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

impl Healthcheck {
    /// Returns true if the command names `host` as a server: in a URL, before a port, or after `-h` or `--host`. Other
    /// mentions do not count, because programs, users and databases are often named like their service.
    pub fn calls_host(&self, host: &str) -> bool {
        let command = self
            .test
            .join(" ")
            .to_ascii_lowercase()
            .replace(['"', '\''], "");

        command
            .match_indices(&host.to_ascii_lowercase())
            .any(|(start, found)| {
                is_host_position(&command[..start], &command[start + found.len()..])
            })
    }
}

/// Returns true if the word between `before` and `after` in a command line is a whole host name.
fn is_host_position(before: &str, after: &str) -> bool {
    let is_user = after
        .split([' ', '/'])
        .next()
        .is_some_and(|rest| rest.contains('@'));
    if is_user || after.starts_with(is_name_char) {
        return false;
    }

    let has_prefix = HOST_PREFIXES.iter().any(|prefix| before.ends_with(prefix));
    let has_port = after
        .strip_prefix([':', ' '])
        .and_then(|rest| rest.split([' ', '/', ';', '|', ')']).next())
        .is_some_and(|port| port.parse::<u16>().is_ok());
    has_prefix || (has_port && !before.ends_with(is_name_char))
}

fn is_name_char(char: char) -> bool {
    char.is_ascii_alphanumeric() || "-_.".contains(char)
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
            return invalid(format!(
                "ContainerSpec: {name} in HealthConfig cannot be less than 1ms"
            ));
        }
    }

    let Some((kind, command)) = check.test.split_first() else {
        return Ok(());
    };
    match kind.as_str() {
        "CMD" | "CMD-SHELL" if command.is_empty() => {
            invalid("ContainerSpec: Test in HealthConfig has no command")
        }
        "CMD" | "CMD-SHELL" | "NONE" => Ok(()),
        _ => invalid(format!(
            "ContainerSpec: Unknown healthcheck type '{kind}' (expected 'CMD')"
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_counts_as_a_host_only_where_a_server_is_named() {
        for (command, want) in [
            ("curl -f http://DB/health", true),
            ("node -e \"fetch('http://db:3000/')\"", true),
            ("wget -q db:80/ready", true),
            ("nc -z db 5432 || exit 1", true),
            ("pg_isready -h 'db'", true),
            ("psql postgres://user@db/shop", true),
            ("psql postgres://db:secret@localhost/db", false),
            ("pg_isready -U db 2>/dev/null", false),
            ("db members", false),
            ("curl http://db.example.test:80 mydb:80 tasks.db:80", false),
        ] {
            let check = Healthcheck {
                test: vec!["CMD-SHELL".to_owned(), command.to_owned()],
                ..Default::default()
            };
            assert_eq!(check.calls_host("Db"), want, "{command}");
        }
    }

    #[test]
    fn checks_of_dockers_client_are_read_and_nonsense_refused() {
        let read = |json: &str| crate::json::read::<Healthcheck>(json).unwrap();
        let check = read(r#"{"Test":["CMD-SHELL","true"],"Interval":1000000000,"Retries":2}"#);
        assert_eq!(
            (
                check.test.len(),
                check.interval,
                check.retries,
                check.timeout
            ),
            (2, 1_000_000_000, 2, 0)
        );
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
