//! Handles one request: serves health checks, ACME challenges, redirects and errors itself, and forwards the rest.

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use bytes::Bytes;
use futures::future::BoxFuture;
use hyper::body::{Body, Incoming};
use hyper::header::{
    ALLOW, AUTHORIZATION, CACHE_CONTROL, CONNECTION, CONTENT_TYPE, HOST, HeaderValue, LOCATION,
    RETRY_AFTER, SET_COOKIE, STRICT_TRANSPORT_SECURITY, WWW_AUTHENTICATE,
};
use hyper::http::request::Parts;
use hyper::service::Service;
use hyper::upgrade::OnUpgrade;
use hyper::{Method, Request, Response, StatusCode, Uri, Version};
use parking_lot::Mutex;

use crate::balancer::Upstream;
use crate::config::BUFFER_BYTES_MAX;
use crate::error::Error;
use crate::exchange::{Content, Exchange, ResponseBody, Session};
use crate::forward::forward;
use crate::pacing::Pacer;
use crate::passwords::Credentials;
use crate::request_body::{self, RequestBody, UploadMemory};
use crate::router::ActiveRoute;
use crate::table::{Endpoint, Protocol, Scheme};
use crate::upgrade::Upgrade;
use crate::worker::Shared;
use crate::{affinity, forwarded, headers, login, target};

/// The path that the proxy itself serves for any host, for the health checks of a load balancer in front of it.
pub const HEALTH_PATH: &str = "/.well-known/shoal/health";

/// Handles the requests of one connection.
#[derive(Clone)]
pub(crate) struct Handler {
    pub(crate) session: Arc<Session>,
    /// An upgrade is left here for the connection's task, so that its limits and timeouts still apply.
    pub(crate) upgrade: Arc<Mutex<Option<Upgrade>>>,
}

enum Decision {
    Respond(Response<Content>),
    Forward(Request<RequestBody>, Forwarding),
}

struct Forwarding {
    route: Arc<ActiveRoute>,
    scheme: Scheme,
    /// The backend that the request's cookie names.
    pinned: Option<Arc<Upstream>>,
    /// The client's side of the upgrade that the request asks for.
    upgrade: Option<OnUpgrade>,
    /// The client and its credentials, which have to be checked first if the route needs a password.
    login: Option<Box<(IpAddr, Credentials)>>,
}

impl Service<Request<Incoming>> for Handler {
    type Response = Response<ResponseBody>;
    type Error = !;
    type Future = BoxFuture<'static, Result<Self::Response, !>>;

    fn call(&self, request: Request<Incoming>) -> Self::Future {
        let mut exchange = Box::new(Exchange::begin(self.session.clone(), request.version()));
        let is_head = request.method() == Method::HEAD;
        let (request, mut forwarding) = match decide(&self.session, &mut exchange, request) {
            Ok(Decision::Forward(request, forwarding)) => (request, forwarding),
            Ok(Decision::Respond(response)) => {
                return Box::pin(async move { Ok(finish(exchange, Ok(response), is_head)) });
            }
            Err(error) => {
                return Box::pin(async move { Ok(finish(exchange, Err(error), is_head)) });
            }
        };

        let slot = self.upgrade.clone();
        Box::pin(async move {
            if let Some(login) = forwarding.login.take() {
                let (client, credentials) = *login;
                let shared = &exchange.session.worker.shared;
                let check = login::check(shared, &forwarding.route, client, credentials);
                if let Err(error) = Box::pin(check).await {
                    return Ok(finish(exchange, Err(error), is_head));
                }
                exchange.is_authorized = true;
            }

            let forwarded = forward(
                &exchange.session.worker,
                &forwarding.route,
                forwarding.pinned.as_ref(),
                request,
                exchange.started,
            )
            .await;
            let result = forwarded.and_then(|forwarded| {
                let response = forwarding.prepare_response(forwarded.response, forwarded.chosen)?;
                exchange.checkout = Some(forwarded.checkout);
                Ok(response)
            });

            // After an upgrade the exchange lives as long as the relay, and otherwise as long as the response's body.
            Ok(match (result, forwarding.upgrade) {
                (Ok(mut response), Some(client))
                    if response.status() == StatusCode::SWITCHING_PROTOCOLS =>
                {
                    exchange.record(response.status().as_u16(), None);
                    *slot.lock() = Some(Upgrade {
                        client,
                        backend: hyper::upgrade::on(&mut response),
                        exchange,
                    });
                    response.map(|_| ResponseBody::default())
                }
                (result, _) => finish(exchange, result, is_head),
            })
        })
    }
}

