//! redb's storage backend: the database file, with a mode that buffers writes while the store is opened.
//!
//! redb repairs a store while opening it, so a corrupt store could be modified before the corruption is noticed. Writes
//! are therefore buffered in memory until the whole store has been read and validated. They are then replayed in order,
//! syncs included, so a crash during the replay is equivalent to one during redb's own repair.
//!
//! Opening a copy instead would keep a node with a full disk from starting.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::io;
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use redb::StorageBackend;

use super::file_io::Medium;

const PAGE_BYTES: u64 = 4096;

/// Number of bytes allocated beyond the end of the file, if the file system supports that. Other programs cannot use
/// them, so the store can still grow a little on a full disk.
pub(super) const RESERVE_BYTES: u64 = 4 << 20;

/// A handle on the file. Clones share the file.
#[derive(Debug, Clone)]
pub(super) struct Backend(Arc<Mutex<Inner>>);

#[derive(Debug)]
struct Inner {
    file: Box<dyn Medium>,
    mode: Mode,
    is_doubtful: bool,
}

#[derive(Debug)]
enum Mode {
    Rehearsing(Rehearsal),
    Live,
    /// A write failed with this kind of error. Nothing more is written, in particular not the mark that the file was
    /// closed properly.
    Dead(io::ErrorKind),
}

/// Changes that have not been written to the file yet.
#[derive(Debug)]
struct Rehearsal {
    len: u64,
    /// Pages that differ from those in the file.
    pages: BTreeMap<u64, Vec<u8>>,
    script: Vec<Step>,
}

#[derive(Debug)]
enum Step {
    SetLen(u64),
    Write(u64, Vec<u8>),
    Sync,
}

impl Backend {
    /// Wraps a file and writes to it directly.
    pub(super) fn live(file: Box<dyn Medium>) -> Self {
        Self(Arc::new(Mutex::new(Inner { file, mode: Mode::Live, is_doubtful: false })))
    }

    /// Wraps a file and buffers all writes until [`Backend::replay`].
    pub(super) fn rehearsing(file: Box<dyn Medium>) -> io::Result<Self> {
        let len = file.len()?;
        let mode = Mode::Rehearsing(Rehearsal { len, pages: BTreeMap::new(), script: Vec::new() });
        Ok(Self(Arc::new(Mutex::new(Inner { file, mode, is_doubtful: false }))))
    }

    /// Writes the buffered changes to the file. Later writes go to it directly.
    pub(super) fn perform(&self) -> io::Result<()> {
        let mut inner = self.inner();
        let Inner { file, mode, is_doubtful } = &mut *inner;
        let Mode::Rehearsing(rehearsal) = std::mem::replace(mode, Mode::Dead(io::ErrorKind::Other)) else {
            return Err(dead(io::ErrorKind::Other));
        };
        for step in rehearsal.script {
            let result = match &step {
                Step::SetLen(len) => file.set_len(*len),
                Step::Write(offset, data) => file.write_all_at(data, *offset),
                Step::Sync => file.sync(),
            };
            if let Err(error) = result {
                *is_doubtful = matches!(step, Step::Sync) || !super::is_full(&error);
                return Err(error);
            }
        }
        *mode = Mode::Live;
        reserve(&**file);
        Ok(())
    }

    /// Syncs the file after its database was closed. Also fails if a write during the close failed.
    pub(super) fn finish(&self) -> io::Result<()> {
        let inner = self.inner();
        if let Mode::Dead(kind) = inner.mode { Err(dead(kind)) } else { inner.file.sync() }
    }

    /// Returns true if the page cache may hold data that never reached the disk. A write that failed for lack of space
    /// does not count, because the kernel did not accept the data. A failed sync always counts.
    pub(super) fn is_doubtful(&self) -> bool {
        self.inner().is_doubtful
    }

    fn inner(&self) -> MutexGuard<'_, Inner> {
        // A panic under this lock leaves a safe state: either nothing was changed or the mode is `Dead`.
        self.0.lock()
    }
}

