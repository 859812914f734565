//! Accepts request targets as scripts write them: `curl 'http://x/tasks?filters={"service":["web"]}'`.
//!
//! Go's server accepts quotation marks and similar characters in a request's target; hyper refuses the request without
//! a message. So they are escaped in the first line of a connection, which is where such scripts have their only
//! request.

use std::io::IoSlice;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use percent_encoding::{AsciiSet, CONTROLS, percent_encode};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// Upper bound on the bytes of a first line that is rewritten; a longer one is passed on unchanged.
const LINE_BYTES_MAX: usize = 64 * 1024;

/// The characters that hyper refuses in a target. The line is `METHOD TARGET VERSION` and ends with `\r`, so that and
/// spaces stay.
const REFUSED: &AsciiSet =
    &CONTROLS.remove(b'\r').add(b'"').add(b'<').add(b'>').add(b'\\').add(b'^').add(b'`').add(b'{').add(b'|').add(b'}');

/// A connection whose first line is accepted as Go accepts it.
pub(super) struct Lenient<S> {
    stream: S,
    /// The bytes that arrived and were not passed on yet; `None` once the first line is done.
    first: Option<First>,
}

#[derive(Default)]
struct First {
    bytes: Vec<u8>,
    /// Once the line is complete: the number of bytes that were passed on.
    passed: Option<usize>,
}

impl<S> Lenient<S> {
    pub(super) fn new(stream: S) -> Self {
        Self { stream, first: Some(First::default()) }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Lenient<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<std::io::Result<()>> {
        let this = &mut *self;
        loop {
            let Some(first) = &mut this.first else { return Pin::new(&mut this.stream).poll_read(context, buffer) };
            if let Some(passed) = &mut first.passed {
                let rest = &first.bytes[*passed..];
                let count = rest.len().min(buffer.remaining());
                buffer.put_slice(&rest[..count]);
                *passed += count;
                if *passed == first.bytes.len() {
                    this.first = None;
                }
                return Poll::Ready(Ok(()));
            }
            let mut piece = [0; 4096];
            let mut piece = ReadBuf::new(&mut piece);
            ready!(Pin::new(&mut this.stream).poll_read(context, &mut piece))?;
            let piece = piece.filled();
            first.bytes.extend_from_slice(piece);
            let before = first.bytes.len() - piece.len();
            let end = piece.iter().position(|byte| *byte == b'\n').map(|end| before + end);
            if end.is_some() || piece.is_empty() || first.bytes.len() > LINE_BYTES_MAX {
                let rest = first.bytes.split_off(end.unwrap_or(0));
                first.bytes = percent_encode(&first.bytes, REFUSED).to_string().into_bytes();
                first.bytes.extend(rest);
                first.passed = Some(0);
                if first.bytes.is_empty() {
                    this.first = None;
                    return Poll::Ready(Ok(())); // the client is gone
                }
            }
        }
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Lenient<S> {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<std::io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<std::io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<std::io::Result<()>> {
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
    async fn raw_characters_of_the_first_line_are_escaped_however_it_comes() {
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
                    for piece in text.as_bytes().chunks(step) {
                        client.write_all(piece).await.unwrap();
                        tokio::task::yield_now().await;
                    }
                });
                let mut read = String::new();
                Lenient::new(server).read_to_string(&mut read).await.unwrap();
                sent.await.unwrap();
                assert_eq!(read, format!("{want}\r{rest}"), "{step}");
            }
        }
    }
}
