//! The HTTP/1 accept loop, with idle timeout, lingering close and graceful shutdown.
//!
//! Only the wait for a request's head is limited here. The middleware limits how long a body may take, a response lasts
//! as long as the client stays, and an upgraded connection belongs to the handler that took it over.

use std::pin::{Pin, pin};
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::serve::Listener;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::{Service, service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::connection::Hangup;
use super::request_target::LenientStream;
use crate::server::caller::Caller;
use crate::server::linger::drain;
use crate::server::session::Session;
use crate::swarm::services::stack_session::StackSession;

/// Timeout for the head of a request, the first one on a connection or a later one; then the connection is closed.
///
/// It is longer than the idle timeouts of clients (Docker 30 s, hyper 90 s), so that no client sends a request on a
/// connection that is being closed here.
const HEAD_TIMEOUT: Duration = Duration::from_secs(120);

/// Time in which a client may still send after the last response, as with nginx's `lingering_time`.
const LINGER: Duration = Duration::from_secs(30);

/// A connection that identifies its caller and detects a hangup.
pub(super) trait ClientConnection: AsyncRead + AsyncWrite + Send + Unpin + 'static {
    /// Returns a handle that detects when the client closes the connection.
    fn hangup(&self) -> Hangup;
    /// Returns the client.
    fn caller(&self) -> Caller;
}

/// Returns the HTTP settings for connections of clients and other nodes.
fn http() -> http1::Builder {
    let mut http = http1::Builder::new();
    http.timer(TokioTimer::new())
        .header_read_timeout(HEAD_TIMEOUT);
    http
}

/// Serves the API until `shutdown` resolves and the requests in progress have completed.
pub(super) async fn serve<L>(
    mut listener: L,
    router: Router,
    shutdown: impl Future<Output = ()> + Send,
) where
    L: Listener<Io: ClientConnection>,
{
    let draining = CancellationToken::new();
    let connections = TaskTracker::new();

    let mut shutdown = pin!(shutdown);
    loop {
        let stream = tokio::select! {
            () = &mut shutdown => break,
            (stream, _) = listener.accept() => stream,
        };
        let client = (stream.hangup(), Some(stream.caller()));
        connections.spawn(serve_connection(
            http(),
            stream,
            client,
            router.clone(),
            draining.clone(),
        ));
    }

    drop(listener);
    draining.cancel();
    connections.close();
    connections.wait().await;
}

/// Serves the requests of another node on one stream until it ends. `closed` is cancelled when the peer drops it.
pub async fn serve_stream(
    stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
    closed: CancellationToken,
    router: Router,
) {
    serve_connection(
        http(),
        stream,
        (Hangup::Peer(closed), None),
        router,
        CancellationToken::new(),
    )
    .await;
}

/// Serves the requests of one connection until it closes. Once `draining` is cancelled, it completes only the request
/// in progress.
async fn serve_connection<S>(
    http: http1::Builder,
    stream: S,
    (hangup, caller): (Hangup, Option<Caller>),
    router: Router,
    draining: CancellationToken,
) where
    S: AsyncRead + AsyncWrite + Send + Unpin + 'static,
{
    let router = TowerToHyperService::new(router);
    let session = StackSession::default();
    let key_session = Session::default();
    let service = service_fn(move |mut request: hyper::Request<Incoming>| {
        request.extensions_mut().insert(session.clone());
        request.extensions_mut().insert(hangup.clone());
        if let Some(caller) = &caller {
            request.extensions_mut().insert(caller.clone());
            request.extensions_mut().insert(key_session.clone());
        }
        router.call(request.map(Body::new))
    });

    let mut connection = http
        .serve_connection(TokioIo::new(LenientStream::new(stream)), service)
        .with_upgrades();
    let result = match draining.run_until_cancelled(&mut connection).await {
        Some(result) => result,
        None => {
            Pin::new(&mut connection).graceful_shutdown();
            (&mut connection).await
        }
    };
    if let Err(error) = result {
        tracing::debug!(%error, "API client connection failed");
    }

    // An error response may precede the end of the request. Without lingering, the client would report only a write
    // error.
    if let Some(parts) = connection.into_parts() {
        draining
            .run_until_cancelled(linger(&mut parts.io.into_inner(), LINGER))
            .await;
    }
}

