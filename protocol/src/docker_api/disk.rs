//! The free space of the nodes' disks. Docker's API has no counterpart.

use serde::{Deserialize, Serialize};

use crate::text::units::human_size;

/// A disk is nearly full below both of these. Unused images are removed earlier, by default below 10%.
const LOW_PERCENT: u64 = 5;
const LOW_BYTES: u64 = 5_000_000_000;

/// The disk of one node: a part of the response to `GET /shoal/disks`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct NodeDisk {
    /// Identifier of the node.
    #[serde(rename = "ID")]
    pub id: String,
    /// Host name of the node.
    pub hostname: String,
    /// `None` if the node did not report it.
    pub disk: Option<DiskSpace>,
}

/// The file system that holds a node's data directory.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct DiskSpace {
    /// Bytes that a user other than root can still write.
    pub free_bytes: u64,
    /// Size in bytes; 0 if the file system has none.
    pub total_bytes: u64,
}

impl DiskSpace {
    /// Returns a warning if the disk is nearly full. `owner` is "this node", or "node" with a name.
    pub fn warning(self, owner: &str) -> Option<String> {
        let low = LOW_BYTES.min(self.total_bytes / 100 * LOW_PERCENT);
        if self.free_bytes >= low {
            return None;
        }

        Some(format!(
            "the disk of {owner} is nearly full: {} of {} are free; free up disk space, or move a volume to \
             another node",
            human_size(self.free_bytes),
            human_size(self.total_bytes)
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_is_nearly_full_by_its_share_and_its_bytes() {
        for (name, free_gb, total_gb, want) in [
            ("a small disk with room", 2, 20, false),
            ("a small disk without", 1, 40, true),
            ("a small share of a large disk", 40, 4000, false),
            ("a large disk without room", 4, 4000, true),
            ("a file system without a size", 0, 0, false),
        ] {
            let disk = DiskSpace {
                free_bytes: free_gb * 1_000_000_000,
                total_bytes: total_gb * 1_000_000_000,
            };
            assert_eq!(disk.warning("n1").is_some(), want, "{name}");
        }
    }
}
