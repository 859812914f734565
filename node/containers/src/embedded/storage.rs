//! The images and volumes of a node, which it keeps whether or not it is in a cluster.
//!
//! Images come from users' archives and from registries. They are removed at a user's request, or when nothing needs
//! them any more.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use shoal_images::registry::RegistrySettings;
use shoal_images::{ARCHIVE_BYTES_MAX, ContainerUsage, ImageError, ImageStore, PullError, Puller};
use shoal_protocol::TaskId;
use shoal_protocol::credentials::registry_auth::RegistryAuth;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio::sync::{OnceCell, watch};

use super::bundle::{self, Bundle, BundleDir};
use super::container::lifecycle::{RunState, read_state};
use super::error::failed;
use crate::disk_space;
use crate::driver::images::LayerPeers;
use crate::driver::{DriverError, ImageInfo, PullProgress, RemovedImage};

mod images;
mod inventory;
mod volumes;

/// The images and volumes of a node, and the directory of its containers.
pub struct Storage {
    pub(super) data_dir: PathBuf,
    pub(super) containers: PathBuf,
    pub(super) images: Arc<ImageStore>,
    pub(super) puller: Arc<Puller>,
    /// Held while a container is prepared, and while an image or a volume is removed, so that no container gets one
    /// that is being removed.
    pub(super) usage_lock: tokio::sync::Mutex<()>,
    /// Images that tasks have requested since the last garbage collection. The next one spares them.
    requested: Mutex<BTreeSet<String>>,
    /// Host name of the node, for messages.
    hostname: String,
}

/// The storage of a node, opened on first use. A node that runs its containers with Docker Engine does not use it.
pub struct LazyStorage {
    data_dir: PathBuf,
    hostname: String,
    registries: RegistrySettings,
    neighbours: Option<Arc<dyn LayerPeers>>,
    opened: OnceCell<Arc<Storage>>,
}

impl LazyStorage {
    /// Stores the arguments for [`Storage::open`]. Without `neighbours`, the node shares no layers with other nodes.
    pub fn new(
        data_dir: &Path,
        hostname: &str,
        registries: RegistrySettings,
        neighbours: Option<Arc<dyn LayerPeers>>,
    ) -> Self {
        Self {
            data_dir: data_dir.to_owned(),
            hostname: hostname.to_owned(),
            registries,
            neighbours,
            opened: OnceCell::new(),
        }
    }

    /// Returns the storage. The first call opens it.
    pub async fn get(&self) -> Result<Arc<Storage>, DriverError> {
        self.opened
            .get_or_try_init(async || self.open())
            .await
            .cloned()
    }

    fn open(&self) -> Result<Arc<Storage>, DriverError> {
        let storage = Storage::open(&self.data_dir, &self.hostname, self.registries.clone())?;
        if let Some(neighbours) = &self.neighbours {
            storage.puller.peer_exchange().set_peers(neighbours.clone());
        }
        Ok(Arc::new(storage))
    }
}

impl Storage {
    /// Opens the storage in the data directory, and removes what a crash left incomplete. Registries in `registries`
    /// need neither a valid certificate nor TLS.
    pub fn open(
        data_dir: &Path,
        hostname: &str,
        registries: RegistrySettings,
    ) -> Result<Self, DriverError> {
        if !rustix::process::geteuid().is_root() {
            return Err(DriverError::Refused(
                "the embedded driver needs root: run shoald as root, or use Docker Engine (--driver docker)"
                    .to_owned(),
            ));
        }

        // Images contain set-user-ID binaries, and output may contain secrets. So other users of this machine have no
        // access.
        for name in ["containers", "images", "layers", super::volumes::DIRECTORY] {
            let private = data_dir.join(name);
            fs::create_dir_all(&private)
                .and_then(|()| fs::set_permissions(&private, fs::Permissions::from_mode(0o700)))
                .map_err(failed(&format!("failed to create {}", private.display())))?;
        }
        let data_dir = data_dir
            .canonicalize()
            .map_err(failed("failed to find the data directory"))?;
        volumes::empty_trash(&data_dir);

        let containers = data_dir.join("containers");
        let bundles = bundle::list(&containers).map_err(failed("failed to list containers"))?;
        let used = bundles
            .into_iter()
            .flat_map(|(_, bundle)| bundle.layers)
            .collect();
        let images = ImageStore::open(&data_dir, &used)
            .map_err(|error| DriverError::from_image(error, hostname))?;
        let images = Arc::new(images);
        let puller = Puller::new(images.clone(), registries);

        Ok(Self {
            data_dir,
            containers,
            images,
            puller,
            usage_lock: tokio::sync::Mutex::new(()),
            requested: Mutex::default(),
            hostname: hostname.to_owned(),
        })
    }

