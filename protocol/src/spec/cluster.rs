//! Settings of the cluster that users write, and the requests to create and join a cluster. Source: Docker Engine API
//! v1.50, `SwarmSpec`, `SwarmInit`, `SwarmJoin`.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::error::{SpecError, invalid, unsupported};
use super::node_loss::{RESCHEDULE, WAIT};
use super::{LogDriver, is_zero};
use crate::http::HttpSettings;
use crate::json::Unsupported;

/// Name of every cluster; it cannot be changed. Source: SwarmKit, `store.DefaultClusterName`.
pub const NAME: &str = "default";

/// Default data path port. Source: Docker.
pub const DATA_PATH_PORT: u32 = 4789;

/// The values that [`ClusterSpec::alert_delay`] may have.
const ALERT_DELAYS: RangeInclusive<Duration> = Duration::from_secs(1)..=Duration::from_hours(24);

/// The settings of a cluster. In an update, absent fields and zeros keep the current value.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct ClusterSpec {
    /// Name of the cluster, which is always [`NAME`].
    pub name: String,
    /// Labels that users set; `None` keeps the current ones, an empty map removes them.
    pub labels: Option<BTreeMap<String, String>>,
    /// Settings for the history of tasks.
    pub orchestration: Orchestration,
    /// Settings of Raft. Without effect, because shoal does not use Raft; kept and shown.
    pub raft: Raft,
    /// Heartbeat of the nodes, which determines how long one may be unresponsive.
    pub dispatcher: Dispatcher,
    /// Settings of the nodes' certificates.
    #[serde(rename = "CAConfig")]
    pub ca_config: CaConfig,
    /// Defaults for tasks whose service does not set them.
    pub task_defaults: TaskDefaults,
    /// Encryption of the managers' keys on disk.
    pub encryption_config: EncryptionConfig,
    /// Settings of HTTP routes. Docker's API lacks this field.
    #[serde(rename = "HTTP", skip_serializing_if = "Option::is_none")]
    pub http: Option<HttpSettings>,
    /// The data path port of [`InitRequest`]: the UDP port of VXLAN, for networks without encryption.
    #[serde(skip_serializing_if = "is_zero")]
    pub data_path_port: u32,
    /// The default policy for a stateful task on a lost node: [`WAIT`] or [`RESCHEDULE`]. Empty in clusters from
    /// before 0.3, which reschedule. Docker's API lacks this field, so it is not shown there.
    #[serde(skip_serializing_if = "is_zero")]
    pub on_node_loss: String,
    /// True if nodes without a quorum run provisional tasks for the replicas of lost nodes. `None` in clusters from
    /// before 0.4, which run none. Docker's API lacks this field, so it is not shown there.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub provisional_tasks: Option<bool>,
    /// Name of the secret with the URL that is notified of problems. In an update, an empty name removes the setting.
    /// Docker's API lacks this field and the next two.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub alert_webhook: Option<String>,
    /// Name of the secret with the URL that is requested regularly while there is no problem; removed likewise.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub alert_heartbeat: Option<String>,
    /// Nanoseconds for which a problem must last, or stay resolved, before that is reported; 0 means a minute.
    #[serde(skip_serializing_if = "is_zero")]
    pub alert_delay: u64,
}

/// The settings for the history of tasks.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct Orchestration {
    /// Number of past tasks kept for each slot; a negative one means all. At most [`crate::settings::TASK_HISTORY_MAX`]
    /// are kept in any case.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub task_history_retention_limit: Option<i64>,
}

/// Settings of Raft, which are only kept and shown.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct Raft {
    /// Number of log entries between snapshots.
    #[serde(skip_serializing_if = "is_zero")]
    pub snapshot_interval: u64,
    /// Number of old snapshots that are kept.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub keep_old_snapshots: Option<u64>,
    /// Number of log entries kept for managers that lag behind.
    #[serde(skip_serializing_if = "is_zero")]
    pub log_entries_for_slow_followers: u64,
    /// Ticks without a leader before an election.
    pub election_tick: i64,
    /// Ticks between two heartbeats of the leader.
    pub heartbeat_tick: i64,
}

