//! Sends the requests of a repository: with authentication if that is demanded, and through redirects.
//!
//! The registry itself gets the user's authorization. Hosts that it redirects to do not, and do not decide where
//! credentials go: they get a token only if they give it to anybody.

use std::io;
use std::sync::Arc;
use std::time::{Instant, UNIX_EPOCH};

use bytes::Bytes;
use http_body_util::Full;
use hyper::header::{
    ACCEPT, ACCEPT_ENCODING, AUTHORIZATION, HOST, HeaderValue, LOCATION, RANGE, RETRY_AFTER, USER_AGENT,
    WWW_AUTHENTICATE,
};
use hyper::{Method, Request, StatusCode};
use rustls::ClientConfig;
use serde::Deserialize;
use shoal_protocol::WallTime;
use shoal_protocol::registry_auth::RegistryAuth;

use super::challenge::Challenge;
use super::connection::{Answer, Sent};
use super::endpoint::Place;
use super::retry::Patience;
use super::{RegistryError, Repository, auth, challenge, connection, retry, tls};

/// Upper bound on the text of a refusal in characters; the rest is cut off.
const REFUSAL_CHARS_MAX: usize = 300;
/// Upper bound on the text of a refusal in bytes; longer texts are ignored.
const REFUSAL_BYTES_MAX: u64 = 64 << 10;
/// Upper bound on the redirects of one request. Source: Go's and containerd's clients.
const REDIRECTS_MAX: usize = 10;