    /// Reads the bundle of a task's container.
    pub(super) fn bundle(&self, task: TaskId) -> Result<(BundleDir, Bundle), DriverError> {
        let directory = BundleDir(self.containers.join(task.to_string()));
        match directory.bundle() {
            Ok(bundle) => Ok((directory, bundle)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                Err(DriverError::NoSuchTask(task))
            }
            Err(error) => Err(failed("failed to read container")(error)),
        }
    }

    pub fn images(&self) -> Vec<ImageInfo> {
        self.images.list()
    }

    /// Removes an image. Fails if a running container was created from it and, unless `force` is set, if any container
    /// was.
    pub async fn remove_image(
        &self,
        image: &str,
        force: bool,
    ) -> Result<RemovedImage, DriverError> {
        // The store's lock comes first: unpacking may hold it for minutes, which must not block the creation of
        // containers.
        let store_guard = self.images.lock_changes().await;
        let usage_guard = self.usage_lock.lock().await;
        let usage = self.usage().map_err(failed("failed to list containers"))?;

        let images = Arc::clone(&self.images);
        let image = image.to_owned();
        let (removed, unused_layers) =
            tokio::task::spawn_blocking(move || images.remove(&image, &usage, force, &store_guard))
                .await
                .map_err(failed("failed to remove the image"))?
                .map_err(|error| self.image_error(error))?;
        drop(usage_guard);

        tokio::task::spawn_blocking(|| unused_layers.delete())
            .await
            .map_err(failed("failed to remove the image's layers"))?;
        Ok(removed)
    }

    /// Returns what the containers of this node use.
    fn usage(&self) -> io::Result<ContainerUsage> {
        let mut usage = ContainerUsage::default();
        for (directory, bundle) in bundle::list_all(&self.containers)? {
            // A container with an unreadable state counts as running.
            let is_running = !matches!(
                read_state(&directory),
                Ok(RunState::Created | RunState::Exited(_))
            );
            *usage.images.entry(bundle.image_id).or_default() |= is_running;
            usage.layers.extend(bundle.layers);
        }
        Ok(usage)
    }

    /// Stores the images of an archive. Returns their references.
    pub async fn load_image(
        &self,
        archive: &mut (dyn AsyncRead + Send + Unpin),
    ) -> Result<Vec<String>, DriverError> {
        let layers = self.layer_directory();
        let mut archive = disk_space::for_archive(&layers, archive);
        let loaded = self
            .store_archive(&mut archive)
            .await
            .map_err(|error| error.or_full(&self.data_dir));

        disk_space::after_new_image(&layers, loaded.as_ref().err()).await;
        loaded
    }

    fn layer_directory(&self) -> PathBuf {
        self.data_dir.join("layers")
    }

