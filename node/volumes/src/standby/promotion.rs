//! Turns copies into volumes, sets volumes aside and takes them back, and removes copies.
//!
//! Files move between volumes by one atomic exchange of two `_data` directories, one of which is empty. A promotion
//! therefore takes the same time at any size, and after a crash the files are always in one of the two places.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, UNIX_EPOCH};

use rustix::fs::{CWD, RenameFlags, renameat_with};
use shoal_containers::clock::wall_now;
use shoal_containers::driver::volumes::{VolumeRemoval, VolumeSettings};
use shoal_protocol::spec::mount::VOLUME_NAME_CHARS_MAX;
use shoal_protocol::volume::{Identity, LABEL_SET_ASIDE, Recall, SET_ASIDE_INFIX};
use shoal_protocol::{NodeId, WallTime};

use super::{Standby, journal};
use crate::delta::Scope;
use crate::error::{Context, VolumeError};
use crate::marker::{self, Marker, copy_name, home};
use crate::{block_in_place, blocking, is_empty, remove_files};

/// Time limit of the search for a write since a promotion.
const RECALL_SEARCH_MAX: Duration = Duration::from_secs(45);

impl Standby {
    /// Gives a volume an identity, unless it has one.
    pub(super) async fn identify(&self, name: &str) -> Result<(), VolumeError> {
        let data = self.moves.find(name).await?.path;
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
    pub(super) async fn promote(&self, name: &str, identity: Identity) -> Result<(), VolumeError> {
        self.moves.check_unused(&copy_name(name)).await?;
        if let Some(copy) = self.moves.path_of(&copy_name(name)).await?
            && marker::read(&copy)?.copy.is_some()
        {
            match blocking(move || make_whole(&copy)).await {
                Err(error) if self.accepts_damage(name) => {
                    tracing::warn!(volume = name, %error, "promoting a damaged copy, as a user has asked");
                }
                other => other?,
            }
        }

        let _clearing = self.moves.claim_name(name).await?;
        let _markers = self.markers.lock().await;

        // A user may have removed the copy before the locks were taken.
        let copy = match self.moves.path_of(&copy_name(name)).await? {
            Some(copy) if marker::read(&copy).is_ok_and(|marker| marker.copy.is_some()) => copy,
            Some(_) | None => return Err(VolumeError::Refused("the copy was removed".to_owned())),
        };

        self.replace_files(name, copy, identity).await?;
        tracing::info!(
            volume = name,
            generation = identity.generation,
            "the standby copy of a volume was promoted"
        );
        Ok(())
    }

    fn accepts_damage(&self, name: &str) -> bool {
        let Some(plan) = self.moves.plan() else {
            return false;
        };
        plan.records
            .get(name)
            .and_then(|record| record.promoted.as_ref())
            .is_some_and(|promoted| promoted.accepts_damage)
    }

    /// Determines whether anything was written to a volume since its promotion. The plan admits no task meanwhile.
    pub(super) async fn answer_recall(&self, name: &str, at: WallTime) -> Result<(), VolumeError> {
        self.moves.check_unused(name).await?;
        let is_written = match self.moves.path_of(name).await? {
            Some(data) => blocking(move || is_written_since_promotion(&data)).await?,
            None => false,
        };

        tracing::info!(
            volume = name,
            is_written,
            "the volume from before a promotion has returned"
        );
        self.findings
            .lock()
            .recalls
            .insert(name.to_owned(), Recall { at, is_written });
        Ok(())
    }

    /// Turns the volume `chosen` into the volume `name`, with this identity.
    pub(super) async fn adopt(
        &self,
        name: &str,
        chosen: &str,
        identity: Identity,
    ) -> Result<(), VolumeError> {
        let _clearing = self.moves.claim_name(name).await?;
        let _markers = self.markers.lock().await;

        let files = self.moves.find(chosen).await?.path;
        if chosen == name {
            blocking(move || marker::write(&files, Marker::of_volume(identity))).await?;
        } else {
            self.moves.check_unused(chosen).await?;
            self.replace_files(name, files, identity).await?;
            self.moves.remove_emptied(chosen)?;
        }

        tracing::info!(
            volume = name,
            chosen,
            "the volume that a user chose now holds the current data"
        );
        Ok(())
    }

    /// Gives a volume the directory `files` and an identity. Its own files are set aside, and `files` is left empty.
    async fn replace_files(
        &self,
        name: &str,
        files: PathBuf,
        identity: Identity,
    ) -> Result<(), VolumeError> {
        self.moves
            .volumes
            .create_volume(name, &VolumeSettings::default())
            .await?;
        let data = self.moves.find(name).await?.path;
        self.move_files_aside(name, name, &data).await?;

        blocking(move || {
            let marker = Marker {
                promoting: Some((inode_of(&files)?, identity)),
                ..Marker::default()
            };
            marker::write(&data, marker)?;
            exchange(&files, &data)?;
            complete(&data, Some(&files))
        })
        .await?;

        self.moves.forget_failed_move(name); // the primary may have died during a move to this node
        Ok(())
    }

    /// Moves the files of a superseded volume to a volume with another name.
    pub(super) async fn set_aside(&self, name: &str) -> Result<(), VolumeError> {
        let _markers = self.markers.lock().await;
        let data = self.moves.find(name).await?.path;
        self.move_files_aside(name, name, &data).await?;
        self.moves.remove_emptied(name)
    }

    /// Turns a copy into a volume with another name.
    pub(super) async fn set_copy_aside(&self, name: &str) -> Result<(), VolumeError> {
        match self.apply_journal(name).await {
            // It may be the only remaining copy of the data.
            Err(error @ VolumeError::Unpack { .. }) if !self.inventory().await?.needs_room => {
                tracing::warn!(volume = name, %error, "setting a damaged copy aside");
            }
            other => other?,
        }

        let _markers = self.markers.lock().await;
        let copy = copy_name(name);
        let Some(data) = self.moves.path_of(&copy).await? else {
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
    ) -> Result<(), VolumeError> {
        self.moves.check_unused(volume).await?;

        if !is_empty(data)? {
            block_in_place(|| mark_leaving(data))?;
            let (aside, target) = self.create_aside_volume(name).await?;

            if let Err(error) = block_in_place(|| exchange(data, &target)) {
                // Otherwise each retry would leave an empty volume.
                if is_empty(&target)? {
                    self.moves.volumes.remove_volume(&aside).await?;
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

    /// Creates the volume `NAME.aside-N` with the lowest free number. Returns its name and its directory.
    async fn create_aside_volume(&self, name: &str) -> Result<(String, PathBuf), VolumeError> {
        let existing = self.moves.volumes.volumes(false).await?;
        let stem_length = name.floor_char_boundary(VOLUME_NAME_CHARS_MAX - ".aside-1000000".len());
        let stem = &name[..stem_length];
        let aside = (1..=existing.len() + 1)
            .map(|number| format!("{stem}{SET_ASIDE_INFIX}{number}"))
            .find(|aside| existing.iter().all(|volume| volume.name != *aside))
            .expect("there are more names than volumes");

        let settings = VolumeSettings {
            labels: [(LABEL_SET_ASIDE.to_owned(), name.to_owned())].into(),
            ..VolumeSettings::default()
        };
        let created = self.moves.volumes.create_volume(&aside, &settings).await?;
        Ok((aside, created.path))
    }

    /// Invalidates the copy of a volume, so that its files are removed or copied again.
    pub(super) async fn invalidate_copy(&self, name: &str) -> Result<VolumeRemoval, VolumeError> {
        let _markers = self.markers.lock().await;
        let copy = copy_name(name);
        let Some(data) = self.moves.path_of(&copy).await? else {
            return Ok(VolumeRemoval::Missing);
        };
        self.moves.check_unused(&copy).await?;

        // Without its directory, a replication cycle in progress cannot be committed.
        blocking(move || marker::remove(&data).and_then(|()| journal::abort(&data))).await?;
        Ok(VolumeRemoval::Removed)
    }

    /// Removes a complete copy if its primary confirms that it has the volume. The primary's last status is not enough,
    /// as it may have died since.
    pub(super) async fn remove_spare_copy(
        &self,
        name: &str,
        primary: NodeId,
    ) -> Result<(), VolumeError> {
        let has_volume = if primary == self.moves.me {
            self.moves.find(name).await.is_ok()
        } else {
            self.moves.sources.has_volume(primary, name).await?
        };
        if !has_volume {
            let text = format!("node {primary} lacks the volume, so its copy is kept");
            return Err(VolumeError::Refused(text));
        }

        tracing::info!(
            volume = name,
            "removing a standby copy that is no longer needed"
        );
        self.remove_copy(name).await
    }

    /// Removes the copy of a volume. Its empty volume remains while exited containers refer to it.
    pub(super) async fn remove_copy(&self, name: &str) -> Result<(), VolumeError> {
        self.invalidate_copy(name).await?;
        let copy = copy_name(name);
        let Some(data) = self.moves.path_of(&copy).await? else {
            return Ok(());
        };

        blocking(move || {
            journal::clear(&data)?;
            remove_files(&data)
        })
        .await?;
        self.moves.volumes.remove_volume(&copy).await?;
        Ok(())
    }
}

/// Applies the remaining replication cycles to a copy. Fails if the copy is damaged.
fn make_whole(copy: &Path) -> io::Result<()> {
    journal::apply(copy, journal::unpack_into_reserve)?;
    match journal::damage(copy)? {
        Some(damage) => Err(VolumeError::Refused(format!("the copy is damaged: {damage}")).into()),
        None => Ok(()),
    }
}

fn is_written_since_promotion(data: &Path) -> io::Result<bool> {
    let Some(promoted) = marker::read(data)?.promoted else {
        return Ok(false);
    };
    let since = UNIX_EPOCH + Duration::from_nanos(promoted.0);
    let changed = Scope::everything().find_changed(data, since, Instant::now() + RECALL_SEARCH_MAX);
    Ok(changed.context("search", data)?.is_some())
}

/// Records in a marker which directory is about to be set aside, so that a crash leaves evidence of whether that
/// happened.
fn mark_leaving(data: &Path) -> io::Result<()> {
    let marker = Marker {
        leaving: Some(inode_of(data)?),
        ..marker::read(data)?
    };
    marker::write(data, marker)
}

fn inode_of(directory: &Path) -> io::Result<u64> {
    Ok(fs::metadata(directory).context("find", directory)?.ino())
}

/// Completes a promotion if its directories were exchanged.
pub(super) fn complete(data: &Path, copy: Option<&Path>) -> io::Result<()> {
    let Some((inode, identity)) = marker::read(data)?.promoting else {
        return Ok(());
    };
    let is_exchanged = inode_of(data)? == inode;
    if !is_exchanged {
        return Ok(());
    }

    // The copy's directory is now empty, but its marker would still describe a complete copy. If it has files, the
    // exchange was with another volume that a user chose.
    if let Some(copy) = copy
        && is_empty(copy)?
    {
        marker::remove(copy)?;
    }

    let marker = Marker {
        promoted: Some(wall_now()),
        ..Marker::of_volume(identity)
    };
    marker::write(data, marker)
}

pub(super) fn exchange(one: &Path, other: &Path) -> io::Result<()> {
    renameat_with(CWD, one, CWD, other, RenameFlags::EXCHANGE).context("exchange", one)?;

    for data in [one, other] {
        home(data)
            .and_then(File::open)
            .and_then(|directory| directory.sync_all())
            .context("sync the exchange of", one)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_adoption_that_a_crash_interrupted_leaves_the_copy_its_marker() {
        let root = tempfile::tempdir().unwrap();
        let [data, copy] = ["db/_data", "copy/_data"].map(|name| root.path().join(name));
        for directory in [&data, &copy] {
            fs::create_dir_all(directory).unwrap();
            fs::write(directory.join("rows"), "1").unwrap();
        }
        let [old, chosen] = [1, 2].map(|generation| Identity { id: 1, generation });
        marker::write(&copy, Marker::of_volume(old)).unwrap();
        let promoting = Some((inode_of(&data).unwrap(), chosen));
        marker::write(
            &data,
            Marker {
                promoting,
                ..Marker::default()
            },
        )
        .unwrap();

        complete(&data, Some(&copy)).unwrap();

        assert_eq!(marker::read(&data).unwrap().identity, Some(chosen));
        assert_eq!(marker::read(&copy).unwrap().identity, Some(old));
    }
}