impl Inner {
    /// Applies a change to the file or to the write buffer, depending on the mode.
    fn change(
        &mut self,
        live: impl FnOnce(&dyn Medium) -> io::Result<()>,
        rehearse: impl FnOnce(&mut Rehearsal, &dyn Medium) -> io::Result<()>,
    ) -> io::Result<()> {
        let result = match &mut self.mode {
            Mode::Rehearsing(rehearsal) => rehearse(rehearsal, &*self.file),
            Mode::Live => live(&*self.file),
            Mode::Dead(kind) => return Err(dead(*kind)),
        };
        if let Err(error) = &result {
            self.is_doubtful = !super::is_full(error);
            self.mode = Mode::Dead(error.kind());
        }
        result
    }
}

/// Allocates the reserve and the unused parts of the file. If that fails, the store works, but may fail on a full disk.
fn reserve(file: &dyn Medium) {
    if let Ok(len) = file.len() {
        file.allocate(len + RESERVE_BYTES);
    }
}

fn dead(kind: io::ErrorKind) -> io::Error {
    io::Error::new(kind, "an earlier write failed")
}

impl StorageBackend for Backend {
    fn len(&self) -> io::Result<u64> {
        let inner = self.inner();
        match &inner.mode {
            Mode::Rehearsing(rehearsal) => Ok(rehearsal.len),
            Mode::Live | Mode::Dead(_) => inner.file.len(),
        }
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        let inner = self.inner();
        match &inner.mode {
            Mode::Rehearsing(rehearsal) => rehearsal.read(&*inner.file, offset, out),
            Mode::Live | Mode::Dead(_) => match fill(&*inner.file, offset, out)? {
                filled if filled == out.len() => Ok(()),
                _ => Err(io::ErrorKind::UnexpectedEof.into()),
            },
        }
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        let rehearse = |rehearsal: &mut Rehearsal, file: &dyn Medium| rehearsal.set_len(file, len);
        let live = |file: &dyn Medium| {
            file.set_len(len)?;
            reserve(file);
            Ok(())
        };
        self.inner().change(live, rehearse)
    }

    fn sync_data(&self) -> io::Result<()> {
        let rehearse = |rehearsal: &mut Rehearsal, _: &dyn Medium| {
            rehearsal.script.push(Step::Sync);
            Ok(())
        };
        let mut inner = self.inner();
        let result = inner.change(|file| file.sync(), rehearse);
        inner.is_doubtful |= result.is_err();
        result
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        let rehearse = |rehearsal: &mut Rehearsal, file: &dyn Medium| rehearsal.write(file, offset, data);
        self.inner().change(|file| file.write_all_at(data, offset), rehearse)
    }
}