/// Half-closes a connection and discards what the client still sends, until the client closes its side or `limit` has
/// passed.
pub(super) async fn linger(stream: &mut (impl AsyncRead + AsyncWrite + Unpin), limit: Duration) {
    if let Ok(Ok(())) = tokio::time::timeout(limit, stream.shutdown()).await {
        drain(stream, limit).await;
    }
}

#[cfg(test)]
mod tests {
    use std::future::Future;
    use std::sync::Arc;
    use std::task::{Context, Poll};
    use std::time::Instant;

    use axum::http::StatusCode;
    use axum::routing::{get, post};
    use bytes::Bytes;
    use futures::future::BoxFuture;
    use futures::{StreamExt, stream};
    use hyper::header::{self, HeaderName};
    use hyper::rt::{Sleep, Timer};
    use parking_lot::Mutex;
    use tokio::io::{AsyncReadExt, DuplexStream, duplex};
    use tokio::sync::watch;
    use tokio::time::timeout;

    use super::*;

    /// Upper bound on each wait in these tests.
    const WAIT: Duration = Duration::from_secs(20);
    /// Longer than any limit of the API.
    const LONG: Duration = Duration::from_hours(24);
    const HEAD: &[u8] = b"GET / HTTP/1.1\r\nhost: x\r\n\r\n";

    /// A clock that only the test moves.
    #[derive(Clone)]
    struct Clock(Arc<watch::Sender<Instant>>);

    struct Alarm(Mutex<BoxFuture<'static, ()>>);

    impl Future for Alarm {
        type Output = ();
        fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
            self.0.lock().as_mut().poll(context)
        }
    }

    impl Sleep for Alarm {}

    impl Timer for Clock {
        fn sleep(&self, duration: Duration) -> Pin<Box<dyn Sleep>> {
            self.sleep_until(self.now() + duration)
        }
        fn sleep_until(&self, deadline: Instant) -> Pin<Box<dyn Sleep>> {
            let mut now = self.0.subscribe();
            let rings = async move {
                let _ = now.wait_for(|now| *now >= deadline).await;
            };
            Box::pin(Alarm(Mutex::new(Box::pin(rings))))
        }
        fn now(&self) -> Instant {
            *self.0.borrow()
        }
    }

    /// A connection as its client sees it.
    struct TestConnection {
        stream: DuplexStream,
        clock: Clock,
        ending: CancellationToken,
        /// Number of pieces that `/follow` may send.
        next: watch::Sender<usize>,
    }

    impl TestConnection {
        fn open() -> Self {
            let (next, allowed) = watch::channel(0);
            let follow = move || {
                let chunks = stream::iter(["one", "two", "end"].into_iter().enumerate()).then(
                    move |(index, chunk)| {
                        let mut allowed = allowed.clone();
                        async move {
                            allowed
                                .wait_for(|released| *released > index)
                                .await
                                .unwrap();
                            std::io::Result::Ok(Bytes::from_static(chunk.as_bytes()))
                        }
                    },
                );
                std::future::ready(Body::from_stream(chunks))
            };
            let router = Router::new()
                .route("/", get(|| async { "well" }))
                .route("/follow", get(follow))
                .route("/leave", post(upgrade_and_echo));
            let (stream, server_side) = duplex(4096);
            let clock = Clock(Arc::new(watch::channel(Instant::now()).0));
            let draining = CancellationToken::new();
            let mut http = http();
            http.timer(clock.clone());
            tokio::spawn(serve_connection(
                http,
                server_side,
                (Hangup::Peer(CancellationToken::new()), None),
                router,
                draining.clone(),
            ));
            Self {
                stream,
                clock,
                ending: draining,
                next,
            }
        }

        async fn send(&mut self, bytes: &[u8]) {
            self.stream.write_all(bytes).await.unwrap();
        }

        /// Reads until the expected text has arrived.
        async fn expect(&mut self, expected: &str) {
            let mut text = String::new();
            while !text.ends_with(expected) {
                let byte = timeout(WAIT, self.stream.read_u8()).await;
                let byte = byte
                    .ok()
                    .and_then(Result::ok)
                    .unwrap_or_else(|| panic!("no '{expected}' in: {text}"));
                text.push(char::from(byte));
            }
        }

        /// Advances the clock after the server has processed everything that was sent.
        async fn advance(&self, time: Duration) {
            // All tasks share one thread, and a task that was woken runs before one that yields many times.
            for _ in 0..50 {
                tokio::task::yield_now().await;
            }
            self.clock.0.send_modify(|now| *now += time);
        }

