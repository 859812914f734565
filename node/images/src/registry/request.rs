//! Sends requests to a registry, handling authentication, redirects and error responses.
//!
//! Only the registry itself gets the user's authorization. Hosts that it redirects to only get anonymous tokens, and
//! cannot influence where credentials are sent.

use std::fmt::Display;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant, UNIX_EPOCH};

use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::header::{
    ACCEPT, ACCEPT_ENCODING, AUTHORIZATION, HOST, HeaderValue, LOCATION, RANGE, RETRY_AFTER,
    USER_AGENT, WWW_AUTHENTICATE,
};
use hyper::{Method, Request, StatusCode, Uri};
use rustls::ClientConfig;
use serde::Deserialize;
use shoal_http::connector::Connector;
use shoal_http::endpoint::Endpoint;
use shoal_http::tls;
use shoal_protocol::WallTime;
use shoal_protocol::credentials::registry_auth::RegistryAuth;

use super::challenge::Challenge;
use super::client::{Client, RequestBody, Response, SendError};
use super::retry::RetryPolicy;
use super::{RegistryError, Repository, auth, challenge, retry};

pub(super) mod location;

/// Upper bound on an error message from a registry in characters; the rest is truncated.
const ERROR_CHARS_MAX: usize = 300;
/// Upper bound on the body of an error response in bytes; longer ones are ignored.
const ERROR_BYTES_MAX: u64 = 64 << 10;
/// Upper bound on the redirects of one request. Source: Go's and containerd's clients.
const REDIRECTS_MAX: usize = 10;

