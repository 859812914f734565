//! Turns copies into volumes, sets volumes aside and takes them back, and removes copies.
//!
//! Files change their volume by one atomic exchange of two `_data` directories, of which one is empty. So a promotion
//! takes the same time at any size, and no crash finds the files in neither place.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use rustix::fs::{CWD, RenameFlags, renameat_with};
use shoal_images::fs::remove_tree;
use shoal_protocol::NodeId;
use shoal_protocol::spec::mount::VOLUME_NAME_CHARS_MAX;
use shoal_protocol::volume::{Identity, LABEL_SET_ASIDE, SET_ASIDE_INFIX};
use tokio::sync::MutexGuard;

use super::marker::{self, Marker, home};
use super::{blocking, copy_name, journal};
use crate::moves::{MoveError, Moves, NO_PEER, Record, Stage, block_in_place};
use shoal_containers::driver::volumes::{VolumeRemoval, VolumeSettings};

impl Moves {
    /// Gives a volume an identity, unless it has one.
    pub(super) async fn identify(&self, name: &str) -> Result<(), MoveError> {
        let data = self.find(name).await?.path;
        let marker = Marker::of_volume(Identity {
            id: rand::random(),
            generation: 1,
        });
        blocking(move || {
            if marker::read(&data)?.identity.is_none() {
                marker::write(&data, marker)
            } else {
                Ok(())
            }
        })
        .await
    }

    /// Turns the copy of a volume into the volume.
    pub(super) async fn promote(&self, name: &String, identity: Identity) -> Result<(), MoveError> {
        self.check_unused(&copy_name(name)).await?;
        if let Some(copy) = self.path_of(&copy_name(name)).await?
            && marker::read(&copy)?.copy.is_some()
        {
            blocking(move || journal::apply(&copy, journal::unpack_into_reserve)).await?;
        }
        let _clearing = self.claim_name(name).await?;
        let _markers = self.standby.markers.lock().await;
        let copy = self.path_of(&copy_name(name)).await?;
        let copy = copy.filter(|copy| marker::read(copy).is_ok_and(|marker| marker.copy.is_some()));
        let copy = copy.ok_or_else(|| MoveError::Failed("the copy was removed".to_owned()))?;
        self.replace_files(name, copy, identity).await?;
        tracing::info!(
            volume = name,
            generation = identity.generation,
            "the standby copy of a volume was promoted"
        );
        Ok(())
    }

    /// Makes the volume `chosen` the volume `name` with this identity.
    pub(super) async fn adopt(
        &self,
        name: &String,
        chosen: &str,
        identity: Identity,
    ) -> Result<(), MoveError> {
        let _clearing = self.claim_name(name).await?;
        let _markers = self.standby.markers.lock().await;
        let files = self.find(chosen).await?.path;
        if chosen == name {
            blocking(move || marker::write(&files, Marker::of_volume(identity))).await?;
        } else {
            self.check_unused(chosen).await?;
            self.replace_files(name, files, identity).await?;
            self.remove_emptied(chosen)?;
        }
        tracing::info!(
            volume = name,
            chosen,
            "the volume that a user chose is now the data"
        );
        Ok(())
    }

