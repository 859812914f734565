//! Writes of secrets, configs and networks. Their names are unique, their number is limited, and none can be removed
//! while a service uses it.
//!
//! The error texts follow SwarmKit's `controlapi/secret.go`, `config.go` and `network.go`.

use shoal_protocol::stack::Part;
use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use shoal_protocol::codec;
use shoal_protocol::docker_api::KnownError;
use shoal_protocol::http::labels;
use shoal_protocol::network::subnet::Subnet;
use shoal_protocol::object::network::{self, Block, NetworkSpec, NetworkState};
use shoal_protocol::object::{self, FileSpec, Kind, Object, ObjectHead, SEAL_BYTES};
use shoal_protocol::settings::ClusterSettings;
use shoal_protocol::spec::{NodeNetwork, ServiceSpec, SpecError};
use shoal_protocol::value::{ClusterObject, Value};
use shoal_protocol::write::WriteError;
use shoal_protocol::{Key, ObjectId};

use super::{PlannedWrite, WriteVersion, missing_object, not_found};
use crate::network::allocator;
use crate::network::overlay::standalone;
use crate::state::store::Store;
use crate::storage::history::{self, Dropped};

/// Upper bound on the objects of one kind. Further ones are refused.
pub const OBJECTS_MAX: usize = 10_000;

/// Upper bound on the bytes of data of all objects together, because every node keeps them in memory and on disk.
pub const DATA_BYTES_TOTAL_MAX: usize = 64 << 20;

/// Validates and plans the creation of an object.
pub(super) fn create(
    kind: Kind,
    id: ObjectId,
    spec: &str,
    data: &[u8],
    key_generation: u64,
    store: &Store,
    at: WriteVersion,
) -> Result<PlannedWrite, WriteError> {
    let (name, network) =
        parse_spec(kind, spec, data).map_err(|error| WriteError::Invalid(error.to_string()))?;

    let key = Key::Object(kind, id);
    if store.stamp(&key).is_some() {
        return Err(WriteError::Conflict(format!(
            "{} {id} already exists or was removed",
            kind.name()
        )));
    }
    if store.objects(kind).any(|(_, other, _)| other.name == name) || is_reserved(kind, &name) {
        return Err(WriteError::Conflict(match kind {
            Kind::Secret | Kind::Config => format!("{} {name} already exists", kind.name()),
            Kind::Network => format!("network with name {name} already exists"),
        }));
    }

    let (data, warnings) = match &network {
        Some(spec) => (
            allocate(spec, id, store)?,
            host_overlap_warnings(spec, store),
        ),
        None => (data.to_vec(), Vec::new()),
    };
    let dropped = make_room(kind, data.len(), store)?;

    // Only secrets are encrypted.
    let key_generation = if kind == Kind::Secret {
        key_generation
    } else {
        0
    };
    let head = ObjectHead {
        index: at.index,
        created: at.wall,
        updated: at.wall,
        key_generation,
        name,
        spec: spec.to_owned(),
    };
    let value = Value::Object(Object { head, data });
    let mut planned = PlannedWrite::one(key, Some(value), at.index).with_warnings(warnings);

    for (kind, id) in dropped.files {
        planned.changes.push((Key::Object(kind, id), None));
    }
    for (stack, number) in dropped.revisions {
        planned
            .changes
            .push((Key::stack_part(&stack, Part::Revision(number)), None));
        planned.written.warnings.push(format!(
            "revision {number} of stack {stack} is dropped to free space for new files"
        ));
    }
    Ok(planned)
}

/// Validates the spec and the data of a new object. Returns its name and, for a network, the parsed spec.
fn parse_spec(
    kind: Kind,
    json: &str,
    data: &[u8],
) -> Result<(String, Option<NetworkSpec>), SpecError> {
    match kind {
        Kind::Secret | Kind::Config => {
            // A secret arrives encrypted, but the limit applies to its plaintext.
            let overhead = if kind == Kind::Secret { SEAL_BYTES } else { 0 };
            object::check_data(kind, data.len().saturating_sub(overhead))?;
            Ok((FileSpec::parse(kind, json)?.name, None))
        }
        Kind::Network => {
            let spec = NetworkSpec::parse(json)?;
            Ok((spec.name.clone(), Some(spec)))
        }
    }
}

fn is_reserved(kind: Kind, name: &str) -> bool {
    kind == Kind::Network && name == network::INGRESS
}

