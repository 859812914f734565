//! Comparison of output with files, so that reviews show each change of the output. For tests only.
//!
//! `SHOAL_SNAPSHOTS=write cargo test -p shoal-cli` rewrites the files.

/// Compares `text` with a file in `tests/snapshots`.
#[track_caller]
pub(crate) fn check(name: &str, text: &str) {
    shoal_manual::check_generated(&format!("cli/tests/snapshots/{name}"), text);
}
