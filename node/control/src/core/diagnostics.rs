//! Diagnostics for `shoal status`: the warnings about this node's current problems, such as failed disk writes.

use std::collections::BTreeMap;

use shoal_protocol::{Key, Level, NodeId, ServiceId};

use super::telemetry::Notice;
use crate::lease::Leases;
use crate::state::store::Store;

/// Upper bound on the refused values that are kept. Further ones are only logged.
const REFUSED_MAX: usize = 64;

/// Upper bound on the unreadable records that are listed in warnings. A metric counts all of them.
const UNREADABLE_MAX: usize = 16;

/// The problems of this node's disk.
#[derive(Debug, Default)]
pub(super) struct DiskErrors {
    /// The reason why the disk accepts no records, or `None` if it accepts them.
    full: Option<String>,
    /// The error of the last write that the disk refused.
    last: Option<String>,
}

impl DiskErrors {
    /// Returns the reason why the disk accepts no records, or `None` if it accepts them.
    pub(super) fn full(&self) -> Option<&str> {
        self.full.as_deref()
    }

    /// Sets or clears the reason why the disk is full. Returns a notice if the error is new.
    pub(super) fn set_full(&mut self, refusal: Option<String>) -> Option<Notice> {
        let notice = refusal.as_deref().and_then(|error| self.refused(error));
        self.full = refusal;
        notice
    }

    /// Records that the disk refused a write. Returns a notice if the error is new.
    pub(super) fn refused(&mut self, error: &str) -> Option<Notice> {
        if self.last.as_deref() == Some(error) {
            return None;
        }
        self.last = Some(error.to_owned());
        Some(Notice::Warning(format!("the disk refuses writes: {error}")))
    }

    /// Records that the disk accepted a write.
    pub(super) fn accepted(&mut self) {
        // A write without records may succeed although the disk has no space for records.
        if self.full.is_none() {
            self.last = None;
        }
    }

    /// Returns the warning for operators while the disk refuses writes.
    pub(super) fn warning(&self) -> Option<String> {
        let error = self.full.as_ref().or(self.last.as_ref())?;
        Some(format!("this node's disk refuses writes: {error}"))
    }
}

/// Values of this node that do not fit into a record, with the reason. The replicated state still has the older ones.
#[derive(Debug, Default)]
pub(super) struct RefusedValues {
    reasons: BTreeMap<Key, String>,
}

impl RefusedValues {
    /// Records that a value was refused. Returns a notice if the reason is new.
    pub(super) fn record_refusal(
        &mut self,
        key: Key,
        reason: String,
        store: &Store,
    ) -> Option<Notice> {
        if self.reasons.get(&key) == Some(&reason) {
            return None;
        }

        let notice = Notice::Warning(refusal(&key, &reason, store));
        if self.reasons.len() < REFUSED_MAX || self.reasons.contains_key(&key) {
            self.reasons.insert(key, reason);
        }
        Some(notice)
    }

    /// Clears the refusal for a key whose value was written.
    pub(super) fn written(&mut self, key: &Key) {
        self.reasons.remove(key);
    }

    /// Returns a warning for each refused value.
    pub(super) fn describe(&self, store: &Store) -> impl Iterator<Item = String> {
        self.reasons
            .iter()
            .map(|(key, reason)| refusal(key, reason, store))
    }
}

/// Returns a warning if this node is a voter that cannot vote yet.
pub(super) fn lagging_voter(leases: &Leases) -> Option<String> {
    let warning = "this node has become a voter but has not caught up with the other voters yet";
    leases.is_catching_up().then(|| warning.to_owned())
}

/// Returns warnings about the records that this version cannot decode.
pub(super) fn unreadable_records(store: &Store) -> impl Iterator<Item = String> {
    store
        .quarantined()
        .take(UNREADABLE_MAX)
        .filter_map(|(key, error)| {
            Some(format!(
                "this node cannot read the record of {}: {}",
                describe(&key, store),
                error?
            ))
        })
}

/// Returns the warning of a node whose cluster has not finished the upgrade to the previous release.
pub(super) fn outdated_level() -> String {
    let (previous, current) = (Level::OLDEST, Level::CURRENT);
    format!(
        "this cluster has not finished its upgrade to {previous}, so this node links only to nodes of {current}; install \
         {current} on all nodes, or install {previous} on all nodes and run 'shoal upgrade finish' first"
    )
}

/// Returns the warning about a node that only other nodes can reach.
pub(super) fn unreachable_node(node: NodeId, store: &Store) -> String {
    let node = store.hostname_or_id(node);
    format!(
        "failed to reach node {node}, although other nodes reach it; check the network between the two nodes"
    )
}

