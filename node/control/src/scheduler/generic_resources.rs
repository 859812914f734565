//! Accounts for the generic resources of a node: which are taken, which are left, and which names a task gets.

use std::collections::BTreeMap;

use shoal_protocol::spec::GenericResources;
use shoal_protocol::spec::generic::Amount;

/// The generic resources that tasks use on one node, by kind.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct GenericUsage(BTreeMap<String, Taken>);

#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Taken {
    /// Units taken by tasks that were given a number of them.
    count: u64,
    /// Number of tasks that were given each named unit. It can exceed 1, since two holders may give away the same name
    /// at the same time.
    names: BTreeMap<String, u64>,
}

impl GenericUsage {
    /// Counts the resources that a task was given.
    pub fn add(&mut self, assigned: &GenericResources) {
        for (kind, amount) in &assigned.0 {
            let taken = self.0.entry(kind.clone()).or_default();
            match amount {
                Amount::Count(count) => taken.count = taken.count.saturating_add(*count),
                Amount::Names(names) => {
                    for name in names {
                        *taken.names.entry(name.clone()).or_default() += 1;
                    }
                }
            }
        }
    }

    /// Removes resources that [`GenericUsage::add`] counted.
    pub fn remove(&mut self, assigned: &GenericResources) {
        for (kind, amount) in &assigned.0 {
            let Some(taken) = self.0.get_mut(kind) else {
                continue;
            };

            match amount {
                Amount::Count(count) => taken.count = taken.count.saturating_sub(*count),
                Amount::Names(names) => {
                    for name in names {
                        if let Some(tasks) = taken.names.get_mut(name) {
                            *tasks = tasks.saturating_sub(1);
                        }
                    }
                    taken.names.retain(|_, tasks| *tasks > 0);
                }
            }

            if *taken == Taken::default() {
                self.0.remove(kind);
            }
        }
    }

    /// Returns whether a node that offers `offered` has the wanted number of each kind left.
    pub fn has_available(
        &self,
        wanted: &BTreeMap<String, u64>,
        offered: &GenericResources,
    ) -> bool {
        wanted
            .iter()
            .all(|(kind, &count)| count <= self.available(kind, offered))
    }

    fn available(&self, kind: &str, offered: &GenericResources) -> u64 {
        let Some(amount) = offered.0.get(kind) else {
            return 0;
        };
        let Some(taken) = self.0.get(kind) else {
            return amount.count();
        };

        // The daemon's configuration may have changed from names to numbers, or may no longer list a name that a task
        // still has. Such units count as taken as well.
        let names = match amount {
            Amount::Count(_) => taken
                .names
                .values()
                .fold(0, |all: u64, tasks| all.saturating_add(*tasks)),
            Amount::Names(offered) => offered
                .iter()
                .filter(|name| taken.names.contains_key(*name))
                .count() as u64,
        };

        amount
            .count()
            .saturating_sub(taken.count)
            .saturating_sub(names)
    }

    /// Chooses the resources for a task; for named units, the first names that are free. The caller has checked with
    /// [`GenericUsage::has_available`] that there are enough.
    pub fn choose(
        &self,
        wanted: &BTreeMap<String, u64>,
        offered: &GenericResources,
    ) -> GenericResources {
        let mut chosen = BTreeMap::new();
        for (kind, &count) in wanted {
            let amount = match offered.0.get(kind) {
                Some(Amount::Names(names)) => {
                    let count = usize::try_from(count).unwrap_or(usize::MAX);
                    let free = names.iter().filter(|name| !self.is_taken(kind, name));
                    Amount::Names(free.take(count).cloned().collect())
                }
                Some(Amount::Count(_)) | None => Amount::Count(count),
            };
            chosen.insert(kind.clone(), amount);
        }

        GenericResources(chosen)
    }

    /// Returns whether a task has the named unit.
    fn is_taken(&self, kind: &str, name: &str) -> bool {
        self.0
            .get(kind)
            .is_some_and(|taken| taken.names.contains_key(name))
    }
}

/// Returns the resources in `assigned` that are not in `other`.
pub fn difference(assigned: &GenericResources, other: &GenericResources) -> GenericResources {
    let mut difference = BTreeMap::new();
    for (kind, amount) in &assigned.0 {
        let rest = match (amount, other.0.get(kind)) {
            (Amount::Count(count), Some(Amount::Count(others))) => {
                Amount::Count(count.saturating_sub(*others))
            }
            (Amount::Names(names), Some(Amount::Names(others))) => Amount::Names(names - others),
            (Amount::Count(_) | Amount::Names(_), _) => amount.clone(),
        };
        if rest.count() > 0 {
            difference.insert(kind.clone(), rest);
        }
    }

    GenericResources(difference)
}

