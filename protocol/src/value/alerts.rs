//! The alerts that were sent to the cluster's webhook, so that the next holder of the catalog lease does not repeat
//! them.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// The alerts that were sent and are not resolved yet.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Alerts {
    /// Name of the secret with the webhook that received them.
    pub webhook: Option<String>,
    /// The message of each alert, by the key of its problem.
    pub firing: BTreeMap<String, String>,
    /// The reason why the webhook does not accept the pending message.
    pub webhook_error: Option<String>,
    /// The reason why the last heartbeat failed.
    pub heartbeat_error: Option<String>,
}

impl Alerts {
    /// Returns the size of the alerts in bytes.
    pub fn bytes(&self) -> usize {
        self.firing
            .iter()
            .map(|(key, message)| key.len() + message.len())
            .sum()
    }
}
