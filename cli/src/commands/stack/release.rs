//! The services that succeed or are undone together. `plan::release` finds them. Pure.

use std::collections::BTreeSet;

use shoal_release::Member;

use super::cluster::Cluster;

/// The services that a command changes, with those that an unfinished deployment before it has changed.
#[derive(Debug, Default)]
pub(super) struct Release {
    /// In the order of their changes. Empty if the stack has no good state to return to.
    pub(super) members: Vec<Member>,
    /// The sites that get a new version, or behind which a guarded service does. Only their routes show whether it works.
    pub(super) sites: BTreeSet<String>,
}

impl Release {
    pub(super) fn has_member(&self, name: &str) -> bool {
        self.members.iter().any(|member| member.name == name)
    }

    /// Returns true if a service returns to its previous version when the release fails, as far as is known before.
    pub(super) fn returns(&self, name: &str, cluster: &Cluster) -> bool {
        let has_data = cluster.states.get(name).is_some_and(|state| state.has_data);
        let mut members = self.members.iter();
        members.any(|member| {
            member.name == name && member.on_failure.reason_to_stay(has_data).is_none()
        })
    }
}