impl Repository<'_> {
    /// Requests a manifest or a blob. `from` is the offset for a range request.
    pub(super) async fn fetch(
        &mut self,
        path: &str,
        accept: &str,
        from: u64,
        policy: RetryPolicy,
    ) -> Result<Response, RegistryError> {
        // Digests cover the bytes as stored, so no server may compress them in transit.
        let mut request = Request::builder()
            .uri(path)
            .header(ACCEPT, accept)
            .header(ACCEPT_ENCODING, "identity");
        if from > 0 {
            request = request.header(RANGE, format!("bytes={from}-"));
        }
        let request = request
            .body(Full::default())
            .map_err(|error| self.invalid(error.to_string()))?;

        let response = self.send_with_auth(request, policy).await?;
        let is_partial = response.status == StatusCode::PARTIAL_CONTENT;
        if response.status.is_success() && (from > 0 || !is_partial) {
            Ok(response)
        } else {
            Err(self.status_error(path, response).await)
        }
    }

    /// Sends a request. If the registry requires authentication, authenticates and sends it again.
    pub(super) async fn send_with_auth(
        &mut self,
        mut request: Request<Full<Bytes>>,
        policy: RetryPolicy,
    ) -> Result<Response, RegistryError> {
        if let Some(cached) = &self.authorization {
            request.headers_mut().insert(AUTHORIZATION, cached.clone());
        }
        let (mut response, mut responder) = self
            .follow_redirects(&self.endpoint, request.clone(), policy)
            .await?;

        if response.status == StatusCode::UNAUTHORIZED && responder.0.is_same_origin(&self.endpoint)
        {
            let authorization = self
                .authorize(response, &self.endpoint, self.auth.as_ref())
                .await?;
            request
                .headers_mut()
                .insert(AUTHORIZATION, authorization.clone());
            self.authorization = Some(authorization);
            (response, responder) = self
                .follow_redirects(&self.endpoint, request.clone(), policy)
                .await?;
        }

        let (endpoint, path) = responder;
        // A host that the registry redirected to must not decide where the user's credentials go.
        if response.status == StatusCode::UNAUTHORIZED
            && !endpoint.is_same_origin(&self.endpoint)
            && !self.is_push
            && wants_token(&response)
        {
            let anonymous = self.authorize(response, &endpoint, None).await?;
            request.headers_mut().insert(AUTHORIZATION, anonymous);
            *request.uri_mut() = self.parse_path(&path)?;
            (response, _) = self.follow_redirects(&endpoint, request, policy).await?;
        }
        Ok(response)
    }

    /// Converts a response with an error status to an error.
    pub(super) async fn status_error(&self, path: &str, response: Response) -> RegistryError {
        let status = response.status;
        let registry = self.registry.clone();
        let retry_after = response
            .header(RETRY_AFTER)
            .and_then(|text| retry::retry_after(&text, wall_now()));
        let reason = read_error(response).await;

        match status {
            StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => self.denied(&reason),
            StatusCode::NOT_FOUND => {
                let message = non_empty_or(&reason, "manifest unknown");
                RegistryError::Missing(message.to_owned())
            }
            StatusCode::TOO_MANY_REQUESTS => {
                let message = non_empty_or(&reason, "too many requests");
                let when = match retry_after {
                    Some(delay) => format!(" (again in {} s)", delay.as_secs()),
                    None => String::new(),
                };
                RegistryError::Busy {
                    registry,
                    reason: format!("{message}{when}"),
                    retry_after,
                }
            }
            StatusCode::REQUEST_TIMEOUT
            | StatusCode::INTERNAL_SERVER_ERROR
            | StatusCode::BAD_GATEWAY
            | StatusCode::SERVICE_UNAVAILABLE
            | StatusCode::GATEWAY_TIMEOUT => RegistryError::Busy {
                registry,
                reason: format!("unexpected status {status} for {path}: {reason}"),
                retry_after,
            },
            status => self.invalid(format!("unexpected status {status} for {path}: {reason}")),
        }
    }

    /// Returns the `Authorization` header for the challenge in a host's response. Requests a token if necessary.
    async fn authorize(
        &self,
        response: Response,
        host: &Endpoint,
        auth: Option<&RegistryAuth>,
    ) -> Result<HeaderValue, RegistryError> {
        let challenges: Vec<String> = response.headers(WWW_AUTHENTICATE);
        let reason = read_error(response).await;
        let Some(challenge) = challenge::choose(&challenges) else {
            return Err(self.invalid(
                "its authentication scheme is not supported: neither Bearer nor Basic".to_owned(),
            ));
        };

        match challenge {
            Challenge::Basic => match auth {
                Some(auth) if !auth.username.is_empty() => Ok(auth::basic(auth)),
                _ => Err(RegistryError::Denied(format!(
                    "{}: no basic auth credentials",
                    self.registry
                ))),
            },
            Challenge::Bearer {
                realm,
                service,
                scope,
            } => {
                if let Some(auth) = auth
                    && !auth.registrytoken.is_empty()
                {
                    return auth::bearer(&auth.registrytoken)
                        .ok_or_else(|| self.denied("the token is malformed"));
                }

                let scope = self.token_scope(scope);
                let request = auth::token_request(&realm, service.as_deref(), &scope, auth)
                    .map_err(|_| {
                        self.invalid(format!("its token server '{realm}' is not a valid address"))
                    })?;
                self.fetch_token(host, &realm, request, &reason).await
            }
        }
    }

    /// Returns the scope to request a token for, given that of the challenge.
    fn token_scope(&self, challenged: Option<String>) -> String {
        // In a push, the challenge covers only what the first request needs.
        if !self.is_push
            && let Some(scope) = challenged
        {
            return scope;
        }
        if self.name.is_empty() {
            return String::new();
        }

        let actions = if self.is_push { "pull,push" } else { "pull" };
        format!("repository:{}:{actions}", self.name)
    }

    /// Sends a request to the token server `realm` of `host`, and returns the `Authorization` header for the token.
    /// `challenge_reason` explains a refusal for which the token server gives no reason.
    async fn fetch_token(
        &self,
        host: &Endpoint,
        realm: &str,
        request: Request<Full<Bytes>>,
        challenge_reason: &str,
    ) -> Result<HeaderValue, RegistryError> {
        let endpoint = host
            .for_uri(request.uri())
            .map_err(|error| self.invalid(error.to_string()))?;
        let (response, _) = self
            .follow_redirects(&endpoint, request, self.registries.document)
            .await?;

        match response.status {
            StatusCode::OK => {}
            StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN | StatusCode::BAD_REQUEST => {
                let reason = read_error(response).await;
                return Err(self.denied(non_empty_or(&reason, challenge_reason)));
            }
            _ => return Err(self.status_error(realm, response).await),
        }

        let bytes = response
            .read_to_end(auth::TOKEN_BYTES_MAX)
            .await
            .map_err(|error| self.transport_error(error))?;
        auth::parse_token(&bytes)
            .ok_or_else(|| self.invalid(format!("{realm} returned no valid token")))
    }

    /// Sends a request and follows its redirects. Only the origin of `first` gets the `Authorization` header. Also
    /// returns the host that responded, and the path there.
    async fn follow_redirects(
        &self,
        first: &Endpoint,
        request: Request<Full<Bytes>>,
        policy: RetryPolicy,
    ) -> Result<(Response, (Endpoint, String)), RegistryError> {
        let mut endpoint = first.clone();
        let mut path = request
            .uri()
            .path_and_query()
            .map_or("/", |path| path.as_str())
            .to_owned();

        for _ in 0..=REDIRECTS_MAX {
            let mut request = request.clone();
            *request.uri_mut() = self.parse_path(&path)?;
            if !endpoint.is_same_origin(first) {
                request.headers_mut().remove(AUTHORIZATION);
                if request.method() == Method::POST {
                    return Err(
                        self.invalid(format!("it redirects a login from {first} to {endpoint}"))
                    );
                }
            }

            let response = self.send_pooled(&endpoint, request, policy).await?;
            if !response.status.is_redirection() {
                return Ok((response, (endpoint, path)));
            }

            let location = response.header(LOCATION).unwrap_or_default();
            let location = location::resolve(response.scheme.as_str(), &path, &location);
            (endpoint, path) = endpoint
                .resolve(&location)
                .map_err(|error| self.invalid(error.to_string()))?;
        }
        Err(self.invalid(format!("it redirects more than {REDIRECTS_MAX} times")))
    }

    fn parse_path(&self, path: &str) -> Result<Uri, RegistryError> {
        path.parse()
            .map_err(|_| self.invalid(format!("the path {path} is invalid")))
    }

    /// Sends a request, on a pooled connection if there is one.
    async fn send_pooled(
        &self,
        endpoint: &Endpoint,
        request: Request<Full<Bytes>>,
        policy: RetryPolicy,
    ) -> Result<Response, RegistryError> {
        if let Some(client) = self.pool.take(endpoint) {
            match self
                .send(&client, boxed_copy(&request), policy.response_timeout)
                .await
            {
                // A server may close an idle connection at any moment (RFC 9112, section 9.5), so try a new one.
                Err(RegistryError::Interrupted { .. }) => {
                    tracing::debug!(%endpoint, "a pooled connection failed; retrying on a new one");
                }
                result => return result.inspect(|_| self.pool.put(client)),
            }
        }

        let client = self.new_client(endpoint).await?;
        let response = self
            .send(&client, boxed_copy(&request), policy.response_timeout)
            .await?;
        self.pool.put(client);
        Ok(response)
    }

    /// Sends a request whose URI is a path, unless the endpoint's circuit breaker is open.
    pub(super) async fn send(
        &self,
        client: &Client,
        mut request: Request<RequestBody>,
        response_timeout: Duration,
    ) -> Result<Response, RegistryError> {
        let authority = client.endpoint.authority();
        self.address_request(&mut request, &authority)?;

        let breaker = &self.registries.breaker;
        let started = Instant::now();
        breaker
            .check(&authority, started)
            .map_err(|error| unreachable(&authority, error))?;

        match client.send(request, response_timeout).await {
            Ok(response) => Ok(response),
            Err(SendError::Connect(error)) => {
                breaker.record_failure(&authority, &error, started, Instant::now());
                Err(unreachable(&authority, error))
            }
            Err(SendError::Request(error)) => Err(self.transport_error(error)),
        }
    }

    /// Makes the URI of a request absolute, and adds the `Host` and `User-Agent` headers.
    fn address_request(
        &self,
        request: &mut Request<RequestBody>,
        authority: &str,
    ) -> Result<(), RegistryError> {
        // The client needs an absolute URI, but its connector decides whether TLS is used.
        let uri = Uri::try_from(format!("https://{authority}{}", request.uri()));
        *request.uri_mut() = uri.map_err(|error| self.invalid(error.to_string()))?;

        let host =
            HeaderValue::try_from(authority).map_err(|error| self.invalid(error.to_string()))?;
        let user_agent = HeaderValue::from_static(concat!("shoal/", env!("CARGO_PKG_VERSION")));
        request.headers_mut().insert(HOST, host);
        request.headers_mut().insert(USER_AGENT, user_agent);
        Ok(())
    }

    /// Creates a client for an endpoint. Insecure endpoints bypass the proxy.
    pub(super) async fn new_client(&self, endpoint: &Endpoint) -> Result<Client, RegistryError> {
        let tls = self
            .tls_config(endpoint)
            .await
            .map_err(|error| unreachable(endpoint, error))?;
        let proxy = if endpoint.is_insecure {
            None
        } else {
            let proxy = self.registries.proxies.get(endpoint);
            proxy
                .map_err(|error| unreachable(endpoint, error))?
                .cloned()
        };

        Ok(Client::new(Connector {
            endpoint: endpoint.clone(),
            tls,
            proxy,
            registry: self.endpoint.to_string(),
        }))
    }

    /// Returns the TLS configuration for an endpoint. Only the registry itself gets the client certificate.
    async fn tls_config(&self, endpoint: &Endpoint) -> io::Result<Arc<ClientConfig>> {
        if endpoint.is_insecure {
            return Ok(tls::insecure_config());
        }

        let directory = self.registries.certificates.join(self.endpoint.to_string());
        let configs = self
            .tls_configs
            .get_or_try_init(|| async move {
                tokio::task::spawn_blocking(move || tls::load_configs(&directory)).await?
            })
            .await?;

        if endpoint.is_same_origin(&self.endpoint) {
            Ok(Arc::clone(&configs.registry))
        } else {
            Ok(Arc::clone(&configs.others))
        }
    }

    pub(super) fn invalid(&self, reason: String) -> RegistryError {
        RegistryError::Invalid {
            registry: self.registry.clone(),
            reason,
        }
    }

    /// Converts an I/O error that occurred during a request or its response.
    pub(super) fn transport_error(&self, source: io::Error) -> RegistryError {
        let registry = self.registry.clone();
        match source.kind() {
            io::ErrorKind::InvalidData => self.invalid(source.to_string()),
            io::ErrorKind::TimedOut => RegistryError::Unreachable { registry, source },
            _ => RegistryError::Interrupted {
                registry,
                reason: source.to_string(),
            },
        }
    }

    fn denied(&self, reason: &str) -> RegistryError {
        let message = non_empty_or(reason, "authentication required");
        if self.name.is_empty() {
            return RegistryError::Denied(format!(
                "{} refused the login: {message}",
                self.registry
            ));
        }

        let hint = match &self.auth {
            None if self.is_push => ": it may require credentials ('shoal login')",
            None => {
                ": it may require credentials ('--with-registry-auth' sends those of 'shoal login')"
            }
            Some(_) => "",
        };
        let verb = if self.is_push { "push" } else { "pull" };
        RegistryError::Denied(format!(
            "{verb} access denied for {}/{}: {message}{hint}",
            self.registry, self.name
        ))
    }
}

