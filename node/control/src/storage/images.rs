//! Image garbage collection: decides which images a node removes, because they have been unused for long or because
//! disk space is low.
//!
//! An image is in use if a container uses it, or a version of a service that may start on this node: the current one,
//! or the one that a rollback restores. An image that a user added is kept until a task has used it. Images that did
//! not come from a registry may exist nowhere else, so they are kept unless the policy allows their removal. Those that
//! a deployment has built can be rebuilt, and count as pulled.
//!
//! This module does not know which images share layers. So it picks one image at a time, and the caller asks again with
//! the new free space.
//!
//! The daemon collects every 30 s, and when a task's pull leaves little space. If a new image does not fit, all unused
//! ones are removed. Nothing is removed while the node has no quorum or cannot read a service.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use shoal_protocol::WallTime;
use shoal_protocol::spec::{ContainerSpec, ServiceSpec};

use crate::state::store::Store;

pub mod peers;
pub mod spares;

/// The policy for image garbage collection.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct GcPolicy {
    /// Time for which an unused image is kept; `None` means forever.
    pub retention: Option<Duration>,
    /// Percentage of the disk to keep free. Below it, unused images are removed at once. 0 disables this rule.
    pub free_percent: u64,
    /// True if images that did not come from a registry may be removed, too.
    pub removes_loaded: bool,
}

/// How an image is used. All fields are zero for images that earlier versions stored.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Usage {
    /// True if the image was pulled from a registry, false if it was loaded from an archive.
    pub is_pulled: bool,
    /// True if all its tags are from builds of `shoal stack deploy`, each of which leaves one more image.
    #[serde(skip)]
    pub is_built: bool,
    /// True once a task has needed the image.
    pub was_needed: bool,
    /// Time since which the image is unused; `None` while it is in use, or if that is not known yet.
    pub idle_since: Option<WallTime>,
}

/// The space on the disk that holds the images, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DiskSpace {
    /// Free space.
    pub free: u64,
    /// The size of the disk.
    pub total: u64,
}

/// The reason to remove an image.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reason {
    /// It has been unused for this time.
    Unused(Duration),
    /// Only this percentage of the disk is free.
    LowSpace(u64),
}

/// The images of all services, as they are in the replicated state.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ServiceImages {
    present: BTreeSet<String>,
    /// Specs that rollbacks return to, as JSON.
    previous: Vec<String>,
}

impl GcPolicy {
    /// Returns whether the policy never removes an image.
    pub fn is_disabled(&self) -> bool {
        self.retention.is_none() && self.free_percent == 0
    }

    /// Returns whether free space is below the threshold.
    pub fn is_low_on_space(&self, space: DiskSpace) -> bool {
        space.free_percent() < self.free_percent
    }

    /// Returns the policy to use after an image did not fit on the disk. Its size is not known before it is unpacked,
    /// so all removable images are removed, unless the rule for free space is disabled.
    pub fn when_full(self) -> Self {
        Self {
            free_percent: if self.free_percent == 0 { 0 } else { 100 },
            ..self
        }
    }
}

impl Usage {
    /// Reports whether the policy allows the image to be removed once it is unused.
    fn is_removable(&self, policy: &GcPolicy) -> bool {
        self.was_needed && (self.is_pulled || self.is_built || policy.removes_loaded)
    }
}

impl DiskSpace {
    fn free_percent(self) -> u64 {
        let percent = u128::from(self.free) * 100 / u128::from(self.total.max(1));
        u64::try_from(percent).unwrap_or(u64::MAX)
    }
}

impl ServiceImages {
    /// Copies what [`ServiceImages::references`] needs. Returns `None` if a service cannot be read, since its images
    /// are then unknown.
    pub fn from_store(store: &Store) -> Option<Self> {
        if store.unreadable_services().next().is_some() {
            return None;
        }

        let mut images = Self::default();
        for (_, service, spec) in store.services() {
            images.present.extend(images_of(spec));
            images.previous.extend(service.previous_spec.clone());
        }
        Some(images)
    }

    /// Returns the references of the images that services need, or may need after a rollback.
    pub fn references(self) -> BTreeSet<String> {
        let mut references = self.present;
        // Each spec was parsed successfully before it was stored.
        let previous = self
            .previous
            .iter()
            .filter_map(|json| ServiceSpec::read(json).ok());
        references.extend(previous.flat_map(|spec| images_of(&spec)));
        references
    }
}

/// Returns the names of a container's image that pin its content, so that it can be fetched from any node: a reference
/// with a digest, or the IDs of a loaded image. Empty if it is named only by a tag.
pub fn pins(container: &ContainerSpec) -> Vec<&str> {
    let ids = container.image_ids();
    let image = container.image_to_pull();
    if ids.is_empty() && image.contains('@') {
        vec![image]
    } else {
        ids
    }
}

/// Returns the digest in one of the [`pins`].
pub fn digest_of(pin: &str) -> &str {
    pin.rsplit_once('@').map_or(pin, |(_, digest)| digest)
}

fn images_of(spec: &ServiceSpec) -> Vec<String> {
    let container = &spec.task_template.container_spec;
    container
        .resolved_images
        .iter()
        .chain([&container.image])
        .cloned()
        .collect()
}

