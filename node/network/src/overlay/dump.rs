//! Reads the kernel's reply to a netlink request for a list. Source: netlink(7).

use std::io;
use std::os::fd::OwnedFd;

use rustix::net::{RecvFlags, recv};

/// The flags of such a request.
pub(super) const REQUEST_DUMP: u16 = 0x0301;

/// The message types that end a reply. Both carry an error code.
const NLMSG_ERROR: u16 = 2;
const NLMSG_DONE: u16 = 3;

/// Size in bytes of the netlink header.
const HEADER: usize = 16;

/// Size of the buffer for a dump in bytes. The kernel fills it with whole messages. Source: Linux,
/// `Documentation/userspace-api/netlink/intro.rst`.
const LIST_BYTES: usize = 1 << 15;

/// Calls `each` with the payload of every message.
pub(super) fn read(socket: &OwnedFd, mut each: impl FnMut(&[u8])) -> io::Result<()> {
    let mut buffer = vec![0; LIST_BYTES];
    loop {
        let (length, _) = recv(socket, &mut buffer, RecvFlags::empty())?;

        let mut rest = &buffer[..length];
        while let Some(size) = rest.first_chunk() {
            let size = u32::from_ne_bytes(*size) as usize;
            let Some(message) = rest.get(..size.max(HEADER)) else {
                break;
            };

            if let NLMSG_DONE | NLMSG_ERROR = u16::from_ne_bytes([message[4], message[5]]) {
                return match error_of(message).unwrap_or(-libc::EPROTO) {
                    0.. => Ok(()),
                    code => Err(io::Error::from_raw_os_error(-code)),
                };
            }
            each(&message[HEADER..]);
            rest = rest.get(size.next_multiple_of(4)..).unwrap_or_default();
        }
    }
}

/// Returns the error code of an acknowledgement.
pub(super) fn error_of(message: &[u8]) -> Option<i32> {
    message
        .get(HEADER..)?
        .first_chunk()
        .map(|code| i32::from_ne_bytes(*code))
}
