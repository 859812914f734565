//! The objects that exist on the node at the moment, so that random requests can refer to them.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::Result;
use serde_json::Value;
use shoal_tests::http;

/// Timeout of one list request.
const WAIT: Duration = Duration::from_secs(60);

/// Placeholder, list endpoint and field of each kind of identifier.
const LISTS: [(&str, &str, &str); 8] = [
    ("<service>", "services", "ID"),
    ("<task>", "tasks", "ID"),
    ("<node>", "nodes", "ID"),
    ("<secret>", "secrets", "ID"),
    ("<config>", "configs", "ID"),
    ("<network>", "networks", "Id"),
    ("<container>", "containers/json?all=1", "Id"),
    ("<image>", "images/json", "Id"),
];

/// Identifiers and versions of existing objects.
#[derive(Debug, Default)]
pub struct Objects {
    identifiers: BTreeMap<&'static str, Vec<String>>,
    /// Versions by path, such as `/services/web`.
    versions: BTreeMap<String, u64>,
}

impl Objects {
    /// Lists all objects. Lists that fail count as empty.
    pub fn fetch(socket: &Path) -> Self {
        let mut known = Self::default();
        for (stands_for, list, field) in LISTS {
            let objects = get(socket, &format!("/{list}")).unwrap_or_default();
            let objects = objects.as_array().cloned().unwrap_or_default();
            let ids = objects
                .iter()
                .filter_map(|object| Some(object[field].as_str()?.to_owned()));
            known.identifiers.insert(stands_for, ids.collect());
            for object in &objects {
                let (Some(name), Some(version)) = (
                    object["Spec"]["Name"].as_str(),
                    object["Version"]["Index"].as_u64(),
                ) else {
                    continue;
                };
                known.versions.insert(format!("/{list}/{name}"), version);
            }
            if let ("nodes", Some(version)) = (
                list,
                objects
                    .first()
                    .and_then(|node| node["Version"]["Index"].as_u64()),
            ) {
                known.versions.insert("/nodes/self".to_owned(), version);
            }
        }
        let exec = known.identifiers["<task>"]
            .iter()
            .find_map(|task| create_exec(socket, task));
        known
            .identifiers
            .insert("<exec>", exec.into_iter().collect());
        let swarm = get(socket, "/swarm").unwrap_or_default();
        known.versions.extend(
            swarm["Version"]["Index"]
                .as_u64()
                .map(|version| ("/swarm".to_owned(), version)),
        );
        known
    }

    /// Replaces the placeholders in `text` with existing identifiers and with the version of the object at `path`.
    pub fn fill(&self, text: &str, path: &str, choice: usize) -> String {
        let mut text = text.to_owned();
        for stands_for in LISTS
            .iter()
            .map(|(stands_for, ..)| *stands_for)
            .chain(["<exec>"])
        {
            if text.contains(stands_for) {
                let ids = self
                    .identifiers
                    .get(stands_for)
                    .filter(|ids| !ids.is_empty());
                text = text.replace(
                    stands_for,
                    ids.map_or("nosuch", |ids| ids[choice % ids.len()].as_str()),
                );
            }
        }
        let object = path.trim_suffix("/update");
        let version = self.versions.get(object).copied().unwrap_or_default();
        text.replace("<version>", &version.to_string())
            .replace("%3Cversion%3E", &version.to_string())
    }
}

/// The known objects, shared by all clients of a run.
#[derive(Debug, Default)]
pub struct Shared(Mutex<Arc<Objects>>);

impl Shared {
    /// Returns the current objects.
    pub fn get(&self) -> Arc<Objects> {
        self.0.lock().map(|known| known.clone()).unwrap_or_default()
    }

    /// Replaces the current objects.
    pub fn set(&self, known: Objects) {
        if let Ok(mut place) = self.0.lock() {
            *place = Arc::new(known);
        }
    }
}

/// Creates an exec instance, as no endpoint lists those. Returns `None` if the task does not run.
fn create_exec(socket: &Path, task: &str) -> Option<String> {
    let body = r#"{"Cmd": ["/whoami", "work", "1"], "AttachStdout": true}"#;
    let answer = http::unix(socket, "POST", &format!("/tasks/{task}/exec"), body, WAIT).ok()?;
    Some(
        serde_json::from_slice::<Value>(&answer.body).ok()?["Id"]
            .as_str()?
            .to_owned(),
    )
}

fn get(socket: &Path, path: &str) -> Result<Value> {
    let answer = http::unix(socket, "GET", path, "", WAIT)?;
    Ok(serde_json::from_slice(&answer.body)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn placeholders_are_replaced() {
        let known = Objects {
            identifiers: BTreeMap::from([("<task>", vec!["one".to_owned(), "two".to_owned()])]),
            versions: BTreeMap::from([("/services/a".to_owned(), 7)]),
        };
        for (text, path, want) in [
            ("/tasks/<task>/logs", "", "/tasks/two/logs"),
            ("/nodes/<node>", "", "/nodes/nosuch"),
            ("version=%3Cversion%3E", "/services/a/update", "version=7"),
            ("version=<version>", "/services/b/update", "version=0"),
            ("nothing", "/services/a", "nothing"),
        ] {
            assert_eq!(known.fill(text, path, 3), want);
        }
    }
}
