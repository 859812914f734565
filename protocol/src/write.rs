//! Writes to the catalog: the requests that managers forward to the holder of the catalog lease, and their results.

use serde::{Deserialize, Serialize};

use crate::credentials::tls::TlsChange;
use crate::credentials::token::Role;
use crate::id::{NodeId, ObjectId, ServiceId};
use crate::level::Level;
use crate::object::network::NetworkSpec;
use crate::object::{FileSpec, Kind, Sealed};
use crate::spec::{Availability, NodeSpec, ServiceSpec};
use crate::stack::previous;
use crate::time::WallTime;
use crate::value::{Alerts, ClusterObject, Rebalance};
use crate::volume::{VolumeChange, short_form};

pub mod handover;
pub(crate) mod outcome;
pub mod stack;

pub use outcome::{WriteError, Written};

/// A change of one object in the catalog.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Write {
    /// Creates a service from the JSON of its spec.
    CreateService {
        /// Identifier of the service; the caller chooses it at random.
        id: ServiceId,
        /// JSON of the spec that the user wrote.
        spec: String,
        /// Encrypted login at the image's registry; `None` if none is needed.
        credentials: Option<Sealed>,
    },
    /// Replaces a service's spec.
    UpdateService {
        /// Identifier of the service.
        id: ServiceId,
        /// Index of the service that the caller read.
        version: u64,
        /// JSON of the new [`ServiceSpec`]; ignored in a rollback.
        spec: String,
        /// True to restore the previous spec with its credentials instead.
        rollback: bool,
        /// Change of the registry credentials; ignored in a rollback.
        credentials: CredentialsChange,
    },
    /// Re-encrypts a service's credentials with a later key generation.
    ResealCredentials {
        /// Identifier of the service.
        id: ServiceId,
        /// Index of the service that the caller read.
        version: u64,
        /// Credentials for the current spec.
        credentials: Option<Sealed>,
        /// Credentials for the previous spec.
        previous: Option<Sealed>,
    },
    /// Removes a service and all its tasks.
    RemoveService {
        /// Identifier of the service.
        id: ServiceId,
    },
    /// Makes a node a member of the cluster. The manager that forwards the write has verified the node's identity.
    AdmitNode {
        /// Identifier of the node.
        id: NodeId,
        /// Role that the join token grants.
        role: Role,
        /// Availability for tasks; ignored if the node is a member already.
        availability: Availability,
    },
    /// Replaces a node's spec.
    UpdateNode {
        /// Identifier of the node.
        id: NodeId,
        /// Index of the node that the caller read.
        version: u64,
        /// JSON of the spec that the user wrote.
        spec: String,
    },
    /// Drains a node because its daemon is about to stop, or ends that drain. A drain that an operator asked for is
    /// kept.
    DrainForShutdown {
        /// Identifier of the node.
        id: NodeId,
        /// False to drain the node, true to end the drain because the node is back.
        is_back: bool,
    },
    /// Removes a node permanently: its identity is banned.
    RemoveNode {
        /// Identifier of the node.
        id: NodeId,
        /// True to remove the node even if it is not down.
        force: bool,
    },
    /// Replaces the cluster's record: settings, join secrets, or all keys with a new root certificate.
    UpdateCluster {
        /// The whole new record. Its index is the one that the caller read.
        cluster: Box<ClusterObject>,
    },
    /// Creates a secret, config or network.
    CreateObject {
        /// Kind of the object.
        kind: Kind,
        /// Identifier of the object; the caller chooses it at random.
        id: ObjectId,
        /// JSON of the spec that the user wrote, without the data.
        spec: String,
        /// Same as [`crate::object::Object::data`]. The caller encrypts secrets first.
        #[serde(with = "serde_bytes")]
        data: Vec<u8>,
        /// Key generation that encrypted a secret's data; 0 for other kinds.
        key_generation: u64,
    },
    /// Re-encrypts a secret's data with a later key generation.
    ResealSecret {
        /// Identifier of the secret.
        id: ObjectId,
        /// The later key generation.
        key_generation: u64,
        /// The encrypted data.
        #[serde(with = "serde_bytes")]
        data: Vec<u8>,
    },
    /// Replaces the labels of a secret or config.
    UpdateObject {
        /// Kind of the object.
        kind: Kind,
        /// Identifier of the object.
        id: ObjectId,
        /// Index of the object that the caller read.
        version: u64,
        /// JSON of the spec that the user wrote, without the data.
        spec: String,
    },
    /// Removes a secret, config or network that no service uses.
    RemoveObject {
        /// Kind of the object.
        kind: Kind,
        /// Identifier of the object.
        id: ObjectId,
    },
    /// Finishes an upgrade: from then on nodes may write formats that need this level.
    RaiseLevel {
        /// The new level of the cluster.
        to: Level,
    },
    /// Stores or removes certificates and ACME accounts.
    UpdateTls {
        /// The changes, which are applied atomically.
        changes: Vec<TlsChange>,
    },
    /// A short form of [`Write::UpdateVolumes`], which only version 0.7 still sends.
    UpdateStandbyVolumes {
        /// The changes, each with the record that it replaces.
        #[serde(with = "short_form")]
        changes: Vec<VolumeChange>,
    },
    /// Starts or ends a run of a scheduled job, if that is due.
    AdvanceSchedule {
        /// Identifier of the job.
        id: ServiceId,
        /// The time on which the voters agree; `None` if they do not.
        now: Option<WallTime>,
    },
    /// Starts a run of a scheduled job now.
    RunJob {
        /// Identifier of the job.
        id: ServiceId,
    },
    /// Begins the rebalancing of a service, or stores its next step.
    Rebalance {
        /// Identifier of the service.
        id: ServiceId,
        /// Index of the service that the caller read.
        version: u64,
        /// The step that the caller read.
        before: Option<Rebalance>,
        /// The next step.
        after: Box<Rebalance>,
    },
    /// Records the alerts that were sent to the webhook.
    RecordAlerts {
        /// The whole new record.
        alerts: Alerts,
    },
    /// Changes the records of volumes atomically.
    UpdateVolumes {
        /// The changes, each with the record that it replaces.
        changes: Vec<VolumeChange>,
    },
    /// Starts a run of a job that follows the ingress nodes, unless one is in progress.
    RunForIngressNodes {
        /// Identifier of the job.
        id: ServiceId,
        /// The public addresses of the healthy ingress nodes.
        addresses: Vec<std::net::IpAddr>,
    },
    /// Changes several services at once.
    ServiceBatch(Box<handover::ServiceBatch>),
    /// Begins, extends or ends the holds of a deployment.
    Hold {
        /// Identifiers of the services.
        services: Vec<ServiceId>,
        /// See [`handover::Hold::token`].
        token: u64,
        /// What happens to the holds.
        step: handover::HoldStep,
    },
    /// A write of version 0.7 about a release. It is refused.
    PreviousStack {
        /// Name of the stack.
        name: String,
        /// The change of its record.
        change: Box<previous::Change>,
    },
    /// Starts a run of the job that sets DNS records, unless one is in progress.
    RunForDnsChallenge {
        /// Identifier of the job.
        id: ServiceId,
        /// The record to set.
        challenge: crate::credentials::tls::DnsChallenge,
    },
    /// Changes the record of a stack.
    Stack {
        /// Name of the stack.
        name: String,
        /// The change.
        change: Box<stack::StackChange>,
    },
}

