//! Provides the secrets and configs of tasks as in-memory files, which drivers mount into containers.
//!
//! A task's files live in their own directory in a tmpfs from before its container is created until it has exited. The
//! mounts alone would keep the content, but programs such as cron ignore a file without a link.
//! Nothing is ever written to disk. Each daemon process uses a new
//! directory name, so that other users, who can also write to the tmpfs, cannot create the directory first.
//!
//! Secrets that are parts of an archive are not mounted, but passed to [`super::sent_files`].

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt, chown};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use async_trait::async_trait;
use parking_lot::Mutex;
use rustix::fs::statfs;
use shoal_control::core::AccessError;
use shoal_control::task::{ContainerPlan, PlannedFile};
use shoal_fs::{discard, remove_tree};
use shoal_network::kernel::{RUNTIME_DIR, create_runtime_dir};
use shoal_protocol::credentials::registry_auth::RegistryAuth;
use shoal_protocol::spec::Mount;
use shoal_protocol::spec::mount::MountKind;
use shoal_protocol::spec::sent_files::archive_of_part;
use shoal_protocol::spec::templates::{self, PayloadContext};
use shoal_protocol::{Kind, NodeId, ObjectId, TaskId};
use tokio::sync::Semaphore;
use zeroize::Zeroizing;

use super::DriverError;
use super::masking::mask;
use super::secret_variables::{self, RAMFS_MAGIC, TMPFS_MAGIC};
use super::sent_files::{Archives, SentFiles};
use super::volumes::Volumes;

/// Directories that are expected to be on an in-memory file system, in order of preference. Docker Engine must see the
/// same file system there.
const TMPFS_DIRECTORIES: [&str; 2] = [RUNTIME_DIR, "/dev/shm"];

/// The start of the names of a task's files that hold secrets.
const SECRET_PREFIX: &str = "secret-";

/// Maximum number of tasks whose files are fetched concurrently; others wait.
const CONCURRENT_FETCHES_MAX: usize = 4;

/// The source of the contents of secrets and configs.
#[async_trait]
pub trait FileSource: Send + Sync + 'static {
    /// Returns the content of a secret or config that a task of this node uses. Completes in bounded time.
    async fn content(&self, task: TaskId, file: &PlannedFile) -> Result<FileContent, AccessError>;

    /// Returns the user's credentials for the registry of a task's image; `None` if its service has none. Completes in
    /// bounded time.
    async fn credentials(&self, task: TaskId) -> Result<Option<RegistryAuth>, AccessError>;
}

/// The content of a secret or config.
#[derive(Debug, Clone)]
pub struct FileContent {
    pub bytes: Zeroizing<Vec<u8>>,
    /// True if the content is a template, which this node expands.
    pub is_template: bool,
}

/// A fixed set of contents, keyed by secret or config ID. Content that starts with `{{` is a template. This is for
/// tests; the daemon never uses it.
#[derive(Debug, Default)]
pub struct StaticFiles(pub BTreeMap<ObjectId, Vec<u8>>);

#[async_trait]
impl FileSource for StaticFiles {
    async fn content(&self, _: TaskId, file: &PlannedFile) -> Result<FileContent, AccessError> {
        let bytes = self
            .0
            .get(&file.id)
            .cloned()
            .ok_or_else(|| AccessError::Refused("it is not known".to_owned()))?;
        Ok(FileContent {
            is_template: bytes.starts_with(b"{{"),
            bytes: Zeroizing::new(bytes),
        })
    }

    async fn credentials(&self, _: TaskId) -> Result<Option<RegistryAuth>, AccessError> {
        Ok(None)
    }
}

