//! The releases of a stack, and the requests by which a client that drives one holds services and changes several at once.
//! Source: shoal's own API. See [`crate::stack`] and [`crate::write::handover`].

use serde::{Deserialize, Serialize};

use crate::spec::ServiceSpec;
use crate::stack::{ReleaseEntry, ReleaseState};
use crate::write::handover::HoldStep;

/// The response to `GET /shoal/stacks/{name}/releases`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct StackReleases {
    /// False if the node does not reach a majority of the voters, so that its view may be out of date.
    pub has_quorum: bool,
    /// True while the last release pauses for a client that plans the next one.
    pub is_paused: bool,
    /// The last releases that the cluster has carried out, the oldest first.
    pub releases: Vec<ReleaseStatus>,
    /// The details of the last one, for shoal's own client. Their format may change with the cluster's level.
    pub report: serde_json::Value,
}

/// A release that the cluster carries out, or has carried out.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct ReleaseStatus {
    /// Identifier of the release.
    #[serde(rename = "ID")]
    pub id: String,
    /// Name of its stack.
    pub stack: String,
    /// Its number in the stack's history; 0 if it changes no service.
    pub revision: u64,
    /// `deploy` or `rollback`.
    pub command: String,
    /// Who has submitted it.
    pub author: String,
    /// Time of its submission.
    pub started_at: String,
    /// Time of its last step.
    pub updated_at: String,
    /// The name of its [`ReleaseState`].
    pub state: String,
    /// Its result as the history names it.
    pub result: String,
    /// Number of services that it has written, or else its undo.
    pub step: u32,
    /// Number of services that it has to write.
    pub steps: u32,
    /// What it waits for; empty once it has ended.
    pub wait: String,
    /// The first cause of its failure, or what has superseded it.
    pub cause: String,
}

impl ReleaseStatus {
    /// What a release waits for without a quorum.
    pub const NO_QUORUM: &str = "waiting for the cluster, which does not respond or has no quorum";

    /// Describes a stored release, as a node sees it that has a quorum or not.
    pub fn new(stack: &str, entry: &ReleaseEntry, has_quorum: bool) -> Self {
        let progress = &entry.progress;
        let result = match progress.state {
            ReleaseState::Succeeded => "succeeded",
            ReleaseState::Undone | ReleaseState::Failed if progress.has_failed_route => "unhealthy",
            ReleaseState::Undone | ReleaseState::Failed => "failed",
            ReleaseState::Running | ReleaseState::Undoing if entry.is_detached => "detached",
            ReleaseState::Running | ReleaseState::Undoing | ReleaseState::Superseded => {
                "unfinished"
            }
        };
        let wait = if progress.state.is_active() && !has_quorum {
            Self::NO_QUORUM
        } else {
            &progress.wait
        };

        Self {
            id: Self::format_id(entry.id),
            stack: stack.to_owned(),
            revision: entry.revision,
            command: entry.command.clone(),
            author: entry.author.clone(),
            started_at: entry.started.to_string(),
            updated_at: entry.updated.to_string(),
            state: progress.state.name().to_owned(),
            result: result.to_owned(),
            step: progress.step,
            steps: progress.steps,
            wait: wait.to_owned(),
            cause: progress.cause.clone(),
        }
    }

    /// Returns the identifier of a release as the API shows it.
    pub fn format_id(id: u64) -> String {
        format!("{id:016x}")
    }

    /// Returns true if the release has this state.
    pub fn is(&self, state: ReleaseState) -> bool {
        self.state == state.name()
    }

    /// Returns true if the release has no result yet.
    pub fn is_active(&self) -> bool {
        self.is(ReleaseState::Running) || self.is(ReleaseState::Undoing)
    }

    /// Names the release, as in `revision 7 of stack shop`.
    pub fn title(&self) -> String {
        match self.revision {
            0 => format!("the release of stack {}", self.stack),
            revision => format!("revision {revision} of stack {}", self.stack),
        }
    }

    /// Returns its state in one line, with its step and what it waits for, or with its cause.
    pub fn detail(&self) -> String {
        let mut text = self.state.clone();
        if self.is_active() && self.steps > 0 {
            text += &format!(", step {} of {}", self.step, self.steps);
        }
        match (self.wait.as_str(), self.cause.as_str()) {
            ("", "") => text,
            (reason, "") | ("", reason) => format!("{text}: {reason}"),
            (wait, cause) => format!("{text}: {wait}, after this failure: {cause}"),
        }
    }
}

/// The body of `POST /shoal/release/hold`.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct HoldRequest {
    /// IDs of the services.
    pub services: Vec<String>,
    /// A random number that identifies the deployment.
    pub token: u64,
    /// What happens to the holds.
    pub step: HoldStep,
}

/// The body of `POST /shoal/release`. The response has the ID of the last service, and the warnings about all.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct ReleaseRequest {
    /// The changes, which take effect together or not at all.
    pub services: Vec<ReleasedService>,
    /// As in [`HoldRequest`].
    pub token: u64,
    /// IDs of the services that must still be held.
    pub held: Vec<String>,
    /// True if the updates skip their checks and their watch.
    pub skips_checks: bool,
}

/// One change of a [`ReleaseRequest`].
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct ReleasedService {
    /// ID of the service; empty to create it.
    #[serde(rename = "ID")]
    pub id: String,
    /// Index of the service that the client read.
    pub version: u64,
    /// Its next spec; `None` removes it.
    pub spec: Option<ServiceSpec>,
    /// A value for the header `X-Registry-Auth`.
    pub registry_auth: Option<String>,
    /// Like the parameter `resolveImage` of an update.
    pub resolve_image: Option<bool>,
    /// True if the service is held afterwards.
    pub is_deferred: bool,
}