fn unreachable(host: impl Display, source: io::Error) -> RegistryError {
    RegistryError::Unreachable {
        registry: host.to_string(),
        source,
    }
}

/// Reports whether a response has a challenge for a bearer token.
fn wants_token(response: &Response) -> bool {
    let challenge = challenge::choose(&response.headers(WWW_AUTHENTICATE));
    matches!(challenge, Some(Challenge::Bearer { .. }))
}

/// Copies a request, with the body type of the client.
fn boxed_copy(request: &Request<Full<Bytes>>) -> Request<RequestBody> {
    request
        .clone()
        .map(|body| body.map_err(io::Error::other).boxed_unsync())
}

fn non_empty_or<'a>(text: &'a str, default: &'a str) -> &'a str {
    if text.is_empty() { default } else { text }
}

fn wall_now() -> WallTime {
    WallTime(u64::try_from(UNIX_EPOCH.elapsed().unwrap_or_default().as_nanos()).unwrap_or(u64::MAX))
}

/// Reads the message of an error response; empty if it is unreadable.
async fn read_error(response: Response) -> String {
    let bytes = response
        .read_to_end(ERROR_BYTES_MAX)
        .await
        .unwrap_or_default();
    parse_error(&bytes)
}

/// Returns the message of an error response as Docker prints it; empty if the registry gives none. Source: OCI
/// distribution specification 1.1, "Error Codes".
fn parse_error(bytes: &[u8]) -> String {
    #[derive(Deserialize)]
    struct ErrorBody {
        #[serde(default)]
        errors: Vec<ErrorEntry>,
        #[serde(default)]
        details: String,
    }
    #[derive(Deserialize)]
    struct ErrorEntry {
        #[serde(default)]
        code: String,
        #[serde(default)]
        message: String,
    }

    let Ok(body) = serde_json::from_slice::<ErrorBody>(bytes) else {
        return String::new();
    };
    let text = match body.errors.first() {
        Some(ErrorEntry { code, message }) => {
            format!("{}: {message}", code.to_lowercase().replace('_', " "))
        }
        None => body.details,
    };

    text.chars()
        .filter(|char| !char.is_control())
        .take(ERROR_CHARS_MAX)
        .collect()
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
            (
                r#"{"errors":[{"code":"MANIFEST_UNKNOWN","message":"a\u001bb"}]}"#,
                "manifest unknown: ab",
            ),
            (
                r#"{"details":"incorrect username or password"}"#,
                "incorrect username or password",
            ),
            ("<html>", ""),
        ] {
            assert_eq!(parse_error(text.as_bytes()), want);
        }
    }
}
