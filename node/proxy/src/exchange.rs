//! The bookkeeping of one request from its head to the end of its response: quota, metrics and the access log.

use std::io;
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use hyper::body::{Body, Frame, Incoming, SizeHint};
use hyper::http::request::Parts;
use hyper::{Method, Uri, Version};
use parking_lot::Mutex;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tracing::{debug, info};

use crate::budget::Grant;
use crate::config::REQUESTS_PER_WINDOW;
use crate::connect::Checkout;
use crate::connections::Activity;
use crate::error::Error;
use crate::forwarded::Client;
use crate::quota::Ticket;
use crate::request_body::poll_complete;
use crate::request_log::{self, LoggedRequest};
use crate::router::ActiveRoute;
use crate::worker::Worker;

/// The status under which a request is counted if its client disconnected before the response, as in nginx.
const CLIENT_CLOSED_REQUEST: u16 = 499;

/// Upper bounds on the characters of a method and of a target in the request log. The rest is cut off.
const METHOD_CHARS_MAX: usize = 16;
const TARGET_CHARS_MAX: usize = 200;

/// The state that the requests of one client connection share.
pub(crate) struct Session {
    pub(crate) worker: Arc<Worker>,
    pub(crate) activity: Arc<Activity>,
    /// The other end of the connection, or the source in its PROXY header.
    pub(crate) peer: Client,
    /// Whether `peer` was a trusted proxy when it connected.
    pub(crate) is_trusted: bool,
    /// The name in the TLS handshake; `None` without TLS, or if a trusted proxy sent none.
    pub(crate) server_name: Option<String>,
    /// Cancelled when the listener is closed.
    pub(crate) closing: CancellationToken,
    /// True while an HTTP/1 upload may be read in large chunks.
    pub(crate) is_bulk_upload: Arc<AtomicBool>,
    /// The grant that covers the window of an HTTP/2 connection. The connection's uploads share it.
    pub(crate) window: Mutex<Weak<Grant>>,
}

impl Session {
    /// Counts the window of an HTTP/2 connection towards a service's requests, once for all uploads in flight. The
    /// window cannot be [paced](crate::pacing), because a client may fill it before anything is read.
    pub(crate) fn reserve_window(&self, route: &ActiveRoute) -> Result<Arc<Grant>, Error> {
        let mut window = self.window.lock();
        if let Some(grant) = window.upgrade() {
            return Ok(grant);
        }

        let Some(grant) = route.requests.take(REQUESTS_PER_WINDOW) else {
            debug!(service = %route.config.service, "refusing an upload beyond its service's share");
            return Err(Error::SiteBusy);
        };
        let grant = Arc::new(grant);
        *window = Arc::downgrade(&grant);
        Ok(grant)
    }
}

/// A request in flight. It ends when this is dropped.
pub(crate) struct Exchange {
    pub(crate) session: Arc<Session>,
    pub(crate) started: Instant,
    pub(crate) checkout: Option<Checkout>,
    /// Bytes of the response body sent so far.
    pub(crate) sent_bytes: u64,
    /// True once the visitor has met the conditions of the route's [`crate::Access`].
    pub(crate) is_authorized: bool,
    version: Version,
    route: Option<Arc<ActiveRoute>>,
    ticket: Option<Ticket>,
    grant: Option<Grant>,
    status: Option<u16>,
    is_complete: bool,
    log: Option<Box<LogEntry>>,
}

struct LogEntry {
    client: IpAddr,
    method: Method,
    host: String,
    uri: Uri,
    error: Option<Error>,
}

impl Exchange {
    pub(crate) fn begin(session: Arc<Session>, version: Version) -> Self {
        let started = Instant::now();
        session.activity.begin_request(started);
        Self {
            session,
            started,
            checkout: None,
            sent_bytes: 0,
            is_authorized: false,
            version,
            route: None,
            ticket: None,
            grant: None,
            status: None,
            is_complete: false,
            log: None,
        }
    }