/// Default heartbeat period. Source: Docker.
pub const HEARTBEAT_DEFAULT: Duration = Duration::from_secs(5);

/// The heartbeat of nodes. An unresponsive node is declared down after three periods, or sooner on a stable LAN if the
/// user has not chosen a period.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct Dispatcher {
    /// Nanoseconds between two heartbeats.
    #[serde(skip_serializing_if = "is_zero")]
    pub heartbeat_period: u64,
    /// True if a user has explicitly chosen [`HEARTBEAT_DEFAULT`], which clients otherwise just echo back. Docker's
    /// API lacks this field, so it is not shown there.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub is_chosen: Option<bool>,
}

impl Dispatcher {
    /// Returns the update for a period that a user has chosen, in nanoseconds; 0 resets the choice.
    pub fn choose(period_ns: u64) -> Self {
        let default = HEARTBEAT_DEFAULT.as_nanos() as u64;
        Self {
            heartbeat_period: if period_ns == 0 { default } else { period_ns },
            is_chosen: Some(period_ns == default),
        }
    }

    /// Returns the period, if a user has chosen it.
    pub fn chosen_period(&self) -> Option<Duration> {
        let period = Duration::from_nanos(self.heartbeat_period);
        let is_chosen = period != HEARTBEAT_DEFAULT || self.is_chosen == Some(true);
        (is_chosen && !period.is_zero()).then_some(period)
    }

    fn merge(&mut self, sent: &Self) {
        merge_number(&mut self.heartbeat_period, sent.heartbeat_period);
        let is_chosen = sent.is_chosen.or(self.is_chosen);
        self.is_chosen = is_chosen.filter(|is_chosen| *is_chosen);
    }
}

/// Settings of the nodes' certificates.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct CaConfig {
    /// Validity of a certificate in nanoseconds.
    #[serde(skip_serializing_if = "is_zero")]
    pub node_cert_expiry: u64,
    /// External certificate authorities; not supported.
    #[serde(rename = "ExternalCAs", skip_serializing)]
    pub external_cas: Unsupported,
    /// A custom root certificate; not supported.
    #[serde(rename = "SigningCACert", skip_serializing)]
    pub signing_ca_cert: Unsupported,
    /// Private key of that certificate; not supported.
    #[serde(rename = "SigningCAKey", skip_serializing)]
    pub signing_ca_key: Unsupported,
    /// Counter that users increase to rotate the root certificate.
    pub force_rotate: u64,
}

/// Defaults for tasks whose service does not set them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct TaskDefaults {
    /// Default log driver; not supported.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub log_driver: Option<LogDriver>,
}

/// The encryption of the managers' keys on disk.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct EncryptionConfig {
    /// True if a manager has to be unlocked with a key after each start.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub auto_lock_managers: Option<bool>,
}

impl ClusterSpec {
    /// Returns the settings that Swarm shows for a new cluster. Source: Docker Engine 20.10, as captured.
    pub fn swarm_default() -> Self {
        let raft = Raft {
            snapshot_interval: 10_000,
            keep_old_snapshots: Some(0),
            log_entries_for_slow_followers: 500,
            election_tick: 10,
            heartbeat_tick: 1,
        };
        let dispatcher = Dispatcher {
            heartbeat_period: HEARTBEAT_DEFAULT.as_nanos() as u64,
            is_chosen: None,
        };

        Self {
            name: NAME.to_owned(),
            labels: Some(BTreeMap::new()),
            raft,
            dispatcher,
            data_path_port: DATA_PATH_PORT,
            ..Self::default()
        }
    }

