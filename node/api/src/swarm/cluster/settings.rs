//! Determines which settings of a cluster a client's request changes. Pure.
//!
//! Clients read the settings, change one and send them all back. A value of zero leaves a setting as it is: clients
//! send it for settings that they do not know.

use shoal_protocol::settings::{ClusterSettings, TASK_HISTORY_MAX};
use shoal_protocol::spec::cluster::ClusterSpec;
use shoal_protocol::value::ClusterObject;

use crate::ApiError;

/// The outcome of a request to change settings.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct SettingsUpdate {
    /// The effective settings, with the requested changes.
    pub(super) settings: ClusterSettings,
    /// The settings that are only displayed, with the requested changes.
    pub(super) shown: ClusterSpec,
    /// True if the client asks for a new root certificate.
    pub(super) rotates_root: bool,
}

/// Applies the settings that a client sent to those of a cluster.
pub(super) fn apply(
    sent: &ClusterSpec,
    cluster: &ClusterObject,
) -> Result<SettingsUpdate, ApiError> {
    sent.check()?;

    let mut settings = cluster.settings.clone();
    if let Some(history) = sent.orchestration.task_history_retention_limit {
        // A negative number would mean that all tasks are kept.
        let allowed = u64::try_from(history)
            .ok()
            .filter(|history| *history <= TASK_HISTORY_MAX);
        settings.task_history = allowed.ok_or_else(|| {
            ApiError::invalid(format!(
                "the task history limit must be from 0 to {TASK_HISTORY_MAX}, and not {history}"
            ))
        })?;
    }
    if sent.ca_config.node_cert_expiry != 0 {
        settings.certificate_ns = sent.ca_config.node_cert_expiry;
    }
    if let Some(lock) = sent.encryption_config.auto_lock_managers {
        settings.auto_lock = lock;
    }
    settings.check().map_err(invalid)?;

    let mut shown = cluster.shown();
    let rotation = sent.ca_config.force_rotate;
    let rotates_root = rotation != 0 && rotation != shown.ca_config.force_rotate;
    shown.merge(sent);
    // The client's value is only stored if it differs from the effective one.
    shown
        .orchestration
        .task_history_retention_limit
        .take_if(|limit| u64::try_from(*limit) == Ok(settings.task_history));

    Ok(SettingsUpdate {
        settings,
        shown,
        rotates_root,
    })
}

/// Returns the stored form of the settings that are only displayed.
pub(super) fn to_json(shown: &ClusterSpec) -> String {
    if *shown == ClusterSpec::swarm_default() {
        String::new()
    } else {
        serde_json::to_string(shown).unwrap_or_default()
    }
}