/// Decides whether the proxy responds itself or forwards the request, which it then prepares for the backend.
fn decide(
    session: &Session,
    exchange: &mut Exchange,
    request: Request<Incoming>,
) -> Result<Decision, Error> {
    let (mut head, body) = request.into_parts();
    let path = head.uri.path();
    // This precedes the checks of the host, as a load balancer's health check may not name a valid one.
    if path == HEALTH_PATH {
        return Ok(Decision::Respond(health(&session.worker.shared, &head)));
    }
    // `OPTIONS *` asks about the server as a whole, so it belongs to no route.
    if path == "*" && head.method == Method::OPTIONS {
        return Ok(Decision::Respond(as_last_hop(&head.method)));
    }

    let authority = target::authority(&head)?;
    let host = target::host(&authority)?;
    let router = session.worker.shared.router.borrow();
    // A client may reuse a TLS connection for another host, but only for one that has the same certificate.
    if let Some(server_name) = &session.server_name
        && !router.covers(server_name, &host)
    {
        return Err(Error::Misdirected);
    }

    // ACME challenges are handled before routing, so that they are neither redirected nor rate-limited.
    if let Some(token) = target::challenge_token(path)
        && let Some(thumbprint) = router.challenges.get(&*host)
    {
        let key_authorization = format!("{token}.{thumbprint}");
        return Ok(Decision::Respond(text(StatusCode::OK, key_authorization)));
    }

    let route = router.route(&host, path).ok_or(Error::NoRoute)?;
    let client = session.peer.resolve(&head.headers, &router.trusted_proxies);
    exchange.admit(route, client.address, &host, &head)?;

    if router.evades_private_route(&host, path, route) {
        return Err(Error::BadRequest(
            "the path is another spelling of a private one",
        ));
    }

    // Scheme and host are corrected together, so that a client needs only one redirect.
    let scheme = if route.config.https {
        Scheme::Https
    } else {
        client.scheme
    };
    let canonical = route.config.canonical.as_deref().unwrap_or(&host);
    if scheme != client.scheme || canonical != host {
        return redirect(scheme, canonical, &head.uri).map(Decision::Respond);
    }

    // This follows the redirect, so that no browser asks for a password without TLS. The password is meant for the
    // proxy: an application would log it, or reject it as none of its own.
    let mut login = None;
    if route.config.access.needs_password {
        let header = head.headers.remove(AUTHORIZATION);
        let credentials = header.as_ref().and_then(Credentials::parse);
        login = Some(Box::new((
            client.address,
            credentials.ok_or(Error::Unauthorized)?,
        )));
    }

    // A backend that resolves `..` would serve a path outside the route's prefix.
    if !route.config.path.is_empty() && target::has_parent_segment(path) {
        return Err(Error::BadRequest(
            "the path must not contain a '..' segment",
        ));
    }
    if !headers::count_hop(&mut head) {
        return Ok(Decision::Respond(as_last_hop(&head.method)));
    }

    // hyper reports a backend's `100 Continue` only on HTTP/1 connections.
    let expects_continue =
        headers::expects_continue(&head) && route.config.protocol != Protocol::H2c;
    let body = if body.is_end_stream() {
        RequestBody::default()
    } else {
        let memory = reserve_upload(session, route, &body, head.version)?;
        RequestBody::new(
            body,
            head.version,
            memory,
            &session.activity,
            exchange.started,
        )
    };

    let is_upgrade = headers::prepare_request(&mut head, body.size_hint().exact())?;
    let upgrade = head.extensions.remove::<OnUpgrade>();
    let forwarding = Forwarding {
        route: route.clone(),
        scheme: client.scheme,
        pinned: affinity::pinned(route, &head.headers).cloned(),
        upgrade: if is_upgrade { upgrade } else { None },
        login,
    };

    if router.ignores_forwarded_host {
        forwarded::remove_host(&mut head.headers);
    }
    // These come last, so that a client cannot have them removed by naming them in `Connection`.
    client.set_headers(&mut head.headers, &authority);
    head.headers.insert(HOST, authority);
    if route.config.strip_prefix && !route.config.path.is_empty() {
        target::strip_prefix(&mut head, &route.config.path)?;
    }

    let mut request = Request::from_parts(head, body);
    if expects_continue {
        request_body::expect_continue(&mut request);
    }
    Ok(Decision::Forward(request, forwarding))
}

/// Counts an upload towards its service's share of memory.
fn reserve_upload(
    session: &Session,
    route: &ActiveRoute,
    body: &Incoming,
    version: Version,
) -> Result<UploadMemory, Error> {
    let length = body.size_hint().exact();
    // A small body fits into the memory that every request may use, so it needs no grant for the window.
    let is_small = length.is_some_and(|length| length <= BUFFER_BYTES_MAX as u64);
    let window = if version == Version::HTTP_2 && !is_small {
        Some(session.reserve_window(route)?)
    } else {
        None
    };

    Ok(UploadMemory {
        pacer: Pacer::new(session.is_bulk_upload.clone()),
        buffers: route.buffers.clone(),
        _window: window,
    })
}

