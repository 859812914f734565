//! The port of the switch that gives a node its [`Link`]: carries frames between two TAP devices in user space, so it
//! needs no netem in the kernel.
//!
//! The devices announce no offloads, so the kernel hands over frames as a real cable carries them: segmented, and with
//! checksums. Any process can control a shaper through the socket `link.sock` in the node's directory.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::net::Shutdown;
use std::os::fd::AsRawFd;
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::PathBuf;
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context, Result};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::retry_on_intr;
use serde::{Deserialize, Serialize};

use super::Node;
use super::link::{DelayLine, Direction, Link, Payload};
use super::network::{self, SHOAL};
use crate::http;

/// Least time between two turns. Frames are handled in batches, as a wakeup costs more than a frame.
const TURN: Duration = Duration::from_micros(250);

/// Upper bound on the frames that one turn reads from a device, so that a flood does not hold up the other direction.
const BATCH_MAX: usize = 256;

/// Upper bound on the bytes of a frame, and of a message on the control socket.
const BYTES_MAX: usize = 2048;

/// Timeout of a message on the control socket.
const CONTROL_WAIT: Duration = Duration::from_secs(10);

/// A message to a shaper. The answer is the link that it has afterwards.
#[derive(Debug, Serialize, Deserialize)]
enum Request {
    Get,
    Set(Link),
    Stop,
}

impl Node<'_> {
    /// Gives the node a link. If it has no shaper yet, one starts in a thread of this process.
    pub fn set_link(self, link: Link) -> Result<()> {
        link.validate()?;
        if !self.has_shaper() {
            let shaper = Shaper::insert(self)?;
            std::thread::spawn(|| {
                shaper
                    .run()
                    .inspect_err(|error| eprintln!("a shaper failed: {error:#}"))
            });
        }
        self.ask_shaper(&Request::Set(link)).map(drop)
    }

    /// Returns the node's link.
    pub fn link(self) -> Result<Link> {
        if self.has_shaper() {
            self.ask_shaper(&Request::Get)
        } else {
            Ok(Link::default())
        }
    }

    /// Causes an outage of the node's link, and returns when it is over.
    pub fn interrupt(self, duration: Duration) -> Result<()> {
        let link = self.link()?;
        self.set_link(Link {
            outage: true,
            ..link
        })?;
        std::thread::sleep(duration);
        self.set_link(Link {
            outage: false,
            ..link
        })
    }

    /// Returns true if a shaper carries the node's frames.
    pub fn has_shaper(self) -> bool {
        UnixStream::connect(self.shaper_socket()).is_ok()
    }

    pub(super) fn stop_shaper(self) -> Result<()> {
        if self.has_shaper() {
            self.ask_shaper(&Request::Stop).map(drop)
        } else {
            Ok(())
        }
    }

    fn ask_shaper(self, request: &Request) -> Result<Link> {
        let stream = UnixStream::connect(self.shaper_socket())?;
        send(&stream, request)?;
        receive(&stream)
            .with_context(|| format!("the shaper of node {} does not answer", self.index))
    }

    fn shaper_socket(self) -> PathBuf {
        self.dir().join("link.sock")
    }
}

/// The shaper of one node. Nothing passes unless it runs.
pub struct Shaper {
    link: Link,
    /// The devices towards the node and towards the switch.
    devices: [File; 2],
    /// The frames that were read from each device.
    lines: [DelayLine; 2],
    control: UnixListener,
}

impl Shaper {
    /// Puts a shaper with a perfect link between a node and the switch.
    pub fn insert(node: Node<'_>) -> Result<Self> {
        node.lab.require_namespaces()?;
        let [inner, outer] = network::taps(node.index);
        let switch = node.lab.client_namespace();
        let devices = http::in_namespace(switch.as_deref(), || {
            Ok([create_tap(&inner)?, create_tap(&outer)?])
        })?;
        SHOAL.route_through_taps(node.index)?;
        // A shaper that was killed has left its socket.
        let _ = fs::remove_file(node.shaper_socket());
        let control = UnixListener::bind(node.shaper_socket())?;
        let seed = u64::from(SystemTime::UNIX_EPOCH.elapsed()?.subsec_nanos());
        let lines = [
            DelayLine::new(Direction::Up, seed),
            DelayLine::new(Direction::Down, seed + 1),
        ];
        Ok(Self {
            link: Link::default(),
            devices,
            lines,
            control,
        })
    }

