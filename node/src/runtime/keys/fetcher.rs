//! Fetches the secrets, configs and registry credentials of this node's tasks: from the replicated state, or from a
//! manager if only managers can decrypt them.

use std::path::PathBuf;
use std::sync::Arc;

use async_trait::async_trait;
use rand::seq::SliceRandom;
use shoal_containers::driver::secrets::{FileContent, FileSource, TaskFiles};
use shoal_control::core::AccessError;
use shoal_control::task::PlannedFile;
use shoal_protocol::credentials::registry_auth::RegistryAuth;
use shoal_protocol::{Kind, NodeId, ObjectId, TaskId};
use tokio::sync::{mpsc, oneshot};
use zeroize::Zeroizing;

use crate::transport::{SecretError, SecretKind, TransportHandle};

/// Upper bound on requests queued for the event loop. Beyond it, senders wait.
const REQUESTS_MAX: usize = 16;

/// Upper bound on managers that are asked for one secret per attempt. They are chosen at random.
const MANAGERS_TRIED_MAX: usize = 3;

/// The data of a secret or config, or registry credentials. Erased from memory when dropped.
pub(super) type Content = Zeroizing<Vec<u8>>;

/// A request of one of this node's tasks.
pub(in crate::runtime) struct FileRequest {
    pub(super) task: TaskId,
    pub(super) what: Requested,
    pub(super) reply: oneshot::Sender<Result<Authorized, AccessError>>,
}

/// The kind of data that a task requests.
#[derive(Debug, Clone, Copy)]
pub(super) enum Requested {
    File(Kind, ObjectId),
    Credentials,
}

/// Data that the task is authorized to read.
pub(super) struct Authorized {
    pub(super) location: Location,
    pub(super) is_template: bool,
}

/// Where the plaintext is available.
pub(super) enum Location {
    /// The data is available here, decrypted.
    Local(Content),
    /// The data is encrypted, and any of these managers can decrypt it.
    Managers(Vec<NodeId>),
}

/// Fetches data for this node's tasks.
struct Fetcher {
    requests: mpsc::Sender<FileRequest>,
    transport: TransportHandle,
}

/// Returns the source of files for a node's tasks, and the receiver of its requests, which the member handles.
pub(in crate::runtime) fn start(
    node: NodeId,
    transport: TransportHandle,
    socket: Option<PathBuf>,
) -> (TaskFiles, mpsc::Receiver<FileRequest>) {
    let (requests, receiver) = mpsc::channel(REQUESTS_MAX);
    let fetcher = Fetcher {
        requests,
        transport,
    };
    let files = TaskFiles::new(node, Arc::new(fetcher)).with_socket(socket);
    (files, receiver)
}

#[async_trait]
impl FileSource for Fetcher {
    async fn content(&self, task: TaskId, file: &PlannedFile) -> Result<FileContent, AccessError> {
        let Authorized {
            location,
            is_template,
        } = self
            .authorize(task, Requested::File(file.kind, file.id))
            .await?;
        let bytes = self
            .fetch(task, location, SecretKind::Secret(file.id))
            .await?;
        Ok(FileContent { bytes, is_template })
    }

    async fn credentials(&self, task: TaskId) -> Result<Option<RegistryAuth>, AccessError> {
        let Authorized { location, .. } = self.authorize(task, Requested::Credentials).await?;
        let bytes = self.fetch(task, location, SecretKind::Credentials).await?;
        // Empty content means that the task's service has no credentials.
        if bytes.is_empty() {
            return Ok(None);
        }

        let auth = serde_json::from_slice(&bytes).map_err(|_| {
            AccessError::Refused("the registry credentials are malformed".to_owned())
        })?;
        Ok(Some(auth))
    }
}

impl Fetcher {
    /// Asks this node's event loop whether a task may read the data, and where it is.
    async fn authorize(&self, task: TaskId, what: Requested) -> Result<Authorized, AccessError> {
        let (reply, response) = oneshot::channel();
        self.requests
            .send(FileRequest { task, what, reply })
            .await
            .map_err(|_| shutting_down())?;
        response.await.map_err(|_| shutting_down())?
    }

    /// Returns the data, from a manager if necessary.
    async fn fetch(
        &self,
        task: TaskId,
        location: Location,
        what: SecretKind,
    ) -> Result<Content, AccessError> {
        let mut managers = match location {
            Location::Local(bytes) => return Ok(bytes),
            Location::Managers(managers) => managers,
        };
        managers.shuffle(&mut rand::rng());

        let mut last_error = "no manager is connected".to_owned();
        for manager in managers.into_iter().take(MANAGERS_TRIED_MAX) {
            match self.transport.secret(manager, task, what).await {
                Ok(bytes) => return Ok(bytes),
                // A refusal is final. In the other cases the next manager may be reachable or have newer state.
                Err(SecretError::Withheld(refused @ AccessError::Refused(_))) => {
                    return Err(refused);
                }
                Err(SecretError::Withheld(AccessError::NotYet(reason))) => last_error = reason,
                Err(SecretError::Unreachable(error)) => {
                    last_error = format!("failed to ask manager {manager}: {error}")
                }
            }
        }
        Err(AccessError::NotYet(last_error))
    }
}

fn shutting_down() -> AccessError {
    AccessError::NotYet("the daemon is shutting down".to_owned())
}
