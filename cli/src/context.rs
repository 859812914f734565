//! Contexts: the clusters that this user's client remembers, with the ssh addresses of their machines.
//!
//! They are kept in the context store of Docker's client, so `docker --context NAME` reaches the same cluster. The
//! current context is separate from Docker's, because Docker's client has to keep building images on the local engine.

use std::fs;
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use crate::error::CliError;

/// The name that stands for no context, as in Docker's client.
pub(crate) const DEFAULT: &str = "default";

/// The file with the name of the current context, in Docker's configuration directory.
const CURRENT_FILE: &str = "shoal-context";

/// A saved connection to a cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct Context {
    #[serde(skip)]
    pub(crate) name: String,
    /// Identifier of the cluster.
    pub(crate) cluster: String,
    /// The machines in the order in which they are tried. Docker's client uses the first.
    pub(crate) machines: Vec<KnownMachine>,
}

/// A machine of a context.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct KnownMachine {
    /// Identifier of its node.
    pub(crate) node: String,
    /// Address of its daemon: `ssh://[USER@]HOST[:PORT]/PATH`.
    pub(crate) host: String,
    /// True if it was a manager when it was last seen.
    pub(crate) manager: bool,
}

impl Context {
    /// Adds a machine, replacing any entry with the same node or address. Managers stay ahead of workers.
    pub(crate) fn remember(&mut self, machine: KnownMachine) {
        if !self.machines.contains(&machine) {
            self.machines
                .retain(|known| known.node != machine.node && known.host != machine.host);
            self.machines.push(machine);
            self.machines.sort_by_key(|known| !known.manager);
        }
    }

    /// Moves a machine that has responded as a manager to the front.
    pub(crate) fn prefer(&mut self, host: &str) {
        if let Some(index) = self.machines.iter().position(|known| known.host == host) {
            self.machines[index].manager = true;
            self.machines[..=index].rotate_right(1);
        }
    }
}

/// Validates the name of a new context by the rule of Docker's client.
pub(crate) fn parse_name(name: &str) -> Result<String, &'static str> {
    let is_valid = name.len() > 1
        && name.starts_with(|c: char| c.is_ascii_alphanumeric())
        && name
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || "_.+-".contains(c));

    if name == DEFAULT {
        return Err("this name is reserved for the daemon on this machine");
    }
    if !is_valid {
        return Err(
            "expected two or more letters, digits or '_.+-', beginning with a letter or digit",
        );
    }
    Ok(name.to_owned())
}

/// The contexts on disk. Those created by Docker's client are neither listed nor changed.
#[derive(Debug)]
pub(crate) struct ContextStore {
    directory: PathBuf,
}

impl ContextStore {
    /// Finds the user's store, which need not exist yet.
    pub(crate) fn locate() -> Result<Self, CliError> {
        let directory = docker_directory().ok_or_else(|| {
            CliError::Failed(
                "failed to locate the context store; set HOME or DOCKER_CONFIG to a directory"
                    .to_owned(),
            )
        })?;
        Ok(Self { directory })
    }

    /// Returns the name of the current context. A user without access to the directory has none.
    pub(crate) fn current(&self) -> Result<Option<String>, CliError> {
        let path = self.directory.join(CURRENT_FILE);
        if !path.exists() {
            return Ok(None);
        }
        let name = fs::read_to_string(&path).map_err(|error| failed("read", &path, &error))?;
        Ok(Some(name.trim().to_owned()))
    }

    pub(crate) fn set_current(&self, name: &str) -> Result<(), CliError> {
        replace(&self.directory.join(CURRENT_FILE), &format!("{name}\n"))
    }

    /// Returns true if either client has a context of this name.
    pub(crate) fn is_taken(&self, name: &str) -> bool {
        self.path(name).exists()
    }

    pub(crate) fn load(&self, name: &str) -> Result<Context, CliError> {
        if !self.is_taken(name) {
            return Err(CliError::Failed(format!(
                "there is no context '{name}'; run 'shoal context ls' to list the contexts"
            )));
        }
        read(&self.path(name))?.ok_or_else(|| {
            CliError::Failed(format!(
                "the context '{name}' was not created by shoal; pass its address to -H"
            ))
        })
    }

    /// Returns the contexts that can be read, sorted by name.
    pub(crate) fn list(&self) -> Vec<Context> {
        let Ok(entries) = fs::read_dir(self.directory.join("contexts/meta")) else {
            return Vec::new();
        };

        let mut contexts = Vec::new();
        for entry in entries.flatten() {
            if let Ok(Some(context)) = read(&entry.path().join("meta.json")) {
                contexts.push(context);
            }
        }
        contexts.sort_by(|a, b| a.name.cmp(&b.name));
        contexts
    }

    /// Applies `change` to the stored context, creating it if necessary. Fails if the name belongs to another cluster.
    pub(crate) fn update(
        &self,
        name: &str,
        cluster: &str,
        change: impl FnOnce(&mut Context),
    ) -> Result<(), CliError> {
        // Several machines may be added at once.
        let _lock = self
            .lock()
            .map_err(|error| failed("lock", &self.directory, &error))?;

        let path = self.path(name);
        let mut context = if self.is_taken(name) {
            read(&path)?
                .filter(|context| context.cluster == cluster)
                .ok_or_else(|| name_taken(name))?
        } else {
            Context {
                name: name.to_owned(),
                cluster: cluster.to_owned(),
                machines: Vec::new(),
            }
        };
        change(&mut context);

        let host = context.machines.first().map(|machine| &machine.host);
        // Docker's client keeps fields of `Metadata` that it does not know. Source: its `cli/command/context.go`.
        let meta = json!({
            "Name": name,
            "Metadata": {"Description": "shoal cluster", "Shoal": context},
            "Endpoints": {"docker": {"Host": host, "SkipTLSVerify": false}},
        });
        replace(&path, &meta.to_string())
    }

