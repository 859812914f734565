//! Finds the keys that the schema marks as unsupported.
//!
//! This runs on the merged tree, so a key that a later file resets does not count.

use serde_json::Value as Json;

use crate::error::Fault;
use crate::schema::{Field, Support, find};
use crate::tree::{entries, items};

/// A key that a deployment cannot obey.
#[derive(Debug, Clone)]
pub(crate) enum Unsupported {
    /// It has no effect, and the user is told the remedy.
    Ignored {
        key: &'static str,
        remedy: &'static str,
    },
    Refused(Fault),
}

/// Lists the unsupported keys of an object and of all below it.
pub(super) fn list(object: &Json, fields: &[Field]) -> Vec<Unsupported> {
    let mut found = Vec::new();
    for (key, value) in entries(object) {
        let Some(field) = find(fields, key) else {
            continue;
        };
        match field.support {
            Support::Supported => {}
            // Tasks have namespaces of their own anyway.
            Support::Ignored(_) if value == "private" || value == "shareable" => {}
            Support::Ignored(remedy) => found.push(Unsupported::Ignored {
                key: field.name,
                remedy,
            }),
            Support::Refused(remedy) => {
                let fault = Fault::new(format!("this key is not supported: {remedy}"));
                found.push(Unsupported::Refused(fault.within(key)));
            }
        }

        let mut descend = |nested: &Json, locate: &dyn Fn(Fault) -> Fault| {
            for unsupported in list(nested, field.kind.fields()) {
                found.push(match unsupported {
                    Unsupported::Refused(fault) => Unsupported::Refused(locate(fault).within(key)),
                    ignored @ Unsupported::Ignored { .. } => ignored,
                });
            }
        };
        if value.is_array() {
            for (index, item) in items(value).enumerate() {
                descend(item, &|fault| fault.at(index));
            }
        } else if field.kind.is_keyed() {
            for (name, item) in entries(value) {
                descend(item, &|fault| fault.within(name));
            }
        } else {
            descend(value, &|fault| fault);
        }
    }
    found
}