    /// Attributes the request to a route, checks its client's address, and counts it towards the shares of its client and its service.
    pub(crate) fn admit(
        &mut self,
        route: &Arc<ActiveRoute>,
        client: IpAddr,
        host: &str,
        head: &Parts,
    ) -> Result<(), Error> {
        self.route = Some(route.clone());
        let request_log = &self.session.worker.shared.request_log;
        if route.config.access_log || request_log.is_followed(&route.config.host, self.started) {
            self.log = Some(Box::new(LogEntry {
                client,
                method: head.method.clone(),
                host: host.to_owned(),
                uri: head.uri.clone(),
                error: None,
            }));
        }

        // This precedes the shares, so that strangers cannot use up those of a private site.
        if let Some(allowed) = &route.allowed
            && !allowed.contains(client)
        {
            debug!(%client, host, "refusing a client that the route does not allow");
            return Err(Error::Forbidden);
        }
        self.is_authorized = !route.config.access.needs_password;

        let Some(ticket) = self.session.worker.shared.requests.acquire(client) else {
            debug!(%client, host, "refusing a request beyond its client's share");
            return Err(Error::TooManyRequests);
        };
        self.ticket = Some(ticket);

        let Some(grant) = route.requests.take(1) else {
            debug!(service = %route.config.service, "refusing a request beyond its service's share");
            return Err(Error::SiteBusy);
        };
        self.grant = Some(grant);
        Ok(())
    }

    /// Returns the route's error page, if the visitor may see it.
    pub(crate) fn error_page(&self) -> Option<Bytes> {
        let route = self.route.as_ref().filter(|_| self.is_authorized)?;
        route.error_page.clone()
    }

    /// Returns true if the response must tell an HTTP/1 client to send no further request.
    pub(crate) fn is_last(&self) -> bool {
        // HTTP/2 forbids the `Connection` header, and announces the end with GOAWAY instead.
        self.version != Version::HTTP_2 && self.session.closing.is_cancelled()
    }

    /// Returns a future that is ready once a daemon on the request's path is about to exit.
    pub(crate) fn interruption(&self) -> BoxFuture<'static, ()> {
        let closing = self.session.closing.clone();
        let interrupted = match &self.checkout {
            Some(checkout) => checkout.backend.interrupted.child_token(),
            None => CancellationToken::new(),
        };

        Box::pin(async move {
            tokio::select! {
                () = interrupted.cancelled() => {}
                () = closing.cancelled() => {}
            }
        })
    }

    /// Records the head of the response.
    pub(crate) fn record(&mut self, status: u16, error: Option<Error>) {
        self.status = Some(status);
        let metrics = match &self.route {
            Some(route) => &route.metrics,
            None => &self.session.worker.shared.metrics.unrouted,
        };
        metrics.record(status, error, self.started.elapsed());
        if let Some(log) = &mut self.log {
            log.error = error;
        }
    }

    /// Records a chunk of the response body, and paces the next one.
    fn record_data(&mut self, data: &mut Bytes, is_last: bool) {
        self.sent_bytes += data.len() as u64;
        self.is_complete = is_last;
        if is_last {
            return;
        }

        self.session.activity.touch(Instant::now());
        if let Some(checkout) = &mut self.checkout {
            let pacer = &mut checkout.connection.pacer;
            pacer.track(data, self.sent_bytes, &checkout.backend.buffers);
        }
    }

    /// Closes the connection of a client that resets too many requests. Each costs a connection to a backend, and
    /// does not count towards the limit on streams (CVE-2023-44487).
    fn limit_resets(&self, now: Instant) {
        // With HTTP/1, abandoning a request closes its connection anyway. A trusted proxy resets on behalf of many
        // clients, who would all lose their requests.
        if self.version != Version::HTTP_2 || self.session.is_trusted {
            return;
        }

        let client = self.session.peer.address;
        let resets = &self.session.worker.shared.resets;
        if resets.reserve(client, Duration::ZERO, now).is_none() {
            debug!(%client, "closing a connection that resets too many requests");
            self.session.activity.abort.notify_one();
        }
    }

    /// Writes the entries of both logs. The query is omitted, as it often contains tokens.
    fn write_log(&self, entry: &LogEntry, route: &ActiveRoute, now: Instant) {
        let request_log = &self.session.worker.shared.request_log;
        if request_log.is_followed(&route.config.host, now) {
            let target = entry.host.chars().chain(entry.uri.path().chars());
            let request = LoggedRequest {
                time: request_log::time_of_day(),
                client: entry.client,
                method: entry
                    .method
                    .as_str()
                    .chars()
                    .take(METHOD_CHARS_MAX)
                    .collect(),
                target: target.take(TARGET_CHARS_MAX).collect(),
                status: self.status.unwrap_or_default(),
                bytes: self.sent_bytes,
                duration: now - self.started,
                task: self
                    .checkout
                    .as_ref()
                    .map(|checkout| checkout.backend.name.clone()),
                error: entry.error.map(|error| error.kind().to_owned()),
            };
            request_log.record(&route.config.host, request);
        }
        if !route.config.access_log {
            return;
        }

        info!(
            target: "shoal_proxy::access",
            client = %entry.client,
            method = %entry.method,
            host = %entry.host,
            path = entry.uri.path(),
            version = ?self.version,
            status = self.status,
            bytes = self.sent_bytes,
            duration_ms = (now - self.started).as_micros() as f64 / 1e3,
            task = self.checkout.as_ref().map(|checkout| &*checkout.backend.name),
            error = entry.error.map(Error::kind),
            "request"
        );
    }
}

