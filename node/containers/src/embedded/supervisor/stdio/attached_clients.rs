//! Copies a stream of a container to the clients that are attached to it.
//!
//! As with Docker, a client loses nothing: the container waits while one of them does not read. The daemon drops those
//! that only watch and hold it up for long.

use std::collections::VecDeque;
use std::io::{self, ErrorKind, PipeWriter, Write, pipe};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::pipe::fcntl_setpipe_size;

/// Upper bound on the clients of a stream. A further one takes the place of the oldest.
const CLIENTS_MAX: usize = 16;

/// Size in bytes to which a client's pipe grows for the last output of a container, so that nobody has to wait for it.
const LAST_BYTES: usize = 1 << 20;

struct Listener {
    pipe: PipeWriter,
    /// The output that did not fit into the pipe.
    waiting: Vec<u8>,
}

impl Listener {
    /// Returns false if the other end of the pipe is closed.
    fn is_there(&self) -> bool {
        poll(&mut [PollFd::new(&self.pipe, PollFlags::empty())], Some(&Timespec::default())) != Ok(1)
    }

    /// Writes as much as fits. Returns false if the client has gone.
    fn flush(&mut self) -> bool {
        while !self.waiting.is_empty() {
            match self.pipe.write(&self.waiting) {
                Ok(count) => drop(self.waiting.drain(..count)),
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => return error.kind() == ErrorKind::WouldBlock,
            }
        }
        true
    }
}

/// The clients of one stream.
#[derive(Default)]
pub(crate) struct Audience(VecDeque<Listener>);

impl Audience {
    /// Adds a client whose output begins with `first`, and returns its end of the pipe.
    pub(crate) fn add(&mut self, first: &[u8]) -> io::Result<OwnedFd> {
        let (theirs, pipe) = pipe()?;
        rustix::io::ioctl_fionbio(&pipe, true)?;
        self.0.retain(Listener::is_there);
        if self.0.len() == CLIENTS_MAX {
            self.0.pop_front();
        }
        self.0.push_back(Listener { pipe, waiting: first.to_vec() });
        Ok(theirs.into())
    }

    /// Gives further output to all clients, after what still waits for them.
    pub(crate) fn broadcast(&mut self, bytes: &[u8]) {
        self.0.retain_mut(|listener| {
            listener.waiting.extend_from_slice(bytes);
            listener.flush()
        });
    }

    /// Returns the pipes for which output waits. No more should be read from the container while there are any.
    pub(crate) fn full(&self) -> impl Iterator<Item = BorrowedFd<'_>> {
        self.0.iter().filter(|listener| !listener.waiting.is_empty()).map(|listener| listener.pipe.as_fd())
    }

    /// Makes room for all that a container which has ended can have written.
    pub(crate) fn widen(&self) {
        for listener in &self.0 {
            let _ = fcntl_setpipe_size(&listener.pipe, LAST_BYTES); // else a slow client loses the end
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::io::Read;

    use super::*;

    #[test]
    fn a_slow_client_loses_nothing_and_one_that_has_gone_holds_nothing_up() {
        let mut audience = Audience::default();
        let mut slow = File::from(audience.add(b"$ ").unwrap());
        let gone = audience.add(b"").unwrap();
        let much = vec![b'x'; 200_000];
        audience.broadcast(&much);
        assert_eq!(audience.full().count(), 2);
        drop(gone);
        audience.broadcast(b"");
        assert_eq!(audience.full().count(), 1);
        audience.widen();
        audience.broadcast(b"end");
        assert_eq!(audience.full().count(), 0);
        drop(audience);
        let mut got = Vec::new();
        slow.read_to_end(&mut got).unwrap();
        assert!(got == [b"$ ", &much[..], b"end"].concat());
    }

    #[test]
    fn the_oldest_client_makes_room_for_a_new_one() {
        let mut audience = Audience::default();
        let mut add = |_| {
            drop(audience.add(b"").unwrap()); // one that has gone takes nobody's place
            File::from(audience.add(b"").unwrap())
        };
        let ends: Vec<File> = (0..=CLIENTS_MAX).map(&mut add).collect();
        audience.broadcast(b"x");
        let counts: Vec<usize> = ends.iter().map(|mut end| end.read(&mut [0; 2]).unwrap()).collect();
        assert_eq!(counts, [&[0][..], &[1; CLIENTS_MAX]].concat());
    }
}