/// The reason why a task's files or credentials are not available.
#[derive(Debug, thiserror::Error)]
pub enum FileError {
    /// Access to a secret, config or certificate was not granted.
    #[error(transparent)]
    Withheld(#[from] AccessError),
    /// The files could not be stored in memory.
    #[error(transparent)]
    Memory(#[from] DriverError),
}

/// The files of a node's tasks.
pub struct TaskFiles {
    source: Arc<dyn FileSource>,
    node: NodeId,
    fetches: Semaphore,
    /// The node's directory in memory, once it exists. Locked while task directories are created or removed.
    directory: Mutex<Option<PathBuf>>,
    /// The node's own API socket. Tasks that mount Docker's socket get this one.
    socket: Option<PathBuf>,
    sent: Option<SentFiles>,
}

/// Paths at which clients expect Docker's API socket.
const ENGINE_SOCKETS: [&str; 2] = ["/var/run/docker.sock", "/run/docker.sock"];

/// Redirects mounts of Docker's socket to the node's own API socket.
pub(crate) fn replace_docker_socket(socket: Option<&Path>, mounts: &mut [Mount]) {
    let Some(socket) = socket else { return };
    for mount in mounts {
        if ENGINE_SOCKETS.contains(&mount.source.as_str()) {
            mount.source = socket.to_string_lossy().into_owned();
        }
    }
}

/// Lists the in-memory directories that this node's current or earlier daemons have created for their tasks.
pub fn directories(node: &str) -> Vec<PathBuf> {
    let own_uid = rustix::process::geteuid().as_raw();
    let prefix = format!("shoal-{node}");
    let entries = TMPFS_DIRECTORIES
        .into_iter()
        .filter_map(|tmpfs| fs::read_dir(tmpfs).ok())
        .flatten()
        .flatten();

    let mut directories = Vec::new();
    for entry in entries {
        if !entry.file_name().to_string_lossy().starts_with(&prefix) {
            continue;
        }

        // Other users may have created entries with such names.
        let status = entry.metadata();
        if status.is_ok_and(|status| status.is_dir() && status.uid() == own_uid) {
            directories.push(entry.path());
        }
    }
    directories
}

/// Removes the files that a node's daemons have created, except those of the tasks in `except`.
pub fn clear(node: NodeId, except: &BTreeSet<TaskId>) {
    let except: BTreeSet<String> = except.iter().map(TaskId::to_string).collect();

    for directory in directories(&node.to_string()) {
        for task in fs::read_dir(&directory).into_iter().flatten().flatten() {
            if !except.contains(&*task.file_name().to_string_lossy()) {
                discard(&task.path());
            }
        }

        // This is meant to fail while files remain.
        let _ = fs::remove_dir(directory);
    }
}

impl TaskFiles {
    /// Creates an empty set of files for a node.
    pub fn new(node: NodeId, source: Arc<dyn FileSource>) -> Self {
        let fetches = Semaphore::new(CONCURRENT_FETCHES_MAX);
        Self {
            source,
            node,
            fetches,
            directory: Mutex::default(),
            socket: None,
            sent: None,
        }
    }

    /// Sets the node's own API socket. Tasks that mount Docker's socket get this one, because Docker Engine does not
    /// know the cluster.
    pub fn with_socket(mut self, socket: Option<PathBuf>) -> Self {
        self.socket = socket;
        self
    }

    /// Sets where the files that clients have sent for mounts are unpacked.
    pub fn with_storage(mut self, data_dir: &Path, volumes: Option<Arc<dyn Volumes>>) -> Self {
        self.sent = Some(SentFiles::new(data_dir, volumes));
        self
    }

    /// Fetches the files of a plan, stores them in memory and returns the plan with mounts of them. Replaces files of
    /// an earlier call.
    pub async fn provide(&self, plan: &ContainerPlan) -> Result<ContainerPlan, FileError> {
        let mut plan = plan.clone();
        replace_docker_socket(self.socket.as_deref(), &mut plan.spec.mounts);
        self.unpack_archives(&mut plan).await?;
        if plan.files.is_empty() {
            return Ok(plan);
        }

        let _permit = self.fetches.acquire().await; // the semaphore is never closed
        let mut contents = Vec::new();
        for file in &plan.files {
            contents.push(self.fetch(plan.task, file).await?);
        }

        let contents = expand_templates(&plan, contents)?;
        secret_variables::declare(&mut plan, &contents)?;

        let mounts = self.write(&plan, &contents)?;
        plan.spec.mounts.extend(mounts);
        Ok(plan)
    }

    /// Fetches the user's credentials for the registry of a task's image, if there are any. They are not stored.
    pub async fn credentials(&self, task: TaskId) -> Result<Option<RegistryAuth>, FileError> {
        let _permit = self.fetches.acquire().await;
        let credentials = self.source.credentials(task).await;
        credentials.map_err(|error| FileError::Withheld(with_prefix("registry credentials", error)))
    }

    /// Removes the files of a task, including those that an earlier daemon created.
    pub fn remove(&self, task: TaskId) {
        if let Some(sent) = &self.sent {
            sent.remove(task);
        }

        let mut path = self.directory.lock();
        for directory in directories(&self.node.to_string()) {
            discard(&directory.join(task.to_string()));
            // This is meant to fail while other tasks still have files there.
            if fs::remove_dir(&directory).is_ok() {
                path.take_if(|own| *own == directory);
            }
        }
    }

    /// Returns what a running task has printed without the values of its secrets.
    pub fn mask_secrets(&self, task: TaskId, output: &str) -> String {
        let directories = directories(&self.node.to_string()).into_iter();
        let files = directories
            .filter_map(|directory| fs::read_dir(directory.join(task.to_string())).ok())
            .flatten()
            .flatten();
        let secrets: Vec<Zeroizing<Vec<u8>>> = files
            .filter(|file| {
                file.file_name()
                    .to_string_lossy()
                    .starts_with(SECRET_PREFIX)
            })
            .filter_map(|file| fs::read(file.path()).ok().map(Zeroizing::new))
            .collect();
        mask(output, &secrets)
    }

    async fn fetch(&self, task: TaskId, file: &PlannedFile) -> Result<FileContent, AccessError> {
        let content = self.source.content(task, file).await;
        content.map_err(|error| with_file_name(file, error))
    }

    /// Removes the parts of archives from a plan's files, and unpacks the archives that its mounts refer to.
    async fn unpack_archives(&self, plan: &mut ContainerPlan) -> Result<(), FileError> {
        let parts: Vec<PlannedFile> = plan
            .files
            .extract_if(.., |file| archive_of_part(&file.path).is_some())
            .collect();
        let names: BTreeSet<&str> = plan.spec.mounts.iter().filter_map(Mount::archive).collect();
        if names.is_empty() {
            return Ok(());
        }
        let sent = self.sent.as_ref().ok_or_else(|| {
            DriverError::Refused(
                "this node has no storage for the files that are sent for mounts".to_owned(),
            )
        })?;

        let _permit = self.fetches.acquire().await;
        let mut archives = Archives::new();
        for name in names {
            let mut archive = Zeroizing::new(Vec::new());
            for part in &parts {
                if archive_of_part(&part.path) == Some(name) {
                    archive.extend_from_slice(&self.fetch(plan.task, part).await?.bytes);
                }
            }
            if !archive.is_empty() {
                archives.insert(name.to_owned(), Arc::new(archive));
            }
        }

        Ok(sent.provide(plan, &archives).await?)
    }

    fn write(
        &self,
        plan: &ContainerPlan,
        contents: &[Zeroizing<Vec<u8>>],
    ) -> Result<Vec<Mount>, DriverError> {
        let mut path = self.directory.lock();
        let root = match &*path {
            Some(directory) if directory.exists() => directory,
            Some(_) | None => path.insert(create_directory(self.node)?),
        };

        let directory = root.join(plan.task.to_string());
        write_files(&directory, &plan.files, contents).map_err(|error| {
            let error = DriverError::Failed {
                what: format!("failed to store files in {}", root.display()),
                source: error.into(),
            };
            error.or_full(root)
        })
    }
}

/// Replaces `directory` with one that contains a task's files. Returns a read-only bind mount for each.
fn write_files(
    directory: &Path,
    files: &[PlannedFile],
    contents: &[Zeroizing<Vec<u8>>],
) -> io::Result<Vec<Mount>> {
    remove_tree(directory)?;
    fs::DirBuilder::new().mode(0o700).create(directory)?;

    let mut mounts = Vec::new();
    for (number, (file, content)) in files.iter().zip(contents).enumerate() {
        let prefix = if file.kind == Kind::Secret {
            SECRET_PREFIX
        } else {
            ""
        };
        let path = directory.join(format!("{prefix}{number}"));
        write_file(&path, file, content)?;
        mounts.push(Mount {
            kind: MountKind::Bind,
            source: path.to_string_lossy().into_owned(),
            target: file.path.clone(),
            read_only: true,
            ..Mount::default()
        });
    }
    Ok(mounts)
}

/// Expands the contents that are templates. As with Swarm, a template sees the other files unexpanded.
fn expand_templates(
    plan: &ContainerPlan,
    contents: Vec<FileContent>,
) -> Result<Vec<Zeroizing<Vec<u8>>>, AccessError> {
    let secrets = contents_of_kind(plan, &contents, Kind::Secret);
    let configs = contents_of_kind(plan, &contents, Kind::Config);
    let context = PayloadContext {
        task: &plan.context,
        env: &plan.spec.env,
        secrets: &secrets,
        configs: &configs,
    };

    let mut expanded = Vec::new();
    for (file, content) in plan.files.iter().zip(&contents) {
        if content.is_template {
            let text = templates::expand_payload(&content.bytes, context)
                .map_err(|error| with_file_name(file, AccessError::Refused(error.to_string())))?;
            expanded.push(Zeroizing::new(text.into_bytes()));
        } else {
            expanded.push(content.bytes.clone());
        }
    }
    Ok(expanded)
}

/// Returns the target and the content of each of a plan's secrets, or of each of its configs.
fn contents_of_kind<'a>(
    plan: &'a ContainerPlan,
    contents: &'a [FileContent],
    kind: Kind,
) -> Vec<(&'a str, &'a [u8])> {
    plan.files
        .iter()
        .zip(contents)
        .filter(|(file, _)| file.kind == kind)
        .map(|(file, content)| (file.target.as_str(), content.bytes.as_slice()))
        .collect()
}

fn with_file_name(file: &PlannedFile, error: AccessError) -> AccessError {
    with_prefix(&format!("{} {}", file.kind.name(), file.name), error)
}

fn with_prefix(prefix: &str, error: AccessError) -> AccessError {
    match error {
        AccessError::NotYet(reason) => AccessError::NotYet(format!("{prefix}: {reason}")),
        AccessError::Refused(reason) => AccessError::Refused(format!("{prefix}: {reason}")),
    }
}

/// Creates a directory in memory that only this user can access.
fn create_directory(node: NodeId) -> Result<PathBuf, DriverError> {
    let since = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default();
    // If this fails, the loop below falls back to the next directory.
    let _ = create_runtime_dir();

    let mut reasons = Vec::new();
    for memory in TMPFS_DIRECTORIES.map(Path::new) {
        let is_in_memory = statfs(memory)
            .is_ok_and(|status| [TMPFS_MAGIC, RAMFS_MAGIC].contains(&(status.f_type as u64)));
        if !is_in_memory {
            reasons.push(format!("{} is not in memory", memory.display()));
            continue;
        }

        let directory = memory.join(format!("shoal-{node}-{:x}", since.as_nanos()));
        match fs::DirBuilder::new().mode(0o700).create(&directory) {
            Ok(()) => return Ok(directory),
            Err(error) => reasons.push(format!("{}: {error}", directory.display())),
        }
    }

    Err(DriverError::Refused(format!(
        "failed to store secrets and configs in memory: {}; mount a tmpfs at {}",
        reasons.join(", "),
        TMPFS_DIRECTORIES[1]
    )))
}

fn write_file(path: &Path, file: &PlannedFile, content: &[u8]) -> io::Result<()> {
    let mut handle = OpenOptions::new()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(path)?;
    handle.write_all(content)?;
    chown(path, Some(file.uid), Some(file.gid))?;
    fs::set_permissions(path, fs::Permissions::from_mode(file.mode))
}

#[cfg(test)]
mod tests;
