//! The cluster level (cluster version): gates the formats and features that all members have to understand.
//!
//! Nodes are upgraded one by one, so for a while two versions share a cluster. Until an operator finishes the upgrade,
//! all nodes write only what the older version reads, and every node can be downgraded. A new feature is enabled once
//! the cluster has the level of the version that added it.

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
    /// The feature as a singular noun phrase, such as `a standby copy`.
    pub feature: String,
    /// The level that introduced it.
    pub needed: Level,
}

impl Level {
    /// The level of version 0.1, at which a cluster works unless it has a record of another one.
    pub const FIRST: Level = Level(2);

    /// The level of this version, the highest that it supports.
    pub const CURRENT: Level = Level(9);

    /// From this level on, nodes prepare a task's successor while the task still runs (desired state
    /// [`crate::TaskState::Ready`]).
    pub const PREPARED_SUCCESSORS: Level = Level(3);

    /// From this level on, managers grant nodes extra addresses for the quarantine
    /// ([`crate::network::address::QUARANTINED_MAX`]), and nodes report the address ranges that their machines use.
    pub const NETWORKS: Level = Level(3);

    /// From this level on, managers report since when they have had a quorum
    /// ([`crate::value::NodeStatus::quorum_since`]).
    pub const CONTINUITY: Level = Level(3);

    /// From this level on, the tasks of a service share the record of their template ([`crate::value::TemplateRef`]).
    pub const TEMPLATES: Level = Level(3);

    /// From this level on, a worker needs no links to most other workers
    /// ([`crate::peer::message::PeerMessage::Follow`]), and a new holder sends no slots
    /// ([`crate::peer::message::PeerMessage::Inherited`]).
    pub const STAR: Level = Level(3);

    /// Nodes of this level support terminals with the embedded driver, too.
    pub const TERMINALS: Level = Level(3);

    /// Nodes of this level have the log driver `journald` with the embedded driver, too.
    pub const JOURNALD: Level = Level(5);

    /// Between nodes of this level, streams are framed, so a clean end differs from the loss of the peer.
    pub const FRAMED_STREAMS: Level = Level(4);

    /// Nodes of this level relay links for each other, report on their links, and echo probes of the path MTU.
    pub const RELAYS: Level = Level(4);

    /// From this level on, the default heartbeat can be chosen ([`crate::spec::cluster::Dispatcher::is_chosen`]).
    pub const CHOSEN_HEARTBEAT: Level = Level(4);

    /// From this level on, a cluster can wait for the nodes of stateful tasks
    /// ([`crate::spec::cluster::ClusterSpec::on_node_loss`]), and tasks that share a volume start on one node
    /// ([`crate::spec::volume_sharing`]).
    pub const DATA_RULES: Level = Level(4);

    /// From this level on, volumes can have a standby copy ([`crate::volume`]).
    pub const STANDBY: Level = Level(4);

    /// From this level on, the kernel carries the packets of overlay networks ([`crate::network::overlay_path`]).
    pub const KERNEL_PATHS: Level = Level(4);

    /// From this level on, a job can have a schedule ([`crate::value::Runs`]).
    pub const SCHEDULES: Level = Level(4);

    /// From this level on, a service's tasks can be rebalanced ([`crate::value::Rebalance`]).
    pub const REBALANCING: Level = Level(4);

    /// From this level on, a cluster can report its problems to a webhook ([`crate::value::Alerts`]).
    pub const ALERTS: Level = Level(4);

    /// From this level on, a service is pinned to the image that its tag resolved to
    /// ([`crate::spec::ContainerSpec::resolved_images`]).
    pub const RESOLVED_IMAGES: Level = Level(4);

    /// From this level on, a service can be privileged, and have devices and tmpfs options
    /// ([`crate::spec::ContainerSpec::extended_setting`]).
    pub const EXTENDED_SETTINGS: Level = Level(4);

    /// From this level on, labels declare HTTP routes ([`crate::http`]), whose certificates are in the catalog.
    pub const HTTP_ROUTES: Level = Level(4);

    /// From this level on, the cluster remembers where the data of services is: see [`crate::volume::VolumeRecord`]
    /// and [`crate::value::Slot::home`].
    pub const REMEMBERED_DATA: Level = Level(5);

