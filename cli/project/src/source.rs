//! The sources of a stack's bind mounts, and whether a service can write to each.

use std::collections::BTreeMap;
use std::path::Path;

use shoal_compose::{Bind, Stack};
use shoal_protocol::spec::mount::clean_path;

use crate::local::{Entry, EntryKind, join};
use crate::names::short_hash;

/// Directories of the kernel and of running processes. A source in them always means the node's own.
const RUNTIME_DIRECTORIES: [&str; 5] = ["/dev", "/proc", "/run", "/sys", "/var/run"];
/// Upper bound on the readable part of a generated name. Hash and version have to fit into a secret's 64 characters.
const NAME_CHARS_MAX: usize = 48;

/// The sources of a stack by absolute path.
pub type Sources = BTreeMap<String, Source>;

/// A path that services mount.
#[derive(Debug)]
pub struct Source {
    /// Absolute path.
    pub path: String,
    /// The path in a form that is the same on each client: `./data`, `../data`, `~/data` or `/srv/data`.
    pub key: String,
    /// The mounts of the path, each with the index of its service.
    pub mounts: Vec<(usize, Bind)>,
    /// The paths in containers at which a service can write to it, also through a mount of a directory above it.
    pub writable_targets: Vec<String>,
    /// What the client has at the path, or the reason why that cannot be sent.
    pub local: Result<Vec<Entry>, String>,
    /// The same as an archive, or the reason why there is none.
    pub archive: Result<Vec<u8>, String>,
    /// The archives that replace a large one, each with a group of its files.
    pub groups: Vec<Vec<u8>>,
}

/// What the client has at a source.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Content {
    Missing,
    /// A directory without files.
    Empty,
    /// Files that can be sent with each deployment.
    Files,
    /// Files that are unreadable or too large.
    Unsendable,
}

/// Collects the sources of a stack without reading them, so all count as missing on the client.
pub fn sources(stack: &Stack) -> Sources {
    let mut sources = Sources::new();
    for (index, service) in stack.services.iter().enumerate() {
        for bind in &service.binds {
            let path = clean_path(&bind.source);
            // These always stay bind mounts: a template is expanded on its node, and the others mean the node's own.
            if path.contains("{{") || path == "/" || is_runtime_path(&path) && !bind.is_relative {
                continue;
            }

            let key = key(&path, bind, &stack.directory);
            let new = Source {
                path: path.clone(),
                key,
                mounts: Vec::new(),
                writable_targets: Vec::new(),
                local: Ok(Vec::new()),
                archive: Err("it has not been read".to_owned()),
                groups: Vec::new(),
            };
            let source = sources.entry(path).or_insert(new);
            source.mounts.push((index, bind.clone()));
        }
    }

    for path in sources.keys().cloned().collect::<Vec<_>>() {
        let targets = writable_targets(&path, &sources, stack);
        if let Some(source) = sources.get_mut(&path) {
            source.writable_targets = targets;
        }
    }
    sources
}

/// Returns the [`Source::writable_targets`] of a path.
fn writable_targets(path: &str, sources: &Sources, stack: &Stack) -> Vec<String> {
    let own = sources[path]
        .mounts
        .iter()
        .filter(|(_, bind)| !bind.read_only);
    let mut targets: Vec<String> = own.map(|(_, bind)| clean_path(&bind.target)).collect();

    for parent in parents(path).filter_map(|parent| sources.get(parent)) {
        for (index, bind) in parent.mounts.iter().filter(|(_, bind)| !bind.read_only) {
            let target = join(&clean_path(&bind.target), &path[parent.path.len() + 1..]);
            let mounts = &stack.services[*index]
                .spec
                .task_template
                .container_spec
                .mounts;
            if mounts
                .iter()
                .all(|mount| clean_path(&mount.target) != target)
            {
                targets.push(target);
            }
        }
    }

    targets.sort();
    targets.dedup();
    targets
}

/// Returns true for a path that the kernel or a running process provides, and that is never created or sent.
pub fn is_runtime_path(path: &str) -> bool {
    RUNTIME_DIRECTORIES
        .iter()
        .any(|directory| Path::new(path).starts_with(directory))
}

