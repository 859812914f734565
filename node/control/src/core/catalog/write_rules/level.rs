//! Raises the cluster's level once every member runs a version that can read it.

use shoal_protocol::value::Value;
use shoal_protocol::write::WriteError;
use shoal_protocol::{Key, Level};

use super::{PlannedWrite, WriteVersion};
use crate::state::store::Store;

pub(super) fn raise(
    to: Level,
    store: &Store,
    at: WriteVersion,
) -> Result<PlannedWrite, WriteError> {
    // A node with an outdated level links only to nodes of this version, and members that are down must not block those.
    if !store.has_outdated_level() {
        check(to, store)?;
    }
    if to <= store.level() {
        return Ok(PlannedWrite::unchanged(0));
    }
    Ok(PlannedWrite::one(
        Key::LEVEL,
        Some(Value::Level(to)),
        at.index,
    ))
}

/// Refuses a level that some member cannot read, or may not be able to read. Nodes that are down count too, as they
/// will come back.
fn check(to: Level, store: &Store) -> Result<(), WriteError> {
    let mut behind = Vec::new();
    for node in store.listed() {
        let name = store.hostname_or_id(node);
        if let Some(status) = store.node_status(node)
            && let Some(level) = Level::from_version(&status.version)
        {
            if level < to {
                behind.push(format!("{name} runs {}", status.version));
            }
        } else {
            behind.push(format!("the version of {name} is not known"));
        }
    }

    if behind.is_empty() {
        return Ok(());
    }
    Err(WriteError::Precondition(format!(
        "failed to finish the upgrade to {to}: {}; upgrade these nodes, or remove them from the cluster",
        behind.join(", ")
    )))
}

#[cfg(test)]
mod tests {
    use shoal_protocol::credentials::token::Role;
    use shoal_protocol::spec::Availability;
    use shoal_protocol::value::NodeStatus;
    use shoal_protocol::write::Write;
    use shoal_protocol::{NodeId, Stamp};

    use super::super::tests::apply_write;
    use super::*;

    const RAISE: Write = Write::RaiseLevel { to: Level::CURRENT };

    fn report(store: &mut Store, node: u128, version: &str) {
        let id = NodeId(node);
        let hostname = format!("n{node}");
        let status = NodeStatus {
            hostname,
            version: version.to_owned(),
            ..NodeStatus::default()
        };
        let seq = store
            .stamp(&Key::NodeStatus(id))
            .map_or(1, |stamp| stamp.seq + 1);
        let stamp = Stamp {
            seq,
            ..Stamp::default()
        };
        store
            .put(
                Key::NodeStatus(id),
                stamp,
                id,
                Some(&Value::NodeStatus(status)),
            )
            .unwrap();
    }

    #[test]
    fn an_upgrade_is_finished_only_once_every_member_runs_the_new_version() {
        let mut store = three_managers(Some(Level::OLDEST));
        report(&mut store, 1, "0.8.0");
        report(&mut store, 2, "0.7.0");
        let refused = apply_write(&mut store, &RAISE).unwrap_err();
        let unknown = NodeId(3);
        let want = format!(
            "failed to finish the upgrade to 0.8: n2 runs 0.7.0, the version of {unknown} is not known; upgrade these \
             nodes, or remove them from the cluster"
        );
        assert_eq!(refused, want);
        assert_eq!(store.level(), Level::OLDEST);
        report(&mut store, 2, "0.8.1");
        report(&mut store, 3, "0.9.0");
        apply_write(&mut store, &RAISE).unwrap();
        assert_eq!(store.level(), Level::CURRENT);
        assert_eq!(apply_write(&mut store, &RAISE), Ok(0), "it stays as it is");
        assert!(apply_write(&mut store, &Write::RaiseLevel { to: Level(10) }).is_err());
    }

    #[test]
    fn an_outdated_level_is_raised_without_waiting_for_members() {
        for stored in [None, Some(Level(3)), Some(Level(7))] {
            let mut store = three_managers(stored);
            report(&mut store, 2, "0.6.0");
            assert_eq!(store.level(), Level::OLDEST, "{stored:?}");

            apply_write(&mut store, &RAISE).unwrap();
            assert_eq!(store.level(), Level::CURRENT, "{stored:?}");
        }
    }

    fn three_managers(level: Option<Level>) -> Store {
        let mut store = Store::new();
        if let Some(level) = level {
            store
                .put(
                    Key::LEVEL,
                    Default::default(),
                    NodeId(1),
                    Some(&Value::Level(level)),
                )
                .unwrap();
        }

        for id in [1, 2, 3].map(NodeId) {
            let admit = Write::AdmitNode {
                id,
                role: Role::Manager,
                availability: Availability::Active,
            };
            apply_write(&mut store, &admit).unwrap();
        }
        store
    }
}
