//! Compares the storage of a service before and after a change of its spec.
//!
//! Each path that holds data either keeps its storage, or the user is told where the data remains.

use std::collections::BTreeSet;
use std::path::Path;

use shoal_protocol::NodeId;
use shoal_protocol::docker_api::{CopySource, DataCopy, StorageChange};
use shoal_protocol::record::SlotName;
use shoal_protocol::spec::data::{DataMount, Storage};
use shoal_protocol::spec::image_volumes::{IMAGE_VOLUMES, KEEP, Owner, are_kept};
use shoal_protocol::spec::mount::clean_path;
use shoal_protocol::spec::node_loss::{ON_NODE_LOSS, WAIT};
use shoal_protocol::spec::templates::expand_source;
use shoal_protocol::spec::{Mount, ServiceSpec};

use super::usage::Usage;
use super::{
    FIRST_SLOT, Service, StoredData, context, covering_mount, holders, keeps_data, mount_at,
    of_service, unnamed_volumes,
};
use crate::scheduler::{Node, Request};
use crate::state::store::Store;

/// Returns the data of `before` that the tasks of `after` would not see. Both are the same service, possibly renamed.
pub fn compare(store: &Store, before: Service<'_>, after: Service<'_>) -> Vec<StorageChange> {
    let mut comparison = Comparison {
        store,
        before,
        after,
        copied: BTreeSet::new(),
    };
    let stored = of_service(store, before);
    stored
        .iter()
        .filter_map(|stored| comparison.change(stored))
        .collect()
}

/// Returns each unnamed volume of a service's first replica that would be empty in its next task.
pub fn discarded_image_volumes(store: &Store, (id, after): Service<'_>) -> Vec<StorageChange> {
    let (Some(before), Some(mounted)) = (store.service_spec(id), unnamed_volumes(store, id)) else {
        return Vec::new();
    };
    // A user who has set the label has already decided whether to keep these volumes.
    let is_discarded = after
        .labels
        .get(IMAGE_VOLUMES)
        .is_some_and(|value| value != KEEP);
    let has_chosen = before.labels.contains_key(IMAGE_VOLUMES) || is_discarded;
    if before.tasks_at_once() == Some(0) || before.mode.is_job() {
        return Vec::new();
    }
    if after.as_shown().has_same_tasks(&before.as_shown()) {
        return Vec::new();
    }

    let mut changes = Vec::new();
    for (target, volume) in mounted {
        let is_unasked = match mount_at(before, target) {
            None => !has_chosen,
            // The file has an anonymous volume, which has been new with each task, and is now given a name.
            Some(_) => mount_at(after, target).is_some_and(|mount| mount.storage().is_some()),
        };
        // An empty name marks a volume that is removed with its task.
        if volume.is_empty() && is_unasked {
            changes.push(StorageChange {
                service: after.name.clone(),
                message: format!(
                    "{}: {target} is a volume that ends with its task, so this update starts it empty; copy its \
                     files into a named volume if they matter, or set the label {IMAGE_VOLUMES}=discard",
                    after.name
                ),
                copy: None,
            });
        }
    }
    changes
}

struct Comparison<'a> {
    store: &'a Store,
    before: Service<'a>,
    after: Service<'a>,
    /// The volumes that are already the target of a suggested copy, with the node if each node has its own volume.
    copied: BTreeSet<(String, Option<NodeId>)>,
}

