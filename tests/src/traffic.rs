//! TCP traffic between two network namespaces: bulk transfers, and small requests on a kept connection.
//!
//! Both ends are in this process, so a namespace needs no program, and what is counted is what has arrived.

use std::io::{self, Read, Write};
use std::net::{IpAddr, Ipv6Addr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use parking_lot::Mutex;
use rustix::net::sockopt::{Timeout, set_socket_linger, set_socket_timeout, set_tcp_congestion};

use crate::http;

/// Linux's default. It is set on each socket, so that figures do not depend on the machine's choice.
const CONGESTION_CONTROL: &str = "cubic";

/// Upper bound on the unsent bytes of a socket. Many flows that each filled megabytes at their start would take the
/// CPU from the daemons.
const UNSENT_BYTES_MAX: libc::c_int = 128 << 10;

const CONNECT_WAIT: Duration = Duration::from_secs(20);

/// Silence after which a connection counts as broken.
const STALL_MAX: Duration = Duration::from_secs(60);

/// Pause between an answer and the next request.
const REQUEST_PAUSE: Duration = Duration::from_millis(50);

const REQUEST_BYTES: usize = 64;
const CHUNK_BYTES: usize = 64 << 10;

/// A way from a client's namespace to a listener in another.
#[derive(Debug)]
pub struct Route {
    client: PathBuf,
    /// The address that the client dials.
    address: SocketAddr,
    listener: TcpListener,
    /// True if the data of a transfer go from the server to the client.
    is_download: bool,
}

impl Route {
    /// Returns a route to a free port at an address of the server. Transfers go from the client to the server.
    pub fn new(client: &Path, server: &Path, address: IpAddr) -> Result<Self> {
        let listener = listen(server, 0)?;
        let address = SocketAddr::new(address, listener.local_addr()?.port());
        Ok(Self {
            client: client.to_owned(),
            address,
            listener,
            is_download: false,
        })
    }

    /// Returns a route through a published port to the port `target` of the server. Transfers are downloads.
    pub fn published(
        client: &Path,
        server: &Path,
        address: SocketAddr,
        target: u16,
    ) -> Result<Self> {
        Ok(Self {
            client: client.to_owned(),
            address,
            listener: listen(server, target)?,
            is_download: true,
        })
    }

    /// Opens a connection. Returns the client's end and the server's.
    pub fn connect(&self) -> Result<[TcpStream; 2]> {
        let connect = || Ok(TcpStream::connect_timeout(&self.address, CONNECT_WAIT)?);
        let client = http::in_namespace(Some(&self.client), connect);
        let mut client =
            configure(client.with_context(|| format!("connect to {}", self.address))?)?;
        // The listener may also hold connections that a proxy or an earlier call has given up.
        let token = client.local_addr()?.port().to_be_bytes();
        client.write_all(&token)?;
        loop {
            let (server, _) = self
                .listener
                .accept()
                .with_context(|| format!("accept behind {}", self.address))?;
            let mut server = configure(server)?;
            let mut received = [0; 2];
            if server.read_exact(&mut received).is_ok() && received == token {
                return Ok([client, server]);
            }
        }
    }
}

fn listen(namespace: &Path, port: u16) -> Result<TcpListener> {
    let listener = http::in_namespace(Some(namespace), || {
        Ok(TcpListener::bind((Ipv6Addr::UNSPECIFIED, port))?)
    })?;
    set_socket_timeout(&listener, Timeout::Recv, Some(CONNECT_WAIT))?;
    Ok(listener)
}

fn configure(stream: TcpStream) -> Result<TcpStream> {
    set_tcp_congestion(&stream, CONGESTION_CONTROL).context("choose the congestion control")?;
    // Unsent data are discarded at the end, or they would take the link from the next measurement.
    set_socket_linger(&stream, Some(Duration::ZERO))?;
    let limit = std::ptr::from_ref(&UNSENT_BYTES_MAX).cast();
    let length = size_of_val(&UNSENT_BYTES_MAX) as libc::socklen_t;
    // SAFETY: the socket is open, and the kernel reads `length` bytes of a constant.
    if unsafe {
        libc::setsockopt(
            stream.as_raw_fd(),
            libc::IPPROTO_TCP,
            libc::TCP_NOTSENT_LOWAT,
            limit,
            length,
        )
    } != 0
    {
        return Err(io::Error::last_os_error()).context("limit the unsent bytes");
    }
    stream.set_nodelay(true)?;
    stream.set_read_timeout(Some(STALL_MAX))?;
    Ok(stream)
}

/// Connections that send as fast as they can, until this is dropped.
#[derive(Debug, Default)]
pub struct Transfer {
    bytes: Arc<AtomicU64>,
    workers: Workers,
}

impl Transfer {
    /// Opens `flows` connections, and then starts all of them.
    pub fn start(route: &Route, flows: usize) -> Result<Self> {
        let mut transfer = Self::default();
        for [client, server] in (0..flows)
            .map(|_| route.connect())
            .collect::<Result<Vec<_>>>()?
        {
            let [sender, receiver] = if route.is_download {
                [server, client]
            } else {
                [client, server]
            };
            let bytes = transfer.bytes.clone();
            let mut buffer = vec![0; CHUNK_BYTES];
            transfer.workers.spawn(
                sender,
                |mut stream| Ok(stream.write_all(&[0; CHUNK_BYTES])?),
            );
            transfer.workers.spawn(receiver, move |mut stream| {
                let count = stream.read(&mut buffer)?;
                ensure!(count > 0, "the connection was closed");
                bytes.fetch_add(count as u64, Ordering::Relaxed);
                Ok(())
            });
        }
        Ok(transfer)
    }

    /// Returns the number of bytes that have arrived.
    pub fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }

    /// Returns the rate at which data arrive during the next `window`, in Mbit/s.
    pub fn mbit_during(&self, window: Duration) -> f64 {
        let before = self.bytes();
        let start = Instant::now();
        thread::sleep(window);
        mbit(self.bytes() - before, start.elapsed())
    }

    /// Ends the transfer. Fails if a connection has broken.
    pub fn stop(mut self) -> Result<()> {
        self.workers.stop().context("a transfer broke")
    }
}

