//! The file I/O of the store as a trait, so that tests can inject disk faults.

use std::fmt;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::Arc;

use rustix::fs::{Advice, FallocateFlags};

/// An open file.
pub(super) trait FileIo: fmt::Debug + Send + Sync {
    fn len(&self) -> io::Result<u64>;

    /// Reads into `out` and returns the number of bytes, which is smaller at the end of the file.
    fn read_at(&self, out: &mut [u8], offset: u64) -> io::Result<usize>;

    fn write_all_at(&self, data: &[u8], offset: u64) -> io::Result<()>;

    fn set_len(&self, len: u64) -> io::Result<()>;

    fn sync(&self) -> io::Result<()>;

    /// Preallocates the file up to a length that may be beyond its end. Errors are ignored: the store still works, but
    /// may fail on a full disk.
    fn allocate(&self, len: u64);

    /// Drops the file from the page cache. After a failed sync, Linux marks the unwritten pages as clean and may serve
    /// them from memory until the next boot.
    fn drop_page_cache(&self);
}

/// Wraps the files that the store opens.
pub(super) type FileWrapper = Arc<dyn Fn(File) -> Box<dyn FileIo> + Send + Sync>;

/// Returns the production wrapper, which uses the file directly.
pub(super) fn plain() -> FileWrapper {
    Arc::new(|file| -> Box<dyn FileIo> { Box::new(file) })
}

impl FileIo for File {
    fn len(&self) -> io::Result<u64> {
        Ok(self.metadata()?.len())
    }

    fn read_at(&self, out: &mut [u8], offset: u64) -> io::Result<usize> {
        FileExt::read_at(self, out, offset)
    }

    fn write_all_at(&self, data: &[u8], offset: u64) -> io::Result<()> {
        FileExt::write_all_at(self, data, offset)
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        File::set_len(self, len)
    }

    fn sync(&self) -> io::Result<()> {
        self.sync_data()
    }

    fn allocate(&self, len: u64) {
        let _ = rustix::fs::fallocate(self, FallocateFlags::KEEP_SIZE, 0, len);
    }

    fn drop_page_cache(&self) {
        // Only clean pages are dropped. The next sync reports any error again.
        let _ = self.sync_data();
        let _ = rustix::fs::fadvise(self, 0, None, Advice::DontNeed);
    }
}
