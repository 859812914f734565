//! Sets up a client connection: the PROXY header, TLS, and the choice between HTTP/1.1 and HTTP/2.

use std::io;
use std::net::IpAddr;
use std::sync::Arc;

use bytes::{Buf, BytesMut};
use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep, timeout_at};
use tokio_rustls::TlsAcceptor;
use tokio_util::sync::CancellationToken;
use tracing::debug;

use crate::connections::Registration;
use crate::exchange::Session;
use crate::forwarded::Client;
use crate::proxy_protocol::{self, Parsed};
use crate::stream::{Stream, rewind};
use crate::table::Scheme;
use crate::tls::ALPN_H2;
use crate::worker::{Shared, Worker};

/// The start of the HTTP/2 connection preface, which identifies an HTTP/2 client without TLS.
const H2_PREFACE: &[u8] = b"PRI * HTTP/2.0";

/// Encrypted bytes that are buffered for a slow client before backpressure is applied to the writer.
const TLS_BUFFER_BYTES_MAX: usize = 32 << 10;

/// A connection that was accepted, and is not registered with a runtime yet.
pub(crate) struct Accepted {
    pub(crate) socket: std::net::TcpStream,
    pub(crate) peer: IpAddr,
    pub(crate) scheme: Scheme,
}

/// A connection that is ready for its first request.
pub(crate) struct Established {
    pub(crate) stream: Box<dyn Stream>,
    pub(crate) is_http2: bool,
    pub(crate) session: Arc<Session>,
}

/// What a client has chosen with its first bytes, or in its TLS handshake.
struct Negotiated {
    stream: Box<dyn Stream>,
    is_http2: bool,
    server_name: Option<String>,
}

pub(crate) async fn handshake(
    worker: Arc<Worker>,
    Accepted {
        socket,
        mut peer,
        scheme,
    }: Accepted,
    registration: &mut Registration,
    closing: CancellationToken,
) -> io::Result<Established> {
    let shared = &worker.shared;
    let activity = registration.activity.clone();
    let mut socket = TcpStream::from_std(socket)?;
    let mut unread = BytesMut::new();

    let accepts_proxy_header = shared.router.borrow().proxy_protocol;
    if accepts_proxy_header && shared.trusts(peer) {
        // The short timeout for untrusted clients applies, since the header may yet name one.
        let deadline = activity.deadline(&shared.limits, false);
        let source = timeout_at(deadline, read_proxy_header(&mut socket, &mut unread)).await??;
        if let Some(source) = source {
            peer = source.to_canonical();
            registration.transfer(peer);
        }
    }

    // The client that a PROXY header names does not inherit the trust in its load balancer.
    let is_trusted = shared.trusts(peer);
    let deadline = activity.deadline(&shared.limits, is_trusted);
    let negotiated = match scheme {
        Scheme::Http => negotiate_plain(socket, unread, deadline).await?,
        // A trusted proxy connects on behalf of many clients, so the rate limit of one client does not apply.
        Scheme::Https if is_trusted => {
            negotiate_tls(shared, &shared.tls_for_proxies, socket, unread, deadline).await?
        }
        Scheme::Https => {
            throttle(shared, peer).await?;
            negotiate_tls(shared, &shared.tls, socket, unread, deadline).await?
        }
    };

    let session = Session {
        worker,
        activity,
        peer: Client::new(peer, scheme),
        is_trusted,
        server_name: negotiated.server_name,
        closing,
        is_bulk_upload: Arc::default(),
        window: Default::default(),
    };
    Ok(Established {
        stream: negotiated.stream,
        is_http2: negotiated.is_http2,
        session: Arc::new(session),
    })
}

/// Reads until the first bytes either extend beyond the HTTP/2 preface or differ from it.
async fn negotiate_plain(
    mut socket: TcpStream,
    mut unread: BytesMut,
    deadline: Instant,
) -> io::Result<Negotiated> {
    while H2_PREFACE.starts_with(&unread) {
        timeout_at(deadline, read_more(&mut socket, &mut unread)).await??;
    }

    let is_http2 = unread.starts_with(H2_PREFACE);
    Ok(Negotiated {
        stream: Box::new(rewind(socket, unread.freeze())),
        is_http2,
        server_name: None,
    })
}

async fn negotiate_tls(
    shared: &Shared,
    acceptor: &TlsAcceptor,
    socket: TcpStream,
    unread: BytesMut,
    deadline: Instant,
) -> io::Result<Negotiated> {
    let accepted = timeout_at(deadline, acceptor.accept(rewind(socket, unread.freeze()))).await;
    let mut stream = match accepted.map_err(io::Error::from) {
        Ok(Ok(stream)) => stream,
        Ok(Err(error)) | Err(error) => {
            shared.metrics.handshakes_failed.inc();
            return Err(error);
        }
    };
    shared.metrics.handshakes.inc();

    let (_, tls) = stream.get_mut();
    tls.set_buffer_limit(Some(TLS_BUFFER_BYTES_MAX));
    let is_http2 = tls.alpn_protocol() == Some(ALPN_H2);
    let server_name = tls
        .server_name()
        .map(|name| name.trim_end_matches('.').to_owned());

    Ok(Negotiated {
        stream: Box::new(stream),
        is_http2,
        server_name,
    })
}

/// Waits until the rate limit allows the client a TLS handshake. Fails if too little time would be left for it.
async fn throttle(shared: &Shared, client: IpAddr) -> io::Result<()> {
    let wait_max = shared.limits.header_timeout / 2;
    let Some(wait) = shared.handshakes.reserve(client, wait_max, Instant::now()) else {
        debug!(%client, "closing a connection beyond its client's rate of TLS handshakes");
        shared.metrics.connections_dropped.inc();
        return Err(io::Error::other("the client makes too many TLS handshakes"));
    };

    if !wait.is_zero() {
        sleep(wait).await;
    }
    Ok(())
}

/// Returns the source in the PROXY header, if there is one. What follows the header is left in `unread`.
async fn read_proxy_header(
    socket: &mut TcpStream,
    unread: &mut BytesMut,
) -> io::Result<Option<IpAddr>> {
    loop {
        match proxy_protocol::parse(unread) {
            Parsed::Incomplete => read_more(socket, unread).await?,
            Parsed::Absent => return Ok(None),
            Parsed::Malformed => {
                return Err(io::Error::new(
                    io::ErrorKind::InvalidData,
                    "malformed PROXY header",
                ));
            }
            Parsed::Header { length, source } => {
                unread.advance(length);
                return Ok(source);
            }
        }
    }
}

async fn read_more(socket: &mut TcpStream, unread: &mut BytesMut) -> io::Result<()> {
    match socket.read_buf(unread).await? {
        0 => Err(io::ErrorKind::UnexpectedEof.into()),
        _ => Ok(()),
    }
}