/// Allocates the addresses of a network and encodes them.
fn allocate(spec: &NetworkSpec, id: ObjectId, store: &Store) -> Result<Vec<u8>, WriteError> {
    let settings = settings(store)?;
    let (pools, prefix) = (settings.pools(), settings.pool_prefix);
    let taken = taken_subnets(id, store)?;
    let in_use = addresses_in_use(store);

    let mut with_host_subnets = taken.clone();
    with_host_subnets.extend(host_subnets(store).map(|(range, _)| range));

    // If the pools have no space outside the hosts' subnets, overlap them. Containers then cannot reach those hosts.
    let blocks =
        allocator::allocate_blocks(&spec.blocks, &pools, prefix, &with_host_subnets, &in_use)
            .or_else(|_| allocator::allocate_blocks(&spec.blocks, &pools, prefix, &taken, &in_use))
            .map_err(|error| WriteError::Precondition(error.to_string()))?;
    codec::encode(&NetworkState { blocks }).map_err(|error| WriteError::Invalid(error.to_string()))
}

/// Returns the address ranges that the nodes' machines use, each with the node's host name.
fn host_subnets(store: &Store) -> impl Iterator<Item = (Subnet, &str)> {
    let statuses = store.listed().filter_map(|node| store.node_status(node));
    statuses.flat_map(|status| {
        status
            .ranges
            .iter()
            .map(|range| (*range, status.hostname.as_str()))
    })
}

/// Returns a warning for each requested subnet that overlaps a subnet of a host.
fn host_overlap_warnings(spec: &NetworkSpec, store: &Store) -> Vec<String> {
    let mut warnings = Vec::new();
    for Block { subnet, .. } in &spec.blocks {
        let Some((range, hostname)) =
            host_subnets(store).find(|(range, _)| range.overlaps(*subnet))
        else {
            continue;
        };
        warnings.push(format!(
            "{subnet} overlaps with {range}, which the machine of node {hostname} uses: containers in the network \
             cannot reach machines with addresses in {subnet}"
        ));
    }
    warnings
}

/// Returns the subnets of all networks except `id`. Fails if those of any network cannot be read.
fn taken_subnets(id: ObjectId, store: &Store) -> Result<Vec<Subnet>, WriteError> {
    let mut taken = vec![settings(store)?.ingress()];
    for (other, head, _) in store.objects(Kind::Network) {
        if other == id {
            continue;
        }

        let Some(state) = store.network(other) else {
            return Err(WriteError::Precondition(format!(
                "failed to read the addresses of network {}",
                head.name
            )));
        };
        taken.extend(state.blocks.into_iter().map(|block| block.subnet));
    }
    Ok(taken)
}

/// Returns the addresses of tasks that have not terminated, including those in networks that were removed.
fn addresses_in_use(store: &Store) -> BTreeSet<Ipv4Addr> {
    let reports = store.listed().flat_map(|node| store.reports_of(node));
    let running = reports.filter(|(_, report)| !report.state.is_terminal());
    running
        .flat_map(|(_, report)| report.networks.values().copied())
        .collect()
}

fn settings(store: &Store) -> Result<&ClusterSettings, WriteError> {
    match store.cluster() {
        Some(cluster) => Ok(&cluster.settings),
        None => Err(WriteError::Precondition(
            "the cluster's settings have not arrived yet".to_owned(),
        )),
    }
}

/// Returns the history that has to be dropped for a new object. Fails if the object would still exceed a limit.
fn make_room(kind: Kind, bytes: usize, store: &Store) -> Result<Dropped, WriteError> {
    if store.objects(kind).count() >= OBJECTS_MAX {
        let kind = kind.name();
        return Err(WriteError::Precondition(format!(
            "the cluster has {OBJECTS_MAX} {kind}s, which is the limit"
        )));
    }

    let used: usize = Kind::ALL
        .iter()
        .flat_map(|kind| store.objects(*kind))
        .map(|(_, _, bytes)| bytes)
        .sum();
    let missing = used
        .saturating_add(bytes)
        .saturating_sub(DATA_BYTES_TOTAL_MAX);
    if missing == 0 {
        return Ok(Dropped::default());
    }

    history::make_room(store, missing).ok_or_else(|| {
        WriteError::Precondition(format!(
            "secrets and configs use {used} bytes in total, and {bytes} more would exceed the limit of \
             {DATA_BYTES_TOTAL_MAX}: remove some"
        ))
    })
}

