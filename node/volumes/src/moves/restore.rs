//! Creates a volume from an archive, or from other files of the same node.
//!
//! A record in [`Stage::Receiving`] hides the volume until it is complete, and ensures that it is removed after a
//! failure or a restart. A volume that is listed therefore has all of its files.

use std::future::ready;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use futures::{StreamExt, TryStreamExt};
use shoal_containers::driver::volumes::{VolumeSettings, tree_bytes};
use shoal_images::archive::{blocking_reader, pack, stream_from_writer, unpack_backup};
use shoal_protocol::docker_api::{CopySource, MoveProgress, MoveStage};
use tokio::sync::watch;

use super::destination::sync;
use super::{Moves, NO_PEER, Record, Stage, TarStream, Ticket, VolumeError, progress};
use crate::error::Context;
use crate::{blocking, is_empty, space};

impl Moves {
    /// Creates a volume from a tar archive, which may be compressed. Fails if there is a volume of that name.
    pub async fn restore(
        self: &Arc<Self>,
        name: &str,
        archive: TarStream,
    ) -> Result<(), VolumeError> {
        // The result must be recorded even if the client disconnects and this future is dropped.
        let moves = self.clone();
        let name = name.to_owned();
        tokio::spawn(async move { moves.run_restore(&name, archive, 0).await })
            .await
            .map_err(io::Error::other)?
    }

    /// Starts creating a volume from a copy of other files on this node, which are not modified. Returns the progress;
    /// the volume is discarded if the receiver is dropped before the copy completes.
    pub async fn clone_files(
        self: &Arc<Self>,
        name: &str,
        source: &CopySource,
    ) -> Result<watch::Receiver<MoveProgress>, VolumeError> {
        let directory = match source {
            CopySource::Volume(volume) => self.find(volume).await?.path,
            CopySource::HostPath(path) if Path::new(path).is_absolute() => PathBuf::from(path),
            CopySource::HostPath(path) => {
                return Err(VolumeError::Refused(format!(
                    "{path} is not an absolute path"
                )));
            }
        };
        tracing::info!(volume = name, ?source, "copying files into a new volume");

        let (progress, receiver) = watch::channel(progress(name, MoveStage::Copying));
        let moves = self.clone();
        let name = name.to_owned();
        tokio::spawn(async move {
            let copied = moves
                .copy_directory(&name, directory, progress.clone())
                .await;
            progress.send_modify(|progress| match copied {
                Ok(bytes) => {
                    progress.stage = MoveStage::Ready;
                    progress.bytes = bytes;
                }
                Err(error) => {
                    progress.stage = MoveStage::Failed;
                    progress.error = error.to_string();
                }
            });
        });
        Ok(receiver)
    }

    /// Returns the size of the files that were copied.
    async fn copy_directory(
        &self,
        name: &str,
        directory: PathBuf,
        progress: watch::Sender<MoveProgress>,
    ) -> Result<u64, VolumeError> {
        let measured = directory.clone();
        let bytes =
            blocking(move || tree_bytes(&measured).context("read the directory", &measured))
                .await?;

        let archive = stream_from_writer(move |out| pack(&directory, out));
        let archive = archive.map(move |chunk| {
            if progress.is_closed() {
                return Err(io::Error::other("the client has disconnected"));
            }
            chunk
        });
        self.run_restore(name, archive.boxed(), bytes).await?;
        Ok(bytes)
    }

    /// `bytes` is the size of the files, or 0 if unknown.
    async fn run_restore(
        &self,
        name: &str,
        archive: TarStream,
        bytes: u64,
    ) -> Result<(), VolumeError> {
        let ticket = self.begin_restore(name).await?;
        match self.unpack_new_volume(name, archive, bytes).await {
            Ok(()) => Ok(self.delete_record(&ticket)?),
            Err(error) => {
                tracing::warn!(volume = name, %error, "discarding a volume that was not restored completely");
                self.discard(&ticket);
                // Free the name now, as the user may retry immediately.
                self.sweep().await;
                Err(error)
            }
        }
    }

    /// Reserves a name for a restore, and returns the ticket of its record. Fails if a volume has that name.
    async fn begin_restore(&self, name: &str) -> Result<Ticket, VolumeError> {
        let _clearing = self.clearing.lock().await;
        let existing = self.path_of(name).await?;

        // After a move, an empty volume remains hidden here for as long as exited containers refer to it.
        let is_leftover = self.hidden().contains(name);
        self.reuse_emptied(&[name.to_owned()].into());
        if self.hidden().contains(name) {
            return Err(VolumeError::Refused(format!(
                "volume {name} is being moved"
            )));
        }
        if let Some(path) = existing
            && (!is_leftover || !is_empty(&path)?)
        {
            return Err(VolumeError::Refused(format!(
                "volume {name} already exists, and was left unchanged; restore under another name, or use --replace"
            )));
        }

        // This record hides the volume until it is complete, and causes its removal after a failure or a restart.
        let ticket = format!("{:032x}", rand::random::<u128>());
        self.store_record(&ticket, Record::new(name, NO_PEER, Stage::Receiving))?;
        Ok(ticket)
    }

    async fn unpack_new_volume(
        &self,
        name: &str,
        archive: TarStream,
        bytes: u64,
    ) -> Result<(), VolumeError> {
        let settings = VolumeSettings::default();
        let path = self.volumes.create_volume(name, &settings).await?.path;
        if bytes > 0 {
            let path = path.clone();
            blocking(move || space::check(&path, bytes)).await?;
        }

        // Refuse an empty archive. Otherwise a service would start with an empty volume instead of its data.
        let mut archive = Box::pin(
            archive
                .try_filter(|chunk| ready(!chunk.is_empty()))
                .peekable(),
        );
        if archive.as_mut().peek().await.is_none() {
            let text =
                "the archive is empty, so no volume was created; check whether the backup failed";
            return Err(VolumeError::Refused(text.to_owned()));
        }

        let archive = blocking_reader(archive.boxed());
        let target = path.clone();
        let unpack = move || unpack_backup(space::Guarded::with_reserve(archive, &target), &target);
        if let Err(source) = blocking(move || Ok(unpack())).await? {
            return Err(VolumeError::Unpack { path, source });
        }
        sync(path).await
    }
}
