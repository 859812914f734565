//! Prints merged files as `docker stack config` does.

use serde_json::{Value as Json, json};

use crate::schema::{FILE, Field, Kind, find};
use crate::tree::INTERNAL_PREFIX;
use crate::yaml::{Ordered, compare_keys, write};

/// The version that files have if they name none. Source: docker/cli, `schema.defaultVersion`.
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

fn object(value: &Json, fields: &[Field]) -> Ordered {
    let mut entries = Vec::new();
    for field in fields {
        if let Some(item) = value.get(field.name) {
            entries.push((field.name.to_owned(), ordered(item, &field.kind)));
        }
    }
    let is_extension =
        |name: &str| find(fields, name).is_none() && !name.starts_with(INTERNAL_PREFIX);
    let others = value
        .as_object()
        .into_iter()
        .flatten()
        .filter(|(name, _)| is_extension(name));
    let mut others: Vec<_> = others
        .map(|(name, item)| (name.clone(), ordered(item, &Kind::Any)))
        .collect();
    others.sort_by(|(one, _), (other, _)| compare_keys(one, other));
    entries.extend(others);
    Ordered::Map(entries)
}

fn ordered(value: &Json, kind: &Kind) -> Ordered {
    let fields = kind.fields();
    let item = |item: &Json| match item {
        Json::Object(_) if !fields.is_empty() => object(item, fields),
        item => ordered(item, &Kind::Any),
    };
    match value {
        Json::Null => Ordered::Null,
        Json::Bool(value) => Ordered::Bool(*value),
        Json::Number(number) => match (number.as_i64(), number.as_u64()) {
            (Some(number), _) => Ordered::Integer(number.into()),
            (_, Some(number)) => Ordered::Integer(number.into()),
            (None, None) => Ordered::Float(number.as_f64().unwrap_or_default()),
        },
        Json::String(text) => Ordered::Text(text.clone()),
        Json::Array(items) => items.iter().map(item).collect(),
        Json::Object(_) if !fields.is_empty() && !kind.is_keyed() => object(value, fields),
        Json::Object(entries) => {
            let mut entries: Vec<_> = entries
                .iter()
                .map(|(name, value)| (name.clone(), item(value)))
                .collect();
            entries.sort_by(|(one, _), (other, _)| compare_keys(one, other));
            Ordered::Map(entries)
        }
    }
}
