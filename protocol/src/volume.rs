//! Volumes that hold the data of services: their records in the catalog, and what nodes report of them.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use crate::id::NodeId;
use crate::record::Key;
use crate::time::WallTime;

/// The tag of [`Key::Other`] for a [`VolumeRecord`].
pub const VOLUME_TAG: u8 = 4;

/// Upper bound on the volumes of a cluster that have a standby. A report on each fits into a node's status.
pub const STANDBY_VOLUMES_MAX: usize = 256;

/// Upper bound on the volumes whose identity or copy a node reports. Further ones get no record.
pub const REPORTS_MAX: usize = STANDBY_VOLUMES_MAX * 3 / 2;

/// Upper bound on [`VolumeReport::error`] in bytes.
pub const ERROR_BYTES_MAX: usize = 400;

/// Label that marks an anonymous volume. Source: Docker Engine 23.
pub const LABEL_ANONYMOUS: &str = "com.docker.volume.anonymous";

/// Label of a volume that was set aside. Its value is the former name.
pub const LABEL_SET_ASIDE: &str = "shoal.set-aside";

/// Separates the former name of a volume that was set aside from its number, as in `db.aside-1`.
pub const SET_ASIDE_INFIX: &str = ".aside-";

/// Returns the former name of a volume if its name is that of one that was set aside.
pub fn set_aside_from(name: &str) -> Option<&str> {
    let (former, number) = name.rsplit_once(SET_ASIDE_INFIX)?;
    number.parse::<u32>().is_ok().then_some(former)
}

impl Key {
    /// Returns the key of a volume's record.
    pub fn volume(name: &str) -> Key {
        let hash = Sha256::digest(name)[..16]
            .try_into()
            .expect("SHA-256 has 32 bytes");
        Key::Other {
            tag: VOLUME_TAG,
            about: u128::from_le_bytes(hash),
            part: 0,
        }
    }
}

/// Distinguishes a volume from others of the same name.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    /// Chosen at random, and shared by all copies of the data.
    pub id: u64,
    /// Starts at 1, and increases each time that the data is promoted or moved.
    pub generation: u64,
}

impl Identity {
    /// Returns the identity of the same data after a promotion or a move.
    #[must_use]
    pub fn next(self) -> Self {
        Self {
            generation: self.generation.saturating_add(1),
            ..self
        }
    }
}

/// Records which of the volumes with one name holds the data, and which node keeps its copy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeRecord {
    /// Name of the volume.
    pub name: String,
    /// The only identity with which tasks may use the volume.
    pub identity: Identity,
    /// The node that has the volume, or is about to promote its copy.
    pub primary: NodeId,
    /// The node that keeps the copy: the primary itself if no other fits, `None` if no service wants a copy.
    pub standby: Option<NodeId>,
    /// The former primary if this generation began with a promotion.
    pub promoted_from: Option<NodeId>,
    /// The nodes that had another volume of this name while the data was available. Those volumes are not restored
    /// backups.
    pub namesakes: BTreeSet<NodeId>,
    /// Names of the services that write to the volume, or did before they were removed.
    pub services: BTreeSet<String>,
    /// Host name of the primary, for messages after its removal.
    pub hostname: String,
    /// The destination of the last move that the primary reported.
    pub destination: Option<NodeId>,
    /// The volume of the primary that a user chose as the data, until it has the name and the identity of this record.
    pub chosen: Option<String>,
    /// The time at which the last service stopped asking for a copy; 0 if none ever did.
    pub retired: WallTime,
    /// The lease that the primary needs; `None` if only an operator promotes the copy.
    pub fence: Option<Fence>,
    /// The last promotion; `None` if there was none.
    pub promoted: Option<Promoted>,
}

/// What the record of a volume remembers of a promotion.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Promoted {
    /// The time at which it was decided.
    pub at: WallTime,
    /// Which copy or volume was promoted and what was lost, for `status` and the webhook.
    pub summary: String,
    /// True if a user has agreed to continue with a damaged copy.
    pub accepts_damage: bool,
    /// `None` once the promotion is final.
    pub probation: Option<Probation>,
}

impl Promoted {
    /// Returns a promotion that is final.
    pub fn new(at: WallTime, summary: String) -> Self {
        Self {
            at,
            summary,
            accepts_damage: false,
            probation: None,
        }
    }
}

/// The state of a promotion that is undone if the former volume returns before anything was written to the new one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Probation {
    /// The identity of the former volume.
    pub former: Identity,
    /// The time at which that volume returned. From then on the new primary starts no task, and reports a [`Recall`].
    pub recalled: Option<WallTime>,
}

impl VolumeRecord {
    /// Returns the first record of a volume, which has no standby yet.
    pub fn new(name: &str, identity: Identity, primary: NodeId) -> Self {
        Self {
            name: name.to_owned(),
            identity,
            primary,
            standby: None,
            promoted_from: None,
            namesakes: BTreeSet::new(),
            services: BTreeSet::new(),
            hostname: String::new(),
            destination: None,
            chosen: None,
            retired: WallTime(0),
            fence: None,
            promoted: None,
        }
    }