    /// Keeps the remains of moves away from a volume's name until the result is dropped.
    async fn claim_name(&self, name: &String) -> Result<MutexGuard<'_, ()>, MoveError> {
        let clearing = self.clearing.lock().await;
        self.reuse_emptied(&[name.clone()].into());
        if self.hidden().contains(name) {
            let text = "a move of the volume is undecided: start its other node, or remove that from the cluster";
            return Err(MoveError::Failed(text.to_owned()));
        }
        Ok(clearing)
    }

    /// Gives a volume the directory `files` and an identity. Its own files are set aside, and `files` is left empty.
    async fn replace_files(
        &self,
        name: &str,
        files: PathBuf,
        identity: Identity,
    ) -> Result<(), MoveError> {
        self.volumes
            .create_volume(name, &VolumeSettings::default())
            .await?;
        let data = self.find(name).await?.path;
        self.move_files_aside(name, name, &data).await?;
        blocking(move || {
            let promoting = Some((fs::metadata(&files)?.ino(), identity));
            marker::write(
                &data,
                Marker {
                    promoting,
                    ..Marker::default()
                },
            )?;
            exchange(&files, &data)?;
            complete(&data, Some(&files))
        })
        .await?;
        self.lock().failed.remove(name); // the primary may have died during a move to this node
        Ok(())
    }

    /// Gives the files of a superseded volume another name.
    pub(super) async fn set_aside(&self, name: &str) -> Result<(), MoveError> {
        let _markers = self.standby.markers.lock().await;
        let data = self.find(name).await?.path;
        self.move_files_aside(name, name, &data).await?;
        self.remove_emptied(name)
    }

    /// Hides an empty volume until no ended container refers to it, and removes it then. This never removes a file.
    fn remove_emptied(&self, name: &str) -> Result<(), MoveError> {
        let ticket = format!("{:032x}", rand::random::<u128>());
        self.lock().emptied.insert(ticket.clone(), false);
        Ok(self.store_record(
            &ticket,
            Record {
                is_emptied: true,
                ..Record::new(name, NO_PEER, Stage::Obsolete)
            },
        )?)
    }

    /// Turns a copy into a volume of another name.
    pub(super) async fn set_copy_aside(&self, name: &String) -> Result<(), MoveError> {
        self.apply_journals([name].into_iter()).await?;
        let _markers = self.standby.markers.lock().await;
        let copy = copy_name(name);
        let Some(data) = self.path_of(&copy).await? else {
            return Ok(());
        };
        self.move_files_aside(&copy, name, &data).await
    }

    /// Leaves `volume` without files and marker. Its files, if it has any, become the volume `NAME.aside-N`.
    async fn move_files_aside(
        &self,
        volume: &str,
        name: &str,
        data: &Path,
    ) -> Result<(), MoveError> {
        self.check_unused(volume).await?;
        if fs::read_dir(data)?.next().is_some() {
            let leaving = Some(fs::metadata(data)?.ino());
            block_in_place(|| {
                marker::write(
                    data,
                    Marker {
                        leaving,
                        ..marker::read(data)?
                    },
                )
            })?;
            let taken = self.volumes.volumes(false).await?;
            let stem =
                &name[..name.floor_char_boundary(VOLUME_NAME_CHARS_MAX - ".aside-1000000".len())];
            let mut names =
                (1..=taken.len() + 1).map(|number| format!("{stem}{SET_ASIDE_INFIX}{number}"));
            let aside = names.find(|aside| taken.iter().all(|volume| volume.name != *aside));
            let aside = aside.expect("there are more names than volumes");
            let labels = [(LABEL_SET_ASIDE.to_owned(), name.to_owned())].into();
            let settings = VolumeSettings {
                labels,
                ..VolumeSettings::default()
            };
            let target = self.volumes.create_volume(&aside, &settings).await?.path;
            if let Err(error) = block_in_place(|| exchange(data, &target)) {
                // Otherwise each retry would leave an empty volume.
                if fs::read_dir(&target)?.next().is_none() {
                    self.volumes.remove_volume(&aside).await?;
                }
                return Err(error.into());
            }
            tracing::warn!(
                volume = name,
                aside,
                "a superseded volume was set aside; remove it once it is not needed"
            );
        }
        Ok(block_in_place(|| marker::remove(data))?)
    }

    /// Makes the copy of a volume invalid, so that its files are removed or copied again.
    pub(in crate::moves) async fn invalidate_copy(
        &self,
        name: &str,
    ) -> Result<VolumeRemoval, MoveError> {
        let _markers = self.standby.markers.lock().await;
        let copy = copy_name(name);
        let Some(data) = self.path_of(&copy).await? else {
            return Ok(VolumeRemoval::Missing);
        };
        self.check_unused(&copy).await?;
        // Without its directory, a round that is under way cannot be committed.
        blocking(move || marker::remove(&data).and_then(|()| journal::abort(&data))).await?;
        Ok(VolumeRemoval::Removed)
    }

    /// Removes a whole copy if its primary answers that it has the volume. Its last status may be from before its death.
    pub(super) async fn remove_spare_copy(
        &self,
        name: &str,
        primary: NodeId,
    ) -> Result<(), MoveError> {
        let has_volume = if primary == self.me {
            self.find(name).await.is_ok()
        } else {
            self.sources.has_volume(primary, name).await?
        };
        if !has_volume {
            let text = format!("node {primary} lacks the volume, so its copy is kept");
            return Err(MoveError::Failed(text));
        }
        tracing::info!(
            volume = name,
            "removing a standby copy that is no longer needed"
        );
        self.remove_copy(name).await
    }

    /// Removes the copy of a volume. Its empty volume remains while ended containers refer to it.
    pub(super) async fn remove_copy(&self, name: &str) -> Result<(), MoveError> {
        self.invalidate_copy(name).await?;
        let copy = copy_name(name);
        let Some(data) = self.path_of(&copy).await? else {
            return Ok(());
        };
        blocking(move || {
            journal::clear(&data)?;
            fs::read_dir(&data)?.try_for_each(|child| remove_tree(&child?.path()))
        })
        .await?;
        Ok(self.volumes.remove_volume(&copy).await.map(drop)?)
    }
}

/// Completes a promotion if its directories were exchanged. The marker of the copy would vouch for an empty directory.
pub(super) fn complete(data: &Path, copy: Option<&Path>) -> io::Result<()> {
    match marker::read(data)?.promoting {
        Some((inode, identity)) if fs::metadata(data)?.ino() == inode => {
            copy.map_or(Ok(()), marker::remove)?;
            marker::write(data, Marker::of_volume(identity))
        }
        Some(_) | None => Ok(()),
    }
}

pub(super) fn exchange(one: &Path, other: &Path) -> io::Result<()> {
    renameat_with(CWD, one, CWD, other, RenameFlags::EXCHANGE)?;
    [one, other]
        .into_iter()
        .try_for_each(|data| File::open(home(data)?)?.sync_all())
}
