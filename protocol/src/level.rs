//! The cluster level (cluster version): gates the formats and features that all members have to understand.
//!
//! Nodes are upgraded one by one, so for a while two versions share a cluster. Until an operator finishes the upgrade,
//! all nodes write only what the older version reads, and every node can be downgraded. A new feature is enabled once
//! the cluster has the level of the version that added it.
//!
//! A version shares a cluster only with the one before. Each release raises [`Level::OLDEST`], and deletes the gates that
//! this makes constant.

use std::fmt;

use serde::{Deserialize, Serialize};

/// A set of formats and features. Version 0.N has level N + 1, so a node's level follows from the version in its
/// status.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Level(pub u16);

/// A feature was requested that the cluster does not have at its current level.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "{feature} needs shoal {needed} on all nodes: upgrade them, then run 'shoal upgrade finish'"
)]
pub struct LevelTooLow {
    /// The feature as a singular noun phrase, such as `a service with 'pid: host'`.
    pub feature: String,
    /// The level that introduced it.
    pub needed: Level,
}

impl Level {
    /// The level of the previous release, the lowest at which this version works. Its rules need no gate.
    pub const OLDEST: Level = Level(8);

    /// The level of this version, the highest that it supports.
    pub const CURRENT: Level = Level(9);

    /// From this level on, nodes report the volumes of sent files to which no task has written
    /// ([`crate::value::NodeStatus::unwritten_volumes`]).
    pub const UNWRITTEN_VOLUMES: Level = Level(9);

    /// From this level on, tasks can share the PID and IPC namespaces of their node
    /// ([`crate::spec::ContainerSpec::host_namespace`]).
    pub const HOST_NAMESPACES: Level = Level(9);

    /// From this level on, a slot remembers that its tasks keep running ([`crate::value::Slot::keeps_running`]).
    pub const IMPLIED_RESTARTS: Level = Level(9);

    /// From this level on, a stack has a [`crate::stack::StackRecord`]. Below it, `shoal stack` changes nothing.
    pub const STACK_RECORDS: Level = Level(9);

    /// Refuses `feature` if this level is below `needed`, the level that introduced it.
    pub fn require(self, needed: Level, feature: &str) -> Result<(), LevelTooLow> {
        if self >= needed {
            return Ok(());
        }
        Err(LevelTooLow {
            feature: feature.to_owned(),
            needed,
        })
    }

    /// Returns the level of one of shoal's programs by the value of its header `User-Agent` or `Server`.
    pub fn from_product(product: &str) -> Option<Level> {
        Self::from_version(product.strip_prefix("shoal/")?)
    }

    /// Returns the level of a version such as `0.2.0`; `None` if this version does not know it.
    pub fn from_version(version: &str) -> Option<Level> {
        let mut numbers = version.split('.').map(str::parse::<u16>);
        match (numbers.next(), numbers.next()) {
            (Some(Ok(0)), Some(Ok(minor @ 1..))) => minor.checked_add(1).map(Level),
            _ => None,
        }
    }
}

impl Default for Level {
    fn default() -> Self {
        Self::OLDEST
    }
}

/// Formats the level as the major and minor version that introduced it.
impl fmt::Display for Level {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "0.{}", self.0.saturating_sub(1))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_level_follows_from_the_version() {
        for (version, want) in [
            ("0.1.0", Some(Level(2))),
            ("0.1.7", Some(Level(2))),
            ("0.2.0-rc1", Some(Level(3))),
            ("0.10.0", Some(Level(11))),
            ("0.0.1", None),
            ("1.0.0", None),
            ("0.65535.0", None),
            ("", None),
            ("dev", None),
        ] {
            assert_eq!(Level::from_version(version), want, "{version}");
            assert!(want.is_none_or(|level| version.starts_with(&level.to_string())));
        }
    }

    #[test]
    fn the_current_level_matches_the_package_version() {
        assert_eq!(
            Level::from_version(env!("CARGO_PKG_VERSION")),
            Some(Level::CURRENT),
            "docs/contributing.md says how they rise"
        );
    }
}