    /// Returns the secrets that the settings refer to, as pairs of the flag that sets one and the secret's name.
    pub fn secrets(&self) -> impl Iterator<Item = (&'static str, &str)> {
        let eab_secret = self.http.as_ref().map(|http| http.acme.eab_secret.as_str());
        let eab_secret = eab_secret.filter(|name| !name.is_empty());

        let secrets = [
            ("--alert-webhook", self.alert_webhook.as_deref()),
            ("--alert-heartbeat", self.alert_heartbeat.as_deref()),
            ("--acme-eab-secret", eab_secret),
        ];
        secrets
            .into_iter()
            .filter_map(|(flag, name)| Some((flag, name?)))
    }

    /// Refuses settings that have no effect here but that users would rely on.
    pub fn check(&self) -> Result<(), SpecError> {
        if !["", NAME].contains(&self.name.as_str()) {
            return invalid("modification of cluster name is not allowed"); // SwarmKit's message
        }
        if !["", WAIT, RESCHEDULE].contains(&self.on_node_loss.as_str()) {
            return invalid(format!(
                "OnNodeLoss '{}' is not known: expected {WAIT} or {RESCHEDULE}",
                self.on_node_loss
            ));
        }
        if self.alert_delay != 0 && !ALERT_DELAYS.contains(&Duration::from_nanos(self.alert_delay))
        {
            return invalid("--alert-delay has to be between 1s and 24h");
        }
        if let Some(http) = &self.http {
            http.check()
                .map_err(|error| SpecError::Invalid(error.to_string()))?;
        }

        let ca = &self.ca_config;
        if ca.external_cas.is_set {
            return unsupported("an external CA (--external-ca) is");
        }
        if ca.signing_ca_cert.is_set || ca.signing_ca_key.is_set {
            return unsupported("a custom root CA (--ca-cert, --ca-key) is");
        }
        if self.task_defaults.log_driver.is_some() {
            return unsupported("a log driver for all services is");
        }
        Ok(())
    }

    /// Merges the settings of an update into these. Only affects those that are stored as JSON. Source: moby,
    /// `convert.MergeSwarmSpecToGRPC`.
    pub fn merge(&mut self, sent: &Self) {
        if sent.http.is_some() {
            self.http.clone_from(&sent.http);
        }
        if sent.labels.is_some() {
            self.labels.clone_from(&sent.labels);
        }
        if sent.orchestration.task_history_retention_limit.is_some() {
            self.orchestration.clone_from(&sent.orchestration);
        }
        if !sent.on_node_loss.is_empty() {
            self.on_node_loss.clone_from(&sent.on_node_loss);
        }
        self.provisional_tasks = sent.provisional_tasks.or(self.provisional_tasks);

        merge_name(&mut self.alert_webhook, sent.alert_webhook.as_deref());
        merge_name(&mut self.alert_heartbeat, sent.alert_heartbeat.as_deref());
        merge_number(&mut self.alert_delay, sent.alert_delay);

        self.raft.merge(&sent.raft);
        merge_number(
            &mut self.ca_config.force_rotate,
            sent.ca_config.force_rotate,
        );
        self.dispatcher.merge(&sent.dispatcher);
    }
}

impl Raft {
    fn merge(&mut self, sent: &Self) {
        merge_number(&mut self.snapshot_interval, sent.snapshot_interval);
        self.keep_old_snapshots = sent.keep_old_snapshots.or(self.keep_old_snapshots);
        merge_number(
            &mut self.log_entries_for_slow_followers,
            sent.log_entries_for_slow_followers,
        );
        merge_number(&mut self.election_tick, sent.election_tick);
        merge_number(&mut self.heartbeat_tick, sent.heartbeat_tick);
    }
}

/// Applies the number in an update, where zero keeps the current value.
fn merge_number<T: Default + PartialEq>(current: &mut T, sent: T) {
    if !is_zero(&sent) {
        *current = sent;
    }
}

/// Applies the name in an update, where `None` keeps the current one and an empty name removes it.
fn merge_name(current: &mut Option<String>, sent: Option<&str>) {
    if let Some(name) = sent {
        *current = Some(name.to_owned());
    }
    current.take_if(|name| name.is_empty());
}

