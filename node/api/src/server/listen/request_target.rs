//! Percent-encodes request targets that scripts send unescaped: `curl 'http://x/tasks?filters={"service":["web"]}'`.
//!
//! Go's server accepts quotation marks and similar characters in a request's target; hyper refuses the request without
//! a message. So they are escaped in the first line of a connection, which is where such scripts have their only
//! request.

use std::io::IoSlice;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use percent_encoding::{AsciiSet, CONTROLS, percent_encode};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// Upper bound on the bytes of a first line that is rewritten; a longer one is forwarded unchanged.
const LINE_BYTES_MAX: usize = 64 * 1024;

/// The characters that hyper rejects in a target. The line is `METHOD TARGET VERSION` and ends with `\r`, so spaces and
/// `\r` are not escaped.
const ESCAPED: &AsciiSet = &CONTROLS
    .remove(b'\r')
    .add(b'"')
    .add(b'<')
    .add(b'>')
    .add(b'\\')
    .add(b'^')
    .add(b'`')
    .add(b'{')
    .add(b'|')
    .add(b'}');

/// A connection whose first line is escaped, so that hyper accepts what Go's server accepts.
pub(super) struct LenientStream<S> {
    stream: S,
    /// The bytes that arrived and were not forwarded yet; `None` once the first line is done.
    first: Option<FirstLine>,
}

#[derive(Default)]
struct FirstLine {
    bytes: Vec<u8>,
    /// Once the line is complete: the number of bytes that were forwarded.
    consumed: Option<usize>,
}

impl FirstLine {
    /// Appends a chunk from the client, which is empty at EOF. Once the line is complete, escapes it and makes the
    /// bytes available for forwarding. After EOF or too many bytes, they become available unchanged.
    fn push(&mut self, chunk: &[u8]) {
        let offset = self.bytes.len();
        self.bytes.extend_from_slice(chunk);

        if let Some(newline) = chunk.iter().position(|byte| *byte == b'\n') {
            let rest = self.bytes.split_off(offset + newline);
            self.bytes = percent_encode(&self.bytes, ESCAPED)
                .to_string()
                .into_bytes();
            self.bytes.extend(rest);
            self.consumed = Some(0);
        } else if chunk.is_empty() || self.bytes.len() > LINE_BYTES_MAX {
            self.consumed = Some(0);
        }
    }
}

impl<S> LenientStream<S> {
    pub(super) fn new(stream: S) -> Self {
        Self {
            stream,
            first: Some(FirstLine::default()),
        }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for LenientStream<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<std::io::Result<()>> {
        let this = &mut *self;
        loop {
            let Some(first) = &mut this.first else {
                return Pin::new(&mut this.stream).poll_read(context, buffer);
            };

            if let Some(consumed) = &mut first.consumed {
                let rest = &first.bytes[*consumed..];
                let count = rest.len().min(buffer.remaining());
                buffer.put_slice(&rest[..count]);
                *consumed += count;
                if *consumed == first.bytes.len() {
                    this.first = None;
                }
                return Poll::Ready(Ok(()));
            }

            let mut chunk = [0; 4096];
            let mut chunk = ReadBuf::new(&mut chunk);
            ready!(Pin::new(&mut this.stream).poll_read(context, &mut chunk))?;
            first.push(chunk.filled());
            if first.bytes.is_empty() {
                this.first = None;
                return Poll::Ready(Ok(())); // the client is gone
            }
        }
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for LenientStream<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<std::io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_flush(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<std::io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<std::io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<std::io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(context, parts)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};

    use super::*;

    #[tokio::test]
    async fn the_request_line_is_escaped_across_chunks() {
        let rest = "\nhost: \"x\"\r\n\r\nGET /\"second\" HTTP/1.1\r\n\r\n";
        for (line, want) in [
            (
                r#"GET /tasks?filters={"service":["web"]} HTTP/1.1"#,
                "GET /tasks?filters=%7B%22service%22:[%22web%22]%7D HTTP/1.1",
            ),
            ("GET /a%20b?c=d HTTP/1.1", "GET /a%20b?c=d HTTP/1.1"),
            ("GET /\u{e9} HTTP/1.1", "GET /%C3%A9 HTTP/1.1"),
        ] {
            for step in [1, 7, 4096] {
                let (mut client, server) = duplex(1 << 16);
                let text = format!("{line}\r{rest}");
                let sent = tokio::spawn(async move {
                    for chunk in text.as_bytes().chunks(step) {
                        client.write_all(chunk).await.unwrap();
                        tokio::task::yield_now().await;
                    }
                });
                let mut read = String::new();
                LenientStream::new(server)
                    .read_to_string(&mut read)
                    .await
                    .unwrap();
                sent.await.unwrap();
                assert_eq!(read, format!("{want}\r{rest}"), "{step}");
            }
        }
    }
}
