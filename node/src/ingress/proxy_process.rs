//! The HTTP proxy as a confined child of the daemon, so that no visitor's bytes are parsed as root.
//!
//! The child gets its routes, site keys and sockets from the daemon, and can open nothing itself. The daemon treats all
//! that the child says as untrusted. Both run the same executable, so their messages need no versions.
//!
//! | runs in | module | job |
//! | --- | --- | --- |
//! | the daemon | [`supervisor`] | starts the child, and starts it again |
//! | | [`session`] | keeps one child up to date, and reads its messages |
//! | | [`broker`] | opens the connections that the routes allow |
//! | the child | [`child`] | runs the proxy as the daemon orders |
//! | | [`confinement`] | gives up the privileges |
//! | | [`connector`] | asks the daemon for connections |
//! | both | [`messages`], [`channel`] | what they say, and how |

use std::collections::BTreeMap;
use std::net::TcpListener;
use std::sync::Arc;

use parking_lot::Mutex;
use shoal_proxy::Table;
use tokio::sync::{oneshot, watch};

use self::link::Link;
use self::messages::{Query, Reply};
use super::{Certificates, RouteFiles};

mod broker;
pub(super) mod channel;
pub mod child;
mod confinement;
mod connector;
mod link;
pub(super) mod messages;
mod session;
pub(super) mod supervisor;
#[cfg(test)]
mod tests;

/// The daemon's handle to the child, which outlives each process.
#[derive(Default)]
pub(super) struct ProxyProcess {
    pub(super) desired: watch::Sender<Desired>,
    /// `None` while no child is ready.
    link: watch::Sender<Option<Arc<Link>>>,
    pub(super) health: Mutex<ProxyHealth>,
}

/// What the child should serve. A new child gets all of it.
#[derive(Clone, Default)]
pub(super) struct Desired {
    /// False until a port or a check needs the child.
    pub(super) is_needed: bool,
    pub(super) table: Arc<Table>,
    pub(super) certificates: Certificates,
    pub(super) files: RouteFiles,
    /// They stay open while the child restarts, so new visitors wait.
    listeners: BTreeMap<u16, Arc<TcpListener>>,
    pub(super) is_shutting_down: bool,
}

/// What `status` says about the child.
#[derive(Debug, Clone, Default)]
pub struct ProxyHealth {
    /// A note for each layer of confinement that the host has refused.
    pub notes: Vec<String>,
    /// Set while the child keeps failing.
    pub problem: Option<String>,
}

/// Has the child accept on a port until this is dropped.
pub(super) struct LentPort<'a> {
    proxy: &'a ProxyProcess,
    port: u16,
}

impl Drop for LentPort<'_> {
    fn drop(&mut self) {
        self.proxy
            .desired
            .send_modify(|desired| drop(desired.listeners.remove(&self.port)));
    }
}

impl ProxyProcess {
    pub(super) fn lend(&self, port: u16, socket: TcpListener) -> LentPort<'_> {
        self.desired
            .send_modify(|desired| drop(desired.listeners.insert(port, Arc::new(socket))));
        LentPort { proxy: self, port }
    }

    /// Asks the running child. Returns `None` if there is none, or if it exits first. The caller sets the timeout.
    pub(super) async fn ask(&self, query: Query) -> Option<Reply> {
        let link = self.link.borrow().clone()?;
        link.ask(query).await
    }

    /// Waits until a child is ready, and has one started if necessary.
    pub(super) async fn started(&self) {
        self.desired
            .send_if_modified(|desired| !std::mem::replace(&mut desired.is_needed, true));
        let _ = self.link.subscribe().wait_for(Option::is_some).await;
    }
}

/// The requests of one side that wait for the other's response, by their numbers.
struct Pending<T> {
    last: u64,
    waiting: BTreeMap<u64, oneshot::Sender<T>>,
}

impl<T> Pending<T> {
    fn new() -> Mutex<Self> {
        Mutex::new(Self {
            last: 0,
            waiting: BTreeMap::new(),
        })
    }

    fn add(&mut self) -> (u64, oneshot::Receiver<T>) {
        let (sender, receiver) = oneshot::channel();
        self.last += 1;
        self.waiting.insert(self.last, sender);
        (self.last, receiver)
    }

    /// Delivers a response, unless nothing waits for it any more.
    fn complete(&mut self, id: u64, response: T) {
        if let Some(waiting) = self.waiting.remove(&id) {
            let _ = waiting.send(response);
        }
    }
}
