//! Queries where the blocks of a file are on disk, and shares them with another file. Sources: Linux,
//! `Documentation/filesystems/fiemap.rst`; ioctl_ficlonerange(2).

use std::fs::File;
use std::io;
use std::ops::Range;

use rustix::ioctl::{Opcode, Setter, Updater, ioctl, opcode};

const FS_IOC_FIEMAP: Opcode = opcode::read_write::<FiemapHead>(b'f', 11);
const FICLONERANGE: Opcode = opcode::write::<libc::file_clone_range>(0x94, 13);

/// Flushes dirty pages first. Until then, a changed block still has its old address.
const FIEMAP_FLAG_SYNC: u32 = 0x1;
const FIEMAP_EXTENT_LAST: u32 = 0x1;
const FIEMAP_EXTENT_SHARED: u32 = 0x2000;

const EXTENTS_PER_CALL: usize = 1024;

/// Maximum number of extents that are listed for a file. The rest of the file counts as changed.
const EXTENTS_MAX: usize = 1 << 20;

/// A part of a file that is contiguous on disk. All fields are in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Extent {
    pub(super) start: u64,
    pub(super) end: u64,
    /// Its disk address minus `start`. This value is the same for every subrange of the extent.
    displacement: u64,
}

#[repr(C)]
#[derive(Default)]
struct FiemapHead {
    start: u64,
    length: u64,
    flags: u32,
    mapped_extents: u32,
    extent_count: u32,
    reserved: u32,
}

#[repr(C)]
#[derive(Clone, Copy, Default)]
struct FiemapExtent {
    logical: u64,
    physical: u64,
    length: u64,
    reserved64: [u64; 2],
    flags: u32,
    reserved: [u32; 3],
}

#[repr(C)]
struct Fiemap {
    head: FiemapHead,
    extents: [FiemapExtent; EXTENTS_PER_CALL],
}

/// Lists the extents that a file shares with another one, in order. Extents whose address does not identify their
/// content, such as compressed or unwritten ones, are omitted.
pub(super) fn shared(file: &File) -> io::Result<Vec<Extent>> {
    let mut found = Vec::new();
    let mut start = 0;
    let mut flags = FIEMAP_FLAG_SYNC;
    while found.len() < EXTENTS_MAX {
        let mut map = Fiemap {
            head: FiemapHead {
                start,
                length: u64::MAX - start,
                flags: std::mem::take(&mut flags),
                extent_count: EXTENTS_PER_CALL as u32,
                ..FiemapHead::default()
            },
            extents: [FiemapExtent::default(); EXTENTS_PER_CALL],
        };
        // SAFETY: `Fiemap` has the layout of `struct fiemap`, with space for as many extents as its header states.
        unsafe { ioctl(file, Updater::<FS_IOC_FIEMAP, Fiemap>::new(&mut map))? };

        let extents = &map.extents[..map.head.mapped_extents as usize];
        for extent in extents {
            let end = extent.logical + extent.length;
            if extent.flags & !FIEMAP_EXTENT_LAST == FIEMAP_EXTENT_SHARED {
                let displacement = extent.physical.wrapping_sub(extent.logical);
                found.push(Extent {
                    start: extent.logical.max(start),
                    end,
                    displacement,
                });
            }
            start = end;
        }

        if extents.len() < EXTENTS_PER_CALL {
            break;
        }
    }
    Ok(found)
}

/// Makes a part of `to` share its blocks with the same part of `from`.
pub(super) fn clone_range(from: &File, to: &File, part: Range<u64>) -> io::Result<()> {
    let range = libc::file_clone_range {
        src_fd: std::os::fd::AsRawFd::as_raw_fd(from).into(),
        src_offset: part.start,
        src_length: part.end - part.start,
        dest_offset: part.start,
    };
    // SAFETY: the opcode takes this type, and only reads it.
    Ok(unsafe { ioctl(to, Setter::<FICLONERANGE, _>::new(range)) }?)
}

/// Returns the parts that have the same address in both lists.
pub(super) fn intersect(mut left: &[Extent], mut right: &[Extent]) -> Vec<Extent> {
    let mut common = Vec::new();
    while let (Some(a), Some(b)) = (left.first(), right.first()) {
        let start = a.start.max(b.start);
        let end = a.end.min(b.end);
        if start < end && a.displacement == b.displacement {
            common.push(Extent { start, end, ..*a });
        }

        if a.end <= b.end {
            left = &left[1..];
        } else {
            right = &right[1..];
        }
    }
    common
}

/// Returns the parts of a file of this size that no extent covers.
pub(super) fn gaps(extents: &[Extent], size: u64) -> Vec<Range<u64>> {
    let mut gaps = Vec::new();
    let mut start = 0;
    for extent in extents {
        let end = extent.start.min(size);
        if start < end {
            gaps.push(start..end);
        }
        start = extent.end;
    }

    if start < size {
        gaps.push(start..size);
    }
    gaps
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_has_kept_its_address_is_no_gap() {
        let extent = |(start, end, displacement)| Extent {
            start,
            end,
            displacement,
        };
        let before = [(0, 10, 100), (10, 20, 300), (30, 50, 0)].map(extent);
        let after = [
            (0, 4, 100),
            (4, 5, 700),
            (5, 10, 100),
            (10, 40, 300),
            (40, 60, 0),
        ]
        .map(extent);
        let common = intersect(&before, &after);
        assert_eq!(gaps(&common, 60), [4..5, 20..40, 50..60]);
        assert_eq!(gaps(&common, 25), [4..5, 20..25]);
    }
}
