//! Flags for the health check of a container. Source: docker/cli, `healthCheckOptions` and `updateHealthcheck`.

use shoal_protocol::spec::{ContainerSpec, Healthcheck};

use super::optional::set;
use crate::error::CliError;
use shoal_protocol::text::units::Nanos;

/// The flags, which `service create` and `service update` share.
#[derive(Debug, Default, PartialEq, clap::Args)]
pub(crate) struct HealthArgs {
    /// Command to run to check health
    #[arg(long, allow_hyphen_values = true, value_name = "COMMAND")]
    health_cmd: Option<String>,
    /// Time between running the check (ns|us|ms|s|m|h)
    #[arg(long, value_name = "DURATION")]
    health_interval: Option<Nanos>,
    /// Consecutive failures needed to report unhealthy
    #[arg(long, value_name = "N")]
    health_retries: Option<u64>,
    /// Time between running the check during the start period (ns|us|ms|s|m|h)
    #[arg(long, value_name = "DURATION")]
    health_start_interval: Option<Nanos>,
    /// Start period for the container to initialize before counting retries towards unstable (ns|us|ms|s|m|h)
    #[arg(long, value_name = "DURATION")]
    health_start_period: Option<Nanos>,
    /// Maximum time to allow one check to run (ns|us|ms|s|m|h)
    #[arg(long, value_name = "DURATION")]
    health_timeout: Option<Nanos>,
    /// Disable any container-specified HEALTHCHECK
    #[arg(long)]
    no_healthcheck: bool,
}

/// The test that disables the image's own health check.
const NONE: &str = "NONE";

impl HealthArgs {
    /// Applies the flags to a spec. Empty and zero values leave the setting to the image.
    pub(crate) fn apply(&self, container: &mut ContainerSpec) -> Result<(), CliError> {
        let has_options = self.has_health_options();
        if self.no_healthcheck && has_options {
            return Err(CliError::Misused(
                "--no-healthcheck conflicts with --health-* options".to_owned(),
            ));
        }

        if self.no_healthcheck {
            container.healthcheck = Some(Healthcheck {
                test: vec![NONE.to_owned()],
                ..Healthcheck::default()
            });
        }
        if !has_options {
            return Ok(());
        }

        let check = container.healthcheck.get_or_insert_default();
        if check.test.first().is_some_and(|kind| kind == NONE) {
            check.test.clear();
        }
        if let Some(line) = &self.health_cmd {
            check.test = if line.is_empty() {
                Vec::new()
            } else {
                vec!["CMD-SHELL".to_owned(), line.clone()]
            };
        }

        set(
            &mut check.interval,
            self.health_interval.map(|nanos| nanos.0),
        );
        set(&mut check.timeout, self.health_timeout.map(|nanos| nanos.0));
        set(
            &mut check.start_period,
            self.health_start_period.map(|nanos| nanos.0),
        );
        set(
            &mut check.start_interval,
            self.health_start_interval.map(|nanos| nanos.0),
        );
        set(&mut check.retries, self.health_retries);
        Ok(())
    }

    /// Reports whether any `--health-*` flag was given.
    fn has_health_options(&self) -> bool {
        let without_options = Self {
            no_healthcheck: self.no_healthcheck,
            ..Self::default()
        };
        *self != without_options
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn nanos(text: &str) -> Option<Nanos> {
        Some(text.parse().unwrap())
    }

    #[test]
    fn flags_change_the_check_as_dockers_client_does() {
        let of = |before: Value, args: HealthArgs| {
            let mut container =
                shoal_protocol::json::read_value(json!({"Healthcheck": before})).unwrap();
            args.apply(&mut container)
                .map(|()| json!(container.healthcheck))
        };
        let cmd = |line: &str| HealthArgs {
            health_cmd: Some(line.to_owned()),
            ..HealthArgs::default()
        };
        let none = || HealthArgs {
            no_healthcheck: true,
            ..HealthArgs::default()
        };
        for (name, before, args, want) in [
            ("nothing", Value::Null, HealthArgs::default(), Value::Null),
            (
                "a command",
                Value::Null,
                cmd("a b"),
                json!({"Test": ["CMD-SHELL", "a b"]}),
            ),
            (
                "the image's command",
                json!({"Test": ["CMD", "a"], "Retries": 2}),
                cmd(""),
                json!({"Retries": 2}),
            ),
            (
                "times",
                json!({"Test": ["CMD", "a"], "Timeout": 5}),
                HealthArgs {
                    health_interval: nanos("2s"),
                    health_timeout: nanos("0"),
                    health_start_period: nanos("3s"),
                    health_start_interval: nanos("1ms"),
                    health_retries: Some(4),
                    ..HealthArgs::default()
                },
                json!({"Test": ["CMD", "a"], "Interval": 2_000_000_000u64, "StartPeriod": 3_000_000_000u64,
                    "StartInterval": 1_000_000, "Retries": 4}),
            ),
            (
                "none",
                json!({"Test": ["CMD", "a"], "Retries": 2}),
                none(),
                json!({"Test": ["NONE"]}),
            ),
            (
                "some again",
                json!({"Test": ["NONE"]}),
                cmd("a"),
                json!({"Test": ["CMD-SHELL", "a"]}),
            ),
            (
                "the image's again",
                json!({"Test": ["NONE"]}),
                HealthArgs {
                    health_retries: Some(1),
                    ..HealthArgs::default()
                },
                json!({"Retries": 1}),
            ),
        ] {
            assert_eq!(of(before, args).unwrap(), want, "{name}");
        }
        let both = HealthArgs {
            no_healthcheck: true,
            ..cmd("a")
        };
        assert!(
            of(Value::Null, both)
                .unwrap_err()
                .to_string()
                .contains("conflicts with --health-* options")
        );
    }
}