    /// Carries frames until the test cluster is taken down.
    pub fn run(mut self) -> Result<()> {
        // A busy machine should not add to the delay. Without the right to this priority, the link is less exact.
        let _ = rustix::process::setpriority_process(Some(rustix::thread::gettid()), -20);
        let origin = Instant::now();
        loop {
            let [inner, outer, control] = self.wait(origin.elapsed())?;
            let now = origin.elapsed();
            for (side, is_readable) in [inner, outer].into_iter().enumerate() {
                if is_readable {
                    self.read_frames(side, now)?;
                }
                while let Some(frame) = self.lines[side].pop(now) {
                    self.deliver(side, &frame);
                }
            }
            // A client that has sent no request only wanted to know whether the shaper runs.
            if control && matches!(self.answer(), Ok(Request::Stop)) {
                return Ok(());
            }
            std::thread::sleep((now + TURN).saturating_sub(origin.elapsed()));
        }
    }

    /// Waits until there is work. Returns whether each device and the control socket are readable.
    fn wait(&self, now: Duration) -> Result<[bool; 3]> {
        let next = self.lines.iter().filter_map(DelayLine::next_arrival).min();
        let timeout = next
            .map(|at| Timespec::try_from(at.saturating_sub(now)))
            .transpose()?;
        let [inner, outer] = self
            .devices
            .each_ref()
            .map(|device| PollFd::new(device, PollFlags::IN));
        let mut sources = [inner, outer, PollFd::new(&self.control, PollFlags::IN)];
        retry_on_intr(|| poll(&mut sources, timeout.as_ref()))?;
        Ok(sources.map(|source| !source.revents().is_empty()))
    }

    fn read_frames(&mut self, side: usize, now: Duration) -> Result<()> {
        let mut buffer = [0; BYTES_MAX];
        for _ in 0..BATCH_MAX {
            let frame = match self.devices[side].read(&mut buffer) {
                Ok(length) => &buffer[..length],
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                Err(error) => return Err(error).context("read a frame"),
            };
            // A real host resolves only its gateway, on this side of the bad link. If that failed here, the kernel
            // would report an unreachable host where there should be silence.
            match Payload::of(frame) {
                Payload::AddressResolution => self.deliver(side, frame),
                Payload::Udp | Payload::Other => self.lines[side].push(frame, &self.link, now),
            }
        }
        Ok(())
    }

    fn deliver(&self, from: usize, frame: &[u8]) {
        // A device that is down loses the frame.
        let _ = (&self.devices[1 - from]).write_all(frame);
    }

    fn answer(&mut self) -> Result<Request> {
        let (stream, _) = self.control.accept()?;
        let request = receive(&stream)?;
        if let Request::Set(link) = request {
            self.link = link;
        }
        send(&stream, &self.link)?;
        Ok(request)
    }
}

fn send(mut stream: &UnixStream, message: &impl Serialize) -> Result<()> {
    stream.write_all(&serde_json::to_vec(message)?)?;
    Ok(stream.shutdown(Shutdown::Write)?)
}

fn receive<T: serde::de::DeserializeOwned>(stream: &UnixStream) -> Result<T> {
    stream.set_read_timeout(Some(CONTROL_WAIT))?;
    Ok(serde_json::from_str(&io::read_to_string(
        stream.take(BYTES_MAX as u64),
    )?)?)
}

/// Creates a TAP device in this thread's network namespace. It exists until the file is closed.
fn create_tap(name: &str) -> Result<File> {
    let device = File::options()
        .read(true)
        .write(true)
        .custom_flags(libc::O_NONBLOCK)
        .open("/dev/net/tun");
    let device = device.context("open /dev/net/tun")?;
    // SAFETY: the structure consists of integers and a raw pointer.
    let mut request: libc::ifreq = unsafe { std::mem::zeroed() };
    request
        .ifr_name
        .iter_mut()
        .zip(name.bytes())
        .for_each(|(to, from)| *to = from as libc::c_char);
    request.ifr_ifru.ifru_flags = (libc::IFF_TAP | libc::IFF_NO_PI) as libc::c_short;
    // SAFETY: the file is open, and this request takes an `ifreq`.
    if unsafe { libc::ioctl(device.as_raw_fd(), libc::TUNSETIFF, &raw mut request) } < 0 {
        return Err(io::Error::last_os_error())
            .with_context(|| format!("create the TAP device {name}"));
    }
    Ok(device)
}
