//! Frames on streams, and the messages of `/shoal/hello/1`, `/shoal/join/N`, `/shoal/renew/1` and `/shoal/secret/2`.
//!
//! A frame is its length in four bytes, big-endian, followed by a frame of `protocol::codec`. A length of zero is a
//! keep-alive without content.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use shoal_protocol::TaskId;
use shoal_protocol::codec;
use shoal_protocol::credentials::token::JoinSecret;
use shoal_protocol::spec::Availability;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use zeroize::Zeroizing;

use super::{JoinRefusal, JoinReply, Refusal, Renewed, SecretKind};

/// Size of the length before each frame.
pub(super) const LENGTH_BYTES: usize = 4;

/// Maximum size of a frame before admission. If a peer announces a larger one, reading fails.
pub(super) const EARLY_FRAME_BYTES_MAX: usize = 16 * 1024;

/// Timeout for one step of a handshake.
pub(super) const HELLO_TIMEOUT: Duration = Duration::from_secs(3);

/// The purpose of a handshake.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Purpose {
    /// The connection becomes a link.
    Link,
    /// The caller only checks that the node responds.
    Probe,
    /// The caller presents a new certificate on an existing link.
    Refresh,
}

/// A node's part of a handshake. Noise has already proved that the node owns the certificate's key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Introduction {
    /// The certificate, DER.
    pub(super) certificate: Vec<u8>,
    /// Random number that is drawn when the process starts. It distinguishes a restarted node from a second connection
    /// of the same process.
    pub(super) incarnation: u64,
    /// Address at which the node can be dialled.
    pub(super) advertise: SocketAddr,
}

/// The first frame of a handshake, from the node that dialled.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Hello {
    pub(super) purpose: Purpose,
    pub(super) introduction: Introduction,
}

/// The response in a handshake.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum HelloReply {
    /// The dialling node is admitted.
    Welcome(Introduction),
    /// The dialling node is refused. If the refusing node is in a cluster, it adds its certificate.
    Refused(Refusal, Option<Vec<u8>>),
}

/// Requests of a joining node. There are two steps, so that the secret is sent only to a manager of the token's
/// cluster.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum JoinStep {
    /// Asks for the cluster's root and the node's certificate.
    Root,
    /// Asks to be admitted.
    Admit {
        /// The secret of the join token.
        secret: JoinSecret,
        /// Address at which the joining node can be dialled.
        advertise: SocketAddr,
        /// Availability with which the node wants to join.
        availability: Availability,
    },
}

/// Responses to [`JoinStep`].
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum JoinResponse {
    /// The response to [`JoinStep::Root`].
    Root {
        /// The cluster's root, PEM.
        root_pem: String,
        /// The responding node's certificate, DER.
        certificate: Vec<u8>,
        /// Addresses of managers, if the responding node is a worker and so cannot admit others.
        managers: Vec<SocketAddr>,
    },
    /// The response to [`JoinStep::Admit`].
    Admitted(JoinReply),
    /// The request is refused.
    Refused(JoinRefusal),
}

/// A manager's response to a member that wants a new certificate.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum RenewResponse {
    /// The new certificate.
    Renewed(Renewed),
    /// The reason for refusing it.
    Refused(String),
}

/// The request of a member that prepares a task.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct SecretRequest {
    /// The task, which must run on the requesting node.
    pub(super) task: TaskId,
    /// The data that the task needs.
    pub(super) what: SecretKind,
}

/// A manager's response. It has no `Debug`, so that secrets are not logged by accident.
#[derive(Serialize, Deserialize)]
pub(crate) enum SecretResponse {
    /// The requested data.
    Secret(#[serde(with = "serde_bytes")] Vec<u8>),
    /// The reason why the data is not available yet. The node may ask again.
    NotYet(String),
    /// The reason why the task does not get the data.
    Refused(String),
}

/// Writes one message and flushes it.
pub(super) async fn write<T: Serialize>(
    stream: &mut (impl AsyncWrite + Unpin),
    message: &T,
) -> io::Result<()> {
    let frame = Zeroizing::new(codec::encode(message).map_err(io::Error::other)?);

    // Two writes would become two packets, and the loss of either would delay the message.
    let whole = Zeroizing::new([&length(&frame), frame.as_slice()].concat());
    stream.write_all(&whole).await?;
    stream.flush().await
}

/// Reads one message of at most [`EARLY_FRAME_BYTES_MAX`] bytes.
pub(super) async fn read<T: DeserializeOwned>(
    stream: &mut (impl AsyncRead + Unpin),
) -> io::Result<T> {
    read_at_most(EARLY_FRAME_BYTES_MAX, stream).await
}

/// Reads one message of at most `limit` bytes.
pub(super) async fn read_at_most<T: DeserializeOwned>(
    limit: usize,
    stream: &mut (impl AsyncRead + Unpin),
) -> io::Result<T> {
    let length = stream.read_u32().await? as usize;
    if length > limit {
        return Err(invalid(format!(
            "a frame of {length} bytes exceeds the limit of {limit}"
        )));
    }

    let mut frame = Zeroizing::new(vec![0; length]);
    stream.read_exact(&mut frame).await?;
    codec::decode_lenient(&frame).map_err(|error| invalid(error.to_string()))
}

/// Returns the length prefix of a frame.
pub(super) fn length(frame: &[u8]) -> [u8; LENGTH_BYTES] {
    u32::try_from(frame.len())
        .expect("the codec limits frames to far less")
        .to_be_bytes()
}

/// Returns the error for a peer that violates the protocol.
pub(super) fn invalid(reason: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, reason.into())
}
