//! The volumes that an image declares with `VOLUME`, and that the first replica of a service keeps from task to task.
//!
//! Compose hands such a volume from a container to its successor. Many images declare one without having data, so it
//! makes no service wait for a lost node. As with Compose, a service that is removed and created again gets new ones.

use std::collections::BTreeMap;

use sha2::{Digest, Sha256};

use crate::id::ServiceId;
use crate::labels::table;
use crate::record::SlotName;

/// Label whose value is [`KEEP`] or `discard`. Without it, each task has new volumes.
pub const IMAGE_VOLUMES: &str = table::IMAGE_VOLUMES.name;

/// Value of [`IMAGE_VOLUMES`]: the volumes outlive their task.
pub const KEEP: &str = "keep";

/// What stands before the service's identifier in the name of a kept volume.
const INFIX: &str = ".image-";

/// Upper bound on the readable part of a volume's name.
const READABLE_CHARS_MAX: usize = 64;

/// Returns true if a slot of a service with these labels keeps the volumes of its image.
pub fn are_kept(labels: &BTreeMap<String, String>, slot: SlotName) -> bool {
    slot == SlotName::Replica(1) && labels.get(IMAGE_VOLUMES).is_some_and(|value| value == KEEP)
}

/// Returns a name for a service's volume at a target. The hash keeps apart what the readable part does not, such as
/// `/a/b` and `/a-b`.
pub fn name_for_target(service: &str, target: &str) -> String {
    let words = target
        .split(|char: char| !char.is_ascii_alphanumeric())
        .filter(|word| !word.is_empty());
    let readable = format!("{service}_{}", Vec::from_iter(words).join("-"));
    let hash = hex::encode(&Sha256::digest(format!("{service}\0{target}"))[..4]);
    format!("{readable:.READABLE_CHARS_MAX$}-{hash}")
}

/// Returns the name of the volume that a service keeps for a `VOLUME` of its image.
pub fn name(id: ServiceId, service: &str, target: &str) -> String {
    format!("{}{INFIX}{}", name_for_target(service, target), id.short())
}

/// Returns the short identifier of the service that keeps a volume; `None` for a volume of another kind.
pub fn keeper(volume: &str) -> Option<&str> {
    let (_, id) = volume.rsplit_once(INFIX)?;
    (id.len() == ServiceId(0).short().len()).then_some(id)
}
