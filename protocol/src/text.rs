//! Text that users write or read: encodings, durations and sizes, commands, key sequences and the order of names.

pub mod detach_keys;
pub mod encoding;
pub mod natural_sort;
pub mod units;
pub mod words;
