//! Configures a WireGuard device in user space, such as `wireguard-go`, by the text protocol on its Unix socket. The
//! daemon starts none; it uses one that runs under the name of [`interface`].

use std::io;
use std::path::PathBuf;

use async_trait::async_trait;
use shoal_protocol::NodeId;
use shoal_protocol::overlay_path::PathKey;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::UnixStream;
use tokio::time::timeout;

use super::settings::{Change, Configure, REQUEST_TIMEOUT, Settings};
use crate::overlay::paths::device::FoundPeer;

/// Upper bound on a reply. A longer one is an error.
const REPLY_BYTES_MAX: u64 = 16 << 20;

/// Returns the name that the device has on the machine, before it moves into the router.
pub(super) fn interface(node: NodeId) -> String {
    format!("shw-{}", &node.to_string()[..8])
}

pub(super) struct Userspace {
    socket: PathBuf,
}

impl Userspace {
    /// Returns the node's device, if a program serves its socket.
    pub(super) async fn find(node: NodeId) -> Option<Self> {
        let socket = PathBuf::from(format!("/var/run/wireguard/{}.sock", interface(node)));
        UnixStream::connect(&socket)
            .await
            .is_ok()
            .then_some(Self { socket })
    }

    /// Returns the lines of the reply.
    async fn request(&self, request: &str) -> io::Result<Vec<String>> {
        let exchange = async {
            let mut stream = UnixStream::connect(&self.socket).await?;
            stream
                .write_all(format!("{request}\n\n").as_bytes())
                .await?;
            let mut lines = BufReader::new(stream.take(REPLY_BYTES_MAX)).lines();
            let mut reply = Vec::new();
            while let Some(line) = lines.next_line().await? {
                match line
                    .strip_prefix("errno=")
                    .and_then(|code| code.parse::<i32>().ok())
                {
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
        let peer = |key: PathKey| format!("public_key={}", hex::encode(key.0));
        let lines = match change {
            Change::PrivateKey(key) => vec![format!("private_key={}", hex::encode(key))],
            Change::Port(port) => vec![format!("listen_port={port}")],
            Change::Peer {
                key,
                endpoint,
                keepalive_seconds,
            } => {
                let keepalive = format!("persistent_keepalive_interval={keepalive_seconds}");
                [peer(key), keepalive]
                    .into_iter()
                    .chain(endpoint.map(|endpoint| format!("endpoint={endpoint}")))
                    .collect()
            }
            Change::Allow(key, blocks) => {
                let blocks = blocks
                    .iter()
                    .map(|(first, prefix)| format!("allowed_ip={first}/{prefix}"));
                [peer(key)].into_iter().chain(blocks).collect()
            }
            Change::Remove(key) => vec![peer(key), "remove=true".to_owned()],
        };
        self.request(&format!("set=1\n{}", lines.join("\n")))
            .await
            .map(drop)
    }
}

fn parse(lines: &[String]) -> Option<Settings> {
    let key = |text: &str| <[u8; 32]>::try_from(hex::decode(text).ok()?).ok();
    let mut settings = Settings::default();
    for line in lines {
        match line.split_once('=')? {
            ("private_key", value) => settings.private_key = Some(key(value)?),
            ("listen_port", value) => settings.port = value.parse().ok()?,
            ("public_key", value) => settings.peers.push(FoundPeer::new(PathKey(key(value)?))),
            ("endpoint", value) => settings.peers.last_mut()?.endpoint = value.parse().ok(),
            ("allowed_ip", value) => {
                let (first, prefix) = value.split_once('/')?;
                settings
                    .peers
                    .last_mut()?
                    .blocks
                    .insert((first.parse().ok()?, prefix.parse().ok()?));
            }
            _ => {}
        }
    }
    Some(settings)
}
