//! Compares the answers that clients got with the cluster's final state.

use std::collections::BTreeMap;

use shoal_control::store::Store;
use shoal_protocol::{ServiceId, Time};

use super::{Clients, LISTS, Op, Operation, Outcome, Reply, Sim, log_of};

/// Adds a violation to the outcome for each answer that the final state contradicts.
pub(super) fn check(sim: &Sim, clients: &Clients, outcome: &mut Outcome) {
    let Some(control) = sim.hosts().iter().find_map(|host| host.control()) else {
        return;
    };
    for op in clients.ops.values() {
        let answer = match &op.answered {
            Some((_, Reply::Done)) => 0,
            Some((_, Reply::Denied(_))) => 1,
            Some((_, Reply::Refused)) => 2,
            Some((_, Reply::Unsure)) | None => 3,
        };
        outcome.answers[answer] += 1;
    }
    let mut check = Check {
        store: control.store(),
        clients,
        violations: &mut outcome.violations,
    };
    (1..=LISTS).map(ServiceId).for_each(|list| check.list(list));
    check.names();
    check.services();
}

struct Check<'a> {
    store: &'a Store,
    clients: &'a Clients,
    violations: &'a mut Vec<(&'static str, String)>,
}

impl Check<'_> {
    fn violation(&mut self, kind: &'static str, text: String) {
        self.violations.push((kind, text));
    }

    /// Checks one answer against whether the change is in the final state.
    fn response(&mut self, what: &str, op: &Op, is_there: bool) {
        let asked = op.asked.0;
        match &op.answered {
            Some((at, Reply::Done)) if !is_there => {
                self.violation(
                    "lost",
                    format!("{what}, asked {asked}, acknowledged {}", at.0),
                );
            }
            Some((at, Reply::Denied(why))) if is_there => {
                self.violation(
                    "denied but done",
                    format!("{what}, asked {asked}, denied {}: {why}", at.0),
                );
            }
            Some((at, Reply::Refused)) if is_there => {
                self.violation(
                    "refused but done",
                    format!("{what}, asked {asked}, refused {}", at.0),
                );
            }
            Some(_) | None => {}
        }
    }

    /// Checks a list. It must have every acknowledged tag once, in an order that the times of the requests allow, and
    /// no tag that was denied or refused.
    fn list(&mut self, list: ServiceId) {
        let Some(object) = self.store.service(list) else {
            return self.violation("lost", format!("list {} is gone", list.0));
        };
        let log = log_of(&object.spec);
        let places: BTreeMap<&str, usize> = log
            .iter()
            .enumerate()
            .map(|(place, tag)| (tag.as_str(), place))
            .collect();
        if places.len() != log.len() {
            self.violation(
                "twice",
                format!("a tag is in list {} twice: {log:?}", list.0),
            );
        }
        let mut done: Vec<(usize, Time, Time, &str)> = Vec::new();
        for op in self.clients.ops.values() {
            let Operation::Append { list: other, tag } = &op.what else {
                continue;
            };
            if *other != list {
                continue;
            }
            let place = places.get(tag.as_str());
            self.response(&format!("{tag} of list {}", list.0), op, place.is_some());
            if let (Some((at, Reply::Done)), Some(&place)) = (&op.answered, place) {
                done.push((place, op.asked, *at, tag));
            }
        }
        for (place, asked, _, tag) in &done {
            if let Some((.., before)) = done
                .iter()
                .find(|(other, _, answered, _)| answered < asked && other > place)
            {
                self.violation(
                    "order",
                    format!(
                        "{tag} was requested after {before} was acknowledged, and comes before it"
                    ),
                );
            }
        }
    }

    fn names(&mut self) {
        let mut names: BTreeMap<&str, Vec<ServiceId>> = BTreeMap::new();
        for (id, _, spec) in self.store.services() {
            names.entry(spec.name.as_str()).or_default().push(id);
        }
        for (name, ids) in names.into_iter().filter(|(_, ids)| ids.len() > 1) {
            self.violation("name", format!("{name} belongs to {ids:?}"));
        }
    }

    /// Checks that created services exist unless a client may have removed them, and that removed services do not come
    /// back.
    fn services(&mut self) {
        let mut removals: BTreeMap<ServiceId, Vec<&Op>> = BTreeMap::new();
        for op in self.clients.ops.values() {
            if let Operation::Remove { id } = op.what {
                removals.entry(id).or_default().push(op);
            }
        }
        for op in self.clients.ops.values() {
            let Operation::Create { id } = op.what else {
                continue;
            };
            let is_there = self.store.service(id).is_some();
            let tried = removals.get(&id).map(Vec::as_slice).unwrap_or_default();
            let is_certain =
                |op: &&Op| matches!(op.answered, Some((_, Reply::Refused | Reply::Denied(_))));
            let may_be_gone = !tried.iter().all(is_certain);
            if is_there || !may_be_gone {
                self.response(&format!("service {id}"), op, is_there);
            }
            if is_there
                && tried
                    .iter()
                    .any(|op| matches!(op.answered, Some((_, Reply::Done))))
            {
                self.violation("back", format!("service {id} was removed"));
            }
        }
    }
}
