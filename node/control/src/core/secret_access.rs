//! Access control for secrets, configs and registry credentials that a node requests. The node gets them only for a
//! task that should run there and uses them.
//!
//! A node asks up to three managers. A manager whose state may lag behind responds "not yet", and the node retries.

use shoal_protocol::object::Sealed;
use shoal_protocol::record::Key;
use shoal_protocol::value::SlotTask;
use shoal_protocol::{Kind, NodeId, ObjectId, ServiceId, TaskId, TaskState};

use crate::state::store::Store;
use crate::storage::images::spares::{Keepers, stand_in};
use crate::task::plan;

/// The reason why a node does not get a secret, config or credentials.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AccessError {
    /// The node may get it later, or from another manager: this node's state may be out of date.
    #[error("{0}")]
    NotYet(String),
    /// The task will never get it.
    #[error("{0}")]
    Refused(String),
}

/// Checks whether `node` may have the secret or config `id` for `task`. A slot has to assign that task to the node, the
/// task has to be meant to run, and its spec has to refer to the object.
///
/// The caller must have authenticated `node` through its connection.
pub fn authorize(
    store: &Store,
    node: NodeId,
    task: TaskId,
    kind: Kind,
    id: ObjectId,
) -> Result<(), AccessError> {
    let what = kind.name();
    let (service, wanted) = find_wanted_task(store, node, task, || format!("{what} {id}"))?;

    let template = store.template(service, wanted);
    let template = template.ok_or_else(|| {
        AccessError::NotYet(format!("the template of task {task} has not arrived yet"))
    })?;
    let template = plan::read(template).map_err(|error| AccessError::Refused(error.to_string()))?;
    let uses_object = template
        .container_spec
        .files()
        .any(|file| file.kind == kind && file.id.parse() == Ok(id));
    if !uses_object {
        return Err(AccessError::Refused(format!(
            "task {task} does not use {what} {id}"
        )));
    }

    let key = Key::Object(kind, id);
    match store.object(kind, id) {
        Some(_) => Ok(()),
        None if store.is_removed(&key) => {
            Err(AccessError::Refused(format!("{what} {id} was removed")))
        }
        None => Err(AccessError::NotYet(format!(
            "{what} {id} has not arrived yet"
        ))),
    }
}

/// Returns the encrypted registry credentials with which `node` may pull the image of `task`, or `None` if its service
/// has none. They belong to the spec from which the task was created.
///
/// The caller must have authenticated `node` through its connection.
pub fn credentials_for(
    store: &Store,
    node: NodeId,
    task: TaskId,
) -> Result<Option<(ServiceId, Sealed)>, AccessError> {
    let (service, wanted) =
        find_wanted_task(store, node, task, || "registry credentials".to_owned())?;
    let object = store.service(service).ok_or_else(|| {
        AccessError::NotYet(format!("service {service} has not arrived yet, or is gone"))
    })?;
    // A slot can arrive before the version of the service that created its task, which may have other credentials.
    if !object.covers(wanted.index) {
        return Err(AccessError::NotYet(format!(
            "the spec of task {task} has not arrived yet"
        )));
    }

    Ok(object
        .credentials_at(wanted.index)
        .map(|sealed| (service, sealed.clone())))
}

/// Returns the encrypted registry credentials with which `node` may pull a spare image, or `None` if its service has
/// none. `task` is a task of that service on another node, or its [`stand_in`].
///
/// The caller must have authenticated `node` through its connection.
pub fn credentials_for_spare(
    store: &Store,
    keepers: &Keepers<'_>,
    node: NodeId,
    task: TaskId,
) -> Result<Option<(ServiceId, Sealed)>, AccessError> {
    let found = store.all_slots().find(|(_, _, slot)| {
        slot.tasks
            .iter()
            .any(|other| other.id == task && other.node != Some(node))
    });
    let mut services = store.services().map(|(service, ..)| service);
    let kept = found
        .map(|(service, ..)| service)
        .or_else(|| services.find(|service| stand_in(*service) == task))
        .filter(|service| keepers.of(*service).contains(&node));
    let service = kept.ok_or_else(|| {
        AccessError::NotYet(format!("node {node} keeps no spare image for task {task}"))
    })?;

    let sealed = store
        .service(service)
        .and_then(|object| object.credentials.clone());
    Ok(sealed.map(|sealed| (service, sealed)))
}

