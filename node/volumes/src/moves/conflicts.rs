//! Compares the files that a deployment is about to send with what tasks have written to their volume.

use bytes::Bytes;
use shoal_containers::driver::sent_files;

use super::{Moves, VolumeError};
use crate::blocking;

impl Moves {
    /// Returns the first paths of a volume that both a task and this archive of sent files change.
    pub async fn conflicts(&self, name: &str, archive: Bytes) -> Result<Vec<String>, VolumeError> {
        let volume = self.find(name).await?;
        blocking(move || sent_files::conflicts(&archive, &volume.path)).await
    }
}
