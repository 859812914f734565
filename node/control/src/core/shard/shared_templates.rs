//! Deduplicates task templates: each template of a service is stored once, in a record of its own.
//!
//! A template is written just before a slot that refers to it, and only if that slot will be accepted. So no template
//! is written without a task, and no local slot lacks its template. Like slots, templates are rewritten in each epoch.
//! The garbage collector removes those that no slot refers to.
//!
//! Tasks refer to a template by its hash, so 1,000 tasks with a template of 430 bytes take 75 kB, not 475 kB.

use std::collections::BTreeMap;

use shoal_protocol::spec::{SPEC_BYTES_MAX, ServiceSpec};
use shoal_protocol::value::{Slot, TemplateRef};
use shoal_protocol::{Key, ServiceId, Stamp};

use crate::state::store::Store;

/// Replaces the templates in a slot with references. Also returns the JSON of the templates that have to be written
/// before the slot.
pub(super) fn share(
    store: &Store,
    service: ServiceId,
    mut slot: Slot,
    stamp: Stamp,
) -> (Slot, BTreeMap<Key, String>) {
    let mut missing = BTreeMap::new();

    for task in &mut slot.tasks {
        let hash = match &task.template {
            TemplateRef::Inline(json) => TemplateRef::hash_of(json),
            TemplateRef::Hash(hash) => *hash,
        };
        let key = Key::template(service, hash);
        let known = store.shared_template(service, hash);
        let written = store.stamp(&key);

        // A template of an earlier epoch has to be rewritten. Sequence number 0 is the lowest stamp of this epoch.
        let is_current = known.is_some() && written >= Some(Stamp { seq: 0, ..stamp });
        if !is_current && !missing.contains_key(&key) {
            let json = task
                .template
                .json()
                .or(known)
                .map(str::to_owned)
                .or_else(|| derive(store, service, hash));
            let Some(json) = json else { continue };
            // A template that is too large, or that a later holder has written, is left as it is in the slot.
            if json.len() > SPEC_BYTES_MAX || written >= Some(stamp) {
                continue;
            }
            missing.insert(key, json);
        }

        task.template = TemplateRef::Hash(hash);
    }
    (slot, missing)
}

/// Returns the JSON of a template whose record was lost with an earlier holder, if the service still has it.
fn derive(store: &Store, service: ServiceId, hash: u128) -> Option<String> {
    let object = store.service(service)?;
    let specs = [Some(&object.spec), object.previous_spec.as_ref()]
        .into_iter()
        .flatten();
    let mut templates =
        specs.filter_map(|spec| Some(ServiceSpec::read(spec).ok()?.template().to_json()));
    templates.find(|json| TemplateRef::hash_of(json) == hash)
}

#[cfg(test)]
mod tests;