        /// Waits for the end of the connection and checks that nothing more arrives.
        async fn expect_eof(&mut self) {
            let mut rest = Vec::new();
            timeout(WAIT, self.stream.read_to_end(&mut rest))
                .await
                .expect("it continues for ever")
                .unwrap();
            assert!(rest.is_empty(), "{}", String::from_utf8_lossy(&rest));
        }
    }

    /// Upgrades the connection and echoes everything that is sent on it.
    async fn upgrade_and_echo(
        mut request: axum::extract::Request,
    ) -> (StatusCode, [(HeaderName, &'static str); 2]) {
        let client = hyper::upgrade::on(&mut request);
        tokio::spawn(async move {
            let (mut from, mut to) = tokio::io::split(TokioIo::new(client.await.unwrap()));
            tokio::io::copy(&mut from, &mut to).await
        });
        (
            StatusCode::SWITCHING_PROTOCOLS,
            [(header::CONNECTION, "Upgrade"), (header::UPGRADE, "tcp")],
        )
    }

    #[tokio::test]
    async fn an_incomplete_request_head_times_out() {
        for sent in [&b""[..], b"G", b"GET / HTTP/1.1\r\nhost:"] {
            let mut connection = TestConnection::open();
            connection.send(sent).await;
            connection
                .advance(HEAD_TIMEOUT - Duration::from_secs(1))
                .await;
            // Another byte does not extend the timeout.
            connection.send(b"x").await;
            connection.advance(Duration::from_secs(1)).await;
            connection.expect_eof().await;
        }
        let mut connection = TestConnection::open();
        connection.send(&HEAD[..20]).await;
        connection
            .advance(HEAD_TIMEOUT - Duration::from_secs(1))
            .await;
        connection.send(&HEAD[20..]).await;
        connection.expect("well").await;
    }

    #[tokio::test]
    async fn an_idle_keep_alive_connection_times_out() {
        let mut connection = TestConnection::open();
        for _ in 0..5 {
            connection.send(HEAD).await;
            connection.expect("well").await;
            connection
                .advance(HEAD_TIMEOUT - Duration::from_secs(1))
                .await;
        }
        connection.advance(Duration::from_secs(1)).await;
        connection.expect_eof().await;
    }

    #[tokio::test]
    async fn a_client_can_send_all_of_a_request_that_was_refused_early() {
        let mut connection = TestConnection::open();
        connection
            .send(b"PUT /nosuch HTTP/1.1\r\nhost: x\r\ncontent-length: 1000000\r\n\r\n")
            .await;
        connection.expect("404 Not Found").await;
        connection.expect("\r\n\r\n").await;
        connection.expect_eof().await;
        connection.send(&vec![0; 1_000_000]).await;
    }

    #[tokio::test]
    async fn requests_may_be_pipelined() {
        let mut connection = TestConnection::open();
        connection.send(&HEAD.repeat(3)).await;
        for _ in 0..3 {
            connection.expect("well").await;
        }
    }

    #[tokio::test]
    async fn streaming_responses_and_upgraded_connections_do_not_time_out() {
        let mut connection = TestConnection::open();
        connection
            .send(b"GET /follow HTTP/1.1\r\nhost: x\r\n\r\n")
            .await;
        for (released, chunk) in [(1, "one"), (2, "two"), (3, "end\r\n0\r\n\r\n")] {
            connection.advance(LONG).await;
            connection.next.send_replace(released);
            connection.expect(chunk).await;
        }
        connection
            .send(b"POST /leave HTTP/1.1\r\nhost: x\r\nconnection: Upgrade\r\nupgrade: tcp\r\n\r\n")
            .await;
        connection.expect("\r\n\r\n").await;
        connection.advance(LONG).await;
        connection.ending.cancel();
        connection.send(b"still there").await;
        connection.expect("still there").await;
    }

    #[tokio::test]
    async fn a_closing_connection_still_sends_its_response() {
        let mut idle = TestConnection::open();
        idle.ending.cancel();
        idle.expect_eof().await;
        let mut busy = TestConnection::open();
        busy.send(b"GET /follow HTTP/1.1\r\nhost: x\r\n\r\n").await;
        busy.next.send_replace(1);
        busy.expect("one").await;
        busy.ending.cancel();
        busy.next.send_replace(3);
        busy.expect("end\r\n0\r\n\r\n").await;
        busy.expect_eof().await;
    }
}
