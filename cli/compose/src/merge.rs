//! Merges files: what a later one says about a service is added to the earlier ones, by Docker's rules.
//!
//! Single values replace each other, but a zero does not. Lists are joined, except for commands. Ports, mounts, secrets
//! and configs are joined by what they publish, their target or their source, and sorted by it. A network, volume,
//! secret or config of a later file replaces the earlier one as a whole. Source: docker/cli, `loader/merge.go`.

use std::collections::BTreeMap;

use serde_json::{Map, Value as Json};

use crate::normalize::is_zero;
use crate::schema::{FILE, Field, Kind};

/// A file in its one form.
#[derive(Debug, Default)]
pub(crate) struct Part {
    pub(crate) tree: Json,
    /// Keys that lead to values for which earlier files do not count.
    pub(crate) cleared: Vec<Vec<String>>,
}

impl Part {
    /// Removes from an earlier value what does not count. `within` are the keys that lead to that value.
    pub(crate) fn clear(&self, earlier: &mut Json, within: &[&str]) {
        for path in self.cleared.iter().filter(|path| path.len() > within.len()) {
            let (start, rest) = path.split_at(within.len());
            let (Some((last, keys)), true) = (rest.split_last(), start == within) else { continue };
            let parent = keys.iter().try_fold(&mut *earlier, |value, key| value.get_mut(key));
            if let Some(parent) = parent.and_then(Json::as_object_mut) {
                parent.remove(last);
            }
        }
    }
}

/// Adds a file to those before it.
pub(crate) fn merge_files(base: &mut Json, part: Part) {
    part.clear(base, &[]);
    let over = part.tree;
    let Json::Object(sections) = over else { return };
    for (name, section) in sections {
        let Some(field) = FILE.iter().find(|field| field.name == name) else { continue };
        let (Kind::Named(fields), Json::Object(entries)) = (&field.kind, section) else { continue };
        if !base[&name].is_object() {
            base[&name] = Json::Object(Map::new());
        }
        for (key, entry) in entries {
            let place = &mut base[&name][&key];
            *place = match (name.as_str(), place.take()) {
                ("services", Json::Object(old)) => merge_objects(old, entry, fields),
                _ => entry,
            };
        }
    }
}

/// Merges two objects with the same keys.
pub(crate) fn merge_objects(mut base: Map<String, Json>, over: Json, fields: &[Field]) -> Json {
    let Json::Object(mut over) = over else { return Json::Object(base) };
    for field in fields {
        let old = base.remove(field.name).unwrap_or_default();
        let new = over.remove(field.name).unwrap_or_default();
        let merged = merge(old, new, field);
        if !merged.is_null() {
            base.insert(field.name.to_owned(), merged);
        }
    }
    for (name, new) in over {
        let old = base.remove(&name).unwrap_or_default();
        base.insert(name, merge_any(old, new));
    }
    Json::Object(base)
}

fn merge(old: Json, new: Json, field: &Field) -> Json {
    if old.is_null() {
        return new;
    }
    let key = match field.kind {
        Kind::Ports => "published",
        Kind::Mounts => "target",
        Kind::Files => "source",
        _ => "",
    };
    if !key.is_empty() {
        return merge_keyed(old, new, key);
    }
    if new.is_null() {
        return old;
    }
    match field.kind {
        Kind::Whole if field.keeps_zero => new,
        Kind::Text
        | Kind::Word(_)
        | Kind::Number
        | Kind::Bool
        | Kind::Whole
        | Kind::Ratio
        | Kind::Duration
        | Kind::Size
        | Kind::Bytes => {
            if is_zero(&new, &field.kind) {
                old
            } else {
                new
            }
        }
        // Docker's client joins the two commands of a health check, which then runs neither.
        Kind::Command | Kind::Test => new,
        Kind::Environment => {
            merge_entries(old, new, |old, new| if is_empty(&new) && !is_empty(&old) { old } else { new })
        }
        Kind::Labels | Kind::Options | Kind::Ulimits => merge_entries(old, new, |_, new| new),
        Kind::Networks => merge_entries(old, new, merge_attachment),
        Kind::Object(fields) => {
            let differ = field.name == "logging" && ![&old, &new].iter().any(|logging| logging["driver"].is_null());
            match old {
                Json::Object(_) if differ && old["driver"] != new["driver"] => new,
                Json::Object(old) => merge_objects(old, new, fields),
                _ => new,
            }
        }
        Kind::Texts
        | Kind::TextsOrOne
        | Kind::TextsOrNumbers
        | Kind::Hosts
        | Kind::Objects(_)
        | Kind::Order
        | Kind::Any => merge_any(old, new),
        Kind::Ports
        | Kind::Mounts
        | Kind::Files
        | Kind::Named(_)
        | Kind::External
        | Kind::Ignored
        | Kind::Refused(_) => new,
    }
}

fn is_empty(value: &Json) -> bool {
    value.as_str().is_none_or(str::is_empty)
}

fn merge_entries(old: Json, new: Json, choose: impl Fn(Json, Json) -> Json) -> Json {
    let (Json::Object(mut entries), Json::Object(others)) = (old, new) else { return Json::Null };
    for (name, new) in others {
        let merged = match entries.remove(&name) {
            Some(old) => choose(old, new),
            None => new,
        };
        entries.insert(name, merged);
    }
    Json::Object(entries)
}

/// Merges the settings of a service in one network. The aliases are replaced.
fn merge_attachment(old: Json, new: Json) -> Json {
    match (old, new) {
        (old, Json::Null) => old,
        (Json::Object(mut old), Json::Object(mut new)) => {
            old.remove("aliases");
            for name in ["aliases", "ipv4_address", "ipv6_address"] {
                old.extend(new.remove_entry(name));
            }
            Json::Object(old)
        }
        (_, new) => new,
    }
}

fn merge_keyed(old: Json, new: Json, key: &str) -> Json {
    let items =
        [old, new].into_iter().filter_map(|list| if let Json::Array(items) = list { Some(items) } else { None });
    let mut by_key: BTreeMap<(u64, String), Json> = BTreeMap::new();
    for item in items.flatten() {
        let place = (item[key].as_u64().unwrap_or_default(), item[key].as_str().unwrap_or_default().to_owned());
        by_key.insert(place, item);
    }
    by_key.into_values().collect()
}

/// Merges values that have no rule of their own: lists are joined, mappings merged.
fn merge_any(old: Json, new: Json) -> Json {
    match (old, new) {
        (Json::Array(mut old), Json::Array(new)) => {
            old.extend(new);
            Json::Array(old)
        }
        (old @ Json::Object(_), new @ Json::Object(_)) => merge_entries(old, new, merge_any),
        (_, new) => new,
    }
}
