//! The history and the releases of a stack. Source: shoal's own API. See [`crate::stack`].

use serde::{Deserialize, Serialize};

use crate::stack::{Entry, ReleaseState};

/// The response to `GET /shoal/stacks/{name}/releases`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct StackReleases {
    /// False if the node does not reach a majority of the voters, so that its view may be out of date.
    pub has_quorum: bool,

    /// The last releases that the cluster has carried out, the oldest first.
    pub releases: Vec<ReleaseStatus>,
    /// All commands that are on record, also those without a submission, in the order in which they began.
    pub history: Vec<ReleaseStatus>,
    /// The identifier of the command whose client has written last; empty if there is none.
    pub latest: String,
    /// The details of the last release, for shoal's own client. Their format may change with the cluster's level.
    pub report: serde_json::Value,
}

/// A command in the history of a stack.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct ReleaseStatus {
    /// Identifier of the release.
    #[serde(rename = "ID")]
    pub id: String,
    /// Name of its stack.
    pub stack: String,
    /// Its number in the stack's history; 0 if the history does not list it, as when it changes no service.
    pub revision: u64,
    /// `deploy`, `rollback` or `rm`.
    pub command: String,
    /// Who has run it.
    pub author: String,
    /// The commit of the project's files; empty if there is none.
    pub commit: String,
    /// The services that it changes, with their new images.
    pub changes: String,
    /// Time at which it began.
    pub started_at: String,
    /// Time of its last step.
    pub updated_at: String,
    /// Its state.
    pub state: ReleaseState,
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
    pub fn new(stack: &str, entry: &Entry, has_quorum: bool) -> Self {
        let Entry {
            request, progress, ..
        } = entry;
        let result = match progress.state {
            ReleaseState::Succeeded => "succeeded",
            ReleaseState::Undone | ReleaseState::Failed if progress.has_failed_route => "unhealthy",
            ReleaseState::Undone | ReleaseState::Failed | ReleaseState::Abandoned => "failed",
            ReleaseState::Running | ReleaseState::Undoing if request.is_detached => "detached",
            ReleaseState::Running
            | ReleaseState::Undoing
            | ReleaseState::Superseded
            | ReleaseState::Begun => "unfinished",
        };
        let wait = if progress.state.is_active() && !has_quorum {
            Self::NO_QUORUM
        } else {
            &progress.wait
        };

        Self {
            id: Self::format_id(request.id),
            stack: stack.to_owned(),
            revision: entry.revision,
            command: request.command.name().to_owned(),
            author: request.author.clone(),
            commit: request.commit.clone(),
            changes: request.changes.clone(),
            started_at: entry.started.to_string(),
            updated_at: entry.updated.to_string(),
            state: progress.state,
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

    /// Names the release, as in `revision 7 of stack shop`.
    pub fn title(&self) -> String {
        match self.revision {
            0 => format!("the release of stack {}", self.stack),
            revision => format!("revision {revision} of stack {}", self.stack),
        }
    }

    /// Returns its state in one line, with its step and what it waits for, or with its cause.
    pub fn detail(&self) -> String {
        let mut text = self.state.name().to_owned();
        if self.state.is_active() && self.steps > 0 {
            text += &format!(", step {} of {}", self.step, self.steps);
        }
        match (self.wait.as_str(), self.cause.as_str()) {
            ("", "") => text,
            (reason, "") | ("", reason) => format!("{text}: {reason}"),
            (wait, cause) => format!("{text}: {wait}, after this failure: {cause}"),
        }
    }
}
