//! Decides which services a record binds: those for which the volume's name refers to the recorded volume.

use std::collections::{BTreeMap, BTreeSet};

use shoal_protocol::NodeId;
use shoal_protocol::spec::data_class::DataClass;
use shoal_protocol::spec::image_volumes::keeper;
use shoal_protocol::spec::{OnNodeLoss, ServiceSpec};
use shoal_protocol::volume::VolumeRecord;

use super::EARLIER_CLUSTER;
use crate::scheduler::{Cluster, Node, Request};
use crate::state::store::Store;
use crate::storage::data;

/// Upper bound on the services that a record remembers.
const REMEMBERED_MAX: usize = 32;

/// A service that mounts a volume.
pub(super) type User<'a> = data::Service<'a>;

/// Returns the volumes of a service that can have a record. An image's volume is among them once it holds files, or if
/// the service has a standby.
pub(super) fn volumes_of<'a>(store: &'a Store, user: User<'a>) -> BTreeSet<&'a str> {
    let (_, spec) = user;
    let mut names: BTreeSet<&str> = spec
        .common_mounts()
        .map(|mount| mount.source.as_str())
        .collect();

    let of_image = data::image_volumes(store, user).into_keys();
    names.extend(of_image.filter(|name| {
        spec.standby().is_some() || store.volume(name).is_some() || data::is_written(store, name)
    }));
    names
}

/// Returns the services that mount each volume.
pub(super) fn by_volume(store: &Store) -> BTreeMap<&str, Vec<User<'_>>> {
    let mut users: BTreeMap<&str, Vec<User<'_>>> = BTreeMap::new();
    for (service, _, spec) in store.services() {
        for name in volumes_of(store, (service, spec)) {
            users.entry(name).or_default().push((service, spec));
        }
    }
    users
}

/// Returns true if a service keeps data in a volume: it writes to it, has one such volume in the whole cluster, and has
/// not agreed to start without it.
pub(super) fn keeps_data_in(store: &Store, spec: &ServiceSpec, name: &str) -> bool {
    spec.shares_volumes() && writes(spec, name) && !accepts_loss(store, spec)
}

/// Returns true if a service writes to a volume. A volume that is kept for an image always counts as written, since
/// the spec has no mount for it.
fn writes(spec: &ServiceSpec, name: &str) -> bool {
    keeper(name).is_some() || spec.written_volumes().any(|written| written == name)
}

/// Returns true if a user has allowed a service to start without its data when the data's node is lost.
fn accepts_loss(store: &Store, spec: &ServiceSpec) -> bool {
    let policy = OnNodeLoss::effective(&spec.labels, store.waits_for_data());
    spec.standby().is_none() && policy.timeout(DataClass::Local).is_some()
}

/// Returns the records that bind a service.
pub(super) fn records_of<'a>(store: &'a Store, user: User<'_>) -> Vec<&'a VolumeRecord> {
    volumes_of(store, user)
        .into_iter()
        .filter_map(|name| store.volume(name))
        .filter(|record| binds(store, record, user))
        .collect()
}

/// Returns true if a service may use a volume only as its record specifies.
pub(super) fn binds(store: &Store, record: &VolumeRecord, user: User<'_>) -> bool {
    let (service, spec) = user;
    if !spec.shares_volumes() {
        return false;
    }
    if spec.standby().is_some() {
        return true;
    }

    let is_plain = record.standby.is_none() && record.chosen.is_none();
    if is_plain && accepts_loss(store, spec) {
        return false;
    }
    if record.services.contains(&spec.name) || record.primary == EARLIER_CLUSTER {
        return true;
    }

    // A service that never wrote to this data may refer to another volume of that name.
    let mut homes = store.slots(service).filter_map(|(_, slot)| slot.home);
    let has_its_own = homes.any(|home| record.namesakes.contains(&home));
    let may_read_any = !writes(spec, &record.name) && !record.namesakes.is_empty();
    if is_plain && (has_its_own || may_read_any) {
        return false;
    }

    // If constraints keep a service away from the data's node, the name refers to another volume on its own node.
    let mut places = [record.primary].into_iter().chain(record.promoted_from);
    spec.task_template.placement.constraints.is_empty()
        || places.any(|node| may_run_on(store, user, node))
}

/// Returns the names of the services whose data a volume holds. A name is kept when its service is removed or scaled
/// up, and dropped when the service agrees to start without the volume.
pub(super) fn remembered(
    store: &Store,
    record: &VolumeRecord,
    users: &[User<'_>],
) -> BTreeSet<String> {
    let mut names = record.services.clone();
    for &user in users {
        let (_, spec) = user;
        if accepts_loss(store, spec) {
            names.remove(&spec.name);
        } else if keeps_data_in(store, spec, &record.name) && binds(store, record, user) {
            names.insert(spec.name.clone());
        }
    }

    // If there are too many names, those of services that no longer mount the volume are dropped first.
    if names.len() > REMEMBERED_MAX {
        names.retain(|name| users.iter().any(|(_, spec)| spec.name == *name));
    }
    names.into_iter().take(REMEMBERED_MAX).collect()
}

/// Returns true if a node satisfies the constraints of a service.
pub(super) fn may_run_on(store: &Store, (service, spec): User<'_>, id: NodeId) -> bool {
    let Some(node) = store.node_spec(id) else {
        return false;
    };
    let node = Node::new(node, store.node_status(id));
    Request::new(service, &spec.task_template, &[]).matches_node(id, &node)
}

/// Returns true if a node could run all these services once it is up and has no other tasks.
pub(super) fn fit(store: &Store, users: &[User<'_>], id: NodeId) -> bool {
    let Some(spec) = store.node_spec(id) else {
        return false;
    };

    let mut node = Node::new(spec, store.node_status(id));
    node.unfit.take_if(|kind| !kind.is_fault()); // a node that shuts down is back after its reboot
    let cluster = Cluster::new([(id, node)].into());
    users.iter().all(|(service, spec)| {
        let request = Request::new(*service, &spec.task_template, &[]);
        request.refusal(id, &cluster).is_none()
    })
}

/// Returns the nodes of the tasks of these services that are meant to run.
pub(super) fn nodes_of(store: &Store, users: &[User<'_>]) -> BTreeSet<NodeId> {
    let slots = users.iter().flat_map(|(service, _)| store.slots(*service));
    let tasks = slots.flat_map(|(_, slot)| slot.current());
    tasks.filter_map(|task| task.node).collect()
}
