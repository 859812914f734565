//! Copies a stream of a container to the clients that are attached to it.
//!
//! As with Docker, no output is dropped: a client that does not read blocks the container. The daemon disconnects
//! read-only clients that block it for long.

use std::collections::VecDeque;
use std::io::{self, ErrorKind, PipeWriter, Write, pipe};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::pipe::fcntl_setpipe_size;

/// Upper bound on the clients of a stream. An additional one evicts the oldest.
const CLIENTS_MAX: usize = 16;

/// Size in bytes to which a client's pipe grows at the container's exit, so that the last write does not block.
const FINAL_PIPE_BYTES: usize = 1 << 20;

struct Client {
    pipe: PipeWriter,
    /// The output that did not fit into the pipe.
    pending: Vec<u8>,
}

impl Client {
    /// Returns false if the other end of the pipe is closed.
    fn is_connected(&self) -> bool {
        let mut fds = [PollFd::new(&self.pipe, PollFlags::empty())];
        poll(&mut fds, Some(&Timespec::default())) != Ok(1)
    }

    /// Writes as much as fits. Returns false if the client has disconnected.
    fn flush(&mut self) -> bool {
        while !self.pending.is_empty() {
            match self.pipe.write(&self.pending) {
                Ok(count) => drop(self.pending.drain(..count)),
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => return error.kind() == ErrorKind::WouldBlock,
            }
        }
        true
    }
}

/// The clients of one stream.
#[derive(Default)]
pub(crate) struct AttachedClients(VecDeque<Client>);

impl AttachedClients {
    /// Adds a client whose output begins with `first`, and returns its end of the pipe.
    pub(crate) fn add(&mut self, first: &[u8]) -> io::Result<OwnedFd> {
        let (reader, pipe) = pipe()?;
        rustix::io::ioctl_fionbio(&pipe, true)?;

        self.0.retain(Client::is_connected);
        if self.0.len() == CLIENTS_MAX {
            self.0.pop_front();
        }
        self.0.push_back(Client {
            pipe,
            pending: first.to_vec(),
        });
        Ok(reader.into())
    }

    /// Appends output to the pending bytes of each client, and flushes them.
    pub(crate) fn broadcast(&mut self, bytes: &[u8]) {
        self.0.retain_mut(|client| {
            client.pending.extend_from_slice(bytes);
            client.flush()
        });
    }

    /// Returns the pipes that have pending output. No more should be read from the container while there are any.
    pub(crate) fn blocked(&self) -> impl Iterator<Item = BorrowedFd<'_>> {
        self.0
            .iter()
            .filter(|client| !client.pending.is_empty())
            .map(|client| client.pipe.as_fd())
    }

    /// Enlarges the pipes for the remaining output of a container that has exited.
    pub(crate) fn grow_pipes(&self) {
        for client in &self.0 {
            let _ = fcntl_setpipe_size(&client.pipe, FINAL_PIPE_BYTES); // on failure, a slow client loses the end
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
        let mut clients = AttachedClients::default();
        let mut slow = File::from(clients.add(b"$ ").unwrap());
        let gone = clients.add(b"").unwrap();
        let much = vec![b'x'; 200_000];
        clients.broadcast(&much);
        assert_eq!(clients.blocked().count(), 2);
        drop(gone);
        clients.broadcast(b"");
        assert_eq!(clients.blocked().count(), 1);
        clients.grow_pipes();
        clients.broadcast(b"end");
        assert_eq!(clients.blocked().count(), 0);
        drop(clients);
        let mut got = Vec::new();
        slow.read_to_end(&mut got).unwrap();
        assert!(got == [b"$ ", &much[..], b"end"].concat());
    }

    #[test]
    fn a_new_client_evicts_the_oldest_at_the_limit() {
        let mut clients = AttachedClients::default();
        let mut add = |_| {
            drop(clients.add(b"").unwrap()); // one that has gone takes nobody's place
            File::from(clients.add(b"").unwrap())
        };
        let ends: Vec<File> = (0..=CLIENTS_MAX).map(&mut add).collect();
        clients.broadcast(b"x");
        let counts: Vec<usize> = ends
            .iter()
            .map(|mut end| end.read(&mut [0; 2]).unwrap())
            .collect();
        assert_eq!(counts, [&[0][..], &[1; CLIENTS_MAX]].concat());
    }
}
