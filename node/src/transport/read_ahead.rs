//! Reads a socket in large chunks for a reader that asks for small ones.
//!
//! libp2p's Noise layer reads 8 KiB at a time. Each of those reads would be a system call, and most would also send an
//! acknowledgement.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::{Buf, BytesMut};
use tokio::io::AsyncRead;
use tokio_util::io::poll_read_buf;

const BUFFER_BYTES: usize = 96 << 10;

/// The bytes that were read but not yet consumed. It holds no memory while the socket is idle.
#[derive(Debug, Default)]
pub(super) struct ReadAhead(BytesMut);

impl ReadAhead {
    /// Copies buffered bytes to `output`, and reads from `source` first if there are none. Returns 0 at EOF.
    pub(super) fn poll_read(
        &mut self,
        source: &mut (impl AsyncRead + Unpin),
        cx: &mut Context<'_>,
        output: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        if self.0.is_empty() {
            self.0.reserve(BUFFER_BYTES);
            if poll_read_buf(Pin::new(source), cx, &mut self.0)?.is_pending() {
                self.0 = BytesMut::new();
                return Poll::Pending;
            }
        }

        let count = output.len().min(self.0.len());
        self.0.copy_to_slice(&mut output[..count]);
        Poll::Ready(Ok(count))
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use futures::FutureExt;
    use tokio::io::{AsyncWriteExt, DuplexStream, duplex};

    use super::*;

    #[tokio::test]
    async fn a_small_read_empties_the_socket_and_loses_nothing() {
        let (mut writer, mut reader) = duplex(5);
        let mut ahead = ReadAhead::default();

        writer.write_all(b"hello").await.unwrap();
        assert_eq!(read_three(&mut ahead, &mut reader).await, b"hel");
        writer.write_all(b"world").now_or_never().unwrap().unwrap();
        drop(writer);

        for want in ["lo", "wor", "ld", ""] {
            assert_eq!(read_three(&mut ahead, &mut reader).await, want.as_bytes());
        }
    }

    #[tokio::test]
    async fn an_idle_socket_has_no_buffer() {
        let (_writer, mut reader) = duplex(5);
        let mut ahead = ReadAhead::default();

        assert_eq!(read_three(&mut ahead, &mut reader).now_or_never(), None);
        assert_eq!(ahead.0.capacity(), 0);
    }

    async fn read_three(ahead: &mut ReadAhead, reader: &mut DuplexStream) -> Vec<u8> {
        let mut output = [0; 3];
        let count = poll_fn(|cx| ahead.poll_read(reader, cx, &mut output)).await;
        output[..count.unwrap()].to_vec()
    }
}
