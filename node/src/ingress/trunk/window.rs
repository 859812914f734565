//! The receive window of a channel: how it grows within the buffer budget, and how it shrinks again.
//!
//! Its size is always the sum of the sender's credit, the bytes in transit or unread, and the credit that the sender is
//! owed.

use std::sync::Arc;

use shoal_proxy::{Grant, Share};

/// The credit that each direction starts with, before any frame. It is part of the protocol.
pub(super) const WINDOW_BYTES_MIN: usize = 32 << 10;

/// The window of a new channel while the budget has headroom. The tunnel of a published port starts with the same size.
pub(super) const WINDOW_BYTES_FIRST: usize = 256 << 10;

const WINDOW_BYTES_MAX: usize = 4 << 20;

/// The budget has headroom while it can cover a window's last doubling. The rest is reserved for transfers that have
/// proved to need a larger window.
const HEADROOM_BYTES: usize = WINDOW_BYTES_MAX / 2;

pub(super) struct Window {
    /// A power of two.
    size: usize,
    /// The credit that has not been sent to the sender yet.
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
    /// The sender was asked for its credit. It is not asked again until it has been active.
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

    /// Grows to the initial size if the budget has headroom. Returns the credit that is due.
    pub(super) fn open(&mut self) -> Option<usize> {
        self.grow_to_first_size();
        self.take_credit()
    }

    /// Returns true if the sender's credit can cover this many bytes that the reader has not consumed.
    pub(super) fn can_hold(&self, bytes: usize) -> bool {
        bytes <= self.size - self.owed
    }

    pub(super) fn record_blocked(&mut self) {
        self.is_sender_blocked = true;
    }

    /// Records that the reader has consumed bytes, and whether none are left. Returns the credit that is due.
    pub(super) fn consume(&mut self, bytes: usize, is_drained: bool) -> Option<usize> {
        self.owed += bytes;
        self.activity = Activity::Active;

        // The reader has caught up and the sender is blocked, so the window is the bottleneck.
        let is_bottleneck = is_drained && std::mem::take(&mut self.is_sender_blocked);
        if is_bottleneck && self.size < WINDOW_BYTES_MAX {
            self.double();
            self.grow_to_first_size();
        }
        self.take_credit()
    }

    /// Returns true if the sender should be asked to release its credit. Called periodically.
    pub(super) fn check_idle(&mut self) -> bool {
        let should_shrink = self.size > WINDOW_BYTES_MIN && !self.buffers.has_room(HEADROOM_BYTES);
        match self.activity {
            Activity::Active => self.activity = Activity::Idle,
            Activity::Idle if should_shrink => {
                self.activity = Activity::Reclaimed;
                return true;
            }
            Activity::Idle | Activity::Reclaimed => {}
        }
        false
    }

    /// Shrinks by the credit that the sender has released. Returns the remainder as new credit, if that is due.
    pub(super) fn release(&mut self, bytes: usize) -> Option<usize> {
        self.owed += bytes;
        // Each step undoes one doubling. It takes only owed credit, since the sender may still use the rest.
        while self.size > WINDOW_BYTES_MIN && self.owed >= self.size / 2 {
            self.size /= 2;
            self.owed -= self.size;
            self.grants.pop();
        }
        self.take_credit()
    }

    fn grow_to_first_size(&mut self) {
        while self.size < WINDOW_BYTES_FIRST && self.buffers.has_room(HEADROOM_BYTES) {
            if !self.double() {
                break;
            }
        }
    }

    /// Doubles the window. Returns false if the budget does not allow it.
    fn double(&mut self) -> bool {
        let Some(grant) = self.buffers.take(self.size) else {
            return false;
        };

        self.grants.push(grant);
        self.owed += self.size;
        self.size *= 2;
        true
    }

    /// Takes the owed credit once it amounts to a quarter of the window, so that small reads do not each cost a frame.
    fn take_credit(&mut self) -> Option<usize> {
        (self.owed >= self.size / 4).then(|| std::mem::take(&mut self.owed))
    }
}