/// The request to create a cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct InitRequest {
    /// Address on which the node listens for other nodes: an IP address or the name of an interface, with or without a
    /// port.
    pub listen_addr: String,
    /// Address at which other nodes reach this one, in the same form.
    pub advertise_addr: String,
    /// Address for traffic between tasks, in the same form.
    #[serde(skip_serializing_if = "is_zero")]
    pub data_path_addr: String,
    /// Port for traffic between tasks; 0 means the default.
    #[serde(skip_serializing_if = "is_zero")]
    pub data_path_port: u32,
    /// True to recover an existing cluster from this manager's state alone.
    #[serde(skip_serializing_if = "is_zero")]
    pub force_new_cluster: bool,
    /// Settings of the new cluster.
    pub spec: ClusterSpec,
    /// True if managers have to be unlocked with a key after each start.
    pub auto_lock_managers: bool,
    /// `active`, `pause` or `drain`; an empty string means `active`.
    pub availability: String,
    /// Address ranges from which networks get their blocks; empty means the default.
    pub default_addr_pool: Vec<String>,
    /// Prefix length of the block that a network gets from these ranges; 0 means 24.
    pub subnet_size: u32,
}

/// The request to join a cluster. The `Debug` form hides the token.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct JoinRequest {
    /// Same as in [`InitRequest`].
    pub listen_addr: String,
    /// Same as in [`InitRequest`].
    pub advertise_addr: String,
    /// Same as in [`InitRequest`].
    #[serde(skip_serializing_if = "is_zero")]
    pub data_path_addr: String,
    /// Addresses of nodes in the cluster.
    pub remote_addrs: Vec<String>,
    /// Join token, which also decides the node's role.
    pub join_token: String,
    /// `active`, `pause` or `drain`; an empty string means `active`.
    pub availability: String,
}

impl std::fmt::Debug for JoinRequest {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("JoinRequest")
            .field("remote_addrs", &self.remote_addrs)
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(json: &str) -> ClusterSpec {
        crate::json::read(json).unwrap()
    }

    #[test]
    fn zero_values_leave_the_settings_as_they_are() {
        let mut kept = ClusterSpec::swarm_default();
        let sent = r#"{"Raft":{"SnapshotInterval":5000},"Labels":{"a":"b"},"Orchestration":{"TaskHistoryRetentionLimit":23}}"#;
        kept.merge(&read(sent));
        assert_eq!(
            (
                kept.raft.snapshot_interval,
                kept.raft.log_entries_for_slow_followers
            ),
            (5000, 500)
        );
        let before = kept.clone();
        kept.merge(&read(r#"{"Raft":{},"Labels":null,"Dispatcher":null}"#));
        assert_eq!(kept, before);
        kept.merge(&read(r#"{"Labels":{}}"#));
        assert_eq!(
            kept.labels,
            Some(BTreeMap::new()),
            "none are another thing than nothing said"
        );
        assert_eq!(kept.orchestration.task_history_retention_limit, Some(23));
    }

    #[test]
    fn only_unsupported_settings_with_an_effect_are_refused() {
        for (json, want) in [
            (
                r#"{"AcceptancePolicy":{"Policies":[{"Role":"manager"}]},"Raft":{"ElectionTick":3}}"#,
                None,
            ),
            (
                r#"{"CAConfig":{"ExternalCAs":[],"SigningCACert":""}}"#,
                None,
            ),
            (
                r#"{"Name":"other"}"#,
                Some("modification of cluster name is not allowed"),
            ),
            (
                r#"{"CAConfig":{"ExternalCAs":[{"URL":"x"}]}}"#,
                Some("an external CA (--external-ca) is not supported yet"),
            ),
            (
                r#"{"TaskDefaults":{"LogDriver":{"Name":"syslog"}}}"#,
                Some("a log driver for all services is not supported yet"),
            ),
        ] {
            assert_eq!(
                read(json)
                    .check()
                    .err()
                    .map(|error| error.to_string())
                    .as_deref(),
                want,
                "{json}"
            );
        }
    }
}