/// Returns a rate in Mbit/s.
pub fn mbit(bytes: u64, took: Duration) -> f64 {
    bytes as f64 * 8e-6 / took.as_secs_f64()
}

/// Small requests on one connection, one after the other, until this is dropped.
#[derive(Debug, Default)]
pub struct Requests {
    latencies: Arc<Mutex<Vec<Duration>>>,
    workers: Workers,
}

impl Requests {
    /// Opens the connection and starts to send.
    pub fn start(route: &Route) -> Result<Self> {
        let [client, server] = route.connect()?;
        let mut requests = Self::default();
        let latencies = requests.latencies.clone();
        let mut message = [0; REQUEST_BYTES];
        requests.workers.spawn(server, move |mut stream| {
            stream.read_exact(&mut message)?;
            Ok(stream.write_all(&message)?)
        });
        requests.workers.spawn(client, move |mut stream| {
            let start = Instant::now();
            stream.write_all(&message)?;
            stream.read_exact(&mut message)?;
            latencies.lock().push(start.elapsed());
            thread::sleep(REQUEST_PAUSE);
            Ok(())
        });
        Ok(requests)
    }

    /// Returns the number of answers so far.
    pub fn answered(&self) -> usize {
        self.latencies.lock().len()
    }

    /// Waits for the answer to one more request, and returns the times of all, the shortest first. Fails if the
    /// connection has broken.
    pub fn stop(mut self) -> Result<Vec<Duration>> {
        // The next answer may be under way already, so only the one after it proves that the connection works.
        let wanted = self.answered() + 2;
        while self.answered() < wanted && !self.workers.has_failed() {
            thread::sleep(REQUEST_PAUSE);
        }
        self.workers.stop().context("a kept connection broke")?;
        let mut latencies = self.latencies.lock().clone();
        latencies.sort();
        Ok(latencies)
    }
}

/// Threads that each repeat a step on a socket.
#[derive(Debug, Default)]
struct Workers {
    is_stopped: Arc<AtomicBool>,
    threads: Vec<(Arc<TcpStream>, JoinHandle<Result<()>>)>,
}

impl Workers {
    fn spawn(
        &mut self,
        stream: TcpStream,
        mut step: impl FnMut(&TcpStream) -> Result<()> + Send + 'static,
    ) {
        let stream = Arc::new(stream);
        let shared = stream.clone();
        let is_stopped = self.is_stopped.clone();
        let thread = thread::spawn(move || {
            loop {
                let result = step(&shared);
                if is_stopped.load(Ordering::SeqCst) {
                    return Ok(());
                }
                result?;
            }
        });
        self.threads.push((stream, thread));
    }

    fn has_failed(&self) -> bool {
        self.threads.iter().any(|(_, thread)| thread.is_finished())
    }

    /// Ends all threads. Returns an error that one of them had before.
    fn stop(&mut self) -> Result<()> {
        self.is_stopped.store(true, Ordering::SeqCst);
        let mut result = Ok(());
        for (stream, thread) in self.threads.drain(..) {
            // This wakes the thread. It fails only if the connection has ended, and then the thread is awake.
            let _: io::Result<()> = stream.shutdown(Shutdown::Both);
            result = result.and(
                thread
                    .join()
                    .unwrap_or_else(|_| Err(anyhow!("a thread panicked"))),
            );
        }
        result
    }
}

impl Drop for Workers {
    fn drop(&mut self) {
        let _ = self.stop();
    }
}
