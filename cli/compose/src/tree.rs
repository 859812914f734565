//! Accessors for the JSON tree of a normalized file. They treat an absent value as an empty one.

use std::collections::BTreeMap;

use serde_json::Value as Json;

/// Prefix of keys that pass information to a later step. Files cannot contain such keys, and they are not printed.
pub(crate) const INTERNAL_PREFIX: char = '#';
/// In a bind mount: its source before it was made absolute.
pub(crate) const WRITTEN_SOURCE: &str = "#source";
/// In a mount: true if it was written in the short syntax.
pub(crate) const SHORT_SYNTAX: &str = "#short";
/// In a mount: true if it has the option `rw`, or `read_only: false`.
pub(crate) const READ_WRITE: &str = "#rw";
/// In a service: true if it was merged from several definitions.
pub(crate) const MERGED: &str = "#merged";
/// In a merged service: the variables that a later definition emptied, with their earlier values.
pub(crate) const EMPTIED: &str = "#emptied";
/// In a merged top-level object: true if its last definition does not name it.
pub(crate) const INHERITS_NAME: &str = "#inherits-name";
/// In a secret or config: the value of its variable.
pub(crate) const VARIABLE_VALUE: &str = "#value";

pub(crate) fn text(value: &Json) -> &str {
    value.as_str().unwrap_or_default()
}

pub(crate) fn items(list: &Json) -> impl Iterator<Item = &Json> {
    list.as_array().into_iter().flatten()
}

pub(crate) fn texts(list: &Json) -> impl Iterator<Item = &str> {
    items(list).filter_map(Json::as_str)
}

pub(crate) fn entries(mapping: &Json) -> impl Iterator<Item = (&str, &Json)> {
    mapping
        .as_object()
        .into_iter()
        .flatten()
        .map(|(key, value)| (key.as_str(), value))
}

/// Returns the entries of a mapping whose values are strings.
pub(crate) fn strings(mapping: &Json) -> BTreeMap<String, String> {
    entries(mapping)
        .filter_map(|(key, value)| Some((key.to_owned(), value.as_str()?.to_owned())))
        .collect()
}

/// Returns the items of the list under a key, without adding the key.
pub(crate) fn items_mut<'a>(parent: &'a mut Json, key: &str) -> impl Iterator<Item = &'a mut Json> {
    parent
        .get_mut(key)
        .and_then(Json::as_array_mut)
        .into_iter()
        .flatten()
}

/// Returns the entries of the mapping under a key, without adding the key.
pub(crate) fn entries_mut<'a>(
    parent: &'a mut Json,
    key: &str,
) -> impl Iterator<Item = (&'a String, &'a mut Json)> {
    parent
        .get_mut(key)
        .and_then(Json::as_object_mut)
        .into_iter()
        .flatten()
}

/// Removes a key and returns its value.
pub(crate) fn remove(parent: &mut Json, key: &str) -> Json {
    parent
        .as_object_mut()
        .and_then(|entries| entries.remove(key))
        .unwrap_or_default()
}
