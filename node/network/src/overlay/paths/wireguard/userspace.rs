//! Configures a userspace WireGuard device, such as `wireguard-go`, through the text protocol on its Unix socket. The
//! daemon never starts such a device; it uses one that is running under the name that [`interface`] returns.

use std::io;
use std::path::PathBuf;

use async_trait::async_trait;
use shoal_protocol::NodeId;
use shoal_protocol::network::overlay_path::PathKey;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::UnixStream;
use tokio::time::timeout;

use super::settings::{Change, Configure, REQUEST_TIMEOUT, Settings};
use crate::overlay::paths::device::FoundPeer;

/// Maximum size of a reply in bytes. A longer one is an error.
const REPLY_BYTES_MAX: u64 = 16 << 20;

/// Returns the name that the device has on the host, before it is moved into the router.
pub(super) fn interface(node: NodeId) -> String {
    format!("shw-{}", &node.to_string()[..8])
}

pub(super) struct Userspace {
    socket: PathBuf,
}

impl Userspace {
    /// Returns the node's device, if a process is listening on its socket.
    pub(super) async fn find(node: NodeId) -> Option<Self> {
        let socket = PathBuf::from(format!("/var/run/wireguard/{}.sock", interface(node)));
        UnixStream::connect(&socket).await.ok()?;
        Some(Self { socket })
    }

    /// Sends a request, and returns the lines of the reply.
    async fn request(&self, request: &str) -> io::Result<Vec<String>> {
        let exchange = async {
            let mut stream = UnixStream::connect(&self.socket).await?;
            stream
                .write_all(format!("{request}\n\n").as_bytes())
                .await?;

            let mut lines = BufReader::new(stream.take(REPLY_BYTES_MAX)).lines();
            let mut reply = Vec::new();
            while let Some(line) = lines.next_line().await? {
                let errno = line.strip_prefix("errno=");
                match errno.and_then(|code| code.parse::<i32>().ok()) {
                    Some(0) => return Ok(reply),
                    Some(code) => return Err(io::Error::from_raw_os_error(code.saturating_abs())),
                    None => reply.push(line),
                }
            }
            Err(io::ErrorKind::UnexpectedEof.into())
        };

        timeout(REQUEST_TIMEOUT, exchange).await?
    }
}

#[async_trait(?Send)]
impl Configure for Userspace {
    async fn get(&mut self) -> io::Result<Settings> {
        parse(&self.request("get=1").await?).ok_or_else(|| io::ErrorKind::InvalidData.into())
    }

    async fn set(&mut self, change: Change) -> io::Result<()> {
        let lines = match change {
            Change::PrivateKey(key) => vec![format!("private_key={}", hex::encode(key))],
            Change::Port(port) => vec![format!("listen_port={port}")],
            Change::Peer {
                key,
                endpoint,
                keepalive_seconds,
            } => {
                let keepalive = format!("persistent_keepalive_interval={keepalive_seconds}");
                let mut lines = vec![peer_line(key), keepalive];
                if let Some(endpoint) = endpoint {
                    lines.push(format!("endpoint={endpoint}"));
                }
                lines
            }
            Change::Allow(key, blocks) => {
                let mut lines = vec![peer_line(key)];
                for (first, prefix) in blocks {
                    lines.push(format!("allowed_ip={first}/{prefix}"));
                }
                lines
            }
            Change::Remove(key) => vec![peer_line(key), "remove=true".to_owned()],
        };

        self.request(&format!("set=1\n{}", lines.join("\n")))
            .await
            .map(drop)
    }
}

/// Returns the line that selects the peer to which the following lines apply.
fn peer_line(key: PathKey) -> String {
    format!("public_key={}", hex::encode(key.0))
}

fn parse(lines: &[String]) -> Option<Settings> {
    let mut settings = Settings::default();
    for line in lines {
        match line.split_once('=')? {
            ("private_key", value) => settings.private_key = Some(parse_key(value)?),
            ("listen_port", value) => settings.port = value.parse().ok()?,
            ("public_key", value) => {
                let key = PathKey(parse_key(value)?);
                settings.peers.push(FoundPeer::new(key));
            }
            ("endpoint", value) => settings.peers.last_mut()?.endpoint = value.parse().ok(),
            ("allowed_ip", value) => {
                let (first, prefix) = value.split_once('/')?;
                let block = (first.parse().ok()?, prefix.parse().ok()?);
                settings.peers.last_mut()?.blocks.insert(block);
            }
            _ => {}
        }
    }
    Some(settings)
}

fn parse_key(text: &str) -> Option<[u8; 32]> {
    hex::decode(text).ok()?.try_into().ok()
}
