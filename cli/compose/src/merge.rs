//! Merges normalized files and services, by the rules of compose-go's `override` package.
//!
//! Mappings are merged key by key, and a later scalar or command wins, even an empty one. Lists are concatenated; if
//! their items have an identity, such as the target of a mount, a later item replaces the earlier one.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value as Json;
use shoal_protocol::spec::mount::clean_path;

use crate::schema::{FILE, Field, Kind, find};
use crate::tree::{EMPTIED, INHERITS_NAME, MERGED, entries, entries_mut, items, remove, text};

/// Removes the values that a later file tags with `!reset` or `!override`; see [`crate::yaml::Document::resets`].
pub(crate) fn reset(base: &mut Json, resets: &Json) {
    for (key, nested) in entries(resets) {
        if nested == true {
            remove(base, key);
        } else if let Some(value) = base.get_mut(key) {
            reset(value, nested);
        }
    }
}

/// Adds the objects of an included project. Definitions that the tree already has are merged over them.
pub(crate) fn import(tree: &mut Json, mut included: Json, resets: &Json) {
    for field in FILE {
        let Kind::Named(fields) = field.kind else {
            continue;
        };
        let section = field.name;

        for (key, object) in entries_mut(&mut included, section) {
            let resets = &resets[section][key];
            if resets == true || tree[section][key] == *object {
                continue;
            }
            reset(object, resets);
            merge_definition(object, tree[section][key].take(), fields);
            tree[section][key] = object.take();
        }
    }
}

/// Merges a service or top-level object over another one, and records where the result of `docker stack` would differ.
pub(crate) fn merge_definition(base: &mut Json, over: Json, fields: &[Field]) {
    if base.is_object() && over.is_object() {
        base[MERGED] = true.into();
        base[INHERITS_NAME] = (over["name"].is_null() && over["external"].is_null()).into();
        for (name, _) in entries(&over["environment"]).filter(|(_, value)| text(value).is_empty()) {
            base[EMPTIED][name] = base["environment"][name].clone();
        }
    }
    merge_object(base, over, fields);
}

/// Merges an object with these fields over another one.
pub(crate) fn merge_object(base: &mut Json, over: Json, fields: &[Field]) {
    merge_entries(base, over, |key, old, new| match find(fields, key) {
        Some(field) => merge_field(old, new, field),
        None => merge_any(old, new),
    });
}

/// Keeps one item of a list for each identity: the last one, at the index of the first.
pub(crate) fn deduplicate(list: &mut Json, field: &Field) {
    let Json::Array(list) = list else { return };
    let mut indices = BTreeMap::new();
    for item in std::mem::take(list) {
        let Some(identity) = identity(&item, field) else {
            list.push(item);
            continue;
        };

        match indices.entry(identity) {
            Entry::Occupied(first) => list[*first.get()] = item,
            Entry::Vacant(entry) => {
                entry.insert(list.len());
                list.push(item);
            }
        }
    }
}

/// Returns the value by which two items of a list count as the same, or `None` if the list may have duplicates.
fn identity(item: &Json, field: &Field) -> Option<String> {
    Some(match field.name {
        "volumes" => clean_path(text(&item["target"])),
        "secrets" => file_target(item)
            .trim_start_matches("/run/secrets/")
            .to_owned(),
        "configs" => clean_path(file_target(item)),
        "env_file" => text(&item["path"]).to_owned(),
        "ports" => format!(
            "{} {} {:?}",
            item["host_ip"],
            item["target"],
            published(item)
        ),
        "devices" if matches!(field.kind, Kind::Devices) => text(&item["target"]).to_owned(),
        "tmpfs" => clean_path(text(item).split(':').next()?),
        "aliases" | "cap_add" | "cap_drop" | "dns" | "dns_opt" | "dns_search" | "expose"
        | "extra_hosts" | "label_file" | "links" | "profiles" | "tags" => text(item).to_owned(),
        _ => return None,
    })
}

/// Returns the target of a secret or config, which defaults to its source.
fn file_target(reference: &Json) -> &str {
    reference["target"]
        .as_str()
        .unwrap_or_else(|| text(&reference["source"]))
}

/// Returns the published number of a port, or 0 if it has none, and its protocol.
fn published(port: &Json) -> (u64, String) {
    (
        port["published"].as_u64().unwrap_or_default(),
        port["protocol"].as_str().unwrap_or("tcp").to_lowercase(),
    )
}

fn merge_field(old: &mut Json, mut new: Json, field: &Field) {
    match field.kind {
        Kind::Command | Kind::HealthTest => *old = new,
        Kind::Environment | Kind::Ulimits => merge_entries(old, new, |_, old, new| *old = new),
        Kind::Object(_) if field.name == "logging" && drivers_differ(old, &new) => *old = new,
        Kind::Object(fields) | Kind::Shorthand(fields) => merge_object(old, new, fields),
        Kind::Named(fields) => {
            merge_entries(old, new, |_, old, new| merge_definition(old, new, fields))
        }
        Kind::DependsOn if old.is_array() != new.is_array() => {
            expand_depends_on(old);
            expand_depends_on(&mut new);
            merge_any(old, new);
        }
        Kind::Ports => merge_ports(old, new),
        Kind::Objects(_) if field.name == "config" => merge_subnets(old, new),
        _ => merge_any(old, new),
    }
}

fn drivers_differ(old: &Json, new: &Json) -> bool {
    old["driver"].is_string() && new["driver"].is_string() && old["driver"] != new["driver"]
}

/// Rewrites `depends_on` in the long syntax if it is a list.
pub(crate) fn expand_depends_on(value: &mut Json) {
    if value.is_array() {
        let started = serde_json::json!({"condition": "service_started", "required": true});
        *value = items(value)
            .map(|key| (text(key), started.clone()))
            .collect();
    }
}

fn merge_ports(old: &mut Json, new: Json) {
    // Compose keeps both uses of a published port and then fails to bind it; `docker stack` keeps the later one.
    let taken: BTreeSet<_> = items(&new)
        .map(published)
        .filter(|(number, _)| *number != 0)
        .collect();
    if let Json::Array(ports) = old {
        ports.retain(|port| !taken.contains(&published(port)));
    }

    merge_any(old, new);
}

/// Merges `ipam.config`. The later file lists all subnets, and inherits the settings of those that it repeats.
fn merge_subnets(old: &mut Json, mut new: Json) {
    let earlier: BTreeMap<&str, &Json> = items(old)
        .map(|pool| (text(&pool["subnet"]), pool))
        .collect();

    for pool in new.as_array_mut().into_iter().flatten() {
        let mut merged = earlier
            .get(text(&pool["subnet"]))
            .map_or(Json::Null, |pool| (*pool).clone());
        merge_any(&mut merged, pool.take());
        *pool = merged;
    }
    *old = new;
}

/// Merges values that have no rule of their own.
fn merge_any(old: &mut Json, new: Json) {
    match (old, new) {
        (Json::Array(old), Json::Array(new)) => old.extend(new),
        (old, new) => merge_entries(old, new, |_, old, new| merge_any(old, new)),
    }
}

/// Merges two mappings, calling `merge` for the keys that both have. For other values, `new` wins unless it is null.
fn merge_entries(old: &mut Json, new: Json, merge: impl Fn(&str, &mut Json, Json)) {
    match (old, new) {
        (Json::Object(old), Json::Object(new)) => {
            for (key, value) in new {
                match old.get_mut(&key) {
                    Some(earlier) => merge(&key, earlier, value),
                    None => _ = old.insert(key, value),
                }
            }
        }
        (_, Json::Null) => {}
        (old, new) => *old = new,
    }
}
