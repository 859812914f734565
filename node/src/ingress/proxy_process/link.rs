//! The daemon's queue of orders for one child, and its open queries.

use std::os::fd::OwnedFd;

use parking_lot::Mutex;
use tokio::sync::mpsc;

use super::Pending;
use super::messages::{Order, Query, Reply};

/// Sends orders to one child.
pub(super) struct Link {
    pub(super) orders: mpsc::Sender<(Order, Option<OwnedFd>)>,
    pub(super) queries: Mutex<Pending<Reply>>,
}

impl Link {
    /// Queues an order. It is dropped if the child has exited.
    pub(super) async fn send(&self, order: Order, attached: Option<OwnedFd>) {
        let _ = self.orders.send((order, attached)).await;
    }

    /// Returns the reply to a query; `None` if the child exits first.
    pub(super) async fn ask(&self, query: Query) -> Option<Reply> {
        let (id, reply) = {
            let mut queries = self.queries.lock();
            queries.waiting.retain(|_, caller| !caller.is_closed());
            queries.add()
        };
        self.send(Order::Query { id, query }, None).await;

        tokio::select! {
            reply = reply => reply.ok(),
            () = self.orders.closed() => None,
        }
    }
}
