//! The channels of one end of a trunk: their flow control, and the order in which their frames are sent.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use shoal_proxy::Share;
use tokio::io::ReadBuf;
use tokio_util::sync::CancellationToken;

use super::frame::{DATA_BYTES_MAX, Frame};
use super::window::{WINDOW_BYTES_MIN, Window};

/// Upper bound on the open channels of the near end. Beyond it, that end starts another trunk.
const CHANNELS_MAX: usize = 16_384;

/// Upper bound on the frames that wait to be sent. Only a peer that sends without reading can exceed it, which ends the
/// trunk.
const OUTBOX_MAX: usize = 16 * CHANNELS_MAX;

const OWNED: &str = "a channel is removed only when it is dropped";

#[derive(Default)]
pub(super) struct State {
    channels: BTreeMap<u32, Entry>,
    outbox: Outbox,
    /// Number of channels that this end has opened, which is 0 at the far end.
    opened: u32,
    has_ended: bool,
}

#[derive(Default)]
struct Outbox {
    frames: VecDeque<(u32, Frame)>,
    driver: Option<Waker>,
}

struct Entry {
    inbound: Inbound,
    outbound: Outbound,
    /// True once the other end, or the trunk, is gone.
    is_reset: bool,
    gone: CancellationToken,
}

struct Inbound {
    unread: VecDeque<u8>,
    window: Window,
    is_finished: bool,
    reader: Option<Waker>,
}

#[derive(Default)]
struct Outbound {
    credit: usize,
    /// True while the outbox has data of this channel. Queuing one frame at a time makes the channels take turns.
    is_queued: bool,
    is_finished: bool,
    writer: Option<Waker>,
}

impl State {
    /// Adds a channel at the near end, and returns its ID.
    pub(super) fn open(&mut self, buffers: &Arc<Share>) -> Option<u32> {
        if self.has_ended || self.channels.len() >= CHANNELS_MAX {
            return None;
        }

        self.opened = self.opened.checked_add(1)?;
        self.outbox.push(self.opened, Frame::Open);
        self.add(self.opened, buffers);
        Some(self.opened)
    }

    /// Adds a channel at the far end. Its limit is higher, as it may still have channels that the near end has closed.
    pub(super) fn accept(&mut self, id: u32, buffers: &Arc<Share>) -> io::Result<()> {
        self.outbox.check()?;
        if self.channels.len() >= 4 * CHANNELS_MAX || self.channels.contains_key(&id) {
            return Err(violation("opens too many channels, or one twice"));
        }

        self.add(id, buffers);
        Ok(())
    }

    fn add(&mut self, id: u32, buffers: &Arc<Share>) {
        let mut entry = Entry::new(buffers);
        if let Some(credit) = entry.inbound.window.open() {
            // Unlike other credit, it must not overtake the frame that opens the channel.
            self.outbox.frames.push_back((id, Frame::Credit(credit)));
            wake(&mut self.outbox.driver);
        }
        self.channels.insert(id, entry);
    }

    /// Reclaims the credit of the channels that have been idle since the last call, if their budget is running low.
    pub(super) fn reclaim_idle(&mut self) {
        for (id, entry) in &mut self.channels {
            if entry.inbound.window.check_idle() {
                self.outbox.push(*id, Frame::Reclaim);
            }
        }
    }

    /// Processes a frame from the other end. Frames for a channel that was closed here are dropped.
    pub(super) fn receive(&mut self, id: u32, frame: Frame) -> io::Result<()> {
        self.outbox.check()?;
        let Some(entry) = self.channels.get_mut(&id) else {
            return Ok(());
        };

        match frame {
            Frame::Open => return Err(violation("opens a channel twice")),
            Frame::Data(data) => entry.inbound.store(&data)?,
            Frame::Credit(bytes) => {
                entry.outbound.credit = entry.outbound.credit.saturating_add(bytes);
                wake(&mut entry.outbound.writer);
            }
            Frame::Reclaim => {
                // The smallest window costs no budget, so that much credit is kept and the channel can resume at once.
                let surplus = entry.outbound.credit.saturating_sub(WINDOW_BYTES_MIN);
                entry.outbound.credit -= surplus;
                self.outbox
                    .push(id, Frame::Release(surplus.min(u32::MAX as usize)));
            }
            Frame::Release(bytes) => {
                let window = &mut entry.inbound.window;
                if !window.can_hold(entry.inbound.unread.len().saturating_add(bytes)) {
                    return Err(violation("releases more credit than it has"));
                }
                if let Some(credit) = window.release(bytes) {
                    self.outbox.push(id, Frame::Credit(credit));
                }
            }
            Frame::Blocked => entry.inbound.window.record_blocked(),
            Frame::Finish => {
                entry.inbound.is_finished = true;
                wake(&mut entry.inbound.reader);
            }
            Frame::Reset => entry.reset(),
        }
        Ok(())
    }

    /// Returns the next frame to send; `None` once the near end has no channel left.
    pub(super) fn poll_outgoing(&mut self, cx: &Context<'_>) -> Poll<Option<(u32, Frame)>> {
        let Some((id, frame)) = self.outbox.frames.pop_front() else {
            // Only the near end ends an empty trunk. The far end cannot know whether another channel is on its way.
            if self.opened > 0 && self.channels.is_empty() {
                self.has_ended = true;
                return Poll::Ready(None);
            }
            self.outbox.driver = Some(cx.waker().clone());
            return Poll::Pending;
        };

        if let (Frame::Data(_), Some(entry)) = (&frame, self.channels.get_mut(&id)) {
            entry.outbound.is_queued = false;
            wake(&mut entry.outbound.writer);
        }
        Poll::Ready(Some((id, frame)))
    }