    /// Returns the probation of the last promotion, while that may be undone.
    pub fn probation(&self) -> Option<Probation> {
        self.promoted.as_ref()?.probation
    }

    /// Makes the last promotion final.
    pub fn end_probation(&mut self) {
        if let Some(promoted) = &mut self.promoted {
            promoted.probation = None;
        }
    }
}

/// A compare-and-set of a volume's record. `None` stands for no record.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeChange {
    /// The record that the caller read.
    pub from: Option<VolumeRecord>,
    /// The new record.
    pub to: Option<VolumeRecord>,
}

/// The encoding of [`crate::write::Write::UpdateStandbyVolumes`], whose records have only their first fields.
pub(crate) mod short_form {
    use std::collections::BTreeSet;

    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    use super::{Identity, NodeId, VolumeChange, VolumeRecord};

    #[derive(Serialize, Deserialize)]
    struct Record {
        name: String,
        identity: Identity,
        primary: NodeId,
        standby: Option<NodeId>,
        promoted_from: Option<NodeId>,
        namesakes: BTreeSet<NodeId>,
    }

    #[derive(Serialize, Deserialize)]
    struct Change {
        from: Option<Record>,
        to: Option<Record>,
    }

    impl From<&VolumeRecord> for Record {
        fn from(record: &VolumeRecord) -> Self {
            Self {
                name: record.name.clone(),
                identity: record.identity,
                primary: record.primary,
                standby: record.standby,
                promoted_from: record.promoted_from,
                namesakes: record.namesakes.clone(),
            }
        }
    }

    impl From<Record> for VolumeRecord {
        fn from(record: Record) -> Self {
            Self {
                standby: record.standby,
                promoted_from: record.promoted_from,
                namesakes: record.namesakes,
                ..Self::new(&record.name, record.identity, record.primary)
            }
        }
    }

    impl From<Change> for VolumeChange {
        fn from(change: Change) -> Self {
            Self {
                from: change.from.map(VolumeRecord::from),
                to: change.to.map(VolumeRecord::from),
            }
        }
    }

    pub(crate) fn serialize<S: Serializer>(
        changes: &[VolumeChange],
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(changes.iter().map(|change| Change {
            from: change.from.as_ref().map(Record::from),
            to: change.to.as_ref().map(Record::from),
        }))
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Vec<VolumeChange>, D::Error> {
        let changes = Vec::<Change>::deserialize(deserializer)?;
        Ok(changes.into_iter().map(VolumeChange::from).collect())
    }
}

/// A node's reports, by the name of the volume.
pub type VolumeReports = BTreeMap<String, VolumeReport>;

/// A node's report on a volume that has an identity.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeReport {
    /// The identity of the node's volume of this name; `None` if there is no such volume, or it has no identity.
    pub identity: Option<Identity>,
    /// The node's standby copy; `None` unless it has a complete one.
    pub copy: Option<StandbyCopy>,
    /// The reason why the node's last attempt to copy, promote or set aside the volume failed; empty if it did not.
    pub error: String,
}

/// A node's checks, by the name of the volume. Those that found nothing are left out.
pub type VolumeChecks = BTreeMap<String, VolumeCheck>;

/// The terms on which a primary holds the lease of a volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fence {
    /// The standby, whose grant counts as much as those of a majority of the voters.
    pub witness: NodeId,
    /// Time for which a grant lasts.
    pub term: Duration,
    /// The time at which these terms were set. It distinguishes them from equal terms that were set earlier.
    pub since: WallTime,
}

/// What a node knows about the failover of a volume.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeCheck {
    /// On the primary: the terms on which its watchdog stops the writers.
    pub fence: Option<Fence>,
    /// The reason why the node's copy is not what the primary sent; empty if it is.
    pub damage: String,
    /// The reason why the node could not start a service of the volume; empty if it could.
    pub obstacle: String,
    /// True if the machine got its copy in an earlier cluster.
    pub is_inherited: bool,
    /// On a new primary: its response to [`Probation::recalled`].
    pub recall: Option<Recall>,
}

/// Reports whether a promotion can be undone without loss.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Recall {
    /// The time in [`Probation::recalled`].
    pub at: WallTime,
    /// True if something was written to the volume since its promotion.
    pub is_written: bool,
}

/// A complete, consistent copy of a volume.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StandbyCopy {
    /// The volume from which it was taken.
    pub identity: Identity,
    /// Random identifier of its replication cycle. Copies of one cycle show their volumes at the same moment.
    #[serde(rename = "round")]
    pub cycle: u64,
    /// The copy contains all writes before this time, by the standby's clock.
    pub taken: WallTime,
    /// Milliseconds for which the cycle froze the writers.
    pub pause_ms: u64,
    /// Compressed bytes that the cycle sent for this volume.
    pub sent_bytes: u64,
}
