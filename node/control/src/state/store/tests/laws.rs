//! The laws of merging: it is commutative, associative and idempotent. Two wrong merge functions show that the checks
//! notice violations.

use std::collections::BTreeMap;

use crdts::{CvRDT, LWWReg};
use proptest::strategy::ValueTree;
use proptest::test_runner::TestRunner;

use super::*;

/// A state that merges records and returns them.
trait Document: Clone + Default {
    fn take(&mut self, record: &Record);
    fn give(&self) -> Vec<Record>;

    fn joined(&self, other: &Self) -> Self {
        let mut joined = self.clone();
        other.give().iter().for_each(|record| joined.take(record));
        joined
    }

    fn of(records: &[Record]) -> Self {
        let mut document = Self::default();
        records.iter().for_each(|record| document.take(record));
        document
    }

    fn bytes(&self) -> Vec<Vec<u8>> {
        self.give()
            .iter()
            .map(|record| codec::encode(record).unwrap())
            .collect()
    }
}

impl Document for Store {
    fn take(&mut self, record: &Record) {
        assert!(
            !matches!(self.merge(record), Merged::Refused(_)),
            "{record:?}"
        );
    }

    fn give(&self) -> Vec<Record> {
        self.keys().filter_map(|key| self.record(key)).collect()
    }
}

/// Returns the law that three states violate, if there is one. States are compared as bytes.
fn broken_law<D: Document>(a: &D, b: &D, c: &D) -> Option<&'static str> {
    let laws = [
        ("commutative", a.joined(b), b.joined(a)),
        ("associative", a.joined(b).joined(c), a.joined(&b.joined(c))),
        ("idempotent", a.joined(b), a.joined(b).joined(b).joined(a)),
    ];
    laws.iter()
        .find(|(_, left, right)| left.bytes() != right.bytes())
        .map(|(law, ..)| *law)
}

fn histories() -> impl Strategy<Value = [Vec<Record>; 3]> {
    let history = || proptest::collection::vec(records(), 0..8);
    [history(), history(), history()]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2000))]

    #[test]
    #[cfg_attr(not(feature = "long"), ignore = "slow without optimisation")]
    fn the_store_obeys_the_laws([a, b, c] in histories()) {
        let a = Store::of(&a);
        let b = Store::of(&b);
        let c = Store::of(&c);
        prop_assert_eq!(broken_law(&a, &b, &c), None);
    }

    #[test]
    #[cfg_attr(not(feature = "long"), ignore = "slow without optimisation")]
    fn any_order_of_arrival_gives_the_same_state(
        (there, elsewhere) in proptest::collection::vec(records(), 0..24)
            .prop_flat_map(|records| (Just(records.clone()), Just(records).prop_shuffle()))
    ) {
        let there = Store::of(&there);
        let elsewhere = Store::of(&elsewhere);
        prop_assert_eq!(bytes(&there), bytes(&elsewhere));
        prop_assert_eq!(there.digest(), elsewhere.digest());
        prop_assert_eq!(there.buckets(), elsewhere.buckets());
        prop_assert_eq!(&there.assigned, &elsewhere.assigned);
        prop_assert_eq!(&there.quarantined, &elsewhere.quarantined);
    }

    #[test]
    #[cfg_attr(not(feature = "long"), ignore = "slow without optimisation")]
    fn digests_kept_up_to_date_equal_digests_of_the_whole_state(
        records in proptest::collection::vec(records(), 0..40), prune: bool
    ) {
        let mut store = Store::of(&records);
        if prune {
            for _ in 0..2 {
                store.prune_reports(NodeId(1));
                store.collect();
            }
        }
        let fresh = rebuilt(&store);
        prop_assert_eq!(store.digest(), fresh.digest());
        prop_assert_eq!(store.buckets(), fresh.buckets());
        prop_assert_eq!(counted(&store), counted(&Store::of(&records)));
        (1..=NODES).for_each(|node| store.forget(&Key::Node(NodeId(node))));
        prop_assert_eq!(store.digest(), rebuilt(&store).digest());
    }
}

/// A wrong merge function in which the last record wins.
#[derive(Clone, Default)]
struct LastArrived(BTreeMap<Key, Record>);

impl Document for LastArrived {
    fn take(&mut self, record: &Record) {
        self.0.insert(record.key, record.clone());
    }

    fn give(&self) -> Vec<Record> {
        self.0.values().cloned().collect()
    }
}

/// A wrong merge function in which the greater stamp wins, but the order of arrival decides between equal stamps.
#[derive(Clone, Default)]
struct StampAlone(BTreeMap<Key, LWWReg<Record, Stamp>>);

impl Document for StampAlone {
    fn take(&mut self, record: &Record) {
        let theirs = LWWReg {
            val: record.clone(),
            marker: record.stamp,
        };
        self.0
            .entry(record.key)
            .and_modify(|ours| ours.merge(theirs.clone()))
            .or_insert(theirs);
    }

    fn give(&self) -> Vec<Record> {
        self.0
            .values()
            .map(|register| register.val.clone())
            .collect()
    }
}

#[test]
#[cfg_attr(not(feature = "long"), ignore = "slow without optimisation")]
fn the_checker_finds_what_broken_merges_break() {
    fn finds<D: Document>() -> bool {
        let mut runner = TestRunner::deterministic();
        (0..5000).any(|_| {
            let [a, b, c] = histories().new_tree(&mut runner).unwrap().current();
            broken_law(&D::of(&a), &D::of(&b), &D::of(&c)).is_some()
        })
    }
    assert!(finds::<LastArrived>(), "last arrived wins");
    assert!(finds::<StampAlone>(), "no tie-break");
    assert!(!finds::<Store>(), "the real one");
}