fn refusal(key: &Key, reason: &str, store: &Store) -> String {
    format!("failed to write {}: {reason}", describe(key, store))
}

/// Describes the subject of a record for operators.
fn describe(key: &Key, store: &Store) -> String {
    match *key {
        Key::Slot(service, slot) => format!(
            "the tasks of service {}, slot {slot}",
            service_name(service, store)
        ),
        Key::Progress(service) => format!("the update of service {}", service_name(service, store)),
        Key::NodeStatus(_) => "the status of this node".to_owned(),
        Key::TaskStatus(_, task) => format!("the status of task {task}"),
        Key::Service(service) => format!("service {}", service_name(service, store)),
        Key::Node(node) => format!("node {node}"),
        Key::Claim(lease) => format!("the claim of lease {lease}"),
        Key::Cluster => "the cluster".to_owned(),
        Key::Voters => "the voters".to_owned(),
        Key::Object(kind, id) => format!("{} {id}", kind.name()),
        Key::Requests(node) => format!("the requests of node {node}"),
        Key::Lineage => "the last recovery".to_owned(),
        Key::Shares(network) => format!("the addresses of network {network}"),
        Key::Demand(_) => "the addresses that this node needs".to_owned(),
        Key::LEVEL => "the cluster's level".to_owned(),
        Key::Other { tag, .. } => match key.template_of() {
            Some(service) => format!("a template of service {}", service_name(service, store)),
            None => format!("kind {tag}"),
        },
    }
}

/// Returns the name of a service, or its ID if its spec is unknown.
fn service_name(service: ServiceId, store: &Store) -> String {
    match store.service_spec(service) {
        Some(spec) => spec.name.clone(),
        None => service.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use shoal_protocol::value::NodeStatus;
    use shoal_protocol::{Now, Time};

    use super::*;
    use crate::core::testing::{ME, single_manager};
    use crate::core::{Action, Control, Event};

    fn status(label_bytes: usize) -> NodeStatus {
        NodeStatus {
            hostname: "n1".to_owned(),
            engine_labels: [("big".to_owned(), "x".repeat(label_bytes))].into(),
            ..NodeStatus::default()
        }
    }

    fn logged(control: &mut Control) -> Vec<String> {
        let notices = control.take_telemetry().notices.into_iter();
        notices
            .filter_map(|notice| {
                if let Notice::Warning(warning) = notice {
                    Some(warning)
                } else {
                    None
                }
            })
            .collect()
    }

    #[test]
    fn a_value_that_is_too_large_causes_a_warning_until_it_fits() {
        let mut control = single_manager(status(600 * 1024));
        let troubles = control.warnings();
        assert_eq!(troubles.len(), 1);
        assert!(
            troubles[0].starts_with("failed to write the status of this node: "),
            "{troubles:?}"
        );
        assert_eq!(logged(&mut control), troubles, "the log has it as well");
        control.handle_event(Event::Status(Box::new(status(601 * 1024))), Now::default());
        assert_eq!(control.warnings().len(), 1);
        control.handle_event(Event::Status(Box::new(status(10))), Now::default());
        assert!(control.warnings().is_empty());
        assert_eq!(
            control.store().node_status(ME).unwrap().engine_labels["big"].len(),
            10
        );
    }

    #[test]
    fn a_disk_that_refuses_causes_a_warning_until_it_works() {
        let mut control = single_manager(status(1));
        let mut now = Now::default();
        let mut tokens = Vec::new();
        let mut troubles = Vec::new();
        for round in 0..40u64 {
            now.time = Time(0) + Duration::from_millis(250) * u32::try_from(round).unwrap();
            control.handle_event(Event::Tick, now);
            while let Some(action) = control.poll_action() {
                if let Action::Persist { token, .. } = action {
                    tokens.push(token);
                }
            }
            troubles.extend(logged(&mut control));
            for token in tokens.drain(..) {
                let error = "no space left on device: /data/store.redb".to_owned();
                control.handle_event(Event::PersistFailed { token, error }, now);
            }
        }
        assert_eq!(
            control.warnings(),
            ["this node's disk refuses writes: no space left on device: /data/store.redb"]
        );
        assert_eq!(troubles.len(), 1, "once: {troubles:?}");
        now.time = now.time + Duration::from_secs(10);
        control.handle_event(Event::Tick, now);
        let token = std::iter::from_fn(|| control.poll_action()).find_map(|action| {
            if let Action::Persist { token, .. } = action {
                Some(token)
            } else {
                None
            }
        });
        control.handle_event(
            Event::Persisted {
                token: token.unwrap(),
            },
            now,
        );
        assert!(control.warnings().is_empty());
    }
}