/// The change of a service's registry credentials in an update. Source: Docker Engine API v1.50, `registryAuthFrom`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum CredentialsChange {
    /// Keeps the current credentials.
    Keep,
    /// Uses the credentials of the previous spec.
    Previous,
    /// Sets new credentials; `None` removes them.
    Set(Option<Sealed>),
}

impl Write {
    /// Refuses a write that is invalid regardless of the cluster's state. Every spec is checked here before it is
    /// written.
    pub fn check(&self) -> Result<(), WriteError> {
        let checked = match self {
            Self::CreateService { spec, .. }
            | Self::UpdateService {
                spec,
                rollback: false,
                ..
            } => ServiceSpec::parse(spec).map(drop),
            Self::UpdateNode { spec, .. } => NodeSpec::parse(spec).map(drop),
            Self::CreateObject {
                kind: Kind::Network,
                spec,
                ..
            } => NetworkSpec::parse(spec).map(drop),
            Self::PreviousStack { .. } => {
                return Err(WriteError::Invalid(previous::REFUSAL.to_owned()));
            }
            // Such a client would rewrite the history before it learns that its release is refused.
            Self::CreateObject {
                kind: Kind::Config,
                spec,
                ..
            } if FileSpec::read(spec)
                .is_ok_and(|spec| spec.labels.contains_key(previous::LOCK_LABEL)) =>
            {
                return Err(WriteError::Invalid(previous::REFUSAL.to_owned()));
            }
            Self::CreateObject {
                kind: kind @ (Kind::Secret | Kind::Config),
                spec,
                ..
            }
            | Self::UpdateObject {
                kind: kind @ (Kind::Secret | Kind::Config),
                spec,
                ..
            } => FileSpec::parse(*kind, spec).map(drop),
            Self::UpdateCluster { cluster } => return cluster.check().map_err(WriteError::invalid),
            Self::ServiceBatch(batch) => return batch.writes().try_for_each(|write| write.check()),
            // The holder looks up and checks the spec that a rollback restores, and checks the effect of a step.
            Self::UpdateService { rollback: true, .. }
            | Self::Stack { .. }
            | Self::UpdateObject {
                kind: Kind::Network,
                ..
            }
            | Self::ResealCredentials { .. }
            | Self::RemoveService { .. }
            | Self::AdmitNode { .. }
            | Self::DrainForShutdown { .. }
            | Self::RemoveNode { .. }
            | Self::RecordAlerts { .. }
            | Self::ResealSecret { .. }
            | Self::UpdateTls { .. }
            | Self::AdvanceSchedule { .. }
            | Self::RunJob { .. }
            | Self::RunForIngressNodes { .. }
            | Self::RunForDnsChallenge { .. }
            | Self::Rebalance { .. }
            | Self::Hold { .. }
            | Self::RemoveObject { .. }
            | Self::UpdateStandbyVolumes { .. }
            | Self::UpdateVolumes { .. }
            | Self::RaiseLevel { .. } => Ok(()),
        };
        checked.map_err(WriteError::invalid)
    }

