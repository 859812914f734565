//! Decides which files of earlier revisions to drop when the cluster's space for secrets and configs runs out.
//!
//! History yields to the present, oldest first. What a service uses, and what a plain rollback restores, always stays.
//! So does a secret that a user has declared, since the cluster may have the only copy.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use shoal_protocol::labels::table::{SOURCE, VERSION_OF};
use shoal_protocol::object::FileSpec;
use shoal_protocol::spec::{LABEL_STACK, ServiceSpec};
use shoal_protocol::stack::{Part, StackRecord};
use shoal_protocol::{Kind, ObjectId};
use shoal_release::{Member, SavedService, StoredPlan, part};

use crate::state::stacks;
use crate::state::store::Store;

#[cfg(test)]
mod tests;

/// The size of the smallest file for which revisions are dropped. It also bounds the removals of one write.
const DROPPED_BYTES_MIN: usize = 4096;

/// What has to be dropped to free space.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Dropped {
    pub(crate) files: Vec<(Kind, ObjectId)>,
    /// The revisions that use those files, each as the name of its stack and its number.
    pub(crate) revisions: BTreeSet<(String, u64)>,
}

/// A secret or config of a stack.
#[derive(Debug)]
struct StackFile {
    kind: Kind,
    id: ObjectId,
    /// True if it is older than each command of its stack that may be about to use it.
    is_settled: bool,
    bytes: usize,
    spec: FileSpec,
}

/// A revision that uses a file.
struct User<'a> {
    /// The index of its submission, which orders the revisions of all stacks by age.
    submitted: u64,
    stack: &'a str,
    number: u64,
}

/// Returns the specs in a part of a stack's record. No client can return to an unreadable one.
pub(crate) fn specs_in(part: Part, bytes: &[u8]) -> Vec<ServiceSpec> {
    let previous = |members: Vec<Member>| members.into_iter().filter_map(|member| member.previous);
    let specs = match part {
        Part::Plan => part::decode(bytes).map(|StoredPlan { plan, .. }| {
            let planned = plan.steps.into_iter().map(|step| step.spec);
            planned.chain(previous(plan.members)).collect()
        }),
        Part::Rollback => part::decode(bytes).map(|members| previous(members).collect()),
        Part::Revision(_) => part::decode(bytes).map(|saved: Vec<SavedService>| {
            saved.into_iter().map(|service| service.spec).collect()
        }),
    };
    specs.unwrap_or_default()
}

/// Returns what to drop so that `bytes` are freed; `None` if history does not hold that much. A revision is dropped with the
/// first of its files.
pub(crate) fn make_room(store: &Store, bytes: usize) -> Option<Dropped> {
    // The files of such a service are unknown.
    if store.unreadable_services().next().is_some() {
        return None;
    }

    let mut needed = files_of_services(store);
    let mut users: BTreeMap<ObjectId, Vec<User<'_>>> = BTreeMap::new();
    for record in store.stacks() {
        let files_in = |part| {
            let specs = specs_in(
                part,
                store.stack_part(&record.name, part).unwrap_or_default(),
            );
            BTreeSet::from_iter(specs.iter().flat_map(file_ids))
        };
        needed.extend([Part::Plan, Part::Rollback].into_iter().flat_map(files_in));

        for entry in record
            .history
            .iter()
            .filter(|entry| stacks::has_served(entry))
        {
            for id in files_in(Part::Revision(entry.revision)) {
                let user = User {
                    submitted: entry.closed,
                    stack: &record.name,
                    number: entry.revision,
                };
                users.entry(id).or_default().push(user);
            }
        }
    }

    // Files that no revision uses come first.
    let mut candidates = droppable(store, &needed);
    candidates.sort_by_cached_key(|file| {
        let last_use = users
            .get(&file.id)
            .into_iter()
            .flatten()
            .map(|user| user.submitted)
            .max();
        (last_use, Reverse(file.bytes))
    });

    let mut dropped = Dropped::default();
    let mut freed = 0;
    for file in candidates {
        let revisions = users.get(&file.id).into_iter().flatten();
        dropped
            .revisions
            .extend(revisions.map(|user| (user.stack.to_owned(), user.number)));
        dropped.files.push((file.kind, file.id));

        freed += file.bytes;
        if freed >= bytes {
            return Some(dropped);
        }
    }
    None
}

/// Returns the sent files and the superseded configs that nothing but history needs.
fn droppable(store: &Store, needed: &BTreeSet<ObjectId>) -> Vec<StackFile> {
    let mut files =
        Vec::from_iter(stack_files(store, Kind::Secret).chain(stack_files(store, Kind::Config)));
    let needed_configs = files
        .iter()
        .filter(|file| file.kind == Kind::Config && needed.contains(&file.id));
    let needed_configs =
        BTreeSet::from_iter(needed_configs.map(|file| file.first_name().to_owned()));

    files.retain(|file| {
        let is_superseded = file.kind == Kind::Config && needed_configs.contains(file.first_name());
        let is_history = is_superseded || file.spec.labels.contains_key(SOURCE.name);
        is_history
            && file.is_settled
            && file.bytes >= DROPPED_BYTES_MIN
            && !needed.contains(&file.id)
    });
    files
}

/// Returns the secrets or configs that belong to a stack with a record.
fn stack_files(store: &Store, kind: Kind) -> impl Iterator<Item = StackFile> {
    store.objects(kind).filter_map(move |(id, head, bytes)| {
        let spec = FileSpec::read(&head.spec).ok()?;
        let StackRecord { history, .. } = store.stack(spec.labels.get(LABEL_STACK)?)?;
        // A deployment begins, then creates its files, and only then submits the services that use them.
        let is_settled = history.last().is_some_and(|entry| head.index < entry.began);
        Some(StackFile {
            kind,
            id,
            is_settled,
            bytes,
            spec,
        })
    })
}

impl StackFile {
    fn first_name(&self) -> &str {
        self.spec
            .labels
            .get(VERSION_OF.name)
            .unwrap_or(&self.spec.name)
    }
}

/// Returns the secrets and configs in the current and the previous spec of each service.
pub(crate) fn files_of_services(store: &Store) -> BTreeSet<ObjectId> {
    let mut needed = BTreeSet::new();
    for (_, service, spec) in store.services() {
        let previous = service
            .previous_spec
            .as_ref()
            .and_then(|json| ServiceSpec::read(json).ok());
        needed.extend(previous.iter().chain([spec]).flat_map(file_ids));
    }
    needed
}

fn file_ids(spec: &ServiceSpec) -> impl Iterator<Item = ObjectId> {
    let files = spec.task_template.container_spec.files();
    files.filter_map(|file| file.id.parse().ok())
}
