//! The archive reader, and unpacking a layer, a volume, a backup or a copy. Nothing outside the target may change.
#![no_main]

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use libfuzzer_sys::fuzz_target;
use shoal_images::archive::{Destination, unpack_backup, unpack_copy, unpack_layer, unpack_volume};

const LAYER_BYTES_MAX: u64 = 1 << 20;

fuzz_target!(|input: &[u8]| {
    let Some((kind, archive)) = input.split_first() else {
        return;
    };
    let scratch = std::env::temp_dir().join("archive");
    let (target, outside) = (scratch.join("target"), scratch.join("outside"));
    fs::create_dir_all(&target).expect("the scratch directory is writable");
    fs::write(&outside, "untouched").expect("the scratch directory is writable");
    let before = [&scratch, &outside].map(|path| describe(path));

    let _ = match kind % 4 {
        0 => unpack_layer(archive, &target, io::sink(), LAYER_BYTES_MAX).map(drop),
        // A later archive of a volume meets the files of an earlier one.
        1 => unpack_volume(archive, &target, false)
            .and_then(|()| unpack_volume(archive, &target, false)),
        2 => unpack_backup(archive, &target),
        _ => {
            let root = File::open(&target).expect("it was just created");
            unpack_copy(archive, root.into(), Destination::default())
        }
    };

    assert_eq!([&scratch, &outside].map(|path| describe(path)), before);
    assert_eq!(fs::read_dir(&scratch).map(Iterator::count).ok(), Some(2));
    shoal_fs::remove_tree(&scratch).expect("all that was unpacked can be removed");
});

fn describe(path: &Path) -> (u64, u32, u32, u64, i64, i64) {
    let status = fs::symlink_metadata(path).expect("it still exists");
    (
        status.len(),
        status.mode(),
        status.uid(),
        status.nlink(),
        status.mtime(),
        status.mtime_nsec(),
    )
}
