//! Finds the keys that the schema marks as unsupported.
//!
//! This runs on the merged tree, so a key that a later file resets does not count.

use serde_json::Value as Json;

use crate::error::Fault;
use crate::schema::{Field, Kind, Support, find};
use crate::tree::{entries, items, text};

/// A key that a deployment cannot honor.
#[derive(Debug, Clone)]
pub(crate) enum Unsupported {
    /// The key has no effect, and a warning gives the remedy.
    Ignored {
        key: &'static str,
        remedy: &'static str,
    },
    Refused(Fault),
}

impl Unsupported {
    fn map_fault(self, map: impl FnOnce(Fault) -> Fault) -> Self {
        match self {
            Self::Refused(fault) => Self::Refused(map(fault)),
            Self::Ignored { .. } => self,
        }
    }
}

/// Lists the unsupported keys of an object, recursively.
pub(super) fn list(object: &Json, fields: &[Field]) -> Vec<Unsupported> {
    let mut found = Vec::new();
    for (key, value) in entries(object) {
        let Some(field) = find(fields, key) else {
            continue;
        };

        match field.support {
            Support::Supported => {}
            Support::Only(values, _) if values.contains(&text(value)) => {}
            Support::Only(_, remedy) => {
                let fault = Fault::new(format!("'{}' is not supported: {remedy}", text(value)));
                found.push(Unsupported::Refused(fault.within(key)));
            }
            Support::Ignored(remedy) => found.push(Unsupported::Ignored {
                key: field.name,
                remedy,
            }),
            Support::Refused(remedy) => {
                let fault = Fault::new(format!("this key is not supported: {remedy}"));
                found.push(Unsupported::Refused(fault.within(key)));
            }
        }

        for nested in list_nested(value, &field.kind) {
            found.push(nested.map_fault(|fault| fault.within(key)));
        }
    }
    found
}

/// Lists the unsupported keys of the objects that a value of this kind consists of.
fn list_nested(value: &Json, kind: &Kind) -> Vec<Unsupported> {
    let fields = kind.fields();

    let mut found = Vec::new();
    if value.is_array() {
        for (index, item) in items(value).enumerate() {
            for entry in list(item, fields) {
                found.push(entry.map_fault(|fault| fault.at(index)));
            }
        }
    } else if kind.is_keyed() {
        for (name, item) in entries(value) {
            for entry in list(item, fields) {
                found.push(entry.map_fault(|fault| fault.within(name)));
            }
        }
    } else {
        found = list(value, fields);
    }
    found
}