    /// Returns the size of the user's data in bytes, for the limit on waiting writes.
    pub fn bytes(&self) -> usize {
        match self {
            Self::CreateService {
                spec, credentials, ..
            }
            | Self::UpdateService {
                spec,
                credentials: CredentialsChange::Set(credentials),
                ..
            } => spec.len() + sealed_bytes(credentials.as_ref()),
            Self::ResealCredentials {
                credentials,
                previous,
                ..
            } => sealed_bytes(credentials.as_ref()) + sealed_bytes(previous.as_ref()),
            Self::UpdateService {
                spec,
                credentials: CredentialsChange::Keep | CredentialsChange::Previous,
                ..
            }
            | Self::UpdateNode { spec, .. }
            | Self::UpdateObject { spec, .. } => spec.len(),
            Self::CreateObject { spec, data, .. } => spec.len() + data.len(),
            Self::ServiceBatch(batch) => batch.writes().map(|write| write.bytes()).sum(),
            Self::RecordAlerts { alerts } => alerts.bytes(),
            Self::ResealSecret { data, .. } => data.len(),
            Self::UpdateTls { changes } => {
                crate::codec::encode(changes).map_or(0, |bytes| bytes.len())
            }
            Self::Stack { change, .. } => {
                crate::codec::encode(change).map_or(0, |bytes| bytes.len())
            }
            Self::UpdateCluster { cluster } => cluster_bytes(cluster),
            Self::RemoveService { .. }
            | Self::AdmitNode { .. }
            | Self::DrainForShutdown { .. }
            | Self::RemoveNode { .. }
            | Self::AdvanceSchedule { .. }
            | Self::RunJob { .. }
            | Self::RunForIngressNodes { .. }
            | Self::RunForDnsChallenge { .. }
            | Self::Rebalance { .. }
            | Self::Hold { .. }
            | Self::RemoveObject { .. }
            | Self::UpdateStandbyVolumes { .. }
            | Self::UpdateVolumes { .. }
            | Self::PreviousStack { .. }
            | Self::RaiseLevel { .. } => 0,
        }
    }
}

fn sealed_bytes(sealed: Option<&Sealed>) -> usize {
    sealed.map_or(0, |sealed| sealed.data.len())
}

fn cluster_bytes(cluster: &ClusterObject) -> usize {
    let former_roots: usize = cluster.former_roots.iter().map(String::len).sum();
    let keys: usize = cluster.keys.values().map(Vec::len).sum();
    cluster.sealed.len() + cluster.shown.len() + cluster.root_pem.len() + former_roots + keys
}
