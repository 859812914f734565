//! Fetches the private keys of this ingress node from a manager, or locally if it is one. A host name keeps its
//! previous certificate until the next one has arrived.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use rand::seq::IndexedRandom;
use shoal_control::limits::backoff;
use shoal_control::network::http::table::{HttpTable, SiteKeys};
use shoal_protocol::{Key, TaskId};
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::timeout;
use zeroize::Zeroizing;

use crate::certificates::bundle::Bundle;
use crate::certificates::key_cache::{self, Bundles};
use crate::ingress::Certificates;
use crate::runtime::command::LoopHandle;
use crate::transport::{SecretKind, TransportHandle};

/// Upper bound on the keys that are fetched at once.
const CONCURRENCY_MAX: usize = 8;
/// Bounds on the backoff after a failure.
pub(super) const RETRY_MIN: Duration = Duration::from_millis(100);
pub(super) const RETRY_MAX: Duration = Duration::from_secs(5);
/// Number of retries after which a failure is logged. The first ones are normal while links come up.
pub(super) const WARN_AFTER: u32 = 6;

pub(super) struct Fetcher {
    pub(super) event_loop: LoopHandle,
    pub(super) transport: TransportHandle,
    pub(super) data_dir: PathBuf,
    pub(super) tables: watch::Receiver<Arc<HttpTable>>,
    pub(super) served: watch::Sender<Certificates>,
}

impl Fetcher {
    /// Follows the node's route table until the ingress stops.
    pub(super) async fn run(mut self) -> Result<(), watch::error::RecvError> {
        let data_dir = self.data_dir.clone();
        let mut bundles = spawn_blocking(move || key_cache::load(&data_dir))
            .await
            .unwrap_or_default();

        // Until the first table arrives no key is wanted, so the cached keys would be removed.
        self.tables.changed().await?;

        let mut retries = 0;
        loop {
            let keys = self.tables.borrow_and_update().keys.clone();
            let fetched = self.fetch_missing(&keys, &mut bundles).await;
            // The cache is updated even if a fetch failed, so that it has the keys that did arrive.
            let result = fetched.and(self.cache(&keys, &bundles).await);

            let changed = self.tables.wait_for(|table| table.keys != keys);
            let Err(error) = result else {
                retries = 0;
                changed.await?;
                continue;
            };

            if retries == WARN_AFTER {
                tracing::warn!(%error, "failed to get or store the keys for HTTPS; retrying");
            }
            let delay = backoff::exponential(RETRY_MIN, RETRY_MAX, retries);
            if let Ok(Err(closed)) = timeout(delay, changed).await {
                return Err(closed);
            }
            retries = retries.saturating_add(1);
        }
    }

    /// Drops the bundles that are no longer wanted, and fetches those that are missing. Returns the last error.
    async fn fetch_missing(&self, keys: &SiteKeys, bundles: &mut Bundles) -> io::Result<()> {
        bundles.retain(|host, _| keys.wanted.contains_key(host));
        self.serve(bundles);

        let missing: Vec<_> = keys
            .wanted
            .iter()
            .filter(|(host, (_, id))| bundles.get(*host).is_none_or(|bundle| bundle.id() != *id))
            .collect();

        let mut result = Ok(());
        for batch in missing.chunks(CONCURRENCY_MAX) {
            let fetched =
                join_all(batch.iter().map(|(_, (site, id))| self.fetch(*site, *id))).await;
            for ((host, _), bundle) in batch.iter().zip(fetched) {
                match bundle {
                    Ok(bundle) => drop(bundles.insert((*host).clone(), Arc::new(bundle))),
                    Err(error) => result = Err(error),
                }
            }
            // The keys that have arrived are served without waiting for the remaining batches.
            self.serve(bundles);
        }
        result
    }

    /// Returns a certificate with its key.
    async fn fetch(&self, site: Key, id: u128) -> io::Result<Bundle> {
        let pem = decrypt(
            &self.event_loop,
            &self.transport,
            SecretKind::SiteKey(site, id),
        )
        .await?;
        spawn_blocking(move || Bundle::parse(&pem))
            .await?
            .map_err(io::Error::other)
    }

    fn serve(&self, bundles: &Bundles) {
        self.served.send_replace(bundles.clone());
    }

    /// Stores the bundles on disk, or empties the cache if this node must not keep one.
    async fn cache(&self, keys: &SiteKeys, bundles: &Bundles) -> io::Result<()> {
        let data_dir = self.data_dir.clone();
        let cached = if keys.are_cached {
            bundles.clone()
        } else {
            Bundles::new()
        };
        spawn_blocking(move || key_cache::store(&data_dir, &cached)).await?
    }
}

/// Returns data that ingress nodes may have: decrypted locally if possible, or else by a random connected manager.
pub(super) async fn decrypt(
    event_loop: &LoopHandle,
    transport: &TransportHandle,
    what: SecretKind,
) -> io::Result<Zeroizing<Vec<u8>>> {
    // The data belongs to no task, so this ID is ignored.
    let task = TaskId::default();
    let local = event_loop.read_member(move |member| {
        Ok(member
            .decrypt_for_task(member.control.me(), task, what)
            .map_err(|_| member.linked_managers()))
    });
    let managers = match local.await.map_err(io::Error::other)? {
        Ok(data) => return Ok(data),
        Err(managers) => managers,
    };

    let manager = managers.choose(&mut rand::rng()).copied();
    let manager = manager.ok_or_else(|| io::Error::other("no manager is connected"))?;
    let request = transport.secret(manager, task, what);
    request.await.map_err(io::Error::other)
}