impl Drop for Exchange {
    fn drop(&mut self) {
        let now = Instant::now();
        // Every response records a status, so this request was abandoned before it got one.
        if self.status.is_none() {
            self.record(CLIENT_CLOSED_REQUEST, None);
            self.limit_resets(now);
        }
        if let (Some(entry), Some(route)) = (&self.log, &self.route) {
            self.write_log(entry, route, now);
        }

        // A connection that still has part of a response on it cannot be reused, so it is dropped.
        let worker = &self.session.worker;
        if let Some(checkout) = self.checkout.take()
            && self.is_complete
        {
            checkout.release(worker, now);
        }

        if let Some(ticket) = self.ticket.take() {
            worker.shared.requests.release(ticket);
        }
        self.session.activity.end_request(now);
    }
}

/// The content of a response.
#[derive(Default)]
pub(crate) enum Content {
    #[default]
    Empty,
    Text(Bytes),
    /// The body from a backend that speaks this version.
    Backend(Incoming, Version),
}

/// The body of a response. It forwards each frame as it arrives, and keeps its exchange alive.
#[derive(Default)]
pub(crate) struct ResponseBody {
    content: Content,
    exchange: Option<Box<Exchange>>,
    /// Set for an event stream, which never ends by itself and so would delay a daemon's restart.
    interruption: Option<BoxFuture<'static, ()>>,
}

impl ResponseBody {
    pub(crate) fn new(
        content: Content,
        mut exchange: Box<Exchange>,
        is_event_stream: bool,
    ) -> Self {
        exchange.is_complete = content.has_ended();
        Self {
            content,
            interruption: is_event_stream.then(|| exchange.interruption()),
            exchange: Some(exchange),
        }
    }
}

impl Content {
    fn has_ended(&self) -> bool {
        match self {
            Self::Empty => true,
            Self::Text(text) => text.is_empty(),
            Self::Backend(body, _) => body.is_end_stream(),
        }
    }
}

impl Body for ResponseBody {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        let Self {
            content,
            exchange,
            interruption,
        } = self.get_mut();

        // Browsers reconnect after the end of an event stream, and drop an event that is incomplete.
        if let Some(future) = interruption
            && future.as_mut().poll(cx).is_ready()
        {
            *interruption = None;
            *content = Content::Empty;
            // The backend's connection still has the rest of the stream on it, so it is not reused.
            *exchange = None;
        }

        if let Some(exchange) = exchange
            && let Some(checkout) = &mut exchange.checkout
        {
            ready!(checkout.connection.pacer.poll_ready(cx));
        }

        let mut frame = match content {
            Content::Empty => None,
            Content::Text(text) if text.is_empty() => None,
            Content::Text(text) => Some(Frame::data(std::mem::take(text))),
            Content::Backend(body, version) => ready!(poll_complete(body, *version, cx)?),
        };

        if let Some(exchange) = exchange {
            match frame.as_mut().and_then(Frame::data_mut) {
                Some(data) => exchange.record_data(data, content.has_ended()),
                // The body has ended, or these are its trailers.
                None => exchange.is_complete = true,
            }
        }
        Poll::Ready(frame.map(Ok))
    }

    fn is_end_stream(&self) -> bool {
        self.content.has_ended()
    }

    fn size_hint(&self) -> SizeHint {
        match &self.content {
            Content::Empty => SizeHint::with_exact(0),
            Content::Text(text) => SizeHint::with_exact(text.len() as u64),
            Content::Backend(body, _) => body.size_hint(),
        }
    }
}
