//! Refuses, or warns of, the keys that the schema marks as unsupported.
//!
//! This runs on what is deployed, so a key in an inactive profile, or one that a later file resets, does not count.

use serde_json::Value as Json;

use super::Context;
use crate::error::Fault;
use crate::schema::{Field, Support, find};
use crate::tree::{entries, items};

/// Checks an object and all below it. Warnings begin with `owner`.
pub(super) fn check(
    context: &Context<'_>,
    owner: &str,
    object: &Json,
    fields: &[Field],
) -> Result<(), Fault> {
    for (key, value) in entries(object) {
        let Some(field) = find(fields, key) else {
            continue;
        };
        match field.support {
            Support::Supported => {}
            // Tasks have namespaces of their own anyway.
            Support::Ignored(_) if value == "private" || value == "shareable" => {}
            Support::Ignored(remedy) => context.warn(owner, &format!("ignoring {key}: {remedy}")),
            Support::Refused(remedy) => {
                return Err(Fault::new(format!("this key is not supported: {remedy}")).within(key));
            }
        }
        let check = |nested| check(context, owner, nested, field.kind.fields());
        let result = match value {
            Json::Array(_) => items(value)
                .enumerate()
                .try_for_each(|(index, item)| check(item).map_err(|fault| fault.at(index))),
            _ if field.kind.is_keyed() => entries(value)
                .try_for_each(|(name, item)| check(item).map_err(|fault| fault.within(name))),
            _ => check(value),
        };
        result.map_err(|fault| fault.within(key))?;
    }
    Ok(())
}
