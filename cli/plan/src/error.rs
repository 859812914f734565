//! The reasons why a deployment or rollback is refused before it changes anything.

use shoal_protocol::docker_api::Refusal;
use shoal_protocol::spec::SpecError;
use shoal_protocol::spec::data::Storage;
use shoal_protocol::spec::volume_sharing::{SHARED, VOLUMES};
use shoal_protocol::{Kind, LevelTooLow};

use crate::translation::anonymous_volumes::Undecided;
use crate::translation::binds::BindError;

/// The reason why a plan cannot be applied.
#[derive(Debug, thiserror::Error)]
pub enum PlanError {
    #[error("service {name}: {source}")]
    Service { name: String, source: ServiceError },
    #[error("{} {name}: {source}", .kind.name())]
    InvalidFile {
        kind: Kind,
        name: String,
        source: SpecError,
    },
    #[error(
        "{kind} {name}: its source cannot be used, and the cluster would keep its earlier content; correct the \
         source, or remove the {kind} from the file"
    )]
    StaleFile { kind: &'static str, name: String },
    #[error(
        "secret {0} has a byte order mark, UTF-16 or CRLF, which programs would take as part of its value; save it \
         as UTF-8 without them. To keep these bytes, use 'shoal secret create', and mark the secret as external"
    )]
    WindowsText(String),
    #[error("network {name}: {source}")]
    InvalidNetwork { name: String, source: SpecError },
    #[error(
        "network {name} exists with another setting for {setting}, and a network cannot be changed; give it a new \
         'name:' in the file, and its services move to the new network"
    )]
    ChangedNetwork { name: String, setting: &'static str },
    #[error("{kind} not found: {name}; run 'shoal {kind} create {name} FILE' to create it")]
    MissingFile { kind: &'static str, name: String },
    #[error(
        "network \"{0}\" is declared as external, but could not be found in the cluster; run \
         'shoal network create -d overlay {0}' to create it"
    )]
    MissingNetwork(String),
    #[error(
        "volume \"{0}\" is declared as external, but could not be found in the cluster; correct its name, or \
         run 'shoal volume create {0}' to create it"
    )]
    MissingVolume(String),
    /// The daemon would refuse these writes. Services that have left the file may be the cause.
    #[error("{}", describe_refusals(.refusals, .departed))]
    Refused {
        refusals: Vec<Refusal>,
        departed: Vec<String>,
    },
    #[error(transparent)]
    Bind(#[from] BindError),
    #[error(transparent)]
    AnonymousVolume(#[from] Undecided),
    #[error("the file has no active service {name}; it has {}", .known.join(", "))]
    UnknownService { name: String, known: Vec<String> },
    #[error(
        "this would run all services of stack {project} a second time, as stack {name}; to deploy only the service, run \
         'shoal stack deploy --service {name}'; for a second stack, set COMPOSE_PROJECT_NAME={name}"
    )]
    SecondStack { project: String, name: String },
    #[error("nothing found in stack: {0}")]
    NoStack(String),
    #[error("stack {stack} has no earlier deployment on record; {}", advice(.stored))]
    NoEarlierDeployment { stack: String, stored: Vec<u64> },
    #[error("stack {stack} has no revision or commit {name}; see 'shoal stack history {stack}'")]
    NoRevision { stack: String, name: String },
    #[error(
        "cannot return to revision {number} of stack {stack}, as {}; {}",
        if *has_succeeded { "its specs are not stored" } else { "it did not succeed" },
        advice(.stored)
    )]
    UnstoredRevision {
        stack: String,
        number: u64,
        has_succeeded: bool,
        stored: Vec<u64>,
    },
    #[error("{}", one_per_line(.0))]
    Multiple(Vec<PlanError>),
}

/// The reason why a service cannot be deployed.
#[derive(Debug, thiserror::Error)]
pub enum ServiceError {
    #[error(transparent)]
    Spec(#[from] SpecError),
    #[error(transparent)]
    Level(#[from] LevelTooLow),
    #[error("a service of this name exists outside of the stack; remove or rename one of them")]
    NameTaken,
    #[error("its mode cannot change from {old} to {new}; first run 'shoal service rm {name}'")]
    ModeChange {
        name: String,
        old: &'static str,
        new: &'static str,
    },
    #[error(
        "{setting} needs Docker Engine, which none of its nodes has; leave it out, or add such a node"
    )]
    NeedsEngine { setting: String },
    #[error(
        "only the owner can read {kind} {target}, and the ID of the container's user is not known; add 'uid:' with \
         that ID to the {kind}'s entry, which is 'uid: \"0\"' for root, or remove its 'mode:'"
    )]
    UnknownOwner { kind: &'static str, target: String },
    #[error(
        "it has exited with 0 after {seconds} s, which may be the end of a one-off step or of a worker; add \
         'restart: on-failure' to leave it stopped, or 'restart: always' to start it again after each exit"
    )]
    UnclearExit { seconds: u64 },
    #[error("no service can join the ingress network")]
    JoinsIngress,
    #[error(
        "{former} has left the file and still writes to {storage}, which two writers can corrupt; deploy with \
         --prune to remove it first, or list both services in the file or set the label {VOLUMES}={SHARED} to \
         let them share it"
    )]
    SecondWriter { former: String, storage: Storage },
}

impl PlanError {
    pub(crate) fn service(name: &str, source: impl Into<ServiceError>) -> Self {
        Self::Service {
            name: name.to_owned(),
            source: source.into(),
        }
    }

    /// Fails with all of these errors, if there are any, so that the user can fix them in one edit.
    pub(crate) fn ensure_none(errors: Vec<Self>) -> Result<(), Self> {
        if errors.is_empty() {
            Ok(())
        } else {
            Err(Self::Multiple(errors))
        }
    }
}

fn one_per_line(errors: &[PlanError]) -> String {
    let lines: Vec<String> = errors.iter().map(PlanError::to_string).collect();
    lines.join("\n")
}

fn describe_refusals(refusals: &[Refusal], departed: &[String]) -> String {
    let mut lines: Vec<String> = refusals
        .iter()
        .map(|refusal| format!("{}: {}", refusal.subject, refusal.message))
        .collect();

    if !departed.is_empty() {
        lines.push(format!(
            "--prune removes the services that have left the file, and frees their ports and routes: {}",
            departed.join(", ")
        ));
    }
    lines.join("\n")
}

/// Says how to return to an earlier state of a stack whose `stored` revisions have these numbers.
fn advice(stored: &[u64]) -> String {
    if stored.is_empty() {
        return "deploy the older file, or use 'shoal service rollback'".to_owned();
    }
    let numbers = Vec::from_iter(stored.iter().map(u64::to_string));
    format!(
        "use 'shoal stack rollback --to REVISION' with one of these: {}",
        numbers.join(", ")
    )
}