/// Returns the [`Source::key`] of a path.
fn key(path: &str, bind: &Bind, project: &str) -> String {
    if let Some(in_home) = bind.written.strip_prefix('~') {
        return format!("~{}", clean_path(in_home));
    }

    let mut directories = Path::new(project).ancestors().enumerate();
    let common = directories
        .find_map(|(up, directory)| Some((up, Path::new(path).strip_prefix(directory).ok()?)));
    let key = match common {
        Some((0, rest)) if bind.is_relative || project != "/" => format!("./{}", rest.display()),
        Some((up, rest)) if bind.is_relative => format!("{}{}", "../".repeat(up), rest.display()),
        Some(_) | None => path.to_owned(),
    };
    key.trim_end_matches('/').to_owned()
}

/// Returns the directories above a path or key, nearest first.
pub fn parents(path: &str) -> impl Iterator<Item = &str> {
    path.rmatch_indices('/')
        .map(|(at, _)| &path[..at])
        .filter(|parent| !parent.is_empty())
}

/// Returns the sources below a path, each with its relative path.
pub fn nested<'a>(
    sources: &'a Sources,
    path: &str,
) -> impl Iterator<Item = (&'a str, &'a Source)> + use<'a> {
    let prefix = format!("{path}/");
    sources
        .range(prefix.clone()..)
        .map_while(move |(path, source)| Some((path.strip_prefix(&prefix)?, source)))
}

/// Returns an empty file or directory for each source below another. A task cannot create these in a read-only mount.
pub(crate) fn mount_points<'a>(
    sources: &'a Sources,
    source: &Source,
) -> impl Iterator<Item = Entry> + use<'a> {
    nested(sources, &source.path).map(|(name, inner)| {
        let kind = if inner.is_file() {
            EntryKind::Loaded(Vec::new())
        } else {
            EntryKind::Directory
        };
        Entry {
            name: name.to_owned(),
            kind,
            mode: 0o755,
            ..Entry::default()
        }
    })
}

/// Returns the name of the volume or secret for a key. Later deployments find their data by it, so it must never
/// change. The hash distinguishes `./a/b` from `./a-b`, and `./data` from a volume called `data`.
pub fn object_name(stack: &str, key: &str) -> String {
    let words: Vec<&str> = key
        .split(|char: char| !char.is_ascii_alphanumeric())
        .filter(|word| !word.is_empty())
        .collect();
    let readable: String = format!("{stack}_{}", words.join("-"))
        .chars()
        .take(NAME_CHARS_MAX)
        .collect();
    format!("{readable}-{}", short_hash(&format!("{stack}\0{key}")))
}

impl Source {
    /// Returns true if the path depends on where the client has the project.
    pub fn is_in_project(&self) -> bool {
        !self.key.starts_with('/')
    }

    pub fn entries(&self) -> &[Entry] {
        self.local.as_deref().unwrap_or_default()
    }

    pub fn is_file(&self) -> bool {
        self.entries()
            .first()
            .is_some_and(|entry| entry.kind != EntryKind::Directory)
    }

    /// Returns the entries that are not directories.
    pub fn files(&self) -> impl Iterator<Item = &Entry> {
        let entries = self.entries().iter();
        entries.filter(|entry| entry.kind != EntryKind::Directory)
    }

    /// Returns true if each file can be a secret of its own.
    pub fn fits_secrets(&self) -> bool {
        self.files()
            .all(|file| matches!(file.kind, EntryKind::Loaded(_)))
    }

    /// Returns the archive, if the source can be sent as one.
    pub fn packed(&self) -> Option<&[u8]> {
        self.archive.as_deref().ok()
    }

    pub fn is_writable(&self) -> bool {
        !self.writable_targets.is_empty()
    }

    /// Returns true if a mount says that its service writes to the source, by `:rw` or `read_only: false`.
    pub fn is_declared_writable(&self) -> bool {
        self.mounts.iter().any(|(_, bind)| bind.is_read_write)
    }

    pub fn content(&self) -> Content {
        if self.local.is_err() {
            Content::Unsendable
        } else if self.entries().is_empty() {
            Content::Missing
        } else if self.files().next().is_none() {
            Content::Empty
        } else if self.packed().is_some() || self.fits_secrets() && !self.is_writable() {
            Content::Files
        } else {
            Content::Unsendable
        }
    }
}

pub fn base_name(path: &str) -> &str {
    path.rsplit('/')
        .find(|name| !name.is_empty())
        .unwrap_or_default()
}
