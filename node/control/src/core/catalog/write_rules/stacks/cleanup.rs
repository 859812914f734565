//! Brings the configs of a stack up to date when its release ends: the history, the rollback record and unused files.
//! Clients of all versions read those. A config that is missing or unreadable never keeps a release from ending.

use serde_json::Value as Json;
use shoal_protocol::labels::table::{HISTORY, RESULT, UNFINISHED};
use shoal_protocol::object::{self, Object, ObjectHead};
use shoal_protocol::stack::StackRecord;
use shoal_protocol::value::Value;
use shoal_protocol::write::stack::{Cleanup, RecordFate};
use shoal_protocol::{Key, Kind};

use super::Changes;
use crate::core::catalog::write_rules::{WriteVersion, objects};
use crate::state::store::Store;
use crate::storage::history::{StackFile, files_of_services, stack_files};

pub(super) fn changes(
    record: &StackRecord,
    cleanup: &Cleanup,
    store: &Store,
    at: WriteVersion,
) -> Changes {
    let revision = record.current.revision.to_string();
    let mut changes = Changes::new();
    for mut config in stack_files(store, Kind::Config).filter(|config| config.stack == record.name)
    {
        if config.is_rollback_record() {
            changes.extend(update_record(config, cleanup, store, at));
        } else if let Some(result) = &cleanup.result
            && config.spec.labels.get(HISTORY.name) == Some(&revision)
        {
            config
                .spec
                .labels
                .insert(RESULT.name.to_owned(), result.clone());
            changes.extend(rewrite(&config, config.data(store), store, at));
        }
    }

    // The catalog itself only protects the files of current specs.
    let needed = files_of_services(store);
    for &(kind, id) in cleanup
        .unused_files
        .iter()
        .filter(|(_, id)| !needed.contains(id))
    {
        if let Ok(removal) = objects::remove(kind, id, store) {
            changes.extend(removal.changes);
        }
    }
    changes
}

fn update_record(
    mut config: StackFile,
    cleanup: &Cleanup,
    store: &Store,
    at: WriteVersion,
) -> Option<(Key, Option<Value>)> {
    let is_finished = match cleanup.record {
        RecordFate::Remove => return Some((Key::Object(Kind::Config, config.id), None)),
        RecordFate::Finish => config.spec.labels.remove(UNFINISHED.name).is_some(),
        RecordFate::Keep => false,
    };
    if !is_finished && cleanup.rebased.is_empty() {
        return None;
    }

    let data = config.data(store);
    let data = rebase(&data, &cleanup.rebased).unwrap_or(data);
    rewrite(&config, data, store, at)
}

/// Returns the data of a rollback record with other specs for some services.
fn rebase(data: &[u8], specs: &[(String, String)]) -> Option<Vec<u8>> {
    let mut record: Json = serde_json::from_slice(data).ok()?;
    for service in record.get_mut("Services")?.as_array_mut()? {
        if let Some((_, spec)) = specs.iter().find(|(name, _)| service["Name"] == *name) {
            service["Spec"] = serde_json::from_str(spec).ok()?;
        }
    }

    let data = record.to_string().into_bytes();
    object::check_data(Kind::Config, data.len()).ok()?;
    Some(data)
}

fn rewrite(
    config: &StackFile,
    data: Vec<u8>,
    store: &Store,
    at: WriteVersion,
) -> Option<(Key, Option<Value>)> {
    let head = ObjectHead {
        index: at.index,
        updated: at.wall,
        spec: config.spec.to_json(),
        ..store.object(Kind::Config, config.id)?.clone()
    };
    let value = Value::Object(Object { head, data });
    Some((Key::Object(Kind::Config, config.id), Some(value)))
}
