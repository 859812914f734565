//! The volumes that an image declares with `VOLUME`, and that the first replica of a service keeps from task to task.
//!
//! Compose passes such a volume from a container to its successor. Many images declare one without having data, so a
//! service waits for a lost node only if the volume holds files.
//!
//! As with Compose, a service that is removed and created again gets new
//! volumes, unless it names their [`Owner`].

use std::collections::BTreeMap;
use std::fmt;

use sha2::{Digest, Sha256};

use crate::id::ServiceId;
use crate::labels::table;
use crate::record::SlotName;

/// Label whose value is [`KEEP`] or `discard`. Without it, each task has new volumes.
pub const IMAGE_VOLUMES: &str = table::IMAGE_VOLUMES.name;

/// Value of [`IMAGE_VOLUMES`]: the volumes outlive their task.
pub const KEEP: &str = "keep";

/// Label for the [`Owner`] of a service's volumes, if that is not the service itself.
pub const DATA_OF: &str = table::DATA_OF.name;

/// Precedes the service's identifier in the name of a kept volume.
const INFIX: &str = ".image-";

/// Upper bound on the readable part of a volume's name.
const READABLE_CHARS_MAX: usize = 64;

/// Returns true if a slot of a service with these labels keeps the volumes of its image.
pub fn are_kept(labels: &BTreeMap<String, String>, slot: SlotName) -> bool {
    slot == SlotName::Replica(1) && labels.get(IMAGE_VOLUMES).is_some_and(|value| value == KEEP)
}

/// Returns a name for a service's volume at a target. The hash distinguishes targets with the same readable part, such
/// as `/a/b` and `/a-b`.
pub fn name_for_target(service: &str, target: &str) -> String {
    let words = target
        .split(|char: char| !char.is_ascii_alphanumeric())
        .filter(|word| !word.is_empty());
    let readable = format!("{service}_{}", Vec::from_iter(words).join("-"));
    let hash = hex::encode(&Sha256::digest(format!("{service}\0{target}"))[..4]);
    format!("{readable:.READABLE_CHARS_MAX$}-{hash}")
}

/// The service after which anonymous volumes are named. A service that was renamed, or that a rollback has recreated,
/// keeps its first owner in the label [`DATA_OF`], as `NAME` or `NAME/ID`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Owner {
    /// Name of the service.
    pub name: String,
    /// Its short identifier.
    pub id: String,
}

impl Owner {
    /// Returns the owner of the volumes that a slot keeps for its image; `None` if it keeps none.
    pub fn of_slot(
        id: ServiceId,
        name: &str,
        labels: &BTreeMap<String, String>,
        slot: SlotName,
    ) -> Option<Self> {
        are_kept(labels, slot).then(|| Self::of(id, name, labels))
    }

    /// Returns the owner of the volumes of a service.
    pub fn of(id: ServiceId, name: &str, labels: &BTreeMap<String, String>) -> Self {
        let value = labels.get(DATA_OF).map_or(name, String::as_str);
        match value.split_once('/') {
            Some((name, id)) => Self {
                name: name.to_owned(),
                id: id.to_owned(),
            },
            None => Self {
                name: value.to_owned(),
                id: id.short(),
            },
        }
    }

    /// Returns the name of the volume for a `VOLUME` of the image.
    pub fn volume(&self, target: &str) -> String {
        format!("{}{INFIX}{}", name_for_target(&self.name, target), self.id)
    }

    /// Returns true if a volume was made for a `VOLUME` of this owner's image.
    pub fn has(&self, volume: &str) -> bool {
        let prefix = format!("{}_", self.name);
        let length = prefix.floor_char_boundary(READABLE_CHARS_MAX);
        keeper(volume) == Some(&self.id) && volume.starts_with(&prefix[..length])
    }
}

/// Formats the value of [`DATA_OF`].
impl fmt::Display for Owner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.name, self.id)
    }
}

/// Returns the short identifier of the service that keeps a volume; `None` for a volume of another kind.
pub fn keeper(volume: &str) -> Option<&str> {
    let (_, id) = volume.rsplit_once(INFIX)?;
    (id.len() == ServiceId(0).short().len()).then_some(id)
}
