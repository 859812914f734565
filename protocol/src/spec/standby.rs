//! Labels of a service that keep a standby copy of its volumes on another node.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::error::{SpecError, invalid};
use super::node_loss::{WAIT, has_policy};
use super::{OnNodeLoss, ServiceSpec};
use crate::labels::table;

/// Label for the interval between two copies, such as `1m`.
pub const STANDBY: &str = table::STANDBY.name;

/// Label for the longest time for which a replication cycle may freeze the writers, such as `3s`.
pub const MAX_PAUSE: &str = table::STANDBY_MAX_PAUSE.name;

/// Label for the bytes per second that a replication cycle may send, such as `5m`.
pub const MAX_RATE: &str = table::STANDBY_MAX_RATE.name;

/// Environment variable that tells a task the time of the oldest copy that it mounts, in RFC 3339 format.
pub const TIME_VARIABLE: &str = "SHOAL_STANDBY_TIME";

const MAX_PAUSE_DEFAULT: Duration = Duration::from_secs(1);

/// About a quarter of a gigabit link, in bytes per second.
const MAX_RATE_DEFAULT: u64 = 32 << 20;

/// Time allowed for a replication cycle itself, before its copy counts as late.
const ROUND_ALLOWANCE: Duration = Duration::from_secs(30);

/// How a standby copy is kept.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StandbyPolicy {
    /// Time from the start of one replication cycle to the next.
    pub interval: Duration,
    /// Upper bound on the time for which writers are frozen.
    pub max_pause: Duration,
    /// Upper bound on the bytes sent per second.
    pub max_rate: u64,
}

impl StandbyPolicy {
    /// Reads the labels of a service; `None` if they ask for no standby.
    pub fn from_labels(labels: &BTreeMap<String, String>) -> Result<Option<Self>, SpecError> {
        let Some(interval) = table::STANDBY.duration(labels)? else {
            return Ok(None);
        };

        let max_pause = table::STANDBY_MAX_PAUSE.duration(labels)?;
        let max_rate = table::STANDBY_MAX_RATE.rate(labels)?;
        Ok(Some(Self {
            interval,
            max_pause: max_pause.unwrap_or(MAX_PAUSE_DEFAULT),
            max_rate: max_rate.unwrap_or(MAX_RATE_DEFAULT),
        }))
    }

    /// Returns the age from which a copy is late. One replication cycle may fail before that.
    pub fn late_after(self) -> Duration {
        self.interval * 2 + ROUND_ALLOWANCE
    }

    /// Returns the policy for volumes that two services share: the lower of each value.
    #[must_use]
    pub fn strictest(self, other: Self) -> Self {
        Self {
            interval: self.interval.min(other.interval),
            max_pause: self.max_pause.min(other.max_pause),
            max_rate: self.max_rate.min(other.max_rate),
        }
    }

    /// Returns the policy for two services of a stack. The default of one does not lower a limit that the other needs.
    #[must_use]
    pub fn joined(self, other: Self) -> Self {
        Self {
            interval: self.interval.min(other.interval),
            max_pause: lowest_chosen([self.max_pause, other.max_pause], MAX_PAUSE_DEFAULT),
            max_rate: lowest_chosen([self.max_rate, other.max_rate], MAX_RATE_DEFAULT),
        }
    }
}

/// Returns the lowest limit that differs from the default, or else the default.
fn lowest_chosen<T: Ord>(limits: [T; 2], default: T) -> T {
    let chosen = limits.into_iter().filter(|limit| *limit != default).min();
    chosen.unwrap_or(default)
}

impl ServiceSpec {
    /// Returns the service's standby policy. Invalid labels, which an earlier version accepted, count as absent.
    pub fn standby(&self) -> Option<StandbyPolicy> {
        let policy = StandbyPolicy::from_labels(&self.labels).ok()??;
        self.check_standby().is_ok().then_some(policy)
    }

    /// Returns the names of the volumes whose standby copies the service mounts.
    pub fn mounted_copies(&self) -> BTreeSet<&str> {
        self.task_template
            .container_spec
            .mounts
            .iter()
            .filter_map(|mount| mount.copy_of())
            .collect()
    }

