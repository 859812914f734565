//! Passes open files between the daemon and the processes that it starts, over Unix sockets. Source: unix(7),
//! `SCM_RIGHTS`.

use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, OwnedFd};

use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, recvmsg, sendmsg,
};

/// Upper bound on the files of one message: three streams and a terminal.
const FILES_MAX: usize = 4;

/// Sends a message, which must not be empty, together with file descriptors.
pub(crate) fn send(socket: impl AsFd, text: &[u8], files: &[OwnedFd]) -> io::Result<()> {
    send_part(socket, text, files).map(drop)
}

/// Sends the descriptors with as many bytes as a non-blocking stream accepts, and returns the number of those.
pub fn send_part(socket: impl AsFd, text: &[u8], files: &[OwnedFd]) -> io::Result<usize> {
    let handles: Vec<_> = files.iter().map(AsFd::as_fd).collect();
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(FILES_MAX))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    if !handles.is_empty() {
        control.push(SendAncillaryMessage::ScmRights(&handles));
    }

    Ok(sendmsg(
        socket,
        &[IoSlice::new(text)],
        &mut control,
        SendFlags::NOSIGNAL,
    )?)
}

/// Receives a message. Returns its length, which is 0 if the peer has closed the socket, and its file descriptors.
pub fn receive(socket: impl AsFd, text: &mut [u8]) -> io::Result<(usize, Vec<OwnedFd>)> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(FILES_MAX))];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    let received = recvmsg(
        socket,
        &mut [IoSliceMut::new(text)],
        &mut control,
        RecvFlags::CMSG_CLOEXEC,
    )?;

    let files = control.drain().filter_map(|message| match message {
        RecvAncillaryMessage::ScmRights(files) => Some(files),
        _ => None,
    });
    Ok((received.bytes, files.flatten().collect()))
}
