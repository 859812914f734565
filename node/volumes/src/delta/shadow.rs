//! Determines which parts of a large file are unchanged without reading them, if the file system has reflinks.
//!
//! A *shadow* is an anonymous clone of the file from the last pass. It is never read. It forces the file system to copy
//! on write, so a part that still has the shadow's disk address still has the same content.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use rustix::fs::ioctl_ficlone;

use super::extents::{self, Extent};
use super::{block_at, offset_of, scratch_file};

/// Maximum number of shadows for a volume, each of which is an open file. Further files are read in full.
const SHADOWS_MAX: usize = 512;

/// Maximum number of bytes that are cloned at once. Writers of the file are blocked meanwhile.
const CLONE_BYTES_MAX: u64 = 32 << 20;

/// Number of changed parts above which the whole file is cloned, which takes fewer calls.
const PARTS_MAX: usize = 4096;

/// The shadows of one volume.
pub(crate) struct Shadows {
    /// A directory next to the volume.
    directory: PathBuf,
    pins: Mutex<Vec<Weak<Pin>>>,
}

/// The clone that the versions of a file share.
struct Pin {
    file: File,
    /// Incremented before each change of the clone, after which the addresses of earlier versions may be reused.
    generation: AtomicU64,
}

/// The shadow of one version of a file.
pub(super) struct Shadow {
    pin: Arc<Pin>,
    generation: u64,
    /// The parts whose content the hashes of that version describe.
    extents: Vec<Extent>,
    /// True if so much of the file changes that copying on each write would cost more than reading it.
    pub(super) is_costly: bool,
}

/// The shadow for the next version of a file, and the parts that may differ from the last one.
pub(super) type Comparison = (Shadow, Vec<Range<u64>>);

impl Shadows {
    /// Returns `None` if files in this directory cannot be cloned.
    pub(crate) fn new(directory: &Path) -> Option<Self> {
        let shadows = Self {
            directory: directory.to_owned(),
            pins: Mutex::default(),
        };
        shadows.clone_file(&scratch_file(directory).ok()?).ok()?;
        Some(shadows)
    }

    /// Frees the blocks that only shadows hold. No pass may be in progress.
    pub(crate) fn release(&self) -> io::Result<()> {
        for pin in self.pins.lock().iter().filter_map(Weak::upgrade) {
            pin.release()?;
        }
        Ok(())
    }

    /// Returns an anonymous file with the current content of another one.
    pub(super) fn clone_file(&self, file: &File) -> io::Result<File> {
        let clone = scratch_file(&self.directory)?;
        ioctl_ficlone(&clone, file)?;
        Ok(clone)
    }

    /// Updates the shadow of a file. The changed parts must be read after this call.
    pub(super) fn renew(
        &self,
        former: Option<&Shadow>,
        file: &File,
        size: u64,
    ) -> io::Result<Comparison> {
        let (pin, unchanged) = match former {
            Some(former) => (former.pin.clone(), former.unchanged(file)?),
            None => (self.new_pin()?, Vec::new()),
        };

        // Only whole blocks can be cloned while the file grows.
        let end = offset_of(block_at(size));
        let mut parts = extents::gaps(&unchanged, end);
        if parts.len() > PARTS_MAX {
            parts = extents::gaps(&[], end);
        }

        let generation = pin.generation.fetch_add(1, Ordering::Relaxed) + 1;
        pin.file.set_len(end)?;
        for part in parts {
            for start in part.clone().step_by(CLONE_BYTES_MAX as usize) {
                let range = start..part.end.min(start + CLONE_BYTES_MAX);
                extents::clone_range(file, &pin.file, range)?;
            }
        }

        let extents = extents::shared(&pin.file)?;
        let changed = extents::gaps(&extents::intersect(&unchanged, &extents), size);
        let shadow = Shadow {
            pin,
            generation,
            extents,
            is_costly: former.is_some_and(|former| former.is_costly),
        };
        Ok((shadow, changed))
    }

    fn new_pin(&self) -> io::Result<Arc<Pin>> {
        let mut pins = self.pins.lock();
        pins.retain(|pin| pin.strong_count() > 0);
        if pins.len() >= SHADOWS_MAX {
            return Err(io::Error::other(format!(
                "{SHADOWS_MAX} files of the volume have a shadow"
            )));
        }

        let pin = Arc::new(Pin {
            file: scratch_file(&self.directory)?,
            generation: AtomicU64::new(0),
        });
        pins.push(Arc::downgrade(&pin));
        Ok(pin)
    }
}

impl Shadow {
    /// Returns false if the clone has changed since this version.
    pub(super) fn is_current(&self) -> bool {
        self.pin.generation.load(Ordering::Relaxed) == self.generation
    }

    /// Like [`Shadows::renew`], but does not clone, because frozen writers would have to wait for that.
    pub(super) fn compare(&self, file: &File, size: u64) -> io::Result<Comparison> {
        let extents = self.unchanged(file)?;
        let changed = extents::gaps(&extents, size);
        let shadow = Self {
            pin: self.pin.clone(),
            extents,
            ..*self
        };
        Ok((shadow, changed))
    }

    /// Frees the blocks of the clone, for all versions of the file.
    pub(super) fn release(&self) -> io::Result<()> {
        self.pin.release()
    }

    fn unchanged(&self, file: &File) -> io::Result<Vec<Extent>> {
        if !self.is_current() {
            return Ok(Vec::new());
        }
        Ok(extents::intersect(&self.extents, &extents::shared(file)?))
    }
}

impl Pin {
    fn release(&self) -> io::Result<()> {
        self.generation.fetch_add(1, Ordering::Relaxed);
        self.file.set_len(0)
    }
}