/// Records for each image whether it is needed now.
pub fn mark_needed(images: &mut BTreeMap<String, Usage>, needed: &BTreeSet<String>, now: WallTime) {
    for (id, usage) in images {
        if needed.contains(id) {
            usage.was_needed = true;
            usage.idle_since = None;
        } else if usage.idle_since.is_none_or(|since| since > now) {
            // A time in the future means that the clock was set back. Keeping it would postpone the removal.
            usage.idle_since = Some(now);
        }
    }
}

/// Returns the next image to remove, if any: the least recently used one.
pub fn next_to_remove(
    images: &BTreeMap<String, Usage>,
    space: DiskSpace,
    policy: &GcPolicy,
    now: WallTime,
) -> Option<(String, Reason)> {
    let (idle_since, id) = images
        .iter()
        .filter(|(_, usage)| usage.is_removable(policy))
        .filter_map(|(id, usage)| Some((usage.idle_since?, id)))
        .min()?;

    let unused = now.since(idle_since);
    if policy
        .retention
        .is_some_and(|retention| unused >= retention)
    {
        Some((id.clone(), Reason::Unused(unused)))
    } else if policy.is_low_on_space(space) {
        Some((id.clone(), Reason::LowSpace(space.free_percent())))
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: Duration = Duration::from_secs(3600);
    const RULES: GcPolicy = GcPolicy {
        retention: Some(HOUR),
        free_percent: 10,
        removes_loaded: false,
    };
    const MUCH: DiskSpace = DiskSpace {
        free: 50,
        total: 100,
    };
    const LITTLE: DiskSpace = DiskSpace {
        free: 19,
        total: 200,
    };

    fn at(hours: u64) -> WallTime {
        WallTime(hours * HOUR.as_nanos() as u64)
    }

    /// Returns a pulled image that a task used until the given hour.
    fn pulled(hours: u64) -> Usage {
        Usage {
            is_pulled: true,
            is_built: false,
            was_needed: true,
            idle_since: Some(at(hours)),
        }
    }

    #[test]
    fn unused_images_are_removed_one_at_a_time() {
        let needed = Usage {
            idle_since: None,
            ..pulled(0)
        };
        let by_hand = Usage {
            was_needed: false,
            ..pulled(0)
        };
        let loaded = Usage {
            is_pulled: false,
            ..pulled(0)
        };
        let long = Reason::Unused(HOUR * 9);
        let short = Reason::LowSpace(9);
        let all = GcPolicy {
            removes_loaded: true,
            ..RULES
        };
        let for_ever = GcPolicy {
            retention: None,
            ..RULES
        };
        let off = GcPolicy {
            retention: None,
            free_percent: 0,
            removes_loaded: true,
        };
        for (name, images, space, policy, want) in [
            ("nothing is there", vec![], LITTLE, RULES, None),
            ("needed", vec![needed.clone()], LITTLE, RULES, None),
            (
                "unused for long",
                vec![needed, pulled(1)],
                MUCH,
                RULES,
                Some((1, long)),
            ),
            ("unused for a moment", vec![pulled(10)], MUCH, RULES, None),
            (
                "the same without room",
                vec![pulled(10)],
                LITTLE,
                RULES,
                Some((0, short)),
            ),
            (
                "the longest unused first",
                vec![pulled(9), pulled(1), pulled(2)],
                LITTLE,
                RULES,
                Some((1, long)),
            ),
            (
                "without a limit of time",
                vec![pulled(1)],
                MUCH,
                for_ever,
                None,
            ),
            (
                "without room, and without that limit",
                vec![pulled(1)],
                LITTLE,
                for_ever,
                Some((0, short)),
            ),
            (
                "turned off",
                vec![pulled(1), loaded.clone()],
                LITTLE,
                off,
                None,
            ),
            (
                "pulled by hand and never needed",
                vec![by_hand],
                LITTLE,
                all,
                None,
            ),
            (
                "built",
                vec![Usage {
                    is_built: true,
                    ..loaded.clone()
                }],
                LITTLE,
                RULES,
                Some((0, Reason::Unused(HOUR * 10))),
            ),
            ("from an archive", vec![loaded.clone()], LITTLE, RULES, None),
            (
                "from an archive, if that is set",
                vec![loaded],
                MUCH,
                all,
                Some((0, Reason::Unused(HOUR * 10))),
            ),
            (
                "of an earlier version",
                vec![Usage::default()],
                LITTLE,
                all,
                None,
            ),
        ] {
            let images = images
                .into_iter()
                .enumerate()
                .map(|(number, usage)| (number.to_string(), usage))
                .collect();
            let want = want.map(|(number, reason): (u32, _)| (number.to_string(), reason));
            assert_eq!(
                next_to_remove(&images, space, &policy, at(10)),
                want,
                "{name}"
            );
        }
    }

    #[test]
    fn idle_time_counts_from_the_last_use() {
        let mut images = BTreeMap::from([(
            "a".to_owned(),
            Usage {
                is_pulled: true,
                ..Usage::default()
            },
        )]);
        let used = BTreeSet::from(["a".to_owned()]);
        let unused = BTreeSet::new();
        for (needed, now, want) in [
            (&unused, 1, (false, Some(at(1)))),
            (&unused, 2, (false, Some(at(1)))),
            (&used, 3, (true, None)),
            (&unused, 4, (true, Some(at(4)))),
            (&unused, 5, (true, Some(at(4)))),
            (&unused, 2, (true, Some(at(2)))), // the clock was set back
        ] {
            mark_needed(&mut images, needed, at(now));
            assert_eq!(
                (images["a"].was_needed, images["a"].idle_since),
                want,
                "at {now}"
            );
        }
    }
}