    /// Checks the labels of a standby against the rest of the spec, and the mounts of copies.
    pub fn check_standby(&self) -> Result<(), SpecError> {
        let copies = self.mounted_copies();
        if !copies.is_empty() && self.tasks_at_once().is_none() {
            return invalid(
                "a global service cannot mount a standby copy, which only one node has",
            );
        }
        if copies.iter().any(|name| name.contains("{{")) {
            return invalid("the name of a standby copy cannot be a template");
        }

        let on_node_loss = OnNodeLoss::from_labels(&self.labels)?;
        if StandbyPolicy::from_labels(&self.labels)?.is_none() {
            return match on_node_loss {
                OnNodeLoss::Promote(_) => Err(table::ON_NODE_LOSS.invalid(format!(
                    "promote needs a copy to promote: add {}",
                    table::STANDBY.setting("1m", self)
                ))),
                OnNodeLoss::Reschedule(_) | OnNodeLoss::Wait | OnNodeLoss::WaitForData => Ok(()),
            };
        }

        let volumes = self
            .task_template
            .container_spec
            .mounts
            .iter()
            .filter(|mount| mount.is_local_volume())
            .count();

        let reason = if volumes == 0 {
            "the service has no named volume on a node's disk; bind mounts are not copied"
        } else if volumes != self.common_mounts().count() {
            "volumes with a template in their name are not copied; use a service for each"
        } else if !self.shares_volumes() {
            "the tasks have separate volumes on each node; use one replica, or the label shoal.volumes=shared"
        } else if has_policy(&self.labels) && matches!(on_node_loss, OnNodeLoss::Reschedule(_)) {
            &format!(
                "a rescheduled task would start without its data; use {}, or promote",
                table::ON_NODE_LOSS.setting(WAIT, self)
            )
        } else {
            return Ok(());
        };
        Err(table::STANDBY.invalid(reason))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_standby_is_refused_where_it_could_not_protect_the_data() {
        for (labels, replicas, source, want) in [
            (json!({STANDBY: "1m"}), 1, "db", ""),
            (
                json!({STANDBY: "1m", "shoal.on-node-loss": "promote", "shoal.patience": "5s"}),
                0,
                "db",
                "",
            ),
            (
                json!({STANDBY: "1m", "shoal.volumes": "shared"}),
                3,
                "db",
                "",
            ),
            (json!({STANDBY: "yes"}), 1, "db", "from 1s to 168h"),
            (json!({STANDBY: "10ms"}), 1, "db", "from 1s to 168h"),
            (
                json!({STANDBY: "1m", MAX_PAUSE: "1h"}),
                1,
                "db",
                "from 1ms to 1m",
            ),
            (
                json!({STANDBY: "1m", MAX_RATE: "0"}),
                1,
                "db",
                "at least 64k",
            ),
            (json!({STANDBY: "1m"}), 1, "", "no named volume"),
            (json!({STANDBY: "1m"}), 1, "db-{{.Task.Slot}}", "template"),
            (json!({STANDBY: "1m"}), 2, "db", "separate volumes"),
            (
                json!({STANDBY: "1m", "shoal.patience": "5s"}),
                1,
                "db",
                "without its data",
            ),
            (
                json!({"shoal.on-node-loss": "promote"}),
                1,
                "db",
                "add --standby",
            ),
        ] {
            let container =
                json!({"Mounts": [{"Type": "volume", "Source": source, "Target": "/data"}]});
            let mode = json!({"Replicated": {"Replicas": replicas}});
            let json = json!({"Labels": labels, "Mode": mode, "TaskTemplate": {"ContainerSpec": container}});
            let spec = ServiceSpec::read(&json.to_string()).unwrap();
            let error = spec
                .check_standby()
                .err()
                .map(|error| error.to_string())
                .unwrap_or_default();
            assert!(error.contains(want), "{json}: {error}");
            assert_eq!(spec.standby().is_some(), want.is_empty(), "{json}");
        }
    }
}
