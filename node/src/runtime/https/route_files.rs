//! Fetches the secrets and configs that the routes of this ingress node name: their users, and their error pages.
//!
//! Users are never written to this node's disk. Until they have arrived, the proxy refuses the route's visitors.

use std::io;
use std::sync::Arc;

use shoal_control::limits::backoff;
use shoal_control::network::http::table::{HttpTable, RouteFileIds};
use shoal_protocol::http::users;
use shoal_protocol::{Kind, ObjectId};
use tokio::sync::watch;
use tokio::time::timeout;

use super::site_keys::{RETRY_MAX, RETRY_MIN, WARN_AFTER, decrypt};
use crate::ingress::RouteFiles;
use crate::runtime::command::LoopHandle;
use crate::transport::{SecretKind, TransportHandle};

pub(super) struct Fetcher {
    pub(super) event_loop: LoopHandle,
    pub(super) transport: TransportHandle,
    pub(super) tables: watch::Receiver<Arc<HttpTable>>,
    pub(super) served: watch::Sender<RouteFiles>,
}

impl Fetcher {
    /// Follows the node's route table until the ingress stops.
    pub(super) async fn run(mut self) -> Result<(), watch::error::RecvError> {
        let mut retries = 0;
        loop {
            let wanted = self.tables.borrow_and_update().files.clone();
            let result = self.fetch_missing(&wanted).await;

            let changed = self.tables.wait_for(|table| table.files != wanted);
            let Err(error) = result else {
                retries = 0;
                changed.await?;
                continue;
            };

            if retries == WARN_AFTER {
                tracing::warn!(%error, "failed to get the users or the error page of a route; retrying");
            }
            let delay = backoff::exponential(RETRY_MIN, RETRY_MAX, retries);
            if let Ok(Err(closed)) = timeout(delay, changed).await {
                return Err(closed);
            }
            retries = retries.saturating_add(1);
        }
    }

    /// Drops the files that are no longer wanted, and serves each missing one as it arrives. Returns the last error.
    async fn fetch_missing(&self, wanted: &RouteFileIds) -> io::Result<()> {
        let mut files = self.served.borrow().clone();
        files
            .users
            .retain(|id, _| wanted.users.values().any(|wanted| wanted == id));
        files
            .error_pages
            .retain(|id, _| wanted.error_pages.values().any(|wanted| wanted == id));

        let mut result = Ok(());
        for &id in wanted.error_pages.values() {
            if files.error_pages.contains_key(&id) {
                continue;
            }
            match self.error_page(id).await {
                Ok(page) => drop(files.error_pages.insert(id, Arc::new(page))),
                Err(error) => result = Err(error),
            }
        }
        self.served.send_replace(files.clone());

        for &id in wanted.users.values() {
            if files.users.contains_key(&id) {
                continue;
            }
            let file = decrypt(
                &self.event_loop,
                &self.transport,
                SecretKind::RouteUsers(id),
            )
            .await;
            match file.and_then(|file| users::parse(&file).map_err(io::Error::other)) {
                Ok(users) => drop(files.users.insert(id, Arc::new(users))),
                Err(error) => result = Err(error),
            }
            self.served.send_replace(files.clone());
        }
        result
    }

    /// Returns the data of a config, which every node has in its own state.
    async fn error_page(&self, id: ObjectId) -> io::Result<Vec<u8>> {
        let read = self.event_loop.read_member(move |member| {
            Ok(member.control.store().object_with_data(Kind::Config, id))
        });
        match read.await.map_err(io::Error::other)? {
            Some(config) => Ok(config.data),
            None => Err(io::Error::other(format!("config {id} has not arrived yet"))),
        }
    }
}
