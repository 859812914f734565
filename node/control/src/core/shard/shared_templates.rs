//! Stores each template that tasks of a service share, in a record of its own.
//!
//! A template is written just before a slot that names it, and only if that slot will be: so no template is there
//! without a task, and no slot of this node lacks one. Like slots, templates are written again under each epoch. They
//! go a while after the last slot that names them.
//!
//! Tasks name a template by its hash, so 1,000 tasks with a template of 430 bytes take 75 kB, not 475 kB.

use std::collections::BTreeMap;

use shoal_protocol::spec::{SPEC_BYTES_MAX, ServiceSpec};
use shoal_protocol::value::{Slot, TemplateRef};
use shoal_protocol::{Key, Level, ServiceId, Stamp};

use crate::store::Store;

/// Has the tasks of a slot name their templates. Returns also the JSON of those that have to be written before the
/// slot.
pub(super) fn share(store: &Store, service: ServiceId, mut slot: Slot, stamp: Stamp) -> (Slot, BTreeMap<Key, String>) {
    let mut lacking = BTreeMap::new();
    if store.level() < Level::TEMPLATES {
        return (slot, lacking);
    }
    for task in &mut slot.tasks {
        let hash = match &task.template {
            TemplateRef::Whole(json) => TemplateRef::hash_of(json),
            TemplateRef::Named(hash) => *hash,
        };
        let key = Key::template(service, hash);
        let known = store.shared_template(service, hash);
        let written = store.stamp(&key);
        let is_there = known.is_some() && written >= Some(Stamp { seq: 0, ..stamp });
        if !is_there && !lacking.contains_key(&key) {
            let json = task.template.json().or(known).map(str::to_owned).or_else(|| derive(store, service, hash));
            // What cannot be written stays as it is: the slot may be too large then, or is not this node's to write.
            let Some(json) = json.filter(|json| json.len() <= SPEC_BYTES_MAX && written < Some(stamp)) else {
                continue;
            };
            lacking.insert(key, json);
        }
        task.template = TemplateRef::Named(hash);
    }
    (slot, lacking)
}

/// Returns the JSON of a template whose record was lost with an earlier holder, if the service still has it.
fn derive(store: &Store, service: ServiceId, hash: u128) -> Option<String> {
    let object = store.service(service)?;
    let specs = [Some(&object.spec), object.previous_spec.as_ref()].into_iter().flatten();
    let mut templates = specs.filter_map(|spec| Some(ServiceSpec::read(spec).ok()?.template().to_json()));
    templates.find(|json| TemplateRef::hash_of(json) == hash)
}

#[cfg(test)]
mod tests;
