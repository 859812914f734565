//! Writes of secrets, configs and networks. Their names are unique, their number is limited, and none can be removed
//! while a service uses it.
//!
//! The error texts follow SwarmKit's `controlapi/secret.go`, `config.go` and `network.go`.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use shoal_protocol::codec;
use shoal_protocol::docker_api::KnownError;
use shoal_protocol::http::labels;
use shoal_protocol::object::network::{self, Block, NetworkSpec, NetworkState};
use shoal_protocol::object::{self, FileSpec, Kind, Object, ObjectHead, SEAL_BYTES};
use shoal_protocol::settings::ClusterSettings;
use shoal_protocol::spec::{NodeNetwork, ServiceSpec, SpecError};
use shoal_protocol::subnet::Subnet;
use shoal_protocol::value::{ClusterObject, Value};
use shoal_protocol::write::WriteError;
use shoal_protocol::{Key, ObjectId};

use super::{PlannedWrite, WriteVersion, missing_object, not_found};
use crate::allocator;
use crate::overlay::standalone;
use crate::store::Store;

/// Upper bound on the objects of one kind. Further ones are refused.
pub const OBJECTS_MAX: usize = 10_000;

/// Upper bound on the bytes of data of all objects together, because every node keeps them in memory and on disk.
pub const DATA_BYTES_TOTAL_MAX: usize = 64 << 20;

/// Checks and carries out the creation of an object.
pub(super) fn create(
    kind: Kind,
    id: ObjectId,
    spec: &str,
    data: &[u8],
    key_generation: u64,
    store: &Store,
    at: WriteVersion,
) -> Result<PlannedWrite, WriteError> {
    let key = Key::Object(kind, id);
    let invalid = |error: SpecError| WriteError::Invalid(error.to_string());
    let (name, network) = match kind {
        Kind::Secret | Kind::Config => {
            let sealing = if kind == Kind::Secret { SEAL_BYTES } else { 0 };
            object::check_data(kind, data.len().saturating_sub(sealing)).map_err(invalid)?;
            (FileSpec::parse(kind, spec).map_err(invalid)?.name, None)
        }
        Kind::Network => {
            let spec = NetworkSpec::parse(spec).map_err(invalid)?;
            (spec.name.clone(), Some(spec))
        }
    };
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
    let warnings = network
        .as_ref()
        .map(|spec| host_overlap_warnings(spec, store))
        .unwrap_or_default();
    let data = match network {
        None => data.to_vec(),
        Some(spec) => allocate(&spec, id, store)?,
    };
    check_limits(kind, data.len(), store)?;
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
    let mut planned = PlannedWrite::one(key, Some(Value::Object(Object { head, data })), at.index);
    planned.written.warnings = warnings;
    Ok(planned)
}

fn is_reserved(kind: Kind, name: &str) -> bool {
    kind == Kind::Network && name == network::INGRESS
}

/// Allocates the addresses of a network and encodes them.
fn allocate(spec: &NetworkSpec, id: ObjectId, store: &Store) -> Result<Vec<u8>, WriteError> {
    let settings = settings(store)?;
    let pools = (settings.pools(), settings.pool_prefix);
    let taken = taken(id, store)?;
    let allocate = |taken: &[Subnet]| {
        allocator::allocate_blocks(&spec.blocks, &pools.0, pools.1, taken, &in_use(store))
    };
    let with_host_subnets: Vec<Subnet> = taken
        .iter()
        .copied()
        .chain(host_subnets(store).map(|(range, _)| range))
        .collect();
    // If the pools have no space outside the hosts' subnets, overlap them. Containers then cannot reach those hosts.
    let blocks = allocate(&with_host_subnets).or_else(|_| allocate(&taken));
    let blocks = blocks.map_err(|error| WriteError::Precondition(error.to_string()))?;
    codec::encode(&NetworkState { blocks }).map_err(|error| WriteError::Invalid(error.to_string()))
}

/// Returns the ranges of addresses that the nodes' machines use, each with the node's host name.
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
    let warn = |Block { subnet, .. }: &Block| {
        let (range, hostname) = host_subnets(store).find(|(range, _)| range.overlaps(*subnet))?;
        Some(format!(
            "{subnet} overlaps with {range}, which the machine of node {hostname} uses: containers in the network do \
             not reach machines with addresses in {subnet}"
        ))
    };
    spec.blocks.iter().filter_map(warn).collect()
}

/// Returns the subnets of all networks except `id`. Fails if those of any network cannot be read.
fn taken(id: ObjectId, store: &Store) -> Result<Vec<Subnet>, WriteError> {
    let mut taken = vec![settings(store)?.ingress()];
    for (other, head, _) in store
        .objects(Kind::Network)
        .filter(|(other, ..)| *other != id)
    {
        let unknown = || {
            WriteError::Precondition(format!(
                "failed to read the addresses of network {}",
                head.name
            ))
        };
        taken.extend(
            store
                .network(other)
                .ok_or_else(unknown)?
                .blocks
                .into_iter()
                .map(|block| block.subnet),
        );
    }
    Ok(taken)
}

/// Returns the addresses of tasks that have not ended, also those in networks that were removed.
fn in_use(store: &Store) -> BTreeSet<Ipv4Addr> {
    let reports = store.listed().flat_map(|node| store.reports_of(node));
    let running = reports.filter(|(_, report)| !report.state.is_terminal());
    running
        .flat_map(|(_, report)| report.networks.values().copied())
        .collect()
}

fn settings(store: &Store) -> Result<&ClusterSettings, WriteError> {
    let unknown =
        || WriteError::Precondition("the cluster's settings have not arrived yet".to_owned());
    store
        .cluster()
        .map(|cluster| &cluster.settings)
        .ok_or_else(unknown)
}