/// Returns a task that should run on a node, with its service. `what` names the requested object for the error.
fn find_wanted_task(
    store: &Store,
    node: NodeId,
    task: TaskId,
    what: impl FnOnce() -> String,
) -> Result<(ServiceId, &SlotTask), AccessError> {
    let found = store
        .slots_on(node)
        .find(|(_, _, wanted)| wanted.id == task);
    let Some((service, _, wanted)) = found else {
        return Err(AccessError::NotYet(format!(
            "no task {task} on node {node} is known to use {}",
            what()
        )));
    };

    if wanted.desired > TaskState::Running {
        return Err(AccessError::NotYet(format!("task {task} is shutting down")));
    }
    Ok((service, wanted))
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use shoal_protocol::object::{Object, ObjectHead};
    use shoal_protocol::record::SlotName;
    use shoal_protocol::value::{Slot, Value};
    use shoal_protocol::{Stamp, WallTime};

    use super::*;

    const NODE: NodeId = NodeId(1);
    const SECRET: ObjectId = ObjectId(5);

    fn put(store: &mut Store, seq: u64, key: Key, value: Option<&Value>) {
        store
            .put(
                key,
                Stamp {
                    lineage: 0,
                    epoch: 1,
                    seq,
                },
                NodeId(9),
                value,
            )
            .unwrap();
    }

    /// Returns a state with these tasks: task 10 on node 1 uses secret 5 and config 6, task 11 used them but is to end,
    /// task 12 does not use them, and task 20 on node 2 uses them.
    fn store() -> Store {
        let file = |kind: &str, id: u128| {
            let id = ObjectId(id);
            format!(r#"{{"File":{{"Name":"f{kind}"}},"{kind}ID":"{id}","{kind}Name":"x"}}"#)
        };
        let secret = file("Secret", 5);
        let config = file("Config", 6);
        let uses = format!(
            r#"{{"ContainerSpec":{{"Image":"x","Secrets":[{secret}],"Configs":[{config}]}}}}"#
        );
        let task = |id, node, desired, template: &str| SlotTask {
            id: TaskId(id),
            node: Some(NodeId(node)),
            desired,
            template: template.to_owned().into(),
            ..SlotTask::default()
        };
        let tasks = vec![
            task(10, 1, TaskState::Running, &uses),
            task(11, 1, TaskState::Shutdown, &uses),
            task(
                12,
                1,
                TaskState::Running,
                r#"{"ContainerSpec":{"Image":"x"}}"#,
            ),
            task(20, 2, TaskState::Running, &uses),
        ];
        let mut store = Store::new();
        put(
            &mut store,
            1,
            Key::Slot(ServiceId(1), SlotName::Replica(1)),
            Some(&Value::Slot(Slot::new(tasks))),
        );
        let created = WallTime(1);
        let updated = WallTime(1);
        let head = ObjectHead {
            index: 1,
            created,
            updated,
            key_generation: 1,
            name: "x".to_owned(),
            spec: "{}".to_owned(),
        };
        let object = Value::Object(Object {
            head,
            data: vec![1],
        });
        for (seq, kind, id) in [
            (2, Kind::Secret, SECRET),
            (3, Kind::Config, ObjectId(6)),
            (4, Kind::Secret, ObjectId(7)),
        ] {
            put(&mut store, seq, Key::Object(kind, id), Some(&object));
        }
        store
    }

    #[test]
    fn only_a_wanted_task_that_names_it_gets_a_secret() {
        let store = store();
        for (name, node, task, kind, id, want) in [
            ("its task uses it", 1, 10, Kind::Secret, 5, "given"),
            ("its task uses the config", 1, 10, Kind::Config, 6, "given"),
            (
                "the same task on its own node",
                2,
                20,
                Kind::Secret,
                5,
                "given",
            ),
            ("another node's task", 1, 20, Kind::Secret, 5, "not yet"),
            (
                "a task of this node asked for by another",
                2,
                10,
                Kind::Secret,
                5,
                "not yet",
            ),
            ("a node without tasks", 3, 10, Kind::Secret, 5, "not yet"),
            ("no such task", 1, 99, Kind::Secret, 5, "not yet"),
            ("a task that is to end", 1, 11, Kind::Secret, 5, "not yet"),
            (
                "a task that does not name it",
                1,
                12,
                Kind::Secret,
                5,
                "refused",
            ),
            (
                "a secret that the task does not name",
                1,
                10,
                Kind::Secret,
                7,
                "refused",
            ),
            ("of the wrong kind", 1, 10, Kind::Config, 5, "refused"),
        ] {
            let got = match authorize(&store, NodeId(node), TaskId(task), kind, ObjectId(id)) {
                Ok(()) => "given",
                Err(AccessError::NotYet(_)) => "not yet",
                Err(AccessError::Refused(_)) => "refused",
            };
            assert_eq!(got, want, "{name}");
        }
    }

    #[test]
    fn a_removed_secret_is_refused_and_an_unknown_one_may_come() {
        let mut store = store();
        let key = Key::Object(Kind::Secret, SECRET);
        put(&mut store, 9, key, None);
        let got = authorize(&store, NODE, TaskId(10), Kind::Secret, SECRET);
        assert_eq!(
            got,
            Err(AccessError::Refused(format!("secret {SECRET} was removed")))
        );
        store
            .put_collected(
                key,
                Stamp {
                    lineage: 0,
                    epoch: 1,
                    seq: 10,
                },
                NodeId(9),
            )
            .unwrap();
        store.collect();
        store.collect();
        let got = authorize(&store, NODE, TaskId(10), Kind::Secret, SECRET);
        assert_eq!(
            got,
            Err(AccessError::NotYet(format!(
                "secret {SECRET} has not arrived yet"
            )))
        );
    }

    #[test]
    fn only_a_wanted_task_gets_the_credentials_of_its_service() {
        let mut store = store();
        let sealed = Sealed {
            key_generation: 1,
            data: vec![7],
        };
        let spec = r#"{"Name":"a","TaskTemplate":{"ContainerSpec":{"Image":"x"}}}"#.to_owned();
        let service = shoal_protocol::value::ServiceObject {
            index: 0, // as that of the tasks
            created: WallTime(1),
            updated: WallTime(1),
            spec,
            previous_spec: None,
            rolled_back: false,
            ports: Vec::new(),
            credentials: Some(sealed.clone()),
            previous_credentials: None,
            update: None,
            runs: None,
            rebalance: None,
            ingress_nodes: Vec::new(),
            dns_challenge: None,
            skips_checks: false,
            hold: None,
        };
        let ask = |store: &Store, node, task| credentials_for(store, NodeId(node), TaskId(task));
        assert_matches!(
            ask(&store, 1, 10),
            Err(AccessError::NotYet(_)),
            "its service has not arrived"
        );
        put(
            &mut store,
            5,
            Key::Service(ServiceId(1)),
            Some(&Value::Service(service.clone())),
        );
        for (node, task) in [(1, 10), (1, 12), (2, 20)] {
            assert_eq!(
                ask(&store, node, task),
                Ok(Some((ServiceId(1), sealed.clone()))),
                "{node} {task}"
            );
        }
        for (name, node, task) in [
            ("another's", 2, 10),
            ("one that is to end", 1, 11),
            ("none", 1, 99),
        ] {
            assert_matches!(
                ask(&store, node, task),
                Err(AccessError::NotYet(_)),
                "{name}"
            );
        }
        let later = shoal_protocol::value::ServiceObject {
            index: 1,
            ..service
        };
        put(
            &mut store,
            6,
            Key::Service(ServiceId(1)),
            Some(&Value::Service(later)),
        );
        assert_eq!(ask(&store, 1, 10), Ok(None), "the spec before came without");
    }
}
