//! The services that succeed or are undone together. `plan::release` finds them. Pure.

use std::collections::{BTreeMap, BTreeSet};

use super::cluster::Cluster;
use super::renames;

/// The services that a deployment changes, with those that an unfinished one before it has changed.
#[derive(Debug, Default)]
pub(super) struct Release {
    /// Empty if the stack has no good state to return to.
    pub(super) members: BTreeMap<String, OnFailure>,
    /// The sites behind which a guarded service gets a new version. Only their routes show whether it works.
    pub(super) fronts: BTreeSet<String>,
    /// The sites that get a new version themselves.
    pub(super) sites: BTreeSet<String>,
}

/// What happens to a service if its release fails.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum OnFailure {
    /// It returns, as its user has asked.
    Return,
    /// It returns, unless its image turns out to keep data.
    ReturnIfStateless,
    Stateful,
    /// It stays, by its update settings.
    #[default]
    Configured,
    RanOnce,
    /// It has exchanged data, a port or a route with a service that stays.
    Linked,
}

impl OnFailure {
    /// Returns why the service with this name stays on its new version; `None` if it returns.
    pub(super) fn reason_to_stay(self, name: &str, cluster: &Cluster) -> Option<&'static str> {
        match self {
            Self::Return => None,
            Self::ReturnIfStateless if !renames::has_image_volumes(name, cluster) => None,
            Self::ReturnIfStateless | Self::Stateful => Some("it has data"),
            Self::Configured => Some("its update settings do not ask for a rollback"),
            Self::RanOnce => Some("its work cannot be undone"),
            Self::Linked => {
                Some("it has exchanged data, a port or a route with a service that stays")
            }
        }
    }
}

impl Release {
    pub(super) fn returns(&self, name: &str, cluster: &Cluster) -> bool {
        self.members
            .get(name)
            .is_some_and(|member| member.reason_to_stay(name, cluster).is_none())
    }
}
