//! Commands by which the API and other parts of the daemon reach the event loop.

use shoal_api::{InitOptions, JoinOptions};
use shoal_control::core::Control;
use shoal_identity::{Backup, UnlockKey};
use shoal_protocol::Now;
use shoal_protocol::docker_api::KnownError;
use shoal_protocol::spec::Availability;
use shoal_protocol::write::WriteError;
use tokio::sync::{mpsc, oneshot};

use super::member::Member;

/// Upper bound on commands queued for the event loop. Beyond it, senders wait.
pub const COMMANDS_MAX: usize = 256;

/// A closure that reads `Control` on the event loop. It blocks the loop, so it must be quick.
pub type ReadControl = Box<dyn FnOnce(Option<&Control>, Now) + Send>;

/// A closure that reads or changes the [`Member`] on the event loop. It must be quick too.
pub(super) type WithMember = Box<dyn FnOnce(Option<&mut Member>) + Send>;

/// Receives the result of a change of this node's membership.
pub type Reply = oneshot::Sender<Result<(), MembershipError>>;

/// A request to the event loop.
pub(super) enum Command {
    /// Runs a closure on `Control`, which is `None` outside a cluster.
    ReadControl(ReadControl),
    /// Runs a function on this node's membership, which is `None` outside a cluster.
    WithMember(WithMember),
    /// Creates a new cluster.
    Init {
        /// The parameters of the cluster.
        options: InitOptions,
        /// Receives the result.
        reply: Reply,
    },
    /// Joins an existing cluster.
    Join {
        /// The cluster's members, the token and the parameters of this node.
        options: JoinOptions,
        /// Receives the result.
        reply: Reply,
    },
    /// Lets the cluster continue from this node's state alone.
    Recover {
        /// Receives the changes in that state that may never have been acknowledged.
        reply: oneshot::Sender<Result<Vec<String>, MembershipError>>,
    },
    /// Restores a cluster, with this node as its only manager.
    Restore {
        /// The backup to restore.
        backup: Box<Backup>,
        /// Whether this node accepts tasks.
        availability: Availability,
        /// True to restore even if managers of that cluster respond.
        force: bool,
        /// Receives the result.
        reply: Reply,
    },
    /// Leaves the cluster and stops all its tasks on this node.
    Leave {
        /// True to leave even if this node is a manager.
        force: bool,
        /// Receives the result.
        reply: Reply,
    },
    /// Unlocks this node's keys, which are sealed on its disk, and resumes its membership.
    Unlock {
        /// The key that the user entered.
        key: UnlockKey,
        /// Receives the result.
        reply: Reply,
    },
}

/// The reason why a change of this node's membership failed.
#[derive(Debug, thiserror::Error)]
pub enum MembershipError {
    /// The node is already in a cluster.
    #[error("{}", KnownError::AlreadyInCluster)]
    Member,
    /// The node is not in a cluster.
    #[error("This node is not part of a swarm")]
    NotMember,
    /// The node is a manager and `force` was not set.
    #[error("{}", KnownError::LeavingManager)]
    Manager,
    /// The node's keys are locked and `force` was not set. The message is Docker Engine's.
    #[error(
        "Swarm is encrypted and locked. Please unlock it first or use `--force` to ignore this message."
    )]
    Locked,
    /// The node's keys are not locked. The message is Docker Engine's.
    #[error("swarm is not locked")]
    NotLocked,
    /// The unlock key is wrong. The message is Docker Engine's.
    #[error("swarm could not be unlocked: invalid key provided")]
    WrongKey,
    /// The request is malformed or cannot be fulfilled.
    #[error("{0}")]
    Invalid(String),
    /// An unexpected failure. Nothing was changed unless the text says otherwise.
    #[error("{0}")]
    Failed(String),
}

/// A command with the tracing span of its sender, so that the loop's log messages carry the request ID.
pub(super) type TracedCommand = (tracing::Span, Command);

/// Sends commands to the event loop. Cheap to clone.
#[derive(Clone)]
pub struct LoopHandle {
    commands: mpsc::Sender<TracedCommand>,
}

/// The error for commands sent after the event loop has stopped, because the daemon is shutting down.
#[derive(Debug, thiserror::Error)]
#[error("the daemon is shutting down")]
pub struct LoopEnded;

impl LoopHandle {
    /// Creates the sender of commands, and the receiver for the event loop.
    pub(super) fn new() -> (Self, mpsc::Receiver<TracedCommand>) {
        let (commands, receiver) = mpsc::channel(COMMANDS_MAX);
        (Self { commands }, receiver)
    }

    /// Runs a closure on `Control` and returns its result.
    pub async fn read_control<T: Send + 'static>(
        &self,
        read: impl FnOnce(Option<&Control>, Now) -> T + Send + 'static,
    ) -> Result<T, LoopEnded> {
        let (sender, receiver) = oneshot::channel();
        let command = Command::ReadControl(Box::new(move |control, now| {
            // The caller may have gone away meanwhile.
            let _ = sender.send(read(control, now));
        }));
        self.send(command).await?;
        receiver.await.map_err(|_| LoopEnded)
    }

    /// Runs a function on this node's membership, and waits for the result that it sends.
    pub(super) async fn call_member<T: Send + 'static>(
        &self,
        call: impl FnOnce(&mut Member, oneshot::Sender<Result<T, WriteError>>) + Send + 'static,
    ) -> Result<T, WriteError> {
        let result = self.request(|reply| {
            Command::WithMember(Box::new(move |member| match member {
                Some(member) => call(member, reply),
                None => drop(reply.send(Err(WriteError::NoCluster))),
            }))
        });
        result.await.map_err(|LoopEnded| WriteError::ShuttingDown)?
    }

    /// Runs a function on this node's membership and returns its result.
    pub(super) async fn read_member<T: Send + 'static>(
        &self,
        read: impl FnOnce(&Member) -> Result<T, WriteError> + Send + 'static,
    ) -> Result<T, WriteError> {
        // The caller may have gone away meanwhile.
        self.call_member(move |member, reply| drop(reply.send(read(member))))
            .await
    }

    /// Sends a command that contains the sender for its result, and waits for the result.
    pub(super) async fn request<T>(
        &self,
        command: impl FnOnce(oneshot::Sender<T>) -> Command,
    ) -> Result<T, LoopEnded> {
        let (sender, receiver) = oneshot::channel();
        self.send(command(sender)).await?;
        receiver.await.map_err(|_| LoopEnded)
    }

    async fn send(&self, command: Command) -> Result<(), LoopEnded> {
        self.commands
            .send((tracing::Span::current(), command))
            .await
            .map_err(|_| LoopEnded)
    }
}

#[cfg(test)]
mod tests {
    use shoal_containers::log_capture::LogCapture;

    use super::*;

    #[tokio::test]
    async fn log_lines_of_a_command_name_its_request() {
        use tracing::Instrument;
        let logged = LogCapture::capture();
        let (handle, mut commands) = LoopHandle::new();
        let request = async move { handle.read_control(|_, _| ()).await }
            .instrument(tracing::info_span!("request", id = 7));
        let answer = async {
            let (span, command) = commands.recv().await.unwrap();
            span.in_scope(|| tracing::info!("working"));
            if let Command::ReadControl(read) = command {
                read(None, Now::default());
            }
        };
        let (result, ()) = tokio::join!(request, answer);
        assert!(result.is_ok());
        let line = logged.lines().pop().unwrap();
        assert_eq!(
            (&line["fields"]["message"], &line["span"]["id"]),
            (&"working".into(), &7.into()),
            "{line}"
        );
    }
}