impl Repository<'_> {
    /// Asks for a manifest or a blob. `from` is the place in a blob at which the answer may begin.
    pub(super) async fn fetch(
        &mut self,
        path: &str,
        accept: &str,
        from: u64,
        patience: Patience,
    ) -> Result<Answer, RegistryError> {
        // Digests are of the bytes as they are stored, so no server may compress them for the way.
        let request = Request::builder().uri(path).header(ACCEPT, accept).header(ACCEPT_ENCODING, "identity");
        let request = if from > 0 { request.header(RANGE, format!("bytes={from}-")) } else { request };
        let request = request.body(Full::default()).map_err(|error| self.invalid(error.to_string()))?;
        let answer = self.call(request, patience).await?;
        let is_part = answer.status == StatusCode::PARTIAL_CONTENT;
        if answer.status.is_success() && (from > 0 || !is_part) {
            Ok(answer)
        } else {
            Err(self.refused(path, answer).await)
        }
    }

    /// Sends a request. If the registry demands authentication, sends it again with that.
    pub(super) async fn call(
        &mut self,
        mut request: Request<Full<Bytes>>,
        patience: Patience,
    ) -> Result<Answer, RegistryError> {
        if let Some(known) = &self.authorization {
            request.headers_mut().insert(AUTHORIZATION, known.clone());
        }
        let (mut answer, mut at) = self.follow(&self.place, request.clone(), patience).await?;
        if answer.status == StatusCode::UNAUTHORIZED && at.0.is_same(&self.place) {
            let authorization = self.authorize(answer, &self.place, self.auth.as_ref()).await?;
            request.headers_mut().insert(AUTHORIZATION, authorization.clone());
            self.authorization = Some(authorization);
            (answer, at) = self.follow(&self.place, request.clone(), patience).await?;
        }
        let (place, path) = at;
        let wants_token =
            || matches!(challenge::choose(&answer.headers(WWW_AUTHENTICATE)), Ok(Challenge::Bearer { .. }));
        // A host that the registry redirected to must not decide where the user's credentials go.
        if answer.status == StatusCode::UNAUTHORIZED && !place.is_same(&self.place) && !self.writes && wants_token() {
            request.headers_mut().insert(AUTHORIZATION, self.authorize(answer, &place, None).await?);
            *request.uri_mut() = path.parse().map_err(|_| self.invalid(format!("the path {path} is invalid")))?;
            (answer, _) = self.follow(&place, request, patience).await?;
        }
        Ok(answer)
    }

    /// Returns the error for an answer that is none.
    pub(super) async fn refused(&self, path: &str, answer: Answer) -> RegistryError {
        let status = answer.status;
        let registry = self.registry.clone();
        let pause = answer.header(RETRY_AFTER).and_then(|text| retry::retry_after(&text, wall_now()));
        let reason = refusal(answer).await;
        match status {
            StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => self.denied(&reason),
            StatusCode::NOT_FOUND => {
                let said = if reason.is_empty() { "manifest unknown" } else { &reason };
                RegistryError::Missing(said.to_owned())
            }
            StatusCode::TOO_MANY_REQUESTS => {
                let said = if reason.is_empty() { "too many requests".to_owned() } else { reason };
                let when = pause.map_or_else(String::new, |pause| format!(" (again in {} s)", pause.as_secs()));
                RegistryError::Busy { registry, reason: format!("{said}{when}"), pause }
            }
            StatusCode::REQUEST_TIMEOUT
            | StatusCode::INTERNAL_SERVER_ERROR
            | StatusCode::BAD_GATEWAY
            | StatusCode::SERVICE_UNAVAILABLE
            | StatusCode::GATEWAY_TIMEOUT => RegistryError::Busy {
                registry,
                reason: format!("unexpected status {status} for {path}: {reason}"),
                pause,
            },
            status => self.invalid(format!("unexpected status {status} for {path}: {reason}")),
        }
    }

    /// Returns the header that answers the challenge of a host. Requests a token if that is needed.
    async fn authorize(
        &self,
        answer: Answer,
        host: &Place,
        auth: Option<&RegistryAuth>,
    ) -> Result<HeaderValue, RegistryError> {
        let challenges: Vec<String> = answer.headers(WWW_AUTHENTICATE);
        let reason = &refusal(answer).await;
        match challenge::choose(&challenges).map_err(|reason| self.invalid(reason))? {
            Challenge::Basic => match auth.filter(|auth| !auth.username.is_empty()) {
                Some(auth) => Ok(auth::basic(auth)),
                None => Err(RegistryError::Denied(format!("{}: no basic auth credentials", self.registry))),
            },
            Challenge::Bearer { .. } if auth.is_some_and(|auth| !auth.registrytoken.is_empty()) => {
                let token = auth.map(|auth| auth.registrytoken.as_str()).unwrap_or_default();
                auth::bearer(token).ok_or_else(|| self.denied("the token is malformed"))
            }
            Challenge::Bearer { realm, service, scope } => {
                let actions = if self.writes { "pull,push" } else { "pull" };
                let own =
                    || if self.name.is_empty() { String::new() } else { format!("repository:{}:{actions}", self.name) };
                // The challenge of a push's first request names no more than that request needs.
                let scope = scope.filter(|_| !self.writes).unwrap_or_else(own);
                let request = auth::request(&realm, service.as_deref(), &scope, auth);
                let request = request.map_err(|reason| self.invalid(reason))?;
                let place = host.beside(request.uri()).map_err(|reason| self.invalid(reason))?;
                let (answer, _) = self.follow(&place, request, self.registries.document).await?;
                match answer.status {
                    StatusCode::OK => {}
                    StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN | StatusCode::BAD_REQUEST => {
                        let said = refusal(answer).await;
                        return Err(self.denied(if said.is_empty() { reason } else { &said }));
                    }
                    _ => return Err(self.refused(&realm, answer).await),
                }
                let bytes = answer.whole(auth::TOKEN_BYTES_MAX).await.map_err(|error| self.broken(error))?;
                auth::read(&bytes).ok_or_else(|| self.invalid(format!("{realm} returned no token that can be read")))
            }
        }
    }

    /// Sends a request to a host and those that it redirects to. Only the first one gets what proves who the user is.
    /// Also returns the host that answered, and the path there.
    async fn follow(
        &self,
        first: &Place,
        request: Request<Full<Bytes>>,
        patience: Patience,
    ) -> Result<(Answer, (Place, String)), RegistryError> {
        let mut place = first.clone();
        let mut path = request.uri().path_and_query().map_or("/", |path| path.as_str()).to_owned();
        for _ in 0..=REDIRECTS_MAX {
            let mut request = request.clone();
            *request.uri_mut() = path.parse().map_err(|_| self.invalid(format!("the path {path} is invalid")))?;
            if !place.is_same(first) {
                request.headers_mut().remove(AUTHORIZATION);
                if request.method() == Method::POST {
                    return Err(self.invalid(format!("it redirects a login from {first} to {place}")));
                }
            }
            let answer = self.send(&place, request, patience).await?;
            if !answer.status.is_redirection() {
                return Ok((answer, (place, path)));
            }
            let location = answer.header(LOCATION).unwrap_or_default();
            (place, path) = place.resolve(&location).map_err(|reason| self.invalid(reason))?;
        }
        Err(self.invalid(format!("it redirects more than {REDIRECTS_MAX} times")))
    }

    pub(super) async fn send(
        &self,
        place: &Place,
        mut request: Request<impl Sent>,
        patience: Patience,
    ) -> Result<Answer, RegistryError> {
        let unreachable = |source| RegistryError::Unreachable { registry: place.to_string(), source };
        let host = HeaderValue::try_from(place.authority()).map_err(|error| self.invalid(error.to_string()))?;
        request.headers_mut().insert(HOST, host);
        request
            .headers_mut()
            .insert(USER_AGENT, HeaderValue::from_static(concat!("shoal/", env!("CARGO_PKG_VERSION"))));
        let (tls, proxy) = match place {
            Place { is_trusted: true, .. } => (None, None),
            Place { is_trusted: false, .. } => {
                let tls = self.trusting(place).await.map_err(unreachable)?;
                (Some(tls), self.registries.proxies.get(place).map_err(unreachable)?)
            }
        };
        let authority = place.authority();
        let began = Instant::now();
        self.registries.silences.check(&authority, began).map_err(unreachable)?;
        let stream = connection::connect(place, tls, proxy).await.map_err(|error| {
            let error = tls::explained(error, &self.place.to_string());
            self.registries.silences.remember(&authority, &error, began, Instant::now());
            unreachable(error)
        })?;
        connection::exchange(stream, request, patience.answer_max).await.map_err(|error| self.broken(error))
    }

    /// Returns how a host has to prove who it is, and who this node is to it.
    async fn trusting(&self, place: &Place) -> io::Result<Arc<ClientConfig>> {
        let directory = self.registries.certificates.join(self.place.to_string());
        let read = || async move { tokio::task::spawn_blocking(move || tls::trust(&directory)).await? };
        let trust = self.trust.get_or_try_init(read).await?;
        Ok(Arc::clone(if place.is_same(&self.place) { &trust.registry } else { &trust.others }))
    }

    pub(super) fn invalid(&self, reason: String) -> RegistryError {
        RegistryError::Invalid { registry: self.registry.clone(), reason }
    }

    /// Returns the error for an answer that did not arrive as a whole.
    pub(super) fn broken(&self, source: io::Error) -> RegistryError {
        let registry = self.registry.clone();
        match source.kind() {
            io::ErrorKind::InvalidData => self.invalid(source.to_string()),
            io::ErrorKind::TimedOut => RegistryError::Unreachable { registry, source },
            _ => RegistryError::Interrupted { registry, reason: source.to_string() },
        }
    }

    fn denied(&self, reason: &str) -> RegistryError {
        let said = if reason.is_empty() { "authentication required" } else { reason };
        if self.name.is_empty() {
            return RegistryError::Denied(format!("{} refused the login: {said}", self.registry));
        }
        let hint = match &self.auth {
            None if self.writes => ": it may require credentials ('shoal login')",
            None => ": it may require credentials ('--with-registry-auth' sends those of 'shoal login')",
            Some(_) => "",
        };
        let verb = if self.writes { "push" } else { "pull" };
        RegistryError::Denied(format!("{verb} access denied for {}/{}: {said}{hint}", self.registry, self.name))
    }
}