/// Validates and plans the replacement of an object's labels.
pub(super) fn update(
    kind: Kind,
    id: ObjectId,
    version: u64,
    spec: &str,
    store: &Store,
    at: WriteVersion,
) -> Result<PlannedWrite, WriteError> {
    let key = Key::Object(kind, id);
    let current = store
        .object_with_data(kind, id)
        .ok_or_else(|| missing_object(&key, kind.name(), id, store))?;
    if current.head.index != version {
        return Err(WriteError::OutOfSequence);
    }
    if kind == Kind::Network {
        return Err(WriteError::Invalid("networks cannot be updated".to_owned()));
    }

    let wanted =
        FileSpec::parse(kind, spec).map_err(|error| WriteError::Invalid(error.to_string()))?;
    let was_template = FileSpec::read(&current.head.spec).is_ok_and(|spec| spec.is_template());
    if (&wanted.name, wanted.is_template()) != (&current.head.name, was_template) {
        return Err(WriteError::Invalid(KnownError::ImmutableData.to_string()));
    }

    let head = ObjectHead {
        index: at.index,
        updated: at.wall,
        spec: spec.to_owned(),
        ..current.head
    };
    let object = Object {
        head,
        data: current.data,
    };
    Ok(PlannedWrite::one(
        key,
        Some(Value::Object(object)),
        at.index,
    ))
}

/// Replaces the data of a secret with the same data, encrypted with a newer key. The secret keeps its index, so clients
/// that read it before can still update it.
pub(super) fn reseal(
    id: ObjectId,
    key_generation: u64,
    data: &[u8],
    store: &Store,
) -> Result<PlannedWrite, WriteError> {
    let kind = Kind::Secret;
    let key = Key::Object(kind, id);
    let current = store
        .object_with_data(kind, id)
        .ok_or_else(|| not_found(kind.name(), id))?;

    let index = current.head.index;
    if current.head.key_generation >= key_generation {
        return Ok(PlannedWrite::unchanged(index));
    }
    // The data cannot be decrypted here, but re-encrypting it does not change its size.
    if current.data.len() != data.len() {
        return Err(WriteError::Invalid(format!(
            "the resealed data of secret {id} does not match the current data"
        )));
    }

    let head = ObjectHead {
        key_generation,
        ..current.head
    };
    let object = Object {
        head,
        data: data.to_vec(),
    };
    Ok(PlannedWrite::one(key, Some(Value::Object(object)), index))
}

/// Validates and plans the removal of an object.
pub(super) fn remove(kind: Kind, id: ObjectId, store: &Store) -> Result<PlannedWrite, WriteError> {
    let key = Key::Object(kind, id);
    if store.is_removed(&key) || store.stamp(&key).is_none() {
        return Err(not_found(kind.name(), id));
    }

    match kind {
        Kind::Network => check_network_unused(id, store)?,
        Kind::Secret | Kind::Config => check_file_unused(kind, id, store)?,
    }
    Ok(PlannedWrite::one(key, None, 0))
}

/// Fails if a service or a standalone container uses a network.
fn check_network_unused(id: ObjectId, store: &Store) -> Result<(), WriteError> {
    match find_network_user(id, store) {
        Some(user) => Err(WriteError::Precondition(format!(
            "network {id} is in use by {user}"
        ))),
        None => Ok(()),
    }
}

/// Describes a service that uses a network, or else a standalone container that does.
fn find_network_user(id: ObjectId, store: &Store) -> Option<String> {
    for (service, _, spec) in store.services() {
        if uses(spec, Kind::Network, id) {
            return Some(format!("service {service}"));
        }
    }

    for node in store.listed() {
        if let Some(name) =
            standalone::running(store, node, id).find_map(|(_, names)| names.first())
        {
            let hostname = store.hostname(node).unwrap_or("");
            return Some(format!("container {name} on node {hostname}"));
        }
    }
    None
}

