//! The session affinity cookie, which pins a browser to one task. Its value depends only on the task, so every ingress
//! node honours it.

use std::sync::Arc;

use hyper::HeaderMap;
use hyper::header::{COOKIE, HeaderValue};

use crate::balancer::Upstream;
use crate::router::ActiveRoute;
use crate::table::{Endpoint, Scheme};

const PREFIX: &str = "shoal-affinity=";

/// Maximum number of cookies that are compared. A browser sends one for each route that is a prefix of the path,
/// longest first.
const COOKIES_MAX: usize = 4;

/// Returns the backend that a request's cookie names, if the route is sticky and still has it.
pub(crate) fn pinned<'a>(route: &'a ActiveRoute, headers: &HeaderMap) -> Option<&'a Arc<Upstream>> {
    if !route.config.sticky {
        return None;
    }

    let lines = headers.get_all(COOKIE).into_iter();
    lines
        .flat_map(|line| line.as_bytes().split(|byte| *byte == b';'))
        .filter_map(parse)
        .take(COOKIES_MAX)
        .find_map(|named| {
            route
                .upstreams
                .iter()
                .find(|upstream| token(upstream.endpoint) == named)
        })
}

/// Returns the `Set-Cookie` value that pins a browser to a backend until the browser is closed.
pub(crate) fn cookie(
    route: &ActiveRoute,
    backend: Endpoint,
    scheme: Scheme,
) -> Option<HeaderValue> {
    let path = route.config.path.trim_start_matches('/');
    let secure = if scheme == Scheme::Https {
        "; Secure"
    } else {
        ""
    };
    let token = token(backend);
    format!("{PREFIX}{token:x}; Path=/{path}; HttpOnly; SameSite=Lax{secure}")
        .try_into()
        .ok()
}

fn parse(cookie: &[u8]) -> Option<u64> {
    let value = cookie.trim_ascii().strip_prefix(PREFIX.as_bytes())?;
    u64::from_str_radix(str::from_utf8(value).ok()?, 16).ok()
}

/// Folds the task's random ID in half, so that the cookie does not reveal it.
fn token(backend: Endpoint) -> u64 {
    (backend.task >> 64) as u64 ^ backend.task as u64
}
