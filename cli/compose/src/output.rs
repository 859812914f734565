//! Prints merged files as `docker stack config` does.

use serde_json::{Value as Json, json};

use crate::schema::{FILE, Field, Kind, find};
use crate::tree::{INTERNAL_PREFIX, entries};
use crate::yaml::{Ordered, compare_keys, write};

/// The version of files that do not specify one. Source: docker/cli, `schema.defaultVersion`.
const VERSION_DEFAULT: &str = "3.13";

/// Returns the files as one document.
pub(crate) fn print(mut tree: Json) -> String {
    let version = tree["version"]
        .as_str()
        .filter(|version| !["", "3"].contains(version))
        .unwrap_or(VERSION_DEFAULT);
    tree["version"] = json!(version);
    if tree["services"].is_null() {
        tree["services"] = json!({});
    }

    write(&object(&tree, FILE))
}

/// Orders the known fields of an object as in the schema, followed by its extensions sorted by key.
fn object(value: &Json, fields: &[Field]) -> Ordered {
    let mut known = Vec::new();
    for field in fields {
        if let Some(item) = value.get(field.name) {
            known.push((field.name.to_owned(), ordered(item, &field.kind)));
        }
    }

    let mut extensions = Vec::new();
    for (name, item) in entries(value) {
        if find(fields, name).is_none() && !name.starts_with(INTERNAL_PREFIX) {
            extensions.push((name.to_owned(), ordered(item, &Kind::Any)));
        }
    }
    extensions.sort_by(|(one, _), (other, _)| compare_keys(one, other));

    known.extend(extensions);
    Ordered::Map(known)
}

fn ordered(value: &Json, kind: &Kind) -> Ordered {
    let fields = kind.fields();
    match value {
        Json::Null => Ordered::Null,
        Json::Bool(value) => Ordered::Bool(*value),
        Json::Number(number) => match (number.as_i64(), number.as_u64()) {
            (Some(number), _) => Ordered::Integer(number.into()),
            (_, Some(number)) => Ordered::Integer(number.into()),
            (None, None) => Ordered::Float(number.as_f64().unwrap_or_default()),
        },
        Json::String(text) => Ordered::Text(text.clone()),
        Json::Array(items) => items.iter().map(|item| element(item, fields)).collect(),
        Json::Object(_) if !fields.is_empty() && !kind.is_keyed() => object(value, fields),
        Json::Object(entries) => {
            let mut entries: Vec<_> = entries
                .iter()
                .map(|(name, value)| (name.clone(), element(value, fields)))
                .collect();
            entries.sort_by(|(one, _), (other, _)| compare_keys(one, other));
            Ordered::Map(entries)
        }
    }
}

/// Orders an element of a list or mapping whose objects have these fields.
fn element(value: &Json, fields: &[Field]) -> Ordered {
    if value.is_object() && !fields.is_empty() {
        object(value, fields)
    } else {
        ordered(value, &Kind::Any)
    }
}