/// Tells a load balancer whether to prefer another ingress node. A site that is down everywhere does not count.
fn health(shared: &Shared, head: &Parts) -> Response<Content> {
    let authority = target::authority(head).ok();
    let host = authority
        .as_ref()
        .and_then(|authority| target::host(authority).ok())
        .unwrap_or_default();

    let (status, state) = if shared.is_shutting_down.load(Relaxed) {
        (StatusCode::SERVICE_UNAVAILABLE, "shutting down")
    } else if shared.is_stranded.load(Relaxed) || shared.router.borrow().is_cut_off(&host) {
        (StatusCode::SERVICE_UNAVAILABLE, "cut off")
    } else {
        (StatusCode::OK, "ok")
    };
    text(status, format!("{state}\n"))
}

/// Responds to an `OPTIONS` or `TRACE` request that is meant for the proxy itself. It echoes nothing from the request.
fn as_last_hop(method: &Method) -> Response<Content> {
    let mut response = Response::new(Content::Empty);
    if method != Method::OPTIONS {
        *response.status_mut() = StatusCode::METHOD_NOT_ALLOWED;
        response
            .headers_mut()
            .insert(ALLOW, HeaderValue::from_static("OPTIONS"));
    }
    response
}

impl Forwarding {
    fn prepare_response(
        &self,
        response: Response<Incoming>,
        backend: Endpoint,
    ) -> Result<Response<Content>, Error> {
        let (mut head, body) = response.into_parts();
        // The backend has switched protocols without being asked to, so there is no client side to relay to.
        if head.status == StatusCode::SWITCHING_PROTOCOLS && self.upgrade.is_none() {
            return Err(Error::InvalidResponse);
        }

        let content = Content::Backend(body, head.version);
        headers::prepare_response(&mut head)?;

        // Browsers ignore this header without TLS. A policy that the application sets itself takes precedence.
        if self.scheme == Scheme::Https
            && let Some(hsts) = &self.route.hsts
        {
            head.headers
                .entry(STRICT_TRANSPORT_SECURITY)
                .or_insert_with(|| hsts.clone());
        }

        // A browser gets a cookie on its first visit, and whenever a backend other than the pinned one has responded.
        let pinned = self.pinned.as_ref().map(|pinned| pinned.endpoint);
        if self.route.config.sticky
            && pinned != Some(backend)
            && let Some(cookie) = affinity::cookie(&self.route, backend, self.scheme)
        {
            head.headers.append(SET_COOKIE, cookie);
        }
        Ok(Response::from_parts(head, content))
    }
}

/// Records a response or an error, and moves the exchange into the body, so that the request counts until that ends.
fn finish(
    mut exchange: Box<Exchange>,
    result: Result<Response<Content>, Error>,
    is_head: bool,
) -> Response<ResponseBody> {
    let error = result.as_ref().err().copied();
    let mut response = result.unwrap_or_else(|error| error_response(error, exchange.error_page()));
    if exchange.is_last() {
        response
            .headers_mut()
            .insert(CONNECTION, HeaderValue::from_static("close"));
    }
    exchange.record(response.status().as_u16(), error);

    let is_event_stream = headers::is_event_stream(response.headers());
    response.map(|content| {
        // With HTTP/2, hyper would send the body of a response to HEAD.
        let content = if is_head { Content::Empty } else { content };
        ResponseBody::new(content, exchange, is_event_stream)
    })
}

fn redirect(scheme: Scheme, host: &str, uri: &Uri) -> Result<Response<Content>, Error> {
    let scheme = scheme.as_str();
    let query = uri
        .query()
        .map(|query| format!("?{query}"))
        .unwrap_or_default();

    // Only a header value from bytes may have letters outside ASCII, which some clients send unescaped.
    let location = format!("{scheme}://{host}{}{query}", uri.path()).into_bytes();
    Response::builder()
        .status(StatusCode::PERMANENT_REDIRECT)
        .header(LOCATION, location)
        .body(Content::Empty)
        .map_err(|_| Error::BadRequest("the path contains control characters"))
}

fn error_response(error: Error, page: Option<Bytes>) -> Response<Content> {
    let status = error.status();
    let mut response = match page {
        Some(page) if status.is_server_error() => {
            own_response(status, "text/html; charset=utf-8", page)
        }
        Some(_) | None => text(status, format!("{status}: {error}\n")),
    };
    let proxy_status = format!("shoal; error={}", error.kind())
        .try_into()
        .expect("error types are ASCII");
    let headers = response.headers_mut();
    headers.insert("proxy-status", proxy_status);

    if matches!(
        error,
        Error::TooManyRequests
            | Error::TooManyLogins
            | Error::SiteBusy
            | Error::Unavailable
            | Error::UsersMissing
    ) {
        headers.insert(RETRY_AFTER, HeaderValue::from_static("5"));
    }
    if error == Error::Unauthorized {
        let challenge = r#"Basic realm="private", charset="UTF-8""#;
        headers.insert(WWW_AUTHENTICATE, HeaderValue::from_static(challenge));
    }
    response
}

fn text(status: StatusCode, text: String) -> Response<Content> {
    own_response(status, "text/plain; charset=utf-8", text.into())
}

fn own_response(status: StatusCode, content_type: &'static str, body: Bytes) -> Response<Content> {
    let mut response = Response::new(Content::Text(body));
    *response.status_mut() = status;

    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    response
}
