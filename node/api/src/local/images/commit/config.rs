//! The `config` of an image, which has the defaults for its containers. Pure. Sources: OCI image specification 1.1,
//! "Image Configuration"; moby, `daemon/commit.go`, for the merge rules.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};
use shoal_protocol::json;

use crate::local::containers::request::StringOrList;

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct ImageConfig {
    pub(super) user: String,
    pub(super) working_dir: String,
    pub(super) stop_signal: String,
    /// In a merge, `None` keeps the current entrypoint and an empty list clears it.
    pub(super) entrypoint: Option<StringOrList>,
    pub(super) cmd: Option<StringOrList>,
    pub(super) env: Vec<String>,
    pub(super) labels: BTreeMap<String, String>,
    pub(super) exposed_ports: Map<String, Value>,
    pub(super) volumes: Map<String, Value>,
    pub(super) on_build: Vec<String>,
    healthcheck: Map<String, Value>,
    shell: Vec<String>,
}

impl ImageConfig {
    /// Parses the configuration of an image or a container.
    pub(super) fn parse(settings: Value) -> Result<Self, String> {
        let settings = if settings.is_null() {
            json!({})
        } else {
            settings
        };
        json::read_value(settings).map_err(|error| format!("invalid configuration: {error}"))
    }

    /// Returns the value of an environment variable.
    pub(super) fn env_var(&self, name: &str) -> Option<&str> {
        self.env
            .iter()
            .rev()
            .find_map(|variable| variable.strip_prefix(name)?.strip_prefix('='))
    }

    /// Overrides each field that `newer` sets.
    pub(super) fn merge(&mut self, newer: Self) {
        for (current, new) in [
            (&mut self.user, newer.user),
            (&mut self.working_dir, newer.working_dir),
            (&mut self.stop_signal, newer.stop_signal),
        ] {
            if !new.is_empty() {
                *current = new;
            }
        }

        let entrypoint = newer.entrypoint.map(words);
        let cmd = newer.cmd.map(words).unwrap_or_default();
        // A new entrypoint discards the old command, which held the old entrypoint's arguments.
        if !cmd.is_empty() || entrypoint.as_ref().is_some_and(|words| !words.is_empty()) {
            self.cmd = Some(StringOrList::Many(cmd));
        }
        if let Some(entrypoint) = entrypoint {
            self.entrypoint = Some(StringOrList::Many(entrypoint));
        }

        for variable in newer.env {
            self.env
                .retain(|current| current.split('=').next() != variable.split('=').next());
            self.env.push(variable);
        }

        self.labels.extend(newer.labels);
        self.exposed_ports.extend(newer.exposed_ports);
        self.volumes.extend(newer.volumes);
        self.on_build.extend(newer.on_build);
        self.healthcheck.extend(
            newer
                .healthcheck
                .into_iter()
                .filter(|(_, value)| !json::is_zero(value)),
        );
        if !newer.shell.is_empty() {
            self.shell = newer.shell;
        }
    }
}

/// Returns the words of a command. `[""]` stands for none.
fn words(command: StringOrList) -> Vec<String> {
    let words = Vec::from(command);
    if words == [""] { Vec::new() } else { words }
}

impl From<ImageConfig> for Value {
    /// Omits unset fields.
    fn from(config: ImageConfig) -> Self {
        let mut value = json!(config);
        if let Some(fields) = value.as_object_mut() {
            fields.retain(|_, field| is_set(field));
        }
        value
    }
}

fn is_set(field: &Value) -> bool {
    match field.as_object() {
        // `is_zero` would also drop `ExposedPorts` and `Volumes`, whose values are all `{}`.
        Some(members) => !members.is_empty(),
        None => !json::is_zero(field),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_health_check_keeps_what_a_newer_one_leaves_out() {
        let mut config =
            ImageConfig::parse(json!({"Healthcheck": {"Test": ["CMD", "a"], "Retries": 9}}))
                .unwrap();
        config.merge(
            ImageConfig::parse(json!({"Healthcheck": {"Test": null, "Interval": 5, "Retries": 0}}))
                .unwrap(),
        );
        assert_eq!(
            Value::from(config),
            json!({"Healthcheck": {"Test": ["CMD", "a"], "Interval": 5, "Retries": 9}})
        );
    }
}