fn wall_now() -> WallTime {
    WallTime(u64::try_from(UNIX_EPOCH.elapsed().unwrap_or_default().as_nanos()).unwrap_or(u64::MAX))
}

/// Reads the reason for a refusal, as far as it is readable.
async fn refusal(answer: Answer) -> String {
    let bytes = answer.whole(REFUSAL_BYTES_MAX).await.unwrap_or_default();
    read_refusal(&bytes)
}

/// Returns the reason for a refusal in Docker's words; empty if the registry gives none. Source: OCI distribution
/// specification 1.1, "Error Codes".
fn read_refusal(bytes: &[u8]) -> String {
    #[derive(Deserialize)]
    struct Refusal {
        #[serde(default)]
        errors: Vec<Reason>,
        #[serde(default)]
        details: String,
    }
    #[derive(Deserialize)]
    struct Reason {
        #[serde(default)]
        code: String,
        #[serde(default)]
        message: String,
    }
    let Ok(refusal) = serde_json::from_slice::<Refusal>(bytes) else { return String::new() };
    let text = |reason: &Reason| format!("{}: {}", reason.code.to_lowercase().replace('_', " "), reason.message);
    let text = refusal.errors.first().map_or(refusal.details, text);
    text.chars().filter(|char| !char.is_control()).take(REFUSAL_CHARS_MAX).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refusals_are_worded_as_docker_words_them() {
        for (text, want) in [
            (
                r#"{"errors":[{"code":"UNAUTHORIZED","message":"authentication required","detail":[]}]}"#,
                "unauthorized: authentication required",
            ),
            (r#"{"errors":[{"code":"MANIFEST_UNKNOWN","message":"a\u001bb"}]}"#, "manifest unknown: ab"),
            (r#"{"details":"incorrect username or password"}"#, "incorrect username or password"),
            ("<html>", ""),
        ] {
            assert_eq!(read_refusal(text.as_bytes()), want);
        }
    }
}
