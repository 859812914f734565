//! Compares the responses that clients got with the cluster's final state.

use std::collections::{BTreeMap, BTreeSet};

use shoal_control::state::store::Store;
use shoal_protocol::{ServiceId, Time};

use super::{Attempt, LISTS, Operation, Reply, tags_of};
use crate::{Invariant, Report};

/// Adds a violation to the report for each response that the final state contradicts.
pub(super) fn check(store: &Store, attempts: &[Attempt], now: Time, report: &mut Report) {
    let mut checker = Checker {
        store,
        attempts,
        now,
        report,
    };
    for list in 1..=LISTS {
        checker.check_list(ServiceId(list));
    }
    checker.check_names();
    checker.check_services();
}

struct Checker<'a> {
    store: &'a Store,
    attempts: &'a [Attempt],
    now: Time,
    report: &'a mut Report,
}

impl Checker<'_> {
    fn violate(&mut self, invariant: Invariant, detail: String) {
        self.report.add(invariant, self.now, detail);
    }

    fn check_reply(&mut self, attempt: &Attempt, has_happened: bool) {
        let invariant = match (attempt.reply, has_happened) {
            (Reply::Acknowledged, false) => Invariant::AcknowledgedWriteSurvives,
            (Reply::Denied, true) => Invariant::DeniedWriteNeverHappens,
            (Reply::Refused, true) => Invariant::RefusedWriteNeverHappens,
            (Reply::Acknowledged, true)
            | (Reply::Denied | Reply::Refused, false)
            | (Reply::InDoubt, _) => return,
        };
        self.violate(invariant, format!("{attempt:?}"));
    }

    /// Checks that a list has every acknowledged tag once, in an order that the times of the requests allow, and no tag
    /// that was denied or refused.
    fn check_list(&mut self, id: ServiceId) {
        let Some(tags) = tags_of(self.store, id) else {
            return self.violate(
                Invariant::AcknowledgedWriteSurvives,
                format!("list {} is gone", id.0),
            );
        };
        if BTreeSet::from_iter(&tags).len() != tags.len() {
            self.violate(
                Invariant::WritesAreLinearizable,
                format!("a tag appears twice in {tags:?}"),
            );
        }

        let mut acknowledged: BTreeMap<usize, &Attempt> = BTreeMap::new();
        for attempt in self.attempts {
            if let Operation::Append { list, tag } = &attempt.operation
                && *list == id
            {
                let position = tags.iter().position(|other| other == tag);
                self.check_reply(attempt, position.is_some());
                if let (Some(position), Reply::Acknowledged) = (position, attempt.reply) {
                    acknowledged.insert(position, attempt);
                }
            }
        }

        for (position, first) in &acknowledged {
            for (_, second) in acknowledged.range(position + 1..) {
                if second.responded < Some(first.sent) {
                    self.violate(
                        Invariant::WritesAreLinearizable,
                        format!("{first:?} precedes {second:?}"),
                    );
                }
            }
        }
    }

    fn check_names(&mut self) {
        let mut names = BTreeSet::new();
        for (.., spec) in self.store.services() {
            if !names.insert(&spec.name) {
                self.violate(
                    Invariant::NamesAreUnique,
                    format!("two services are named {}", spec.name),
                );
            }
        }
    }

    /// Checks that created services exist unless a client may have removed them, and that removed ones do not return.
    fn check_services(&mut self) {
        for attempt in self.attempts {
            match attempt.operation {
                Operation::Create { id } if self.store.service(id).is_some() => {
                    self.check_reply(attempt, true)
                }
                Operation::Create { id } if !self.may_be_removed(id) => {
                    self.check_reply(attempt, false)
                }
                Operation::Remove { id } if self.store.service(id).is_some() => {
                    self.check_reply(attempt, false)
                }
                Operation::Create { .. } | Operation::Remove { .. } | Operation::Append { .. } => {}
            }
        }
    }

    fn may_be_removed(&self, id: ServiceId) -> bool {
        self.attempts.iter().any(|attempt| {
            attempt.operation == Operation::Remove { id }
                && matches!(attempt.reply, Reply::Acknowledged | Reply::InDoubt)
        })
    }
}
