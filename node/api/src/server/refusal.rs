//! Tells a client which limit it has reached.

use std::time::Duration;

use serde_json::json;
use shoal_semaphore::Limits;
use tokio::io::{AsyncWriteExt, copy, sink};
use tokio::net::UnixStream;
use tokio::sync::Semaphore;
use tokio::time::timeout;

/// Upper bound on the connections that are being refused with a response. Further ones are just closed.
static RESPONSES: Semaphore = Semaphore::const_new(16);

/// Time that the client of a refused connection has to send its request, and to read the response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns the message for a client that has too many of something, such as `requests`.
pub(crate) fn message(what: &str, limits: Limits) -> String {
    format!(
        "too many {what}: the limit is {} at once, and {} for a client that is remote or only reads; try again",
        limits.total, limits.per_source
    )
}

/// Responds with status 503 on a connection that is over the `limits`, and closes it.
pub(super) fn refuse_connection(mut stream: UnixStream, limits: Limits) {
    let Ok(permit) = RESPONSES.try_acquire() else {
        return;
    };

    let body = json!({"message": message("connections", limits)}).to_string();
    let response = format!(
        "HTTP/1.1 503 Service Unavailable\r\ncontent-type: application/json\r\ncontent-length: {}\r\nconnection: close\r\n\r\n{body}",
        body.len()
    );
    tokio::spawn(timeout(RESPONSE_TIMEOUT, async move {
        let _permit = permit;
        // A client takes a response that precedes its request for an error, and cannot send to a closed socket.
        stream.readable().await?;
        stream.write_all(response.as_bytes()).await?;
        stream.shutdown().await?;
        copy(&mut stream, &mut sink()).await
    }));
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncReadExt;

    use super::*;

    #[tokio::test]
    async fn a_refused_connection_learns_the_limit() {
        let (mut client, server) = UnixStream::pair().unwrap();
        refuse_connection(
            server,
            Limits {
                total: 1024,
                per_source: 256,
                local_reserve: 128,
            },
        );

        let mut response = String::new();
        client
            .write_all(b"GET /_ping HTTP/1.1\r\n\r\n")
            .await
            .unwrap();
        client.read_to_string(&mut response).await.unwrap();
        assert!(
            response.starts_with("HTTP/1.1 503 ") && response.contains("the limit is 1024"),
            "{response}"
        );
    }
}
