//! The event bus: broadcasts events to subscribers, and keeps a bounded history of past ones.

use std::collections::VecDeque;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::broadcast;

use super::message::Event;

/// Upper bound on events in the history; the oldest are dropped. Docker remembers 256.
pub const HISTORY_MAX: usize = 1024;
/// Upper bound on the bytes of all events in the history; the oldest are dropped.
const HISTORY_BYTES_MAX: usize = 4 << 20;
/// Upper bound on events queued for one subscriber. A slower subscriber gets an error and is dropped.
const LAG_MAX: usize = 1024;

/// The events of this node. Publishing never waits for a subscriber.
pub struct EventBus {
    history: Mutex<History>,
    subscribers: broadcast::Sender<Arc<Event>>,
}

#[derive(Default)]
struct History {
    events: VecDeque<Arc<Event>>,
    bytes: usize,
}

/// The past events and a stream of the later ones, without a gap or an overlap.
pub(crate) struct Subscription {
    /// Past events, oldest first.
    pub(crate) history: Vec<Arc<Event>>,
    /// Receives the events that are published later.
    pub(crate) receiver: broadcast::Receiver<Arc<Event>>,
}

impl Default for EventBus {
    fn default() -> Self {
        Self {
            history: Mutex::default(),
            subscribers: broadcast::Sender::new(LAG_MAX),
        }
    }
}

impl EventBus {
    /// Publishes an event.
    pub fn publish(&self, event: Event) {
        let event = Arc::new(event);
        let mut history = self.history.lock();
        history.bytes += event.bytes();
        history.events.push_back(event.clone());
        while history.events.len() > HISTORY_MAX || history.bytes > HISTORY_BYTES_MAX {
            let Some(oldest) = history.events.pop_front() else {
                break;
            };
            history.bytes -= oldest.bytes();
        }

        // Sent while the lock is held, so that a new subscriber neither misses the event nor gets it twice. Having no
        // subscriber is not an error.
        let _ = self.subscribers.send(event);
    }

    /// Returns the past events and subscribes to the later ones.
    pub(crate) fn subscribe(&self) -> Subscription {
        let history = self.history.lock();
        Subscription {
            history: history.events.iter().cloned().collect(),
            receiver: self.subscribers.subscribe(),
        }
    }
}

#[cfg(test)]
mod tests {
    use shoal_protocol::WallTime;

    use super::*;
    use crate::events::message::Scope;

    fn event(number: u64, padding: usize) -> Event {
        Event {
            kind: "service",
            action: "update",
            id: number.to_string(),
            attributes: [("name".to_owned(), "x".repeat(padding))].into(),
            scope: Scope::Swarm,
            time: WallTime(number),
        }
    }

    #[test]
    fn the_history_is_bounded_in_number_and_bytes() {
        let bus = EventBus::default();
        for number in 0..2000 {
            bus.publish(event(number, 0));
        }
        let history = bus.subscribe().history;
        assert_eq!(
            (
                history.len(),
                history[0].time.0,
                history[HISTORY_MAX - 1].time.0
            ),
            (HISTORY_MAX, 976, 1999)
        );
        for number in 2000..2100 {
            bus.publish(event(number, 1 << 20));
        }
        assert_eq!(bus.subscribe().history.len(), 3);
        bus.publish(event(3000, 8 << 20));
        assert_eq!(bus.subscribe().history.len(), 0);
    }

    #[tokio::test]
    async fn history_and_live_stream_have_no_gap_or_overlap() {
        let bus = EventBus::default();
        bus.publish(event(1, 0));
        let mut subscription = bus.subscribe();
        bus.publish(event(2, 0));
        assert_eq!(
            subscription
                .history
                .iter()
                .map(|event| event.time.0)
                .collect::<Vec<_>>(),
            [1]
        );
        assert_eq!(subscription.receiver.recv().await.unwrap().time.0, 2);
    }
}
