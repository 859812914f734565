//! The bypass: a second connection between two managers, on which lease renewals overtake bulk data.
//!
//! Yamux serves its streams round-robin, so a message waits for 16 KiB of each busy one. While a link is busy, renewals
//! are *copied* to its bypass. Leases tolerate duplicated and reordered messages, so a broken bypass loses nothing.

use std::io;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use shoal_protocol::NodeId;
use shoal_protocol::peer::lease::LeaseMessage;
use shoal_protocol::peer::message::PeerMessage;
use tokio::sync::mpsc;
use tokio::time::timeout;

use super::stream::PeerStream;
use super::{TransportEvent, wire};

/// Upper bound on the messages queued for a bypass. Further ones are sent only on the link.
const QUEUE_MAX: usize = 16;

/// Interval of keep-alives, and minimum time between two dials.
const INTERVAL: Duration = Duration::from_secs(5);

/// Silence after which a bypass is closed.
const SILENCE_MAX: Duration = Duration::from_secs(15);

/// The sending end of a link's bypass.
#[derive(Debug, Default)]
pub(super) struct Bypass {
    queue: Mutex<Option<mpsc::Sender<LeaseMessage>>>,
    dialled_at: Mutex<Option<Instant>>,
}

impl Bypass {
    /// Returns true, and records the attempt, if there is no connection and one may be dialled now.
    pub(super) fn take_dial(&self) -> bool {
        let mut dialled_at = self.dialled_at.lock();
        let is_due = dialled_at.is_none_or(|at| at.elapsed() >= INTERVAL) && !self.is_open();
        if is_due {
            *dialled_at = Some(Instant::now());
        }
        is_due
    }

    pub(super) fn is_open(&self) -> bool {
        self.queue
            .lock()
            .as_ref()
            .is_some_and(|queue| !queue.is_closed())
    }

    pub(super) fn send(&self, message: &LeaseMessage) {
        if let Some(queue) = &*self.queue.lock() {
            let _ = queue.try_send(message.clone());
        }
    }

    /// Carries messages in both directions, until the stream fails or another replaces it. `None` is a keep-alive.
    pub(super) async fn run(
        &self,
        from: NodeId,
        stream: PeerStream,
        events: &mpsc::Sender<TransportEvent>,
    ) -> io::Result<()> {
        let (sender, mut queue) = mpsc::channel(QUEUE_MAX);
        *self.queue.lock() = Some(sender);
        let (mut reader, mut writer) = tokio::io::split(stream);

        let write = async {
            loop {
                let next = match timeout(INTERVAL, queue.recv()).await {
                    Ok(Some(message)) => Some(message),
                    Ok(None) => return io::Result::Ok(()),
                    Err(_elapsed) => None,
                };
                wire::write(&mut writer, &next).await?;
            }
        };

        let read = async {
            loop {
                let message: Option<LeaseMessage> =
                    timeout(SILENCE_MAX, wire::read(&mut reader)).await??;
                let Some(message) = message.map(PeerMessage::Lease) else {
                    continue;
                };
                let event = TransportEvent::Message { from, message };
                if events.send(event).await.is_err() {
                    return io::Result::Ok(());
                }
            }
        };

        tokio::select! {
            ended = write => ended,
            ended = read => ended,
        }
    }
}

/// Returns the message if it may use a bypass. A release may not, as it has to follow its holder's last records.
pub(super) fn renewal(message: &PeerMessage) -> Option<&LeaseMessage> {
    let PeerMessage::Lease(message) = message else {
        return None;
    };
    let is_request =
        matches!(message, LeaseMessage::Request { releases, .. } if releases.is_empty());
    (is_request || matches!(message, LeaseMessage::Answers { .. })).then_some(message)
}
