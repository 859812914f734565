//! The names of the objects that shoal creates for a stack. Later deployments find them by these, so they never change.

use sha2::{Digest, Sha256};
use shoal_protocol::object::NAME_CHARS_MAX;

/// Appends a suffix to the name of a secret or config. A name that would be too long is shortened, and kept unique by
/// its hash.
pub fn suffixed_name(name: &str, suffix: &str) -> String {
    if name.len() + suffix.len() <= NAME_CHARS_MAX {
        return format!("{name}{suffix}");
    }

    let end = format!("-{}{suffix}", short_hash(name));
    name.chars()
        .take(NAME_CHARS_MAX - end.len())
        .chain(end.chars())
        .collect()
}

/// Returns eight hexadecimal digits of the hash of a text.
pub fn short_hash(text: &str) -> String {
    hex::encode(&Sha256::digest(text)[..4])
}
