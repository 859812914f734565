//! The TUN interface through which packets pass between the router and the daemon, for transport to other nodes.
//!
//! The kernel passes packets as it would to a network card with segmentation offload: up to 64 KiB of one connection at
//! once, with a header that describes how to split them. They travel between nodes in this form, and the other node's
//! kernel splits them. Source: Linux, `Documentation/networking/tuntap.rst`; virtio 1.2, section 5.1.6.

use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::OpenOptionsExt;

use libc::{c_char, c_int, c_short, c_uint};

/// Name of the interface in the router.
pub(super) const NAME: &str = "tunnel";

/// Device that creates TUN interfaces.
const DEVICE: &str = "/dev/net/tun";

/// Size of the header before each packet, in bytes.
pub(super) const HEADER_BYTES: usize = 10;

/// Work that the kernel offloads to the receiver: checksums, and TCP segmentation for IPv4 and IPv6, including ECN.
/// Source: `linux/if_tun.h`.
const OFFLOADS: c_uint = 0x01 | 0x02 | 0x04 | 0x08;

/// A request about an interface: its name and flags. Source: `linux/if.h`, `struct ifreq`.
#[repr(C)]
struct IfReq {
    name: [c_char; libc::IFNAMSIZ],
    flags: c_short,
    rest: [u8; 22],
}

/// Opens the interface in this thread's network namespace. It is created if it does not exist, and persists after the
/// daemon exits.
pub(crate) fn open() -> io::Result<OwnedFd> {
    let device = File::options()
        .read(true)
        .write(true)
        .custom_flags(libc::O_NONBLOCK | libc::O_CLOEXEC)
        .open(DEVICE)
        .map_err(|error| {
            io::Error::new(error.kind(), format!("failed to open {DEVICE}: {error}"))
        })?;

    let flags = libc::IFF_TUN | libc::IFF_NO_PI | libc::IFF_VNET_HDR;
    let mut request = IfReq {
        name: [0; libc::IFNAMSIZ],
        flags: flags as c_short,
        rest: [0; 22],
    };
    for (to, from) in request.name.iter_mut().zip(NAME.bytes()) {
        *to = from as c_char;
    }

    let descriptor = device.as_raw_fd();
    // SAFETY: `IfReq` has the layout of `ifreq`, whose name and flags the kernel reads and writes. The other calls take
    // a number.
    unsafe {
        check(libc::ioctl(descriptor, libc::TUNSETIFF, &raw mut request))?;
        check(libc::ioctl(descriptor, libc::TUNSETOFFLOAD, OFFLOADS))?;
        check(libc::ioctl(descriptor, libc::TUNSETPERSIST, 1))?;
    }
    Ok(device.into())
}

/// Converts the return value of a system call into a result.
fn check(result: c_int) -> io::Result<()> {
    if result < 0 {
        Err(io::Error::last_os_error())
    } else {
        Ok(())
    }
}
