//! A registry for tests on this machine. It speaks plain HTTP and gives the responses that a test has set.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use sha2::{Digest, Sha256};
use shoal_protocol::credentials::registry_auth::RegistryAuth;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

use super::{Registries, RegistryError, Resolved};

/// The response to requests for a path.
#[derive(Clone)]
pub enum Reply {
    /// Status code, additional headers, body.
    Plain(u16, String, Vec<u8>),
    /// All bytes of a response, as the server sends them.
    Raw(String),
    /// A body that never ends.
    Endless,
    /// A body of which each connection brings this many bytes, and then breaks off. Honours `Range` if
    /// `supports_ranges`.
    Broken {
        body: Vec<u8>,
        bytes_per_response: usize,
        supports_ranges: bool,
    },
    /// A response whose first byte takes this long.
    Slow(Duration, Box<Self>),
    /// The response without, and the response with, this `Authorization` header.
    ForToken(String, Box<Self>, Box<Self>),
    /// One response for each request; the last one repeats.
    Sequence(Vec<Self>),
}

/// A test registry, with the requests that it received.
pub struct FakeRegistry {
    pub host: String,
    pub requests: Arc<Mutex<Vec<String>>>,
}

impl FakeRegistry {
    /// Starts a registry with a response for each path. Headers may name the registry's own address as `HOST`.
    pub async fn start(replies: impl IntoIterator<Item = (&str, Reply)>) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let host = listener.local_addr().unwrap().to_string();
        let replies: BTreeMap<String, Reply> = replies
            .into_iter()
            .map(|(path, reply)| (path.to_owned(), reply))
            .collect();
        let requests = Arc::new(Mutex::new(Vec::new()));
        let address = host.clone();
        let log = requests.clone();
        tokio::spawn(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                let replies = replies.clone();
                let address = address.clone();
                let log = log.clone();
                tokio::spawn(async move {
                    let Some(request) = read_request(&mut stream).await else {
                        return;
                    };
                    let path = request
                        .split(' ')
                        .nth(1)
                        .unwrap()
                        .split('?')
                        .next()
                        .unwrap()
                        .to_owned();
                    let before = count(&log.lock(), &path);
                    log.lock().push(request.clone());
                    let unknown = Reply::Plain(404, String::new(), Vec::new());
                    let reply = replies.get(&path).cloned().unwrap_or(unknown);
                    // A client may close the connection before it has read everything.
                    let _ = respond(&mut stream, &request, reply, before, &address).await;
                });
            }
        });
        Self { host, requests }
    }

    pub fn image(&self) -> String {
        format!("{}/a/b:1", self.host)
    }

    pub async fn resolve(&self, auth: Option<&RegistryAuth>) -> Result<Resolved, RegistryError> {
        fast_retries().resolve(&self.image(), auth).await
    }

    pub fn authorizations(&self) -> Vec<String> {
        self.headers("authorization")
    }

    /// Returns the values of a header in all requests.
    pub fn headers(&self, name: &str) -> Vec<String> {
        let requests = self.requests.lock();
        let lines = requests
            .iter()
            .flat_map(|request| request.lines())
            .filter_map(|line| line.split_once(": "));
        lines
            .filter(|(found, _)| *found == name)
            .map(|(_, value)| value.to_owned())
            .collect()
    }
}

/// Returns a client that retries almost at once.
pub fn fast_retries() -> Registries {
    let mut registries = Registries::new(Default::default());
    for policy in [&mut registries.document, &mut registries.layer] {
        policy.initial_backoff = Duration::from_millis(1);
    }
    registries
}

fn count(requests: &[String], path: &str) -> usize {
    requests
        .iter()
        .filter(|request| request.split([' ', '?']).nth(1) == Some(path))
        .count()
}

/// Reads the head of a request; `None` if the client closes the connection or starts a TLS handshake.
pub async fn read_request(stream: &mut (impl AsyncRead + Unpin)) -> Option<String> {
    let mut request = Vec::new();
    // A TLS handshake has no such end. The client gives up TLS when the connection is closed.
    while !request.windows(4).any(|end| end == b"\r\n\r\n") {
        let mut bytes = [0; 1024];
        let count = stream.read(&mut bytes).await.unwrap_or(0);
        request.extend_from_slice(&bytes[..count]);
        if count == 0 || request[0] == 0x16 {
            return None;
        }
    }
    Some(String::from_utf8(request).unwrap())
}

async fn respond(
    stream: &mut TcpStream,
    request: &str,
    reply: Reply,
    before: usize,
    address: &str,
) -> std::io::Result<()> {
    let head = |status: u16, length: u64, headers: &str| {
        let headers = headers.replace("HOST", address);
        format!(
            "HTTP/1.1 {status} x\r\nconnection: close\r\ncontent-length: {length}\r\n{headers}\r\n"
        )
    };
    match reply {
        Reply::Plain(status, headers, body) => {
            stream
                .write_all(head(status, body.len() as u64, &headers).as_bytes())
                .await?;
            stream
                .write_all(if request.starts_with("HEAD ") {
                    &[]
                } else {
                    &body
                })
                .await
        }
        Reply::Raw(text) => {
            stream
                .write_all(text.replace("HOST", address).as_bytes())
                .await
        }
        Reply::Endless => {
            stream
                .write_all(head(200, u64::MAX / 2, "").as_bytes())
                .await?;
            loop {
                stream.write_all(&[b' '; 64 << 10]).await?;
            }
        }
        Reply::Broken {
            body,
            bytes_per_response,
            supports_ranges,
        } => {
            let lowercase = request.to_ascii_lowercase();
            let range = lowercase
                .lines()
                .find_map(|line| line.strip_prefix("range: bytes=")?.strip_suffix('-'));
            let from = range
                .filter(|_| supports_ranges)
                .map(|from| from.parse::<usize>().unwrap());
            let rest = &body[from.unwrap_or_default()..];
            let part = from.map(|from| {
                format!(
                    "content-range: bytes {from}-{}/{}\r\n",
                    body.len() - 1,
                    body.len()
                )
            });
            let status = if part.is_some() { 206 } else { 200 };
            stream
                .write_all(head(status, rest.len() as u64, &part.unwrap_or_default()).as_bytes())
                .await?;
            stream
                .write_all(&rest[..rest.len().min(bytes_per_response)])
                .await
        }
        Reply::Slow(delay, reply) => {
            tokio::time::sleep(delay).await;
            Box::pin(respond(stream, request, *reply, before, address)).await
        }
        Reply::ForToken(token, closed, open) => {
            let is_authorized = request.lines().any(|line| {
                line.split_once(": ").is_some_and(|(name, value)| {
                    name.eq_ignore_ascii_case("authorization") && value == token
                })
            });
            Box::pin(respond(
                stream,
                request,
                if is_authorized { *open } else { *closed },
                before,
                address,
            ))
            .await
        }
        Reply::Sequence(mut replies) => {
            let reply = replies.swap_remove(before.min(replies.len() - 1));
            Box::pin(respond(stream, request, reply, before, address)).await
        }
    }
}

pub fn digest(bytes: &[u8]) -> String {
    format!("sha256:{}", hex::encode(Sha256::digest(bytes)))
}

pub fn ok(body: &[u8]) -> Reply {
    Reply::Plain(
        200,
        "content-type: application/vnd.oci.image.manifest.v1+json\r\n".to_owned(),
        body.to_vec(),
    )
}
