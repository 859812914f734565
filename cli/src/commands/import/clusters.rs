//! The objects of both clusters, and what a spec refers to. Pure.
//!
//! Objects are kept as JSON, so that the daemon sees every field and rejects an unsupported one by name.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

/// The objects of a swarm, as its API lists them.
#[derive(Debug, Default)]
pub(super) struct Source {
    pub(super) services: Vec<Value>,
    pub(super) tasks: Vec<Value>,
    pub(super) nodes: Vec<Value>,
    pub(super) networks: Vec<Value>,
    pub(super) configs: Vec<Value>,
    pub(super) secrets: Vec<Value>,
}

/// The objects of this cluster, by name.
#[derive(Debug, Default)]
pub(super) struct Existing {
    pub(super) networks: BTreeMap<String, Value>,
    pub(super) configs: BTreeMap<String, Value>,
    pub(super) secrets: BTreeMap<String, Value>,
    pub(super) services: BTreeMap<String, Value>,
    pub(super) nodes: Vec<Value>,
}

impl Source {
    /// Returns the identifiers of networks that services use and that are not listed.
    pub(super) fn unlisted_networks(&self) -> BTreeSet<String> {
        let used = self
            .services
            .iter()
            .flat_map(|service| networks_of(&service["Spec"]));
        used.filter(|id| self.network(id).is_none())
            .map(str::to_owned)
            .collect()
    }

    fn network(&self, id: &str) -> Option<&Value> {
        self.networks.iter().find(|network| network["Id"] == id)
    }

    /// Returns a service's spec with networks referenced by name, and with the ports that the swarm has assigned to
    /// it, because its clients use those.
    pub(super) fn portable(&self, service: &Value) -> Value {
        let mut spec = service["Spec"].clone();
        for pointer in ["/Networks", "/TaskTemplate/Networks"] {
            for attachment in entries_at(&mut spec, pointer) {
                if let Some(network) = self.network(text(&attachment["Target"])) {
                    attachment["Target"] = network["Name"].clone();
                }
            }
        }

        let requested = list(&service["Spec"]["EndpointSpec"]["Ports"]);
        let mut assigned: Vec<&Value> = list(&service["Endpoint"]["Ports"]).iter().collect();
        assigned.retain(|port| has_published_port(port) && !requested.contains(port));

        for port in entries_at(&mut spec, "/EndpointSpec/Ports") {
            if !has_published_port(port)
                && let Some(index) = assigned
                    .iter()
                    .position(|other| has_same_target(other, port))
            {
                port["PublishedPort"] = assigned.remove(index)["PublishedPort"].clone();
            }
        }
        spec
    }
}

impl Existing {
    /// Replaces the swarm's identifiers of secrets and configs by those of this cluster.
    pub(super) fn fill_ids(&self, spec: &mut Value) -> Result<(), String> {
        for (kind, known) in [("Secret", &self.secrets), ("Config", &self.configs)] {
            for file in entries_at(spec, &format!("/TaskTemplate/ContainerSpec/{kind}s")) {
                let name = text(&file[format!("{kind}Name")]);
                let object = known
                    .get(name)
                    .ok_or_else(|| format!("{} not found: {name}", kind.to_lowercase()))?;
                file[format!("{kind}ID")] = object["ID"].clone();
            }
        }
        Ok(())
    }
}

fn has_published_port(port: &Value) -> bool {
    port["PublishedPort"].as_u64().unwrap_or(0) != 0
}

fn has_same_target(port: &Value, other: &Value) -> bool {
    port["TargetPort"] == other["TargetPort"] && port["Protocol"] == other["Protocol"]
}

/// Returns the mounts that make a service stateful: named volumes, and writable bind mounts.
pub(super) fn data_mounts(spec: &Value) -> impl Iterator<Item = &Value> {
    list(&spec["TaskTemplate"]["ContainerSpec"]["Mounts"])
        .iter()
        .filter(|mount| match text(&mount["Type"]) {
            "bind" => mount["ReadOnly"] != true && !text(&mount["Source"]).ends_with(".sock"),
            _ => !text(&mount["Source"]).is_empty(),
        })
}

pub(super) fn networks_of(spec: &Value) -> Vec<&str> {
    let attachments = list(&spec["Networks"])
        .iter()
        .chain(list(&spec["TaskTemplate"]["Networks"]));
    attachments
        .map(|attachment| text(&attachment["Target"]))
        .collect()
}

/// Returns the names of a service's files of the kind `Secret` or `Config`.
pub(super) fn files_of<'a>(spec: &'a Value, kind: &str) -> Vec<&'a str> {
    let files = list(&spec["TaskTemplate"]["ContainerSpec"][format!("{kind}s")]);
    files
        .iter()
        .map(|file| text(&file[format!("{kind}Name")]))
        .collect()
}

/// Returns the objects in the list at a JSON pointer.
fn entries_at<'a>(
    value: &'a mut Value,
    pointer: &str,
) -> impl Iterator<Item = &'a mut Value> + use<'a> {
    value
        .pointer_mut(pointer)
        .and_then(Value::as_array_mut)
        .into_iter()
        .flatten()
        .filter(|entry| entry.is_object())
}

/// Returns a string field. Docker omits empty ones.
pub(super) fn text(value: &Value) -> &str {
    value.as_str().unwrap_or("")
}

/// Returns a list field. Docker omits empty ones.
pub(super) fn list(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}
