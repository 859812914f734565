//! The receive window of a channel: how it grows at the cost of the budget of buffers, and shrinks again.
//!
//! At all times it is the sum of the sender's credit, the bytes in transit or unread, and what the sender is owed.

use std::sync::Arc;

use shoal_proxy::{Grant, Share};

/// The credit that each direction has without any frame. It is a part of the protocol.
pub(super) const WINDOW_BYTES_MIN: usize = 32 << 10;

/// The window of a new channel while the budget has room. The tunnel of a published port begins with as much.
pub(super) const WINDOW_BYTES_FIRST: usize = 256 << 10;

const WINDOW_BYTES_MAX: usize = 4 << 20;

/// The budget has room while it would pay for a window's last doubling. Below that, it is kept for proven transfers.
const ROOM_BYTES: usize = WINDOW_BYTES_MAX / 2;

pub(super) struct Window {
    /// A power of two.
    size: usize,
    /// The part that the sender has not been given yet.
    owed: usize,
    is_sender_blocked: bool,
    activity: Activity,
    buffers: Arc<Share>,
    /// One for each doubling.
    grants: Vec<Grant>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Activity {
    /// Bytes were read since the last check.
    Active,
    Idle,
    /// The sender was asked for its credit. It is not asked again, as version 0.4 does not respond.
    Reclaimed,
}

impl Window {
    pub(super) fn new(buffers: &Arc<Share>) -> Self {
        Self {
            size: WINDOW_BYTES_MIN,
            owed: 0,
            is_sender_blocked: false,
            activity: Activity::Active,
            buffers: buffers.clone(),
            grants: Vec::new(),
        }
    }

    /// Grows to the first size if the budget has room. Returns the credit that is due.
    pub(super) fn open(&mut self) -> Option<usize> {
        self.grow_to_first_size();
        self.take_credit()
    }

    /// Returns true if the sender can have used so much credit that the reader has not consumed.
    pub(super) fn has_room(&self, bytes: usize) -> bool {
        bytes <= self.size - self.owed
    }

    pub(super) fn record_blocked(&mut self) {
        self.is_sender_blocked = true;
    }

    /// Records that the reader has taken bytes, and whether those were all. Returns the credit that is due.
    pub(super) fn consume(&mut self, bytes: usize, is_drained: bool) -> Option<usize> {
        self.owed += bytes;
        self.activity = Activity::Active;

        // Both ends now wait for nothing but the window.
        if is_drained && std::mem::take(&mut self.is_sender_blocked) && self.size < WINDOW_BYTES_MAX
        {
            self.double();
            self.grow_to_first_size();
        }
        self.take_credit()
    }

    /// Returns true if the sender should be asked for its credit. It is called at an interval.
    pub(super) fn check_idle(&mut self) -> bool {
        let is_wanted = self.size > WINDOW_BYTES_MIN && !self.buffers.has_room(ROOM_BYTES);
        match self.activity {
            Activity::Active => self.activity = Activity::Idle,
            Activity::Idle if is_wanted => {
                self.activity = Activity::Reclaimed;
                return true;
            }
            Activity::Idle | Activity::Reclaimed => {}
        }
        false
    }

    /// Shrinks by the credit that the sender has given up. Returns the rest of that, if it is due.
    pub(super) fn release(&mut self, bytes: usize) -> Option<usize> {
        self.owed += bytes;
        while self.size > WINDOW_BYTES_MIN && self.owed >= self.size / 2 {
            self.size /= 2;
            self.owed -= self.size;
            self.grants.pop();
        }
        self.take_credit()
    }

    fn grow_to_first_size(&mut self) {
        while self.size < WINDOW_BYTES_FIRST && self.buffers.has_room(ROOM_BYTES) && self.double() {
        }
    }

    /// Returns false if the budget does not allow it.
    fn double(&mut self) -> bool {
        let Some(grant) = self.buffers.take(self.size) else {
            return false;
        };

        self.grants.push(grant);
        self.owed += self.size;
        self.size *= 2;
        true
    }

    fn take_credit(&mut self) -> Option<usize> {
        (self.owed >= self.size / 4).then(|| std::mem::take(&mut self.owed))
    }
}
