//! File system helpers for the data directory: atomic JSON files, temporary files, and removal of untrusted
//! directory trees.

pub use self::json::{
    is_corrupt, is_disk_failure, read_json, swap_json_durably, write_json, write_json_durably,
};
pub use self::remove::{discard, remove_tree};
pub use self::temp_file::TempFile;

mod json;
mod remove;
mod temp_file;