    pub(crate) fn remove(&self, name: &str) -> Result<(), CliError> {
        self.load(name)?;
        if self.current()?.as_deref() == Some(name) {
            self.set_current(DEFAULT)?;
        }

        let directory = self.path(name).with_file_name("");
        let removed = fs::remove_file(self.path(name)).and_then(|()| fs::remove_dir(&directory));
        removed.map_err(|error| failed("remove", &directory, &error))
    }

    fn lock(&self) -> io::Result<fs::File> {
        fs::create_dir_all(&self.directory)?;
        let file = fs::File::create(self.directory.join(CURRENT_FILE).with_extension("lock"))?;
        file.lock()?;
        Ok(file)
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory
            .join("contexts/meta")
            .join(hex::encode(Sha256::digest(name)))
            .join("meta.json")
    }
}

/// Returns the configuration directory of Docker's client.
pub(crate) fn docker_directory() -> Option<PathBuf> {
    path_from_env("DOCKER_CONFIG").or_else(|| Some(path_from_env("HOME")?.join(".docker")))
}

/// Returns the path in an environment variable; `None` if the variable is unset or empty.
fn path_from_env(name: &str) -> Option<PathBuf> {
    std::env::var_os(name)
        .filter(|value| !value.is_empty())
        .map(PathBuf::from)
}

/// Returns the error for a name that is in use by another cluster's context.
pub(crate) fn name_taken(name: &str) -> CliError {
    CliError::Failed(format!(
        "the context '{name}' belongs to another cluster; choose a name with --name, or run 'shoal context rm {name}'"
    ))
}

/// Reads a context; `None` if it is one of Docker's own.
fn read(path: &Path) -> Result<Option<Context>, CliError> {
    let bytes = fs::read(path).map_err(|error| failed("read", path, &error))?;
    let meta: Value = serde_json::from_slice(&bytes).map_err(|error| corrupt(path, &error))?;
    let context = Option::<Context>::deserialize(&meta["Metadata"]["Shoal"])
        .map_err(|error| corrupt(path, &error))?;

    Ok(context.map(|context| Context {
        name: meta["Name"].as_str().unwrap_or_default().to_owned(),
        ..context
    }))
}

fn corrupt(path: &Path, error: &serde_json::Error) -> CliError {
    let cause = format!("{error}; remove it, and run 'shoal context create'");
    failed("read", path, &cause)
}

/// Replaces a file atomically.
fn replace(path: &Path, text: &str) -> Result<(), CliError> {
    write_atomically(path, text).map_err(|error| failed("write", path, &error))
}

fn write_atomically(path: &Path, text: &str) -> io::Result<()> {
    let directory = path.with_file_name("");
    fs::create_dir_all(&directory)?;

    let mut file = tempfile::NamedTempFile::new_in(directory)?;
    file.write_all(text.as_bytes())?;
    file.as_file().sync_all()?;
    file.persist(path)?;
    Ok(())
}

fn failed(verb: &str, path: &Path, error: &dyn std::fmt::Display) -> CliError {
    CliError::Failed(format!("failed to {verb} {}: {error}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn machine(node: &str, host: &str, manager: bool) -> KnownMachine {
        KnownMachine {
            node: node.to_owned(),
            host: host.to_owned(),
            manager,
        }
    }

    #[test]
    fn managers_are_tried_first_and_a_machine_is_listed_once() {
        let mut context = Context {
            name: String::new(),
            cluster: String::new(),
            machines: Vec::new(),
        };
        for (name, added, want) in [
            ("a worker", machine("1", "a", false), "a"),
            ("a manager", machine("2", "b", true), "ba"),
            ("another", machine("3", "c", true), "bca"),
            ("the same again", machine("2", "b", true), "bca"),
            ("a new address", machine("1", "d", false), "bcd"),
            ("a reinstalled machine", machine("4", "b", false), "cdb"),
        ] {
            context.remember(added);
            assert_eq!(
                context
                    .machines
                    .iter()
                    .map(|known| &*known.host)
                    .collect::<String>(),
                want,
                "{name}"
            );
        }
        context.prefer("b");
        assert_eq!(
            context.machines[..2],
            [machine("4", "b", true), machine("3", "c", true)]
        );
    }

    #[test]
    fn contexts_of_docker_and_of_other_clusters_are_left_alone() {
        let directory = tempfile::tempdir().unwrap();
        let store = ContextStore {
            directory: directory.path().join("new"),
        };
        store
            .update("ours", "c1", |context| {
                context.remember(machine("1", "ssh://a/s", true))
            })
            .unwrap();
        replace(
            &store.path("desktop"),
            r#"{"Name": "desktop", "Metadata": {}}"#,
        )
        .unwrap();
        replace(&store.path("damaged"), "{").unwrap();
        for name in ["ours", "desktop", "damaged"] {
            assert!(store.update(name, "c2", |_| {}).is_err(), "{name}");
        }
        assert!(store.remove("desktop").is_err());
        assert_eq!(store.list(), [store.load("ours").unwrap()]);

        store.set_current("ours").unwrap();
        store.remove("ours").unwrap();
        assert_eq!(store.current().unwrap().as_deref(), Some(DEFAULT));
        assert!(store.is_taken("desktop") && !store.is_taken("ours"));
    }

    #[test]
    fn names_are_those_that_docker_takes() {
        for (name, want) in [
            ("prod-1.eu", true),
            ("p", false),
            ("-p", false),
            ("a/b", false),
            (DEFAULT, false),
        ] {
            assert_eq!(parse_name(name).is_ok(), want, "{name}");
        }
    }
}