fn check_limits(kind: Kind, bytes: usize, store: &Store) -> Result<(), WriteError> {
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
    if used.saturating_add(bytes) > DATA_BYTES_TOTAL_MAX {
        return Err(WriteError::Precondition(format!(
            "secrets and configs have {used} bytes together, and with {bytes} more they would exceed the limit of \
             {DATA_BYTES_TOTAL_MAX}: remove some"
        )));
    }
    Ok(())
}

/// Checks and carries out the replacement of an object's labels.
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
    let index = at.index;
    let head = ObjectHead {
        index,
        updated: at.wall,
        spec: spec.to_owned(),
        ..current.head
    };
    Ok(PlannedWrite::one(
        key,
        Some(Value::Object(Object {
            head,
            data: current.data,
        })),
        index,
    ))
}

/// Replaces the data of a secret by the same data, encrypted with a later key. The secret keeps its index, so clients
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
    if current.data.len() != data.len() {
        return Err(WriteError::Invalid(format!(
            "the resealed data of secret {id} does not match the present data"
        )));
    }
    let head = ObjectHead {
        key_generation,
        ..current.head
    };
    Ok(PlannedWrite::one(
        key,
        Some(Value::Object(Object {
            head,
            data: data.to_vec(),
        })),
        index,
    ))
}

/// Checks and carries out the removal of an object.
pub(super) fn remove(kind: Kind, id: ObjectId, store: &Store) -> Result<PlannedWrite, WriteError> {
    let key = Key::Object(kind, id);
    if store.is_removed(&key) || store.stamp(&key).is_none() {
        return Err(not_found(kind.name(), id));
    }
    if kind == Kind::Network {
        let service = store.services().find(|(_, _, spec)| uses(spec, kind, id));
        let user = match service {
            Some((service, ..)) => Some(format!("service {service}")),
            None => store.listed().find_map(|node| {
                let name =
                    standalone::running(store, node, id).find_map(|(_, names)| names.first())?;
                let hostname = store.hostname(node).unwrap_or("");
                Some(format!("container {name} on node {hostname}"))
            }),
        };
        return match user {
            None => Ok(PlannedWrite::one(key, None, 0)),
            Some(user) => Err(WriteError::Precondition(format!(
                "network {id} is in use by {user}"
            ))),
        };
    }
    let name = store
        .object(kind, id)
        .map_or_else(|| id.to_string(), |object| object.name.clone());
    let settings = store
        .cluster()
        .filter(|_| kind == Kind::Secret)
        .map(ClusterObject::shown)
        .unwrap_or_default();
    if let Some((flag, _)) = settings.secrets().find(|(_, used)| *used == name) {
        return Err(WriteError::Invalid(format!(
            "secret '{name}' is in use by the cluster's setting {flag}"
        )));
    }
    let is_for_tls = |spec: &ServiceSpec| {
        kind == Kind::Secret && labels::secrets(&spec.labels).any(|it| it == name)
    };
    let users = store
        .services()
        .filter(|(_, _, spec)| uses(spec, kind, id) || is_for_tls(spec));
    let users: Vec<&str> = users.map(|(_, _, spec)| spec.name.as_str()).collect();
    if users.is_empty() {
        return Ok(PlannedWrite::one(key, None, 0));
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

/// Checks that the secrets exist which the cluster's settings begin to name.
pub(super) fn check_named(
    new: &ClusterObject,
    old: &ClusterObject,
    store: &Store,
) -> Result<(), WriteError> {
    let old = old.shown();
    for (flag, name) in new
        .shown()
        .secrets()
        .filter(|named| old.secrets().all(|before| before != *named))
    {
        if !store
            .objects(Kind::Secret)
            .any(|(_, head, _)| head.name == name)
        {
            // The value is not quoted, because the user may have given the secret's content.
            let text = format!(
                "{flag} takes the name of a secret, and there is none of that name; see 'shoal secret create'"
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
    files.chain(
        spec.networks()
            .iter()
            .map(|network| (Kind::Network, network.target.as_str(), None)),
    )
}

/// Checks that all objects that a service uses exist, under the names that its spec has for them.
pub(super) fn check_used(spec: &ServiceSpec, store: &Store) -> Result<(), WriteError> {
    let exists = |kind: Kind, text: &str, name: Option<&str>| {
        let object = text.parse().ok().and_then(|id| store.object(kind, id));
        object.is_some_and(|object| name.is_none_or(|name| object.name == name))
    };
    for kind in [Kind::Secret, Kind::Config] {
        let missing: Vec<&str> = used(spec)
            .filter(|(used, text, name)| *used == kind && !exists(kind, text, *name))
            .filter_map(|(_, _, name)| name)
            .collect();
        if !missing.is_empty() {
            let plural = if missing.len() == 1 { "" } else { "s" };
            return Err(WriteError::Invalid(format!(
                "{}{plural} not found: {}",
                kind.name(),
                missing.join(", ")
            )));
        }
    }
    let targets = spec
        .networks()
        .iter()
        .map(|network| network.target.as_str());
    let networks: Vec<&str> = targets
        .filter(|target| NodeNetwork::named(target).is_none())
        .collect();
    if networks.iter().any(|text| {
        text.parse()
            .ok()
            .is_some_and(|id: ObjectId| Some(id) == store.ingress())
    }) {
        let text = "Service cannot be explicitly attached to the ingress network \"ingress\"";
        return Err(WriteError::Invalid(text.to_owned()));
    }
    match networks
        .iter()
        .find(|text| !exists(Kind::Network, text, None))
    {
        Some(missing) => Err(not_found("network", missing)),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests;
