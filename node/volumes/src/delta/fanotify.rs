//! Receives the changes of a whole file system from the kernel. Sources: fanotify(7), open_by_handle_at(2).

use std::io;
use std::mem::offset_of;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::time::Duration;

use libc::{fanotify_event_info_fid, fanotify_event_info_header, fanotify_event_metadata};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::fstat;
use rustix::io::Errno;

const NAME_EVENTS: u64 = libc::FAN_CREATE | libc::FAN_DELETE | libc::FAN_MOVE;

/// Writes through a memory mapping and asynchronous writes raise no event themselves, but closing the file does.
const FILE_EVENTS: u64 = libc::FAN_MODIFY | libc::FAN_ATTRIB | libc::FAN_CLOSE_WRITE;

/// Size of the header of `struct file_handle`: its length and its type.
const HANDLE_HEAD_BYTES: usize = 8;

const READ_BYTES: usize = 64 << 10;

/// Limits on the wait for a handle that cannot be opened yet. After that, the volume is walked.
const OPEN_ATTEMPTS_MAX: usize = 500;
const OPEN_RETRY_DELAY: Duration = Duration::from_millis(1);

/// Identifies a file independently of its names. Holds a complete `struct file_handle`.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) struct Handle(Box<[u8]>);

#[derive(Debug, PartialEq, Eq, Hash)]
pub(super) enum Event {
    /// The content or the attributes of a file or a directory have changed.
    Inode(Handle),
    /// A name in this directory was added, removed or rebound to another file.
    Name(Handle, Box<[u8]>),
}

/// The kernel's queue of events.
pub(super) struct Fanotify(OwnedFd);

impl Fanotify {
    /// Watches the file system of a directory. Requires `CAP_SYS_ADMIN`, and a file system that supports file handles.
    pub(super) fn watch(directory: &OwnedFd) -> io::Result<Self> {
        let flags = libc::FAN_CLOEXEC
            | libc::FAN_NONBLOCK
            | libc::FAN_REPORT_FID
            | libc::FAN_REPORT_DFID_NAME;
        // SAFETY: the call takes no pointer, and nothing else owns the descriptor that it returns.
        let queue = unsafe { OwnedFd::from_raw_fd(checked(libc::fanotify_init(flags, 0))?) };

        let flags = libc::FAN_MARK_ADD | libc::FAN_MARK_FILESYSTEM;
        let mask = NAME_EVENTS | FILE_EVENTS | libc::FAN_ONDIR;
        // SAFETY: both descriptors are open, and a null path stands for the directory itself.
        checked(unsafe {
            libc::fanotify_mark(
                queue.as_raw_fd(),
                flags,
                mask,
                directory.as_raw_fd(),
                std::ptr::null(),
            )
        })?;
        Ok(Self(queue))
    }

    /// Waits until there is an event, for at most a few seconds.
    pub(super) fn wait(&self) {
        let timeout = Timespec {
            tv_sec: 5,
            tv_nsec: 0,
        };
        // The next read reports any failure.
        let _ = poll(&mut [PollFd::new(&self.0, PollFlags::IN)], Some(&timeout));
    }

    /// Returns at least the events that were queued at the time of the call. Fails if any were lost.
    pub(super) fn read(&self) -> io::Result<Vec<Event>> {
        let mut buffer = vec![0; READ_BYTES];
        let mut events = Vec::new();

        // The kernel counts only the fixed part of each event. Reading until the queue is empty might never end.
        let mut queued = rustix::io::ioctl_fionread(&self.0)?;
        while queued > 0 {
            let mut bytes = match rustix::io::read(&self.0, &mut buffer[..]) {
                Ok(length) => &buffer[..length],
                Err(Errno::AGAIN) => break,
                Err(error) => return Err(error.into()),
            };
            while !bytes.is_empty() {
                bytes = parse(bytes, &mut events)
                    .ok_or_else(|| io::Error::other("the queue has overflowed"))?;
                queued = queued.saturating_sub(size_of::<fanotify_event_metadata>() as u64);
            }
        }
        Ok(events)
    }
}

/// Parses one kernel event, and returns the remaining bytes; `None` if the event names no file, as on an overflow.
fn parse<'a>(bytes: &'a [u8], events: &mut Vec<Event>) -> Option<&'a [u8]> {
    let length = u32::from_ne_bytes(field(
        bytes,
        offset_of!(fanotify_event_metadata, event_len),
    )?);
    let mask = u64::from_ne_bytes(field(bytes, offset_of!(fanotify_event_metadata, mask))?);
    let (event, after) = bytes.split_at_checked(length as usize)?;

    let mut records = event.get(size_of::<fanotify_event_metadata>()..)?;
    let count = events.len();
    while !records.is_empty() {
        let length =
            u16::from_ne_bytes(field(records, offset_of!(fanotify_event_info_header, len))?);
        let record = records.split_off(..usize::from(length))?;
        let (handle, name) =
            Handle::parse(record.get(offset_of!(fanotify_event_info_fid, handle)..)?)?;
        let name = name.split(|byte| *byte == 0).next()?;

        // An event for a directory itself has the name ".".
        if record[0] != libc::FAN_EVENT_INFO_TYPE_DFID_NAME || name == b"." {
            events.push(Event::Inode(handle));
        } else if mask & NAME_EVENTS != 0 {
            events.push(Event::Name(handle, name.into()));
        }
    }
    (events.len() > count).then_some(after)
}

fn field<const N: usize>(bytes: &[u8], offset: usize) -> Option<[u8; N]> {
    bytes.get(offset..)?.first_chunk().copied()
}

impl Handle {
    fn parse(bytes: &[u8]) -> Option<(Self, &[u8])> {
        let length = u32::from_ne_bytes(field(bytes, 0)?) as usize;
        let (handle, after) = bytes.split_at_checked(HANDLE_HEAD_BYTES + length)?;
        Some((Self(handle.into()), after))
    }

    /// Returns the file's inode; `None` if the file is gone. `directory` is any directory on the same file system.
    pub(super) fn inode(&self, directory: &OwnedFd) -> io::Result<Option<u64>> {
        for _ in 0..OPEN_ATTEMPTS_MAX {
            let error = match self.open(directory) {
                Ok(file) => return Ok(Some(fstat(file)?.st_ino)),
                Err(error) => error,
            };
            match error.raw_os_error() {
                Some(libc::ESTALE | libc::ENOENT) => return Ok(None),
                // ext4 briefly returns this while files are being removed and created.
                Some(libc::ENOMEM) => std::thread::sleep(OPEN_RETRY_DELAY),
                Some(_) | None => return Err(error),
            }
        }
        Err(io::ErrorKind::OutOfMemory.into())
    }

    fn open(&self, directory: &OwnedFd) -> io::Result<OwnedFd> {
        let handle = self.0.as_ptr().cast_mut().cast();
        let flags = libc::O_PATH | libc::O_CLOEXEC;
        // SAFETY: the kernel only copies the handle, which has the length that it states.
        let file =
            checked(unsafe { libc::open_by_handle_at(directory.as_raw_fd(), handle, flags) })?;
        // SAFETY: nothing else owns the new descriptor.
        Ok(unsafe { OwnedFd::from_raw_fd(file) })
    }
}

fn checked(result: i32) -> io::Result<i32> {
    if result < 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(result)
}
