//! Distributes events to the clients that listen, and remembers the latest ones for clients that ask for past events.

use std::collections::VecDeque;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::broadcast;

use super::message::Event;

/// Upper bound on remembered events; the oldest are dropped. Docker remembers 256.
pub const REMEMBERED_MAX: usize = 1024;
/// Upper bound on the bytes of all remembered events; the oldest are dropped.
const REMEMBERED_BYTES_MAX: usize = 4 << 20;
/// Upper bound on events that wait for one listener. A slower listener gets an error and is dropped.
const BEHIND_MAX: usize = 1024;

/// The events of this node. Publishing never waits for a listener.
pub struct Hub {
    remembered: Mutex<Remembered>,
    listeners: broadcast::Sender<Arc<Event>>,
}

#[derive(Default)]
struct Remembered {
    events: VecDeque<Arc<Event>>,
    bytes: usize,
}

/// The past events and a stream of the later ones, without a gap or an overlap.
pub struct Listening {
    /// Remembered events, oldest first.
    pub before: Vec<Arc<Event>>,
    /// Receives the events that are published later.
    pub from_now_on: broadcast::Receiver<Arc<Event>>,
}

impl Default for Hub {
    fn default() -> Self {
        Self { remembered: Mutex::default(), listeners: broadcast::Sender::new(BEHIND_MAX) }
    }
}

impl Hub {
    /// Publishes an event.
    pub fn publish(&self, event: Event) {
        let event = Arc::new(event);
        let mut remembered = self.remembered.lock();
        remembered.bytes += event.bytes();
        remembered.events.push_back(event.clone());
        while remembered.events.len() > REMEMBERED_MAX || remembered.bytes > REMEMBERED_BYTES_MAX {
            let Some(oldest) = remembered.events.pop_front() else { break };
            remembered.bytes -= oldest.bytes();
        }
        // Sent while the lock is held, so that a new listener neither misses the event nor gets it twice. Having no
        // listener is no error.
        let _ = self.listeners.send(event);
    }

    /// Returns the past events and subscribes to the later ones.
    pub fn listen(&self) -> Listening {
        let remembered = self.remembered.lock();
        Listening { before: remembered.events.iter().cloned().collect(), from_now_on: self.listeners.subscribe() }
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
    fn remembered_events_are_bounded_in_number_and_bytes() {
        let hub = Hub::default();
        for number in 0..2000 {
            hub.publish(event(number, 0));
        }
        let before = hub.listen().before;
        assert_eq!((before.len(), before[0].time.0, before[REMEMBERED_MAX - 1].time.0), (REMEMBERED_MAX, 976, 1999));
        for number in 2000..2100 {
            hub.publish(event(number, 1 << 20));
        }
        assert_eq!(hub.listen().before.len(), 3);
        hub.publish(event(3000, 8 << 20));
        assert_eq!(hub.listen().before.len(), 0);
    }

    #[tokio::test]
    async fn an_event_is_either_remembered_or_still_to_come() {
        let hub = Hub::default();
        hub.publish(event(1, 0));
        let mut listening = hub.listen();
        hub.publish(event(2, 0));
        assert_eq!(listening.before.iter().map(|event| event.time.0).collect::<Vec<_>>(), [1]);
        assert_eq!(listening.from_now_on.recv().await.unwrap().time.0, 2);
    }
}
