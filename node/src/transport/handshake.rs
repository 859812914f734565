//! The handshake `/shoal/hello/1`, in which both sides of a connection present their certificates.

use std::io;
use std::time::Duration;

use shoal_control::membership::dialer::HANDSHAKE_TIMEOUT;
use shoal_identity::Certificate;
use tokio::time::timeout;

use super::Refusal;
use super::link::Peer;
use super::state::SharedState;
use super::stream::PeerStream;
use super::wire::{self, Hello, HelloReply, Purpose};

/// Timeout for writing a response.
const REPLY_TIMEOUT: Duration = Duration::from_secs(5);

/// The outcome of a handshake for the node that dialled.
#[derive(Debug)]
pub(super) enum Outcome {
    /// Both nodes admit each other.
    Admitted(Peer),
    /// The other node refuses. It may have proved that it belongs to the same cluster.
    Refused(Refusal, Option<Certificate>),
    /// This node refuses the other one's certificate.
    Untrusted(Refusal),
    /// There was no valid response.
    Failed(io::Error),
}

/// Performs the handshake on a connection that this node dialled, and verifies the response.
pub(super) async fn initiate(
    shared: &SharedState,
    public_key: &[u8; 32],
    purpose: Purpose,
    stream: &mut PeerStream,
) -> Outcome {
    let Some(introduction) = shared.introduction() else {
        return Outcome::Untrusted(Refusal::NotInCluster);
    };

    let hello = Hello {
        purpose,
        introduction,
    };
    let exchange = async {
        wire::write(stream, &hello).await?;
        wire::read::<HelloReply>(stream).await
    };
    let reply = match timeout(HANDSHAKE_TIMEOUT, exchange).await {
        Ok(Ok(reply)) => reply,
        Ok(Err(error)) => return Outcome::Failed(error),
        Err(_) => return Outcome::Failed(io::ErrorKind::TimedOut.into()),
    };

    match reply {
        HelloReply::Refused(reason, certificate) => {
            let by =
                certificate.and_then(|certificate| shared.admit(&certificate, public_key).ok());
            Outcome::Refused(reason, by)
        }
        HelloReply::Welcome(theirs) => match shared.admit(&theirs.certificate, public_key) {
            Err(refusal) => Outcome::Untrusted(refusal),
            Ok(certificate) => Outcome::Admitted(Peer {
                certificate,
                incarnation: theirs.incarnation,
                advertise: theirs.advertise,
                dialled: true,
            }),
        },
    }
}

/// The first message of a handshake, after verification.
#[derive(Debug)]
pub(super) struct Greeting {
    pub(super) purpose: Purpose,
    /// The port that the caller advertises.
    pub(super) port: u16,
    pub(super) peer: Result<Peer, Refusal>,
    /// True if the caller is refused because it belongs to another cluster.
    pub(super) is_foreign: bool,
}

/// Reads the first message of a handshake from the node that dialled, and verifies it. Does not respond yet.
pub(super) async fn read_hello(
    shared: &SharedState,
    public_key: &[u8; 32],
    stream: &mut PeerStream,
) -> io::Result<Greeting> {
    let hello: Hello = timeout(HANDSHAKE_TIMEOUT, wire::read(stream)).await??;
    let theirs = hello.introduction;

    let peer = shared
        .admit(&theirs.certificate, public_key)
        .map(|certificate| Peer {
            certificate,
            incarnation: theirs.incarnation,
            advertise: theirs.advertise,
            dialled: false,
        });

    Ok(Greeting {
        purpose: hello.purpose,
        port: theirs.advertise.port(),
        is_foreign: peer.is_err() && shared.is_foreign(&theirs.certificate, public_key),
        peer,
    })
}

/// Responds to a handshake with this node's own certificate or with a refusal.
pub(super) async fn reply(
    shared: &SharedState,
    refusal: Option<Refusal>,
    stream: &mut PeerStream,
) -> io::Result<()> {
    let reply = match (refusal, shared.introduction()) {
        (None, Some(introduction)) => HelloReply::Welcome(introduction),
        (None, None) => HelloReply::Refused(Refusal::NotInCluster, None),
        (Some(refusal), own) => HelloReply::Refused(refusal, own.map(|own| own.certificate)),
    };
    timeout(REPLY_TIMEOUT, wire::write(stream, &reply)).await?
}
