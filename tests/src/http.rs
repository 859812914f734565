//! A small HTTP client over the standard library's sockets, which can send from inside any network namespace.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, bail};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use rustls::client::Resumption;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use rustls::{ClientConfig, ClientConnection, RootCertStore};

/// Upper bound on an answer's bytes, so that a faulty server cannot exhaust the memory.
const ANSWER_BYTES_MAX: u64 = 64 << 20;

/// An HTTP response.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Answer {
    /// HTTP status code.
    pub status: u16,
    /// The body, with chunks joined.
    pub body: Vec<u8>,
}

impl Answer {
    /// Parses the body as lines `Name: value`, the format of the demo image's `GET /`.
    pub fn fields(&self) -> BTreeMap<String, String> {
        let text = String::from_utf8_lossy(&self.body);
        text.lines()
            .filter_map(|line| line.split_once(": "))
            .map(|(k, v)| (k.to_owned(), v.to_owned()))
            .collect()
    }
}

/// Sends a `GET` on a new connection and returns the response. `limit` is for the whole exchange.
pub fn get(address: SocketAddr, path: &str, limit: Duration) -> Result<Answer> {
    get_from_host(address, &address.to_string(), path, limit)
}

/// Sends a `GET` like [`get`], with `host` in its `Host` header.
pub fn get_from_host(
    address: SocketAddr,
    host: &str,
    path: &str,
    limit: Duration,
) -> Result<Answer> {
    let request = format!("GET {path} HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n");
    send(address, &request, |_| false, limit)
}

/// Sends an empty `POST` like [`get_from_host`].
pub fn post_to_host(
    address: SocketAddr,
    host: &str,
    path: &str,
    limit: Duration,
) -> Result<Answer> {
    let request = format!(
        "POST {path} HTTP/1.1\r\nHost: {host}\r\nContent-Length: 0\r\nConnection: close\r\n\r\n"
    );
    send(address, &request, |_| false, limit)
}

/// Sends a request with a JSON body on a new connection and returns the response, which must have a `Content-Length`.
/// Does not wait for the server to close the connection. `limit` is for the whole exchange.
pub fn request(
    address: SocketAddr,
    method: &str,
    path: &str,
    body: &str,
    limit: Duration,
) -> Result<Answer> {
    let length = body.len();
    let head = format!("{method} {path} HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n");
    let request =
        format!("{head}Content-Type: application/json\r\nContent-Length: {length}\r\n\r\n{body}");
    send(address, &request, |bytes| parse(bytes).is_ok(), limit)
}

pub(crate) fn send(
    address: SocketAddr,
    request: &str,
    is_whole: impl Fn(&[u8]) -> bool,
    limit: Duration,
) -> Result<Answer> {
    let deadline = Instant::now() + limit;
    let mut stream = TcpStream::connect_timeout(&address, limit)
        .with_context(|| format!("connect {address}"))?;
    stream.set_nodelay(true)?;
    stream.set_write_timeout(Some(left(deadline)?))?;
    stream
        .write_all(request.as_bytes())
        .context("send request")?;
    read(&mut stream, is_whole, |stream| {
        Ok(stream.set_read_timeout(Some(left(deadline)?))?)
    })
}

/// Sends a request to a daemon's Unix socket and returns the response. `limit` is for the whole exchange.
pub fn unix(
    socket: &Path,
    method: &str,
    path: &str,
    body: &str,
    limit: Duration,
) -> Result<Answer> {
    let deadline = Instant::now() + limit;
    let mut stream =
        UnixStream::connect(socket).with_context(|| format!("connect {}", socket.display()))?;
    stream.set_write_timeout(Some(left(deadline)?))?;
    let length = body.len();
    write!(
        stream,
        "{method} {path} HTTP/1.1\r\nHost: shoal\r\nConnection: close\r\nContent-Type: application/json\r\n\
         Content-Length: {length}\r\n\r\n{body}"
    )
    .context("send request")?;
    read(
        &mut stream,
        |_| false,
        |stream| Ok(stream.set_read_timeout(Some(left(deadline)?))?),
    )
}

/// An HTTPS client that trusts one root certificate, and resumes no session.
#[derive(Debug)]
pub struct TlsClient(Arc<ClientConfig>);

impl TlsClient {
    /// Takes the root certificate in PEM.
    pub fn new(root: &str) -> Result<Self> {
        let mut roots = RootCertStore::empty();
        roots.add(CertificateDer::from_pem_slice(root.as_bytes())?)?;
        let mut config = shoal_tls::client_builder()
            .with_root_certificates(roots)
            .with_no_client_auth();
        config.resumption = Resumption::disabled();
        Ok(Self(Arc::new(shoal_tls::with_http1(config))))
    }

    /// Makes a handshake for `host` on a new connection, sends a `GET` and returns the response. The connection stays
    /// open. `limit` is for each read.
    pub fn get(
        &self,
        socket: &mut TcpStream,
        host: &str,
        path: &str,
        limit: Duration,
    ) -> Result<Answer> {
        socket.set_nodelay(true)?;
        socket.set_read_timeout(Some(limit))?;
        let mut tls = ClientConnection::new(self.0.clone(), host.to_owned().try_into()?)?;
        let mut stream = rustls::Stream::new(&mut tls, socket);
        stream
            .write_all(format!("GET {path} HTTP/1.1\r\nHost: {host}\r\n\r\n").as_bytes())
            .context("send request")?;
        read(&mut stream, |bytes| parse(bytes).is_ok(), |_| Ok(()))
    }
}