    /// From this level on, a primary holds a lease ([`crate::peer::fence`]), a standby reports whether it could be promoted
    /// ([`crate::volume::VolumeCheck`]), and the volumes of a stack are copied together.
    pub const CHECKED_STANDBY: Level = Level(5);

    /// From this level on, nodes run tasks without a quorum ([`crate::value::ProvisionalTasks`]), a cluster can have a
    /// secret by which peers join, only voters are the hubs among many managers, and nodes keep spare images.
    pub const PEERS: Level = Level(5);

    /// From this level on, nodes unpack the files of a mount from an archive ([`crate::spec::sent_files`]).
    pub const SENT_FILES: Level = Level(5);

    /// From this level on, a job can follow the ingress nodes, routes have affinity, a canonical name, prefix stripping
    /// and HTTPS to containers, and ingress nodes report failing tasks. Nodes of this level multiplex the tunnels of
    /// routes.
    pub const INGRESS_NODES: Level = Level(5);

    /// From this level on, tasks report the volumes that their spec does not name
    /// ([`crate::value::TaskReport::unnamed_volumes`]), standbys copy those of an image, a renamed service inherits
    /// them, and a standby without disk space is replaced.
    pub const MOUNTED_DATA: Level = Level(6);

    /// From this level on, a node reports that it is unfit ([`crate::value::NodeStatus::unfitness`]).
    pub const FITNESS: Level = Level(6);

    /// From this level on, updates can be guarded ([`crate::spec::guard`]), and ingress nodes report their verdicts on
    /// new tasks ([`crate::value::NodeStatus::verdicts`]).
    pub const GUARDED_UPDATES: Level = Level(6);

    /// From this level on, nodes report which volumes of images hold files
    /// ([`crate::value::NodeStatus::nonempty_image_volumes`]).
    pub const IMAGE_DATA: Level = Level(7);

    /// From this level on, a slot records why its tasks are replaced, and when a new one has passed its check
    /// ([`crate::value::Slot::reasons`], [`crate::value::Slot::passed`]).
    pub const RECORDED_DECISIONS: Level = Level(7);

    /// From this level on, tasks report how they started ([`crate::value::TaskReport::startup`]), routes can have a
    /// check path, and a deployment can hold services and change several at once ([`crate::write::handover`]).
    pub const RELEASES: Level = Level(7);

    /// From this level on, the cluster carries out the releases of stacks, and stores their results ([`crate::stack`]).
    pub const STORED_RELEASES: Level = Level(8);

    /// From this level on, a task that keeps its data keeps its host name, and all nodes resolve that
    /// ([`crate::spec::ServiceSpec::stable_hostname`]).
    pub const STABLE_HOSTNAMES: Level = Level(8);

    /// From this level on, nodes offer CDI devices, and services ask for them ([`crate::spec::device_request`]).
    pub const CDI_DEVICES: Level = Level(8);

    /// From this level on, routes can admit only some visitors, and have an error page ([`crate::http::RouteOptions`]).
    pub const PRIVATE_ROUTES: Level = Level(8);

    /// From this level on, a user's job sets the records of ACME's DNS-01 challenges ([`crate::credentials::tls::DnsChallenge`]).
    pub const DNS_CHALLENGES: Level = Level(8);

    /// From this level on, nodes report the volumes of sent files to which no task has written
    /// ([`crate::value::NodeStatus::unwritten_volumes`]).
    pub const UNWRITTEN_VOLUMES: Level = Level(9);

    /// From this level on, a slot counts its restarts ([`crate::value::Slot::restarts`]).
    pub const COUNTED_RESTARTS: Level = Level(8);

    /// From this level on, tasks can share the PID and IPC namespaces of their node
    /// ([`crate::spec::ContainerSpec::host_namespace`]).
    pub const HOST_NAMESPACES: Level = Level(9);

    /// From this level on, a slot remembers that its tasks keep running ([`crate::value::Slot::keeps_running`]).
    pub const IMPLIED_RESTARTS: Level = Level(9);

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
        Self::FIRST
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
            ("0.1.0", Some(Level::FIRST)),
            ("0.1.7", Some(Level::FIRST)),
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
