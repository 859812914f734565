//! Passes the socket's backpressure through Noise to Yamux.
//!
//! Yamux goes on writing while its flush is pending, and Noise then buffers 256 KiB. On a narrow link that is seconds
//! of data, which no other stream can overtake.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use futures::{AsyncRead, AsyncWrite};
use libp2p::core::upgrade::{InboundConnectionUpgrade, OutboundConnectionUpgrade, UpgradeInfo};

/// A multiplexer's upgrade that wraps its connection in [`FlushFirst`]. Nothing changes on the wire.
#[derive(Clone)]
pub(super) struct WithBackpressure<U>(pub(super) U);

/// A connection that takes no data while a flush is pending.
pub(super) struct FlushFirst<C> {
    inner: C,
    is_flushing: bool,
}

impl<U: UpgradeInfo> UpgradeInfo for WithBackpressure<U> {
    type Info = U::Info;
    type InfoIter = U::InfoIter;

    fn protocol_info(&self) -> U::InfoIter {
        self.0.protocol_info()
    }
}

impl<C, U: InboundConnectionUpgrade<FlushFirst<C>>> InboundConnectionUpgrade<C>
    for WithBackpressure<U>
{
    type Output = U::Output;
    type Error = U::Error;
    type Future = U::Future;

    fn upgrade_inbound(self, inner: C, info: U::Info) -> U::Future {
        self.0.upgrade_inbound(
            FlushFirst {
                inner,
                is_flushing: false,
            },
            info,
        )
    }
}

impl<C, U: OutboundConnectionUpgrade<FlushFirst<C>>> OutboundConnectionUpgrade<C>
    for WithBackpressure<U>
{
    type Output = U::Output;
    type Error = U::Error;
    type Future = U::Future;

    fn upgrade_outbound(self, inner: C, info: U::Info) -> U::Future {
        self.0.upgrade_outbound(
            FlushFirst {
                inner,
                is_flushing: false,
            },
            info,
        )
    }
}

impl<C: AsyncRead + Unpin> AsyncRead for FlushFirst<C> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.inner).poll_read(cx, buffer)
    }
}

impl<C: AsyncWrite + Unpin> AsyncWrite for FlushFirst<C> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        if self.is_flushing {
            ready!(self.as_mut().poll_flush(cx))?;
        }
        Pin::new(&mut self.inner).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let polled = Pin::new(&mut self.inner).poll_flush(cx);
        self.is_flushing = polled.is_pending();
        polled
    }

    fn poll_close(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_close(cx)
    }
}
