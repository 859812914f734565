//! The options of a tmpfs. Source: Docker Engine API v1.50, `Mount.TmpfsOptions`; tmpfs(5).

use serde::{Deserialize, Serialize};

use crate::spec::error::{SpecError, invalid};
use crate::spec::is_zero;

/// The options without a value. Of two opposite ones, the later wins.
const FLAGS: [&str; 17] = [
    "exec",
    "noexec",
    "suid",
    "nosuid",
    "dev",
    "nodev",
    "atime",
    "noatime",
    "diratime",
    "nodiratime",
    "relatime",
    "norelatime",
    "strictatime",
    "nostrictatime",
    "sync",
    "async",
    "dirsync",
];

/// Upper bound on the options of one tmpfs.
const OPTIONS_MAX: usize = 32;

/// Settings of a tmpfs.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct TmpfsOptions {
    /// Size in bytes; 0 means half of the node's memory.
    #[serde(skip_serializing_if = "is_zero")]
    pub size_bytes: u64,
    /// Permission bits of its root directory, such as 0o1777. 0 means those of the image's directory at the target, or
    /// else 0o1777.
    #[serde(skip_serializing_if = "is_zero")]
    pub mode: u32,
    /// Further mount options, each as `[FLAG]` or `[NAME, VALUE]`. They override `noexec`, `nosuid` and `nodev`.
    #[serde(skip_serializing_if = "is_zero")]
    pub options: Vec<Vec<String>>,
}

impl TmpfsOptions {
    /// Returns all settings as options of mount(8), such as `size=1024` and `exec`.
    pub fn mount_options(&self) -> Vec<String> {
        let mut options = Vec::new();
        if self.mode > 0 {
            options.push(format!("mode={:o}", self.mode));
        }
        if self.size_bytes > 0 {
            options.push(format!("size={}", self.size_bytes));
        }
        options.extend(self.options.iter().map(|option| option.join("=")));
        options
    }

    pub(super) fn validate(&self) -> Result<(), SpecError> {
        if self.mode > 0o7777 {
            return invalid(format!("invalid tmpfs mode {:o}", self.mode));
        }
        if i64::try_from(self.size_bytes).is_err() {
            return invalid(format!("invalid tmpfs size {}", self.size_bytes));
        }

        if self.options.len() > OPTIONS_MAX {
            return invalid(format!(
                "{} tmpfs options exceed the limit of {OPTIONS_MAX}",
                self.options.len()
            ));
        }
        if let Some(option) = self.options.iter().find(|option| !is_valid(option)) {
            return invalid(format!(
                "invalid tmpfs option {:?}: use a flag such as exec or noatime, or a number for uid, gid, size, \
                 nr_blocks or nr_inodes",
                option.join("=")
            ));
        }
        Ok(())
    }
}

fn is_valid(option: &[String]) -> bool {
    match option.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        [flag] => FLAGS.contains(&flag),
        ["uid" | "gid", id] => id.parse::<u32>().is_ok(),
        ["nr_blocks" | "nr_inodes", count] => is_number(count, "kKmMgG"),
        ["size", size] => is_number(size, "kKmMgG%"),
        _ => false,
    }
}

/// Returns true for a number that is optionally followed by one of the characters in `units`.
fn is_number(text: &str, units: &str) -> bool {
    let digits = text
        .strip_suffix(|unit| units.contains(unit))
        .unwrap_or(text);
    !digits.starts_with('+') && digits.parse::<u64>().is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_known_options_reach_the_kernel() {
        for (json, want) in [
            (
                r#"{"Mode":448,"SizeBytes":9,"Options":[["exec"],["uid","7"]]}"#,
                Some("mode=700,size=9,exec,uid=7"),
            ),
            (
                r#"{"Options":[["size","50%"],["nr_inodes","4k"]]}"#,
                Some("size=50%,nr_inodes=4k"),
            ),
            (r#"{"Options":null}"#, Some("")),
            (r#"{"Options":[[]]}"#, None),
            (r#"{"Options":[["bind"]]}"#, None),
            (r#"{"Options":[["exec","1"]]}"#, None),
            (r#"{"Options":[["uid","7,dev"]]}"#, None),
            (r#"{"Options":[["nr_inodes","5%"]]}"#, None),
        ] {
            let options: TmpfsOptions = crate::json::read(json).unwrap();
            assert_eq!(
                options
                    .validate()
                    .ok()
                    .map(|()| options.mount_options().join(","))
                    .as_deref(),
                want,
                "{json}"
            );
        }
    }
}