/// Percent-encodes everything but letters and digits, for a query.
pub fn encoded(text: &str) -> String {
    utf8_percent_encode(text, NON_ALPHANUMERIC).to_string()
}

fn left(deadline: Instant) -> Result<Duration> {
    let left = deadline.saturating_duration_since(Instant::now());
    if left.is_zero() {
        Err(anyhow!("no answer in time"))
    } else {
        Ok(left)
    }
}

/// Reads until the server closes the connection or `is_whole` accepts the bytes so far.
fn read<S: Read>(
    stream: &mut S,
    is_whole: impl Fn(&[u8]) -> bool,
    set_timeout: impl Fn(&S) -> Result<()>,
) -> Result<Answer> {
    let mut bytes = Vec::new();
    let mut chunk = vec![0; 1 << 16];
    while !is_whole(&bytes) {
        set_timeout(stream)?;
        match stream.read(&mut chunk).context("read answer")? {
            0 => break,
            read => bytes.extend_from_slice(&chunk[..read]),
        }
        if bytes.len() as u64 > ANSWER_BYTES_MAX {
            bail!("answer is larger than {ANSWER_BYTES_MAX} bytes");
        }
    }
    parse(&bytes)
}

fn parse(bytes: &[u8]) -> Result<Answer> {
    let end = bytes
        .windows(4)
        .position(|window| window == b"\r\n\r\n")
        .context("answer has no end of headers")?;
    let head = std::str::from_utf8(&bytes[..end]).context("headers are not text")?;
    let (line, headers) = head.split_once("\r\n").unwrap_or((head, ""));
    let status = line
        .split(' ')
        .nth(1)
        .and_then(|code| code.parse().ok())
        .context("answer has no status")?;
    let header = |wanted: &str| {
        let mut headers = headers.lines().filter_map(|header| header.split_once(':'));
        headers.find_map(|(name, value)| name.eq_ignore_ascii_case(wanted).then(|| value.trim()))
    };
    if header("transfer-encoding").is_some_and(|coding| coding.eq_ignore_ascii_case("chunked")) {
        return Ok(Answer {
            status,
            body: unchunk(&bytes[end + 4..])?,
        });
    }
    let body = bytes[end + 4..].to_vec();
    if let Some(length) = header("content-length") {
        let length: usize = length.parse().context("length is not a number")?;
        if body.len() != length {
            bail!("answer was cut: {} of {length} bytes", body.len());
        }
    }
    Ok(Answer { status, body })
}

/// Decodes a chunked body. Source: RFC 9112, section 7.1.
fn unchunk(mut bytes: &[u8]) -> Result<Vec<u8>> {
    let mut body = Vec::new();
    loop {
        let end = bytes
            .windows(2)
            .position(|window| window == b"\r\n")
            .context("answer was cut in a chunk's head")?;
        let head = std::str::from_utf8(&bytes[..end]).context("a chunk's head is not text")?;
        let digits = head.split(';').next().unwrap_or_default().trim();
        let length = usize::from_str_radix(digits, 16)
            .with_context(|| format!("a chunk of '{digits}' bytes"))?;
        if length == 0 {
            return Ok(body);
        }
        let rest = &bytes[end + 2..];
        body.extend_from_slice(rest.get(..length).context("answer was cut in a chunk")?);
        bytes = rest
            .get(length + 2..)
            .context("answer was cut after a chunk")?;
    }
}

/// Runs `work` in a new thread inside the network namespace at `path`, or in the caller's for `None`.
pub fn in_namespace<T: Send>(
    path: Option<&Path>,
    work: impl FnOnce() -> Result<T> + Send,
) -> Result<T> {
    std::thread::scope(|scope| {
        let thread = scope.spawn(|| {
            enter(path)?;
            work()
        });
        thread
            .join()
            .unwrap_or_else(|_| bail!("a thread in a network namespace panicked"))
    })
}

/// Moves this thread into the network namespace at `path`; does nothing for `None`.
pub fn enter(path: Option<&Path>) -> Result<()> {
    let Some(path) = path else { return Ok(()) };
    let file = File::open(path).with_context(|| format!("open {}", path.display()))?;
    move_into_link_name_space(
        std::os::fd::AsFd::as_fd(&file),
        Some(LinkNameSpaceType::Network),
    )
    .with_context(|| format!("enter network namespace {}", path.display()))
}

/// Returns the path of a named network namespace.
pub fn namespace_path(name: &str) -> PathBuf {
    Path::new("/run/netns").join(name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn answers_are_read_whole_or_refused() {
        let answer =
            parse(b"HTTP/1.1 200 OK\r\ncontent-length: 14\r\n\r\nTask: a\nSlot: 2").unwrap_err();
        assert_eq!(answer.to_string(), "answer was cut: 15 of 14 bytes");
        let answer =
            parse(b"HTTP/1.1 200 OK\r\nContent-Length: 15\r\n\r\nTask: a\nSlot: 2").unwrap();
        assert_eq!(answer.status, 200);
        assert_eq!(answer.fields()["Slot"], "2");
        assert!(parse(b"HTTP/1.1 200 OK\r\n").is_err());
    }

    #[test]
    fn chunks_are_joined() {
        let head = "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n";
        let answer =
            parse(format!("{head}4\r\nTask\r\n5;x=y\r\n: abc\r\n0\r\n\r\n").as_bytes()).unwrap();
        assert_eq!(answer.body, b"Task: abc");
        assert!(parse(format!("{head}4\r\nTa").as_bytes()).is_err());
    }
}
