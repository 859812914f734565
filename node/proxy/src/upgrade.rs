//! Relays the bytes of an upgraded connection, such as a WebSocket.

use std::io;
use std::pin::pin;
use std::time::Duration;

use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, split};
use tokio::time::{Instant, timeout};

use crate::exchange::Exchange;

/// Size of the buffer for one direction, which matches the size of a TLS record.
const BUFFER_BYTES: usize = 16 << 10;

/// Time that a client has to close its side after the backend has closed its own.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

/// An upgrade to which the backend has agreed.
pub(crate) struct Upgrade {
    pub(crate) client: OnUpgrade,
    pub(crate) backend: OnUpgrade,
    pub(crate) exchange: Box<Exchange>,
}

impl Upgrade {
    /// Relays in both directions until the backend closes, either side fails, or a daemon on the path is about to exit.
    pub(crate) async fn relay(self) -> io::Result<()> {
        let Self {
            client,
            backend,
            mut exchange,
        } = self;
        let (from_client, to_client) = split(TokioIo::new(client.await.map_err(io::Error::other)?));
        let (from_backend, to_backend) =
            split(TokioIo::new(backend.await.map_err(io::Error::other)?));
        let interruption = exchange.interruption();

        let Exchange {
            session,
            sent_bytes,
            ..
        } = &mut *exchange;
        let activity = &session.activity;
        let mut upload = pin!(copy(from_client, to_backend, |_| {
            activity.touch(Instant::now());
        }));
        let mut download = pin!(copy(from_backend, to_client, |bytes| {
            *sent_bytes += bytes as u64;
            activity.touch(Instant::now());
        }));

        let relayed = async {
            tokio::select! {
                biased;
                ended = &mut download => {
                    ended?;
                    timeout(CLOSE_TIMEOUT, upload).await?
                }
                ended = &mut upload => {
                    ended?;
                    download.await
                }
            }
        };
        tokio::select! {
            biased;
            ended = relayed => ended,
            () = interruption => Ok(()),
        }
    }
}

async fn copy(
    mut reader: impl AsyncRead + Unpin,
    mut writer: impl AsyncWrite + Unpin,
    mut count: impl FnMut(usize),
) -> io::Result<()> {
    let mut buffer = Vec::with_capacity(BUFFER_BYTES);
    while reader.read_buf(&mut buffer).await? > 0 {
        writer.write_all(&buffer).await?;
        writer.flush().await?;
        count(buffer.len());
        buffer.clear();
    }
    writer.shutdown().await
}