/// Returns the first conflict between the resources `assigned` to a task and those that other tasks hold, on a node
/// that offers `offered`: the kind, and the name for named units.
pub fn conflict<'a>(
    assigned: &'a GenericResources,
    held: &GenericUsage,
    offered: &GenericResources,
) -> Option<(&'a str, Option<&'a str>)> {
    for (kind, amount) in &assigned.0 {
        match amount {
            Amount::Count(count) if *count > held.available(kind, offered) => {
                return Some((kind, None));
            }
            Amount::Count(_) => {}
            Amount::Names(names) => {
                let unavailable = names
                    .iter()
                    .find(|name| !is_offered(offered, kind, name) || held.is_taken(kind, name));
                if let Some(name) = unavailable {
                    return Some((kind, Some(name)));
                }
            }
        }
    }
    None
}

fn is_offered(offered: &GenericResources, kind: &str, name: &str) -> bool {
    matches!(offered.0.get(kind), Some(Amount::Names(names)) if names.contains(name))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn resources(terms: &[&str]) -> GenericResources {
        GenericResources::parse(terms.iter().copied()).unwrap()
    }

    fn wanted(kind: &str, count: u64) -> BTreeMap<String, u64> {
        BTreeMap::from([(kind.to_owned(), count)])
    }

    #[test]
    fn the_first_free_named_resources_are_assigned_once() {
        let offered = resources(&["gpu=c", "gpu=a", "gpu=b", "ssd=2"]);
        let mut usage = GenericUsage::default();
        let first = usage.choose(&wanted("gpu", 2), &offered);
        assert_eq!(first, resources(&["gpu=a", "gpu=b"]));
        usage.add(&first);
        assert!(
            usage.has_available(&wanted("gpu", 1), &offered)
                && !usage.has_available(&wanted("gpu", 2), &offered)
        );
        let second = usage.choose(&wanted("gpu", 1), &offered);
        assert_eq!(second, resources(&["gpu=c"]));
        usage.add(&second);
        assert!(!usage.has_available(&wanted("gpu", 1), &offered));
        usage.remove(&first);
        assert_eq!(
            usage.choose(&wanted("gpu", 1), &offered),
            resources(&["gpu=a"])
        );
        usage.remove(&second);
        assert_eq!(usage, GenericUsage::default());
        assert!(
            usage.has_available(&wanted("ssd", 2), &offered)
                && !usage.has_available(&wanted("ssd", 3), &offered)
        );
        assert!(
            !usage.has_available(&wanted("fpga", 1), &offered),
            "a kind that the node does not have"
        );
    }

    #[test]
    fn a_node_that_changed_what_it_offers_gives_nothing_twice() {
        let mut usage = GenericUsage::default();
        usage.add(&resources(&["gpu=a", "gpu=gone"]));
        assert!(
            !usage.has_available(&wanted("gpu", 1), &resources(&["gpu=2"])),
            "names count where there are numbers now"
        );
        assert!(usage.has_available(&wanted("gpu", 1), &resources(&["gpu=a", "gpu=b"])));
        let mut usage = GenericUsage::default();
        usage.add(&resources(&["gpu=1"]));
        assert!(
            !usage.has_available(&wanted("gpu", 1), &resources(&["gpu=a"])),
            "a number counts where there are names now"
        );
    }

    #[test]
    fn a_successor_needs_only_the_resources_that_its_predecessor_lacks() {
        for (assigned, other, want) in [
            (
                &["gpu=a", "gpu=b", "ssd=3"][..],
                &["gpu=a", "ssd=1"][..],
                &["gpu=b", "ssd=2"][..],
            ),
            (&["gpu=a", "ssd=1"], &["gpu=a", "ssd=2"], &[]),
            (&["gpu=a"], &["gpu=1"], &["gpu=a"]),
            (&["gpu=2"], &[], &["gpu=2"]),
        ] {
            assert_eq!(
                difference(&resources(assigned), &resources(other)),
                resources(want),
                "{assigned:?} and {other:?}"
            );
        }
    }

    #[test]
    fn resources_assigned_by_two_holders_conflict() {
        let offered = resources(&["gpu=a", "gpu=b", "ssd=2"]);
        let mut held = GenericUsage::default();
        held.add(&resources(&["gpu=a", "ssd=1"]));
        for (assigned, want) in [
            (&["gpu=b", "ssd=1"][..], None),
            (&["gpu=a"], Some(("gpu", Some("a")))),
            (&["gpu=x"], Some(("gpu", Some("x")))),
            (&["ssd=2"], Some(("ssd", None))),
            (&["fpga=1"], Some(("fpga", None))),
        ] {
            assert_eq!(
                conflict(&resources(assigned), &held, &offered),
                want,
                "{assigned:?}"
            );
        }
    }
}