impl Comparison<'_> {
    /// Describes why tasks of the new spec would not see all of `stored`. Returns `None` if there is nothing to report.
    fn change(&mut self, stored: &StoredData) -> Option<StorageChange> {
        let (_, after) = self.after;
        // A replica that is scaled away has no next task to compare with. The first slot is compared even at 0
        // replicas, so that a change of storage is also reported for a stopped service.
        if let SlotName::Replica(number @ 2..) = stored.slot
            && after
                .tasks_at_once()
                .is_some_and(|tasks| u64::from(number) > tasks)
        {
            return None;
        }

        let next = self.next_mount(stored);
        let (message, copy) = if self.is_same_storage(stored, next.as_ref()) {
            let message = self
                .hidden_part(stored)
                .or_else(|| self.other_node(stored))?;
            (message, None)
        } else if let Some(message) = self.ignored_options(stored, next.as_ref()) {
            (message, None)
        } else {
            let copy = next.as_ref().and_then(|next| self.copy(stored, next));
            (self.replacement(stored, next.as_ref()), copy)
        };

        Some(StorageChange {
            service: after.name.clone(),
            message: format!("{}: {message}", after.name),
            copy,
        })
    }

    /// Returns the mount of the new spec that provides the path of `stored`, with its template expanded.
    fn next_mount(&self, stored: &StoredData) -> Option<Mount> {
        let (id, before) = self.before;
        let owner = Owner::of(id, &before.name, &before.labels);
        let (_, after) = self.after;
        let mount = covering_mount(
            after,
            &owner,
            stored.mount.storage.name(),
            &stored.mount.target,
        )?;

        let context = context(self.store, self.after, stored.slot, stored.node);
        Some(expand_source(mount, &context).unwrap_or_else(|| mount.clone()))
    }

    /// Returns whether the new spec has the same storage at the path of `stored`. `next` is its mount for that path.
    fn is_same_storage(&self, stored: &StoredData, next: Option<&Mount>) -> bool {
        let Some(next) = next else {
            // Without a mount, only an image's volume stays, and only if the new spec keeps it under the same name.
            let (id, after) = self.after;
            let owner = Owner::of(id, &after.name, &after.labels);
            return are_kept(&after.labels, FIRST_SLOT)
                && stored.is_of_image
                && owner.has(stored.mount.storage.name());
        };

        next.storage().is_some_and(|mounted| {
            mounted.storage == stored.mount.storage
                && mounted.subpath == stored.mount.subpath
                && has_same_target(stored, &mounted)
        })
    }

    /// Describes an attempt to change a volume's device. As in Docker, an existing volume keeps its options.
    fn ignored_options(&self, stored: &StoredData, next: Option<&Mount>) -> Option<String> {
        let (_, before) = self.before;
        let present = mount_at(before, &stored.mount.target)?;
        let next = next?;
        if !next.is_named_volume() || next.source != present.source {
            return None;
        }

        let wanted = next.storage()?.storage;
        if wanted == stored.mount.storage {
            return None;
        }

        Some(format!(
            "volume {} keeps the options with which it was created, so its data stays in {}, but other nodes would \
             use {wanted}; give the volume another name to change its options",
            next.source,
            self.describe(stored)
        ))
    }

    /// Describes a path whose storage is replaced.
    fn replacement(&self, stored: &StoredData, next: Option<&Mount>) -> String {
        let (_, after) = self.after;
        let old = self.describe(stored);
        let path = match (stored.mount.target.as_str(), next) {
            ("", Some(next)) => next.target.as_str(),
            ("", None) => "a directory of its image",
            (target, _) => target,
        };

        let mut mounts = after.data_mounts();
        if let Some(moved) = mounts.find(|mount| {
            mount.storage == stored.mount.storage && mount.subpath == stored.mount.subpath
        }) {
            return format!(
                "{old} moves from {path} to {}; a process that looks for its data in {path} starts without it",
                moved.target
            );
        }

        let new = match next.and_then(Mount::storage) {
            None => "is no longer kept".to_owned(),
            Some(new) if new.storage == stored.mount.storage => {
                "gets another part of the same storage".to_owned()
            }
            Some(DataMount {
                storage: Storage::Volume(name),
                ..
            }) if !self.exists(&name) => format!("gets the new volume {name}"),
            Some(new) => format!("gets {}", new.storage),
        };
        format!("{path} {new}; its current data stays in {old}")
    }

    /// Describes a new mount that hides a directory within the data.
    fn hidden_part(&self, stored: &StoredData) -> Option<String> {
        let (_, before) = self.before;
        let (_, after) = self.after;
        let inner = after.data_mounts().find(|mount| {
            !has_same_target(stored, mount)
                && Path::new(&mount.target).starts_with(&stored.mount.target)
                && is_new_target(before, mount)
        })?;

        Some(format!(
            "{} gets {}, which hides what {} has at that path",
            inner.target,
            inner.storage,
            self.describe(stored)
        ))
    }

    /// Describes new constraints that exclude the node with the data.
    fn other_node(&self, stored: &StoredData) -> Option<String> {
        let node = stored.node?;
        // Only a node that this change excludes is reported.
        if self.may_run_on(self.after, node) || !self.may_run_on(self.before, node) {
            return None;
        }

        let (_, after) = self.after;
        let old = self.describe(stored);
        match &stored.mount.storage {
            Storage::HostPath(_) if self.is_on_shared_storage() => None,
            Storage::Volume(name) if after.shares_volumes() => Some(format!(
                "its constraints exclude the node with its data, which is in {old}; run 'shoal volume move {name} \
                 NODE' to move the data"
            )),
            Storage::Volume(_) | Storage::HostPath(_) => Some(format!(
                "its constraints move it to another node, where it starts without its data; the data stays in {old}"
            )),
        }
    }

    /// Returns true if the service's host paths are not on its node's disks, or if its policy says that nodes share them.
    fn is_on_shared_storage(&self) -> bool {
        let ((id, _), (_, after)) = (self.before, self.after);
        let policy = after.labels.get(ON_NODE_LOSS);
        !keeps_data(self.store, id) || policy.is_some_and(|policy| policy == WAIT)
    }

    /// Returns the copy that would bring the data into the new mount, if a simple one exists.
    fn copy(&mut self, stored: &StoredData, next: &Mount) -> Option<DataCopy> {
        let node = stored.node?;
        let mounted = next.storage()?;
        let is_whole = stored.mount.subpath.is_empty() && mounted.subpath.is_empty();
        if !next.is_local_volume() || !is_whole || !has_same_target(stored, &mounted) {
            return None;
        }

        // A volume that a service currently mounts holds that service's data.
        let volume = &next.source;
        let is_free = Usage::new(self.store).services(node, volume).is_empty();
        if !is_free || !self.may_run_on(self.after, node) {
            return None;
        }

        // If several volumes become one, only the first slot's is copied.
        let (_, after) = self.after;
        let is_single = after.shares_volumes();
        let place = (volume.clone(), (!is_single).then_some(node));
        if !self.copied.insert(place) {
            return None;
        }

        let is_on_node = holders(self.store, volume).any(|holder| holder == node);
        Some(DataCopy {
            node_id: node.to_string(),
            hostname: self.store.hostname_or_id(node),
            source: match stored.mount.storage.clone() {
                Storage::Volume(name) => CopySource::Volume(name),
                Storage::HostPath(path) => CopySource::HostPath(path),
            },
            volume: volume.clone(),
            // If the name means one volume in the whole cluster, a volume of that name on another node counts too.
            replaces: is_on_node || is_single && self.exists(volume),
        })
    }

    fn exists(&self, volume: &str) -> bool {
        self.store.volume(volume).is_some() || holders(self.store, volume).next().is_some()
    }

    fn may_run_on(&self, (id, spec): Service<'_>, node: NodeId) -> bool {
        self.store.node_spec(node).is_some_and(|settings| {
            let described = Node::new(settings, self.store.node_status(node));
            Request::new(id, &spec.task_template, &[]).matches_node(node, &described)
        })
    }

    fn describe(&self, stored: &StoredData) -> String {
        let storage = &stored.mount.storage;
        match stored.node {
            Some(node) => format!("{storage} on node {}", self.store.hostname_or_id(node)),
            None => storage.to_string(),
        }
    }
}

/// Returns true if `before` has no mount at exactly the target of `mount`.
fn is_new_target(before: &ServiceSpec, mount: &DataMount) -> bool {
    mount_at(before, &mount.target).is_none_or(|old| clean_path(&old.target) != mount.target)
}

/// Returns true if `mount` is at the path of `stored`. If that path is unknown, the volume's name has already matched.
fn has_same_target(stored: &StoredData, mount: &DataMount) -> bool {
    stored.mount.target.is_empty() || stored.mount.target == mount.target
}
