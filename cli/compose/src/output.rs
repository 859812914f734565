//! Prints merged files as `docker stack config` does.

use serde_json::{Value as Json, json};

use crate::schema::{ATTACHMENT, FILE, Field, Kind, MOUNT, PORT, REFERENCE, ULIMIT};
use crate::yaml::{Written, compare_keys, write};

/// The version that files have if they name none. Source: docker/cli, `schema.defaultVersion`.
const VERSION_DEFAULT: &str = "3.13";

/// Returns the files as one document.
pub(crate) fn print(tree: &Json) -> String {
    let mut tree = tree.clone();
    let version = tree["version"].as_str().filter(|version| !["", "3"].contains(version)).unwrap_or(VERSION_DEFAULT);
    tree["version"] = json!(version);
    if tree["services"].is_null() {
        tree["services"] = json!({});
    }
    write(&object(&tree, FILE))
}

fn object(value: &Json, fields: &[Field]) -> Written {
    let mut entries = Vec::new();
    for field in fields {
        if let Some(item) = value.get(field.name) {
            entries.push((field.name.to_owned(), ordered(item, &field.kind)));
        }
    }
    let known = |name: &str| fields.iter().any(|field| field.name == name);
    let others = value.as_object().into_iter().flatten().filter(|(name, _)| !known(name));
    let mut others: Vec<_> = others.map(|(name, item)| (name.clone(), ordered(item, &Kind::Any))).collect();
    others.sort_by(|(one, _), (other, _)| compare_keys(one, other));
    entries.extend(others);
    Written::Map(entries)
}

fn ordered(value: &Json, kind: &Kind) -> Written {
    let fields: &[Field] = match kind {
        Kind::Object(fields) | Kind::Objects(fields) | Kind::Named(fields) => fields,
        Kind::Ports => PORT,
        Kind::Mounts => MOUNT,
        Kind::Files => REFERENCE,
        Kind::Networks => ATTACHMENT,
        Kind::Ulimits => ULIMIT,
        _ => &[],
    };
    match value {
        Json::Null => Written::Null,
        Json::Bool(value) => Written::Bool(*value),
        Json::Number(number) => match (number.as_i64(), number.as_u64()) {
            (Some(number), _) => Written::Whole(number.into()),
            (_, Some(number)) => Written::Whole(number.into()),
            (None, None) => Written::Number(number.as_f64().unwrap_or_default()),
        },
        Json::String(text) => Written::Text(text.clone()),
        Json::Array(items) if fields.is_empty() => items.iter().map(|item| ordered(item, &Kind::Any)).collect(),
        Json::Array(items) => items.iter().map(|item| object(item, fields)).collect(),
        Json::Object(_) if matches!(kind, Kind::Object(_)) => object(value, fields),
        Json::Object(entries) => {
            let item = |item: &Json| match item {
                Json::Object(_) if !fields.is_empty() => object(item, fields),
                item => ordered(item, &Kind::Any),
            };
            let mut entries: Vec<_> = entries.iter().map(|(name, value)| (name.clone(), item(value))).collect();
            entries.sort_by(|(one, _), (other, _)| compare_keys(one, other));
            Written::Map(entries)
        }
    }
}
