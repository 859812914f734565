//! Lingering close, for listeners and for upgraded connections.

use std::time::Duration;

use tokio::io::AsyncRead;

/// Reads and discards what a client still sends, for at most `limit`. Closing with unread input would reset the
/// connection, and the client could lose data that it has not read yet.
pub(crate) async fn drain(client: &mut (impl AsyncRead + Unpin), limit: Duration) {
    let rest = async { tokio::io::copy(client, &mut tokio::io::sink()).await };
    let _ = tokio::time::timeout(limit, rest).await;
}