    async fn store_archive(
        &self,
        archive: &mut (dyn AsyncRead + Send + Unpin),
    ) -> Result<Vec<String>, DriverError> {
        let incoming = self
            .images
            .temp_file()
            .map_err(|error| self.image_error(error))?;

        let what = "failed to store the archive";
        let mut file = tokio::fs::File::from_std(incoming.file.try_clone().map_err(failed(what))?);
        let bytes = tokio::io::copy(&mut archive.take(ARCHIVE_BYTES_MAX + 1), &mut file)
            .await
            .map_err(failed(what))?;
        if bytes > ARCHIVE_BYTES_MAX {
            return Err(DriverError::Invalid(format!(
                "archive exceeds {ARCHIVE_BYTES_MAX} bytes"
            )));
        }
        file.flush().await.map_err(failed(what))?;
        drop(file);

        let images = Arc::clone(&self.images);
        tokio::task::spawn_blocking(move || {
            io::Seek::rewind(&mut &incoming.file)
                .map_err(|error| ImageError::io("failed to read the archive", error))?;
            images.load(incoming)
        })
        .await
        .map_err(failed("failed to load the image"))?
        .map_err(|error| self.image_error(error))
    }

    /// Pulls an image for a task. If the disk is full, retries after garbage collection.
    pub(super) async fn pull_image(
        &self,
        image: &str,
        auth: Option<&RegistryAuth>,
        arrived: &PullProgress,
    ) -> Result<(), DriverError> {
        let pulled = disk_space::for_pull(&self.layer_directory(), || {
            self.pull_once(image, auth, arrived)
        })
        .await;
        self.mark_requested(image);
        pulled
    }

    async fn pull_once(
        &self,
        image: &str,
        auth: Option<&RegistryAuth>,
        arrived: &PullProgress,
    ) -> Result<(), DriverError> {
        let (state, result) = self
            .puller
            .start(image, auth)
            .map_err(self.pull_errors(image))?;
        follow(state, result, arrived)
            .await
            .map_err(self.pull_errors(image))
    }

    /// Pulls an image from other nodes. Returns true on success.
    pub(super) async fn pull_from_peers(
        &self,
        pin: &str,
        tag: Option<&str>,
        arrived: &PullProgress,
    ) -> bool {
        let pull = || async {
            let (state, result) = self.puller.start_from_peers(pin, tag);
            follow(state, result, arrived)
                .await
                .map_err(self.pull_errors(pin))
        };
        if let Err(error) = disk_space::for_pull(&self.layer_directory(), pull).await {
            tracing::debug!(image = pin, %error, "failed to pull an image from other nodes");
            return false;
        }

        self.mark_requested(pin);
        true
    }

    /// Returns a function that converts pull errors to driver errors.
    fn pull_errors(&self, image: &str) -> impl Fn(PullError) -> DriverError + Send + 'static {
        let image = image.to_owned();
        let node = self.hostname.clone();
        let data_dir = self.data_dir.clone();

        move |error| match error {
            PullError::Registry(_) | PullError::TimedOut | PullError::NoPeer => {
                DriverError::NotPulled {
                    image: image.clone(),
                    node: node.clone(),
                    reason: error.to_string(),
                }
            }
            PullError::Store(error) => match &*error {
                ImageError::Invalid(text) => DriverError::Invalid(format!("{image}: {text}")),
                ImageError::Missing(_) | ImageError::InUse(_) | ImageError::Io { .. } => {
                    let what = format!("failed to store the image {image}");
                    DriverError::Failed {
                        what,
                        source: error.into(),
                    }
                    .or_full(&data_dir)
                }
            },
        }
    }

    /// Converts an error for callers of the driver.
    pub(super) fn image_error(&self, error: ImageError) -> DriverError {
        DriverError::from_image(error, &self.hostname)
    }
}

/// Waits for the result of a pull, and forwards its progress in the meantime.
async fn follow<T>(
    mut state: watch::Receiver<shoal_images::PullState>,
    mut result: impl Future<Output = T> + Unpin,
    arrived: &PullProgress,
) -> T {
    loop {
        tokio::select! {
            result = &mut result => return result,
            Ok(()) = state.changed() => {
                arrived.send_replace(state.borrow_and_update().progress());
            }
        }
    }
}