    pub(super) fn has_outgoing(&self) -> bool {
        !self.outbox.frames.is_empty()
    }

    pub(super) fn poll_read(
        &mut self,
        id: u32,
        cx: &Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let Entry {
            inbound,
            is_reset,
            gone,
            ..
        } = self.channels.get_mut(&id).expect(OWNED);

        if !inbound.unread.is_empty() {
            if let Some(credit) = inbound.read(buffer) {
                self.outbox.push(id, Frame::Credit(credit));
            }
            return Poll::Ready(Ok(()));
        }

        // `Entry::reset` leaves this to the reader if data was still unread.
        if *is_reset {
            gone.cancel();
        }
        // A reset also follows a clean finish, when the other end drops its channel. That is not an error.
        if inbound.is_finished {
            Poll::Ready(Ok(()))
        } else if *is_reset {
            Poll::Ready(Err(io::ErrorKind::ConnectionReset.into()))
        } else {
            inbound.reader = Some(cx.waker().clone());
            Poll::Pending
        }
    }

    pub(super) fn poll_write(
        &mut self,
        id: u32,
        cx: &Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let Entry {
            outbound, is_reset, ..
        } = self.channels.get_mut(&id).expect(OWNED);

        if *is_reset || outbound.is_finished {
            return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()));
        }
        if outbound.credit == 0 || outbound.is_queued {
            outbound.writer = Some(cx.waker().clone());
            return Poll::Pending;
        }

        let length = bytes.len().min(outbound.credit).min(DATA_BYTES_MAX);
        outbound.credit -= length;
        outbound.is_queued = true;

        // This precedes the data, so that the receiver knows of it when its reader catches up, and grows the window.
        if outbound.credit == 0 {
            self.outbox.push(id, Frame::Blocked);
        }
        self.outbox
            .push(id, Frame::Data(Bytes::copy_from_slice(&bytes[..length])));
        Poll::Ready(Ok(length))
    }

    pub(super) fn finish(&mut self, id: u32) {
        let outbound = &mut self.channels.get_mut(&id).expect(OWNED).outbound;
        if !std::mem::replace(&mut outbound.is_finished, true) {
            self.outbox.push(id, Frame::Finish);
        }
    }

    pub(super) fn close(&mut self, id: u32) {
        self.channels.remove(&id);
        self.outbox.push(id, Frame::Reset);
    }

    pub(super) fn gone(&self, id: u32) -> CancellationToken {
        self.channels.get(&id).expect(OWNED).gone.clone()
    }

    /// Resets all channels, because the stream has ended.
    pub(super) fn end(&mut self) {
        self.has_ended = true;
        self.outbox = Outbox::default();
        self.channels.values_mut().for_each(Entry::reset);
    }

    pub(super) fn has_ended(&self) -> bool {
        self.has_ended
    }
}

impl Outbox {
    fn push(&mut self, id: u32, frame: Frame) {
        // Credit does not wait behind data, or uploads would slow downloads down.
        if matches!(frame, Frame::Credit(_)) {
            self.frames.push_front((id, frame));
        } else {
            self.frames.push_back((id, frame));
        }
        wake(&mut self.driver);
    }

    fn check(&self) -> io::Result<()> {
        if self.frames.len() > OUTBOX_MAX {
            return Err(violation("does not read"));
        }
        Ok(())
    }
}

impl Entry {
    fn new(buffers: &Arc<Share>) -> Self {
        Self {
            inbound: Inbound {
                unread: VecDeque::new(),
                window: Window::new(buffers),
                is_finished: false,
                reader: None,
            },
            outbound: Outbound {
                credit: WINDOW_BYTES_MIN,
                ..Outbound::default()
            },
            is_reset: false,
            gone: CancellationToken::new(),
        }
    }

    fn reset(&mut self) {
        self.is_reset = true;
        if self.inbound.unread.is_empty() {
            self.gone.cancel();
        }
        wake(&mut self.inbound.reader);
        wake(&mut self.outbound.writer);
    }
}

impl Inbound {
    fn store(&mut self, data: &[u8]) -> io::Result<()> {
        let length = self.unread.len() + data.len();
        if self.is_finished || !self.window.can_hold(length) {
            return Err(violation("sends more than flow control allows"));
        }

        // Windows are powers of two, so the capacity never exceeds them.
        self.unread
            .reserve_exact(length.next_power_of_two() - self.unread.len());
        self.unread.extend(data);
        wake(&mut self.reader);
        Ok(())
    }

    /// Moves bytes to the reader. Returns the credit that is due.
    fn read(&mut self, buffer: &mut ReadBuf<'_>) -> Option<usize> {
        let (oldest, _) = self.unread.as_slices();
        let length = oldest.len().min(buffer.remaining());
        buffer.put_slice(&oldest[..length]);
        self.unread.drain(..length);

        // The allocation is freed, so that idle channels hold no buffer.
        if self.unread.is_empty() {
            self.unread = VecDeque::new();
        }
        self.window.consume(length, self.unread.is_empty())
    }
}

fn wake(waiter: &mut Option<Waker>) {
    if let Some(waker) = waiter.take() {
        waker.wake();
    }
}

fn violation(what: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("the other node {what}"))
}