impl Rehearsal {
    fn read(&self, file: &dyn Medium, offset: u64, out: &mut [u8]) -> io::Result<()> {
        if offset.checked_add(out.len() as u64).is_none_or(|end| end > self.len) {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        read_or_zeros(file, offset, out)?;
        for_each_page(offset, out.len(), |page, in_page, in_data| {
            if let Some(bytes) = self.pages.get(&page) {
                out[in_data].copy_from_slice(&bytes[in_page]);
            }
            Ok(())
        })
    }

    fn write(&mut self, file: &dyn Medium, offset: u64, data: &[u8]) -> io::Result<()> {
        for_each_page(offset, data.len(), |page, in_page, in_data| {
            self.page(file, page)?[in_page].copy_from_slice(&data[in_data]);
            Ok(())
        })?;
        self.len = self.len.max(offset + data.len() as u64);
        self.script.push(Step::Write(offset, data.to_vec()));
        Ok(())
    }

    fn set_len(&mut self, file: &dyn Medium, len: u64) -> io::Result<()> {
        // Bytes that are cut off have to read as zeros if the file grows again.
        for page in len / PAGE_BYTES..self.len.div_ceil(PAGE_BYTES) {
            let keep = len.saturating_sub(page * PAGE_BYTES) as usize;
            self.page(file, page)?[keep..].fill(0);
        }
        self.len = len;
        self.script.push(Step::SetLen(len));
        Ok(())
    }

    /// Returns the buffered copy of a page, reading it from the file first if necessary.
    fn page(&mut self, file: &dyn Medium, page: u64) -> io::Result<&mut [u8]> {
        match self.pages.entry(page) {
            Entry::Occupied(entry) => Ok(entry.into_mut()),
            Entry::Vacant(entry) => {
                let mut bytes = vec![0; PAGE_BYTES as usize];
                read_or_zeros(file, page * PAGE_BYTES, &mut bytes)?;
                Ok(entry.insert(bytes))
            }
        }
    }
}

/// Reads from the file. Bytes beyond its end are zero.
fn read_or_zeros(file: &dyn Medium, offset: u64, out: &mut [u8]) -> io::Result<()> {
    let filled = fill(file, offset, out)?;
    out[filled..].fill(0);
    Ok(())
}

/// Reads until `out` is full or the file ends. Returns the number of bytes.
fn fill(file: &dyn Medium, offset: u64, out: &mut [u8]) -> io::Result<usize> {
    let mut filled = 0;
    while filled < out.len() {
        match file.read_at(&mut out[filled..], offset + filled as u64) {
            Ok(0) => break,
            Ok(read) => filled += read,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(filled)
}

/// Calls `act` for each page that the range touches, with the page's number, the range within the page, and the range
/// within the data.
fn for_each_page(
    offset: u64,
    len: usize,
    mut act: impl FnMut(u64, std::ops::Range<usize>, std::ops::Range<usize>) -> io::Result<()>,
) -> io::Result<()> {
    let mut done = 0;
    while done < len {
        let at = offset + done as u64;
        let start = (at % PAGE_BYTES) as usize;
        let count = (PAGE_BYTES as usize - start).min(len - done);
        act(at / PAGE_BYTES, start..start + count, done..done + count)?;
        done += count;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::io::Read;

    use proptest::prelude::*;

    use super::*;

    #[derive(Debug, Clone)]
    enum Act {
        Write(u64, Vec<u8>),
        SetLen(u64),
    }

    fn acts() -> impl Strategy<Value = Vec<Act>> {
        let write =
            (0..20_000u64, proptest::collection::vec(any::<u8>(), 1..9000)).prop_map(|(at, data)| Act::Write(at, data));
        let set_len = (0..30_000u64).prop_map(Act::SetLen);
        proptest::collection::vec(prop_oneof![write, set_len], 0..12)
    }

    fn content(mut file: &File) -> Vec<u8> {
        let mut bytes = Vec::new();
        file.read_to_end(&mut bytes).unwrap();
        bytes
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(100))]

        /// Compares a buffered backend with a live one on a copy: all reads agree, the file stays unchanged, and the
        /// replay makes both files equal.
        #[test]
        fn a_rehearsal_reads_as_if_it_were_done(first in proptest::collection::vec(any::<u8>(), 0..20_000), acts in acts()) {
            let [real, copy] = [tempfile::tempfile().unwrap(), tempfile::tempfile().unwrap()];
            real.write_all_at(&first, 0).unwrap();
            copy.write_all_at(&first, 0).unwrap();
            let rehearsing = Backend::rehearsing(Box::new(real.try_clone().unwrap())).unwrap();
            let live = Backend::live(Box::new(copy.try_clone().unwrap()));
            for act in &acts {
                for backend in [&rehearsing, &live] {
                    match act {
                        Act::Write(offset, data) => backend.write(*offset, data).unwrap(),
                        Act::SetLen(len) => backend.set_len(*len).unwrap(),
                    }
                    backend.sync_data().unwrap();
                }
                let len = live.len().unwrap();
                prop_assert_eq!(rehearsing.len().unwrap(), len);
                let [mut ours, mut theirs] = [vec![0; len as usize], vec![0; len as usize]];
                rehearsing.read(0, &mut ours).unwrap();
                live.read(0, &mut theirs).unwrap();
                prop_assert_eq!(ours, theirs);
                prop_assert!(rehearsing.read(len, &mut [0]).is_err());
            }
            prop_assert_eq!(content(&real), first);
            rehearsing.perform().unwrap();
            let mut real = real;
            std::io::Seek::rewind(&mut real).unwrap();
            prop_assert_eq!(content(&real), content(&copy));
        }
    }
}