/// Returns an error in the form of Swarm's errors.
pub(super) fn invalid(text: impl std::fmt::Display) -> ApiError {
    ApiError::invalid(format!("rpc error: code = InvalidArgument desc = {text}"))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use shoal_protocol::{ClusterId, NodeId, WallTime};

    use super::*;
    use crate::render::swarm::swarm_spec;

    fn cluster() -> ClusterObject {
        ClusterObject::first(
            ClusterId(1),
            NodeId(1),
            String::new(),
            Vec::new(),
            WallTime(0),
        )
    }

    fn apply_json(spec: &Value, cluster: &ClusterObject) -> Result<SettingsUpdate, ApiError> {
        apply(
            &shoal_protocol::json::read_value(spec.clone()).unwrap(),
            cluster,
        )
    }

    #[test]
    fn settings_that_were_read_may_be_sent_back() {
        let settings = ClusterSettings {
            auto_lock: true,
            task_history: 0,
            certificate_ns: 7_200_000_000_000,
            ..Default::default()
        };
        let shown =
            r#"{"Labels":{"a":"b"},"Raft":{"SnapshotInterval":7},"CAConfig":{"ForceRotate":3}}"#
                .to_owned();
        for cluster in [
            cluster(),
            ClusterObject {
                settings,
                lock: 1,
                shown,
                ..cluster()
            },
        ] {
            for spec in [
                json!(swarm_spec(&cluster)),
                json!({}),
                json!({"Name": "default", "Raft": {"ElectionTick": 0}, "Labels": null, "Orchestration": {}, "Novelty": 1}),
                json!({"CAConfig": {"NodeCertExpiry": 0, "ExternalCAs": null, "SigningCACert": "", "ForceRotate": 0}}),
            ] {
                let got = apply_json(&spec, &cluster).unwrap();
                assert_eq!(
                    (&got.settings, got.rotates_root),
                    (&cluster.settings, false),
                    "{spec}"
                );
                let before = swarm_spec(&cluster);
                let after = swarm_spec(&ClusterObject {
                    shown: to_json(&got.shown),
                    ..cluster.clone()
                });
                assert_eq!(after, before, "{spec}");
            }
        }
    }

    #[test]
    fn changed_settings_take_effect_or_are_shown() {
        for (spec, history, lock) in [
            (
                json!({"Orchestration": {"TaskHistoryRetentionLimit": 3}}),
                3,
                false,
            ),
            (
                json!({"Orchestration": {"TaskHistoryRetentionLimit": 0}}),
                0,
                false,
            ),
            (
                json!({"Orchestration": {"TaskHistoryRetentionLimit": 20}}),
                20,
                false,
            ),
            (
                json!({"EncryptionConfig": {"AutoLockManagers": true}}),
                5,
                true,
            ),
        ] {
            let got = apply_json(&spec, &cluster()).unwrap();
            assert_eq!(
                (got.settings.task_history, got.settings.auto_lock),
                (history, lock),
                "{spec}"
            );
            let shown = json!(swarm_spec(&ClusterObject {
                settings: got.settings,
                shown: to_json(&got.shown),
                ..cluster()
            }));
            let sent = &spec["Orchestration"]["TaskHistoryRetentionLimit"];
            assert!(
                sent.is_null() || *sent == shown["Orchestration"]["TaskHistoryRetentionLimit"],
                "{shown}"
            );
        }
        let labelled = ClusterObject {
            shown: r#"{"Labels":{"a":"b"}}"#.to_owned(),
            ..cluster()
        };
        for (spec, labels) in [
            (json!({"Labels": {}}), json!({})),
            (json!({"Labels": {"c": ""}}), json!({"c": ""})),
        ] {
            let shown = to_json(&apply_json(&spec, &labelled).unwrap().shown);
            let shown = json!(swarm_spec(&ClusterObject { shown, ..cluster() }));
            assert_eq!(shown["Labels"], labels);
        }
        for (spec, word) in [
            (
                json!({"CAConfig": {"NodeCertExpiry": 1}}),
                "minimum certificate expiry time is: 1h0m0s",
            ),
            (
                json!({"Name": "other"}),
                "modification of cluster name is not allowed",
            ),
            (
                json!({"CAConfig": {"SigningCACert": "-----BEGIN"}}),
                "--ca-cert",
            ),
        ] {
            let error = apply_json(&spec, &cluster()).unwrap_err();
            assert!(
                error.status == 400 && error.message.contains(word),
                "{spec}: {error}"
            );
        }
    }

    #[test]
    fn a_task_history_beyond_the_limit_is_refused() {
        for history in [21, -1] {
            let spec = json!({"Orchestration": {"TaskHistoryRetentionLimit": history}});
            let error = apply_json(&spec, &cluster()).unwrap_err();
            assert!(error.message.contains("from 0 to 20"), "{error}");
        }
    }

    #[test]
    fn a_changed_force_rotate_rotates_the_root() {
        let shown = r#"{"CAConfig":{"ForceRotate":2}}"#;
        for (shown, number, want) in [
            ("", 0, false),
            ("", 1, true),
            (shown, 2, false),
            (shown, 0, false),
            (shown, 3, true),
        ] {
            let cluster = ClusterObject {
                shown: shown.to_owned(),
                ..cluster()
            };
            let got = apply_json(&json!({"CAConfig": {"ForceRotate": number}}), &cluster).unwrap();
            assert_eq!(got.rotates_root, want, "{shown} {number}");
        }
    }
}
