//! The extended attributes in which overlayfs keeps its state.
//!
//! Their names begin with `trusted.`, which root cannot set in a user namespace, such as an unprivileged LXC container.
//! There the mount option `userxattr` selects `user.` instead. Source: Linux,
//! `Documentation/filesystems/overlayfs.rst`.

use std::fs;
use std::sync::LazyLock;

/// The prefix of the attributes with `userxattr`. An image must not set them.
pub(crate) const USER_PREFIX: &[u8] = b"user.overlay.";

/// The map of user IDs in the initial user namespace. Source: user_namespaces(7).
const INITIAL_MAP: [&str; 3] = ["0", "0", "4294967295"];

/// Reports whether this process is outside the initial user namespace.
pub fn is_in_user_namespace() -> bool {
    static IS_NESTED: LazyLock<bool> = LazyLock::new(|| {
        fs::read_to_string("/proc/self/uid_map")
            .is_ok_and(|map| map.split_whitespace().ne(INITIAL_MAP))
    });
    *IS_NESTED
}

/// Returns the options that layers must be mounted with, each preceded by a comma.
pub fn mount_options() -> &'static str {
    if is_in_user_namespace() {
        ",userxattr"
    } else {
        ""
    }
}

/// Returns the attribute that makes a directory hide those of lower layers.
pub(crate) fn opaque_attribute() -> &'static str {
    if is_in_user_namespace() {
        "user.overlay.opaque"
    } else {
        "trusted.overlay.opaque"
    }
}
