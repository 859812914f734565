//! Placement of tasks: constraints on nodes, and labels over which tasks are spread.
//!
//! The scheduler looks up the labels of nodes. Source: Docker Engine API v1.50, `TaskSpec.Placement`.

use serde::{Deserialize, Serialize};

use super::constraint::{ConstraintKey, parse_key};
use super::error::invalid;
use super::{Constraint, SpecError, is_zero};

/// Upper bound on the placement preferences of one service, each nested in the one before.
pub const PREFERENCES_MAX: usize = 8;

/// The constraints and preferences for the choice of a task's node.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct Placement {
    /// Expressions such as `node.labels.zone==a`, all of which must hold.
    #[serde(skip_serializing_if = "is_zero")]
    pub constraints: Vec<String>,
    /// Upper bound on the service's tasks on one node; 0 means no limit.
    #[serde(skip_serializing_if = "is_zero")]
    pub max_replicas: u64,
    /// Platforms that the image supports; empty means any.
    #[serde(skip_serializing_if = "is_zero")]
    pub platforms: Vec<Platform>,
    /// Labels over which tasks are spread, the outermost first.
    #[serde(skip_serializing_if = "is_zero")]
    pub preferences: Vec<Preference>,
}

/// An operating system and CPU architecture; an empty field means any.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Platform {
    /// Architecture, such as `x86_64` or `amd64`, which mean the same.
    #[serde(rename = "Architecture", skip_serializing_if = "is_zero")]
    pub architecture: String,
    /// Operating system, such as `linux`.
    #[serde(rename = "OS", skip_serializing_if = "is_zero")]
    pub os: String,
}

/// A placement preference. Spreading is the only kind.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct Preference {
    /// Spreads tasks evenly over the values of a label; `None` has no effect.
    #[serde(skip_serializing_if = "is_zero")]
    pub spread: Option<Spread>,
}

/// A label over whose values tasks are spread.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct Spread {
    /// Key of the label, such as `node.labels.zone` or `engine.labels.rack`.
    pub spread_descriptor: String,
}

/// The label of a placement preference. Nodes without the label form a group of their own, as if its value were empty.
/// Other attributes have no effect, as in Docker's scheduler: they differ for each node, and tasks are spread over
/// nodes anyway.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SpreadKey {
    /// A node label, `node.labels.NAME`.
    NodeLabel(String),
    /// An engine label, `engine.labels.NAME`.
    EngineLabel(String),
}

impl Spread {
    /// Returns the label of the preference; `None` if it names no label.
    pub fn key(&self) -> Option<SpreadKey> {
        match parse_key(&self.spread_descriptor).ok()? {
            ConstraintKey::NodeLabel(name) => Some(SpreadKey::NodeLabel(name)),
            ConstraintKey::EngineLabel(name) => Some(SpreadKey::EngineLabel(name)),
            ConstraintKey::NodeId
            | ConstraintKey::Hostname
            | ConstraintKey::Ip
            | ConstraintKey::Role
            | ConstraintKey::Os
            | ConstraintKey::Architecture => None,
        }
    }
}

impl Placement {
    /// Returns the labels over which tasks are spread, the outermost first.
    pub fn spread(&self) -> Vec<SpreadKey> {
        self.preferences
            .iter()
            .filter_map(|preference| preference.spread.as_ref()?.key())
            .take(PREFERENCES_MAX)
            .collect()
    }

    pub(super) fn validate(&self) -> Result<(), SpecError> {
        for text in &self.constraints {
            text.parse::<Constraint>()
                .map_err(|error| SpecError::Invalid(error.to_string()))?;
        }

        let count = self.preferences.len();
        if count > PREFERENCES_MAX {
            return invalid(format!(
                "{count} placement preferences exceed the limit of {PREFERENCES_MAX}"
            ));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tasks_are_spread_over_labels_and_nothing_else() {
        for (descriptor, want) in [
            (
                "node.labels.zone",
                Some(SpreadKey::NodeLabel("zone".to_owned())),
            ),
            (
                "Node.Labels.Zone",
                Some(SpreadKey::NodeLabel("Zone".to_owned())),
            ),
            (
                "node.labels.com.example/rack",
                Some(SpreadKey::NodeLabel("com.example/rack".to_owned())),
            ),
            (
                "engine.labels.rack",
                Some(SpreadKey::EngineLabel("rack".to_owned())),
            ),
            ("node.labels.", None),
            ("node.hostname", None),
            ("node.id", None),
            ("zone", None),
            ("", None),
        ] {
            let spread = Spread {
                spread_descriptor: descriptor.to_owned(),
            };
            assert_eq!(spread.key(), want, "{descriptor}");
        }
    }

    #[test]
    fn preferences_are_written_as_they_were_read() {
        let json = r#"[{"Spread":{"SpreadDescriptor":"node.labels.zone"}}]"#;
        let read: Vec<Preference> = serde_json::from_str(json).unwrap();
        assert_eq!(serde_json::to_string(&read).unwrap(), json);
    }
}
