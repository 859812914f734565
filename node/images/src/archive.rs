//! Reads, writes and streams tar archives: image layers, volumes, and files copied into or out of containers.

pub use self::compression::decompress;
pub use self::pack::{
    Change, ChangeKind, is_gone, open_beneath, pack, pack_directory, pack_entry, pack_layer,
};
pub use self::reader::{ForwardSeek, read_entries};
pub use self::stream::{TarStream, blocking_reader, stream_from_writer};
#[cfg(fuzzing)]
pub use self::unpack::unpack as unpack_layer;
pub use self::unpack::{Destination, unpack_backup, unpack_copy, unpack_volume};

pub(crate) mod compression;
pub mod pack;
pub(crate) mod reader;
pub(crate) mod stream;
pub(crate) mod tar_split;
pub(crate) mod unpack;