/// Fails if a service or a cluster setting uses a secret or config.
fn check_file_unused(kind: Kind, id: ObjectId, store: &Store) -> Result<(), WriteError> {
    let name = match store.object(kind, id) {
        Some(object) => object.name.clone(),
        None => id.to_string(),
    };

    if kind == Kind::Secret
        && let Some(cluster) = store.cluster()
        && let Some((flag, _)) = cluster.shown().secrets().find(|(_, used)| *used == name)
    {
        return Err(WriteError::Invalid(format!(
            "secret '{name}' is in use by the cluster's setting {flag}"
        )));
    }

    let mut users = Vec::new();
    for (_, _, spec) in store.services() {
        // Route labels refer to their files by name.
        if uses(spec, kind, id) || labels::files(&spec.labels).any(|file| file == (kind, &name)) {
            users.push(spec.name.as_str());
        }
    }
    if users.is_empty() {
        return Ok(());
    }

    let services = if users.len() == 1 {
        "service"
    } else {
        "services"
    };
    Err(WriteError::Invalid(format!(
        "{} '{name}' is in use by the following {services}: {}",
        kind.name(),
        users.join(", ")
    )))
}

/// Checks that the secrets exist that the `new` cluster settings refer to and the `old` ones did not.
pub(super) fn check_named(
    new: &ClusterObject,
    old: &ClusterObject,
    store: &Store,
) -> Result<(), WriteError> {
    let old = old.shown();
    for (flag, name) in new.shown().secrets() {
        if old.secrets().any(|before| before == (flag, name)) {
            continue;
        }

        let exists = store
            .objects(Kind::Secret)
            .any(|(_, head, _)| head.name == name);
        if !exists {
            // The value is not quoted, because the user may have given the secret's content.
            let text = format!(
                "{flag} takes the name of a secret, and no secret has that name; see 'shoal secret create'"
            );
            return Err(WriteError::Invalid(text));
        }
    }
    Ok(())
}

fn uses(spec: &ServiceSpec, kind: Kind, id: ObjectId) -> bool {
    used(spec).any(|(used, text, _)| used == kind && text.parse() == Ok(id))
}

/// Returns the objects that a spec uses: the kind, the ID and, except for networks, the name.
fn used(spec: &ServiceSpec) -> impl Iterator<Item = (Kind, &str, Option<&str>)> {
    let files = spec
        .task_template
        .container_spec
        .files()
        .map(|file| (file.kind, file.id, Some(file.name)));
    let networks = spec
        .networks()
        .iter()
        .map(|network| (Kind::Network, network.target.as_str(), None));
    files.chain(networks)
}

/// Checks that all objects that a service uses exist, under the names that its spec has for them.
pub(super) fn check_used(spec: &ServiceSpec, store: &Store) -> Result<(), WriteError> {
    check_files_exist(Kind::Secret, spec, store)?;
    check_files_exist(Kind::Config, spec, store)?;
    check_networks(spec, store)
}

/// Checks that all secrets or configs that a service uses exist.
fn check_files_exist(kind: Kind, spec: &ServiceSpec, store: &Store) -> Result<(), WriteError> {
    let missing: Vec<&str> = used(spec)
        .filter(|(used, id, name)| *used == kind && !exists(kind, id, *name, store))
        .filter_map(|(_, _, name)| name)
        .collect();
    if missing.is_empty() {
        return Ok(());
    }

    let plural = if missing.len() == 1 { "" } else { "s" };
    Err(WriteError::Invalid(format!(
        "{}{plural} not found: {}",
        kind.name(),
        missing.join(", ")
    )))
}

/// Checks that all cluster networks that a service uses exist, and that none of them is the ingress network.
fn check_networks(spec: &ServiceSpec, store: &Store) -> Result<(), WriteError> {
    // Predefined networks, such as `host`, are not objects of the cluster.
    let targets: Vec<&str> = spec
        .networks()
        .iter()
        .map(|network| network.target.as_str())
        .filter(|target| NodeNetwork::named(target).is_none())
        .collect();

    if let Some(ingress) = store.ingress()
        && targets.iter().any(|target| target.parse() == Ok(ingress))
    {
        let text = "Service cannot be explicitly attached to the ingress network \"ingress\"";
        return Err(WriteError::Invalid(text.to_owned()));
    }

    for target in targets {
        if !exists(Kind::Network, target, None, store) {
            return Err(not_found("network", target));
        }
    }
    Ok(())
}

/// Returns whether an object with this ID exists and, if a `name` is given, has that name.
fn exists(kind: Kind, id: &str, name: Option<&str>, store: &Store) -> bool {
    let object = id.parse().ok().and_then(|id| store.object(kind, id));
    object.is_some_and(|object| name.is_none_or(|name| object.name == name))
}

#[cfg(test)]
mod tests;
