//! Fills a new volume or copy from similar files of the same node, so that only the differences cross the network, and
//! carries a volume's identity along when it moves.
//!
//! The files are hashed after they have been copied, so a seed may be stale or inconsistent.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use shoal_containers::driver::volumes::tree_bytes;
use shoal_images::archive::{TarStream, blocking_reader, stream_from_writer};
use shoal_protocol::NodeId;
use shoal_protocol::volume::{Identity, LABEL_SET_ASIDE};

use super::Moves;
use super::copy::{Copier, unpack};
use crate::delta::{self, Snapshot, pack_changes};
use crate::error::{Context, VolumeError};
use crate::marker::{self, Marker, copy_name};
use crate::{blocking, is_empty, space};

impl Moves {
    /// Fills an empty copy from the volume that this node most recently set aside, if there is one.
    pub(crate) async fn seed_from_set_aside(
        &self,
        name: &String,
        data: &Path,
    ) -> Result<(), VolumeError> {
        let volumes = self.volumes.volumes(false).await?;
        let latest = volumes
            .into_iter()
            .filter(|volume| volume.settings.labels.get(LABEL_SET_ASIDE) == Some(name))
            .max_by_key(|volume| volume.created);

        match latest {
            Some(aside) if is_empty(data)? => {
                tracing::debug!(
                    volume = name,
                    aside = aside.name,
                    "seeding a standby copy from a set-aside volume"
                );
                copy_files(aside.path, data).await
            }
            Some(_) | None => Ok(()),
        }
    }

    /// Receives the snapshot of what the destination of a move has before the first copy.
    pub async fn set_move_base(
        &self,
        ticket: &str,
        requester: NodeId,
        snapshot: TarStream,
    ) -> Result<(), VolumeError> {
        self.offered(ticket, requester)?;
        let snapshot = blocking_reader(snapshot);
        let snapshot = blocking(move || Snapshot::decode(snapshot)).await?;
        self.with_offer(ticket, |offer| offer.snapshot = Arc::new(snapshot))
    }

    /// Returns the identity of an offered volume, if it has one.
    pub async fn offered_identity(
        &self,
        ticket: &str,
        requester: NodeId,
    ) -> Result<Option<Identity>, VolumeError> {
        let name = self.offered(ticket, requester)?;
        let volume = self.find(&name).await?;
        Ok(marker::read(&volume.path)?.identity)
    }
}

impl Copier {
    /// Seeds a move from this node's standby copy of the volume, if it has one. That copy is not modified.
    pub(super) async fn seed(&self, name: &str) -> Result<(), VolumeError> {
        let Some(copy) = self.moves.path_of(&copy_name(name)).await? else {
            return Ok(());
        };
        tracing::debug!(volume = name, "seeding a move from the standby copy");
        copy_files(copy, &self.path).await?;

        let data = self.path.clone();
        let snapshot = blocking(move || delta::scan(&data)).await?;
        let encoded = stream_from_writer(move |out| snapshot.encode(out));
        self.moves
            .sources
            .set_base(self.from, &self.ticket, encoded)
            .await
    }

    /// Gives the moved volume the next generation of the original. This takes effect once the volume is no longer
    /// hidden.
    pub(super) async fn copy_identity(&self) -> Result<(), VolumeError> {
        let data = self.path.clone();
        match self.moves.sources.identity(self.from, &self.ticket).await {
            Ok(Some(identity)) => {
                blocking(move || marker::write(&data, Marker::of_volume(identity.next()))).await
            }
            // If the offer has ended, the handover fails.
            Ok(None) | Err(VolumeError::Unknown) => blocking(move || marker::remove(&data)).await,
            Err(error) => Err(error),
        }
    }
}

async fn copy_files(from: PathBuf, to: &Path) -> Result<(), VolumeError> {
    let target = to.to_owned();
    let from = blocking(move || {
        let bytes = tree_bytes(&from).context("measure", &from)?;
        space::check(&target, bytes)?;
        Ok(from)
    })
    .await?;

    let files =
        stream_from_writer(move |out| pack_changes(&from, &Snapshot::default(), out).map(drop));
    unpack(files, to.to_owned(), false).await
}
