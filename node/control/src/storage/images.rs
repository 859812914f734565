//! Image garbage collection: decides which images a node removes, because they have been unused for long or because
//! disk space is low.
//!
//! An image is in use if a container uses it, or a version of a service that may start on this node: the current one,
//! or the one that a rollback restores. An image that a user added is kept until a task has used it. Images that did
//! not come from a registry may exist nowhere else, so they are kept unless the policy allows their removal. Those that
//! a deployment has built can be rebuilt, and count as pulled.
//!
//! The images of a stack's stored revisions do not expire. They are removed only for space, and after all others.
//!
//! This module does not know which images share layers. So it picks one image at a time, and the caller asks again with
//! the new free space.

use shoal_protocol::stack::Part;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use shoal_protocol::WallTime;
use shoal_protocol::spec::{ContainerSpec, ServiceSpec};

use super::history;
use crate::state::stacks;
use crate::state::store::Store;

pub mod peers;
pub mod spares;

/// How long a built image waits for the deployment that has sent it.
const DEPLOYMENT_MAX: Duration = Duration::from_hours(6);

/// The policy for image garbage collection.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct GcPolicy {
    /// Time for which an unused image is kept; `None` means forever.
    pub retention: Option<Duration>,
    /// Percentage of the disk to keep free. Below it, unused images are removed at once. 0 disables this rule.
    pub free_percent: u64,
    /// True if images that did not come from a registry may be removed, too.
    pub removes_loaded: bool,
    /// The space that a new image, a copy or a restore is waiting for.
    pub demand: Option<Demand>,
}

/// A request for free disk space.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Demand {
    /// The device number of the file system.
    pub device: u64,
    /// The bytes that should be free on it.
    pub free: u64,
}

/// The images that a node keeps, by reference or by ID.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Wanted {
    /// Those that services use, or would use after a plain rollback.
    pub needed: BTreeSet<String>,
    /// Those of the stored revisions of stacks.
    pub in_history: BTreeSet<String>,
}

impl Wanted {
    /// Replaces references by the IDs that `find` returns, and adds the images of `containers` as needed.
    #[must_use]
    pub fn resolve(
        &self,
        find: impl Fn(&str) -> Option<String>,
        containers: impl IntoIterator<Item = String>,
    ) -> Self {
        Self {
            needed: self
                .needed
                .iter()
                .filter_map(|name| find(name))
                .chain(containers)
                .collect(),
            in_history: self
                .in_history
                .iter()
                .filter_map(|name| find(name))
                .collect(),
        }
    }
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
    /// The device number of the file system.
    pub device: u64,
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
    /// The parts of the records of stacks.
    parts: Vec<(Part, Vec<u8>)>,
}

impl GcPolicy {
    /// Returns whether the policy never removes an image.
    pub fn is_disabled(&self) -> bool {
        self.retention.is_none() && self.free_percent == 0
    }

    /// Returns whether free space is below the threshold or the demand. A demand that the disk can never meet is ignored.
    fn is_low_on_space(&self, space: DiskSpace) -> bool {
        let is_demanded = self.demand.is_some_and(|demand| {
            demand.device == space.device && space.free < demand.free && demand.free <= space.total
        });
        self.free_percent > 0 && (is_demanded || space.free_percent() < self.free_percent)
    }
}

impl Usage {
    /// Reports whether the policy allows the removal of the image, which has been unused for this time.
    fn is_removable(&self, policy: &GcPolicy, unused: Duration) -> bool {
        if self.is_built {
            self.was_needed || unused >= DEPLOYMENT_MAX
        } else {
            self.was_needed && (self.is_pulled || policy.removes_loaded)
        }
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
        images
            .parts
            .extend(stacks::all(store).flat_map(|stack| stack.parts));
        Some(images)
    }

    /// Returns the references of the images that services need, or may need after a rollback.
    pub fn references(self) -> Wanted {
        let mut needed = self.present;
        // Each spec was parsed successfully before it was stored.
        let previous = self
            .previous
            .iter()
            .filter_map(|json| ServiceSpec::read(json).ok());
        needed.extend(previous.flat_map(|spec| images_of(&spec)));

        let mut in_history = BTreeSet::new();
        for (part, bytes) in &self.parts {
            let images = history::specs_in(*part, bytes)
                .into_iter()
                .flat_map(|spec| images_of(&spec));
            match part {
                Part::Plan | Part::Rollback => needed.extend(images),
                Part::Revision(_) => in_history.extend(images),
            }
        }
        Wanted { needed, in_history }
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
pub fn mark_needed(images: &mut BTreeMap<String, Usage>, wanted: &Wanted, now: WallTime) {
    for (id, usage) in images {
        usage.was_needed |= wanted.in_history.contains(id);
        if wanted.needed.contains(id) {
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
    wanted: &Wanted,
    space: DiskSpace,
    policy: &GcPolicy,
    now: WallTime,
) -> Option<(String, Reason)> {
    let (is_in_history, idle_since, id) = images
        .iter()
        .filter_map(|(id, usage)| {
            let since = usage.idle_since?;
            let is_removable = usage.is_removable(policy, now.since(since));
            is_removable.then_some((wanted.in_history.contains(id), since, id))
        })
        .min()?;

    let unused = now.since(idle_since);
    if !is_in_history
        && policy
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

    const HOUR: Duration = Duration::from_hours(1);
    const RULES: GcPolicy = GcPolicy {
        retention: Some(HOUR),
        free_percent: 10,
        removes_loaded: false,
        demand: None,
    };
    const MUCH: DiskSpace = DiskSpace {
        device: 1,
        free: 50,
        total: 100,
    };
    const LITTLE: DiskSpace = DiskSpace {
        device: 1,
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
            demand: None,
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
                next_to_remove(&images, &Wanted::default(), space, &policy, at(10)),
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
        let unused = Wanted::default();
        let used = unused.resolve(|_| None, ["a".to_owned()]);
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

    #[test]
    fn images_of_revisions_go_last_and_only_for_space() {
        let wanted = Wanted {
            in_history: ["old".to_owned()].into(),
            ..Wanted::default()
        };
        let mut images = BTreeMap::from([
            ("old".to_owned(), pulled(1)),
            ("stray".to_owned(), pulled(10)),
        ]);
        let first = next_to_remove(&images, &wanted, LITTLE, &RULES, at(10));
        assert_eq!(first, Some(("stray".to_owned(), Reason::LowSpace(9))));
        images.remove("stray");

        for (name, device, free, is_removed) in [
            ("enough is free", 1, 50, false),
            ("a copy needs more", 1, 51, true),
            ("on another disk", 2, 51, false),
            ("it can never fit", 1, 101, false),
        ] {
            let policy = GcPolicy {
                demand: Some(Demand { device, free }),
                ..RULES
            };
            let next = next_to_remove(&images, &wanted, MUCH, &policy, at(1000));
            assert_eq!(next.is_some(), is_removed, "{name}");
        }
    }

    #[test]
    fn a_built_image_waits_for_its_deployment_but_not_for_ever() {
        let sent = Usage {
            is_built: true,
            idle_since: Some(at(0)),
            ..Usage::default()
        };
        let images = BTreeMap::from([("a".to_owned(), sent)]);
        for (hours, is_removed) in [(5, false), (6, true)] {
            let next = next_to_remove(&images, &Wanted::default(), LITTLE, &RULES, at(hours));
            assert_eq!(next.is_some(), is_removed);
        }
    }
}
