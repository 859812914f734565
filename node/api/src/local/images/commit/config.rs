//! The settings that an image gives its containers. Pure. Sources: OCI image specification 1.1, "Image Configuration";
//! moby, `daemon/commit.go`, for how one set of them overrides another.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};
use shoal_protocol::json;

use crate::local::containers::request::Words;

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct Defaults {
    pub(super) user: String,
    pub(super) working_dir: String,
    pub(super) stop_signal: String,
    /// `None` keeps the one that there is, and an empty list takes it away.
    pub(super) entrypoint: Option<Words>,
    pub(super) cmd: Option<Words>,
    pub(super) env: Vec<String>,
    pub(super) labels: BTreeMap<String, String>,
    pub(super) exposed_ports: Map<String, Value>,
    pub(super) volumes: Map<String, Value>,
    pub(super) on_build: Vec<String>,
    healthcheck: Map<String, Value>,
    shell: Vec<String>,
}

impl Defaults {
    /// Reads them from the settings of an image or a container.
    pub(super) fn read(settings: Value) -> Result<Self, String> {
        json::read_value(if settings.is_null() { json!({}) } else { settings })
            .map_err(|error| format!("invalid configuration: {error}"))
    }

    /// Returns the value of a variable.
    pub(super) fn variable(&self, name: &str) -> Option<&str> {
        self.env.iter().rev().find_map(|variable| variable.strip_prefix(name)?.strip_prefix('='))
    }

    /// Overrides these by all that `newer` sets.
    pub(super) fn merge(&mut self, newer: Self) {
        let texts = [&mut self.user, &mut self.working_dir, &mut self.stop_signal];
        for (own, new) in texts.into_iter().zip([newer.user, newer.working_dir, newer.stop_signal]) {
            if !new.is_empty() {
                *own = new;
            }
        }
        let words = |words: Option<Words>| words.map(Vec::from).map(|words| if words == [""] { vec![] } else { words });
        let entrypoint = words(newer.entrypoint);
        let cmd = words(newer.cmd).unwrap_or_default();
        // The arguments of one program are not those of another.
        if !cmd.is_empty() || entrypoint.as_ref().is_some_and(|words| !words.is_empty()) {
            self.cmd = Some(Words::Many(cmd));
        }
        self.entrypoint = entrypoint.map(Words::Many).or(self.entrypoint.take());
        for variable in newer.env {
            self.env.retain(|own| own.split('=').next() != variable.split('=').next());
            self.env.push(variable);
        }
        self.labels.extend(newer.labels);
        self.exposed_ports.extend(newer.exposed_ports);
        self.volumes.extend(newer.volumes);
        self.on_build.extend(newer.on_build);
        self.healthcheck.extend(newer.healthcheck.into_iter().filter(|(_, value)| !json::is_zero(value)));
        if !newer.shell.is_empty() {
            self.shell = newer.shell;
        }
    }
}

impl From<Defaults> for Value {
    /// Leaves out what is not set.
    fn from(defaults: Defaults) -> Self {
        let mut all = json!(defaults);
        let is_set = |value: &Value| value.as_object().map_or(!json::is_zero(value), |members| !members.is_empty());
        all.as_object_mut().into_iter().for_each(|all| all.retain(|_, value| is_set(value)));
        all
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_health_check_keeps_what_a_newer_one_leaves_out() {
        let mut defaults = Defaults::read(json!({"Healthcheck": {"Test": ["CMD", "a"], "Retries": 9}})).unwrap();
        defaults.merge(Defaults::read(json!({"Healthcheck": {"Test": null, "Interval": 5, "Retries": 0}})).unwrap());
        assert_eq!(Value::from(defaults), json!({"Healthcheck": {"Test": ["CMD", "a"], "Interval": 5, "Retries": 9}}));
    }
}
