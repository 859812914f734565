//! The loops that obtain certificates while this node holds the catalog lease. ACME has its own loop, so that a slow CA
//! delays nothing else.

use std::time::Duration;

use shoal_control::network::http::acme::{Acme, Call, Failure, Operation, Reply, Step};
use shoal_control::network::http::maintenance::{self, Work};
use shoal_identity::Purpose;
use shoal_protocol::credentials::tls::{Account, Site, TlsChange, TlsRecord};
use shoal_protocol::peer::lease::LeaseId;
use shoal_protocol::write::{Write, WriteError};
use shoal_protocol::{Key, ObjectId, WallTime};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use crate::certificates::acme::{AcmeClient, Credentials};
use crate::certificates::bundle::{Bundle, BundleError};
use crate::certificates::keyring::Keyring;
use crate::certificates::private_ca;
use crate::runtime::clock;
use crate::runtime::command::LoopHandle;
use crate::runtime::member::Member;

/// Delay after a change, so that a burst of changes is planned once.
const DEBOUNCE: Duration = Duration::from_millis(100);
/// Upper bound on the time between two plans.
const IDLE_MAX: Duration = Duration::from_secs(60);
/// Delay after a failed write.
const RETRY_DELAY: Duration = Duration::from_secs(3);

/// Access to the catalog for one loop.
pub(super) struct Holder {
    event_loop: LoopHandle,
    changes: watch::Receiver<()>,
}

/// The ACME state machine in one term of the lease, and the reply that it has not handled yet.
#[derive(Default)]
struct Term {
    epoch: Option<u64>,
    machine: Acme,
    reply: Option<(Call, Result<Reply, Failure>)>,
}

#[derive(Debug, thiserror::Error)]
enum MaintenanceError {
    #[error(transparent)]
    Write(#[from] WriteError),
    #[error(transparent)]
    Bundle(#[from] BundleError),
}

impl Holder {
    pub(super) fn new(member: &Member, event_loop: &LoopHandle) -> Self {
        Self {
            event_loop: event_loop.clone(),
            changes: member.shells.changed.subscribe(),
        }
    }

    /// Runs the ACME state machine.
    pub(super) async fn order(mut self, allows_lets_encrypt: bool) {
        let mut client = AcmeClient::new(allows_lets_encrypt);
        let mut term = Term::default();

        while let Ok((step, advanced)) = self
            .event_loop
            .read_member(|member| Ok(term.advance(member)))
            .await
        {
            term = advanced;
            if let Err(error) = self.run_step(step, &mut term, &mut client).await {
                tracing::warn!(%error, "failed to continue a certificate order; retrying");
                sleep(RETRY_DELAY).await;
            }
        }
    }

    async fn run_step(
        &mut self,
        step: Step,
        term: &mut Term,
        client: &mut AcmeClient,
    ) -> Result<(), WriteError> {
        match step {
            Step::Wait(delay) => self.wait(delay).await,
            Step::Write(write) => {
                self.write(write).await?;
                term.machine.handle_written();
            }
            Step::Call(call) => {
                let reply = self.call(client, &call).await?;
                term.reply = Some((*call, reply));
            }
        }
        Ok(())
    }

    /// Performs the work that needs no CA.
    pub(super) async fn maintain(mut self) {
        loop {
            match self.maintain_batch().await {
                Ok(true) => {}
                Ok(false) => self.wait(IDLE_MAX).await,
                Err(MaintenanceError::Write(WriteError::NoCluster | WriteError::ShuttingDown)) => {
                    return;
                }
                Err(error) => {
                    tracing::warn!(%error, "failed to update the certificates of routes; retrying");
                    sleep(RETRY_DELAY).await;
                }
            }
        }
    }

    /// Sends one request to the CA. The outer error means that this node could not read the credentials.
    async fn call(
        &self,
        client: &mut AcmeClient,
        call: &Call,
    ) -> Result<Result<Reply, Failure>, WriteError> {
        let eab_secret = call.settings.eab_secret.clone();
        let read = self.event_loop.read_member(move |member| {
            let eab_key = member.secret_by_name(&eab_secret).ok();
            let credentials = Credentials {
                keyring: member.keyring()?,
                eab_key,
            };
            Ok((credentials, member.control.cluster_time(clock::now())))
        });
        let (credentials, now) = read.await?;

        let reply = client.call(call, &credentials, now).await;
        log_reply(call, &reply);
        Ok(reply)
    }

    /// Performs one batch of work in one write. Returns false if there was nothing to do.
    async fn maintain_batch(&self) -> Result<bool, MaintenanceError> {
        let planned = self.event_loop.read_member(|member| {
            let now = member.control.cluster_time(clock::now());
            if epoch(member).is_none() {
                return Ok(None);
            }
            let batch = maintenance::plan(member.control.store(), now);
            if batch.is_empty() {
                return Ok(None);
            }
            Ok(Some((batch, member.keyring()?, now)))
        });
        let Some((batch, keyring, now)) = planned.await? else {
            return Ok(false);
        };

        let mut changes = Vec::new();
        for (key, expected, work) in batch {
            changes.push(TlsChange {
                key,
                expected,
                record: self.perform(key, work, &keyring, now).await?,
            });
            // Creating keys and signing never yield, and the order loop and the key fetcher run in the same task.
            tokio::task::yield_now().await;
        }

        self.write(Write::UpdateTls { changes }).await?;
        Ok(true)
    }

    /// Returns the record after the work; `None` removes it.
    async fn perform(
        &self,
        key: Key,
        work: Work,
        keyring: &Keyring,
        now: WallTime,
    ) -> Result<Option<TlsRecord>, MaintenanceError> {
        Ok(match work {
            Work::CreateRoot => {
                let root = private_ca::create_root()?.seal(key, keyring)?;
                Some(TlsRecord::Root(root))
            }
            Work::Sign(mut site, root) => {
                let root_key = keyring
                    .open(Purpose::Tls(TlsRecord::ROOT), &root.key)
                    .map_err(BundleError::from)?;
                let bundle = private_ca::sign(&site.host, &root.chain, &root_key, now)?;
                site.install(bundle.seal(key, keyring)?);
                Some(TlsRecord::Site(site))
            }
            Work::Import(mut site, secret) => {
                match self.read_bundle(&site, secret).await {
                    // A retry cannot fix the secret, so the error goes into the record instead of failing the batch.
                    Err(WriteError::Invalid(error)) => {
                        site.backoff.error = format!("failed to use its secret: {error}")
                    }
                    bundle => site.install(bundle?.seal(key, keyring)?),
                }
                Some(TlsRecord::Site(site))
            }
            Work::Reseal(record) => reseal(key, record, keyring)?,
            Work::Remove => None,
        })
    }

    async fn read_bundle(&self, site: &Site, secret: ObjectId) -> Result<Bundle, WriteError> {
        let pem = self
            .event_loop
            .read_member(move |member| member.open_secret(secret))
            .await?;
        let bundle =
            Bundle::parse(&pem).and_then(|bundle| bundle.check_name(&site.host).map(|()| bundle));
        bundle.map_err(|error| WriteError::Invalid(error.to_string()))
    }

    async fn write(&self, write: Write) -> Result<(), WriteError> {
        self.event_loop
            .call_member(|member, reply| member.write(write, reply))
            .await
            .map(drop)
    }

    /// Waits until the replicated state changes, for at most `limit`.
    async fn wait(&mut self, limit: Duration) {
        let changed = timeout(limit.min(IDLE_MAX), self.changes.changed()).await;
        if changed.is_ok() {
            sleep(DEBOUNCE).await;
            self.changes.mark_unchanged();
        }
    }
}

impl Term {
    /// Handles the pending reply and returns the next step. The state machine is reset when the epoch changes.
    fn advance(mut self, member: &Member) -> (Step, Self) {
        let epoch = epoch(member);
        // Another holder may have continued the orders meanwhile, so the last term's state and reply are stale.
        if epoch != self.epoch {
            self = Self {
                epoch,
                ..Self::default()
            };
        }

        let store = member.control.store();
        let nodes = member.control.nodes();
        let now = clock::now().time;
        if let Some((call, reply)) = self.reply.take() {
            self.machine
                .handle_reply(call, reply, store, |node| nodes.health(node).is_gone(), now);
        }

        let step = match epoch {
            Some(_) => self.machine.next_step(store, now),
            None => Step::Wait(IDLE_MAX),
        };
        (step, self)
    }
}

fn log_reply(call: &Call, reply: &Result<Reply, Failure>) {
    let host = &call.host;
    match reply {
        Ok(Reply::Ordered(order)) => tracing::info!(host, order.url, "ordered a certificate"),
        Ok(Reply::Issued(certificate)) => {
            tracing::info!(host, expires = %certificate.not_after, "received a certificate")
        }
        Ok(Reply::Revoked) => tracing::info!(host, "revoked the previous certificate"),
        Ok(_) => {}
        // Many CAs do not support ACME Renewal Information (ARI).
        Err(failure)
            if failure.problem.is_some() && matches!(call.operation, Operation::RenewalInfo(_)) => {
        }
        Err(Failure {
            problem, detail, ..
        }) => tracing::warn!(host, problem, detail, "a request to the CA failed"),
    }
}

/// Returns the epoch of the catalog lease if this node may write under it.
fn epoch(member: &Member) -> Option<u64> {
    member
        .control
        .writable_epoch(LeaseId::CATALOG, clock::now().time)
}

/// Seals a record's keys with the newest key. Keys that no manager can open are dropped, so that new ones are made.
fn reseal(
    key: Key,
    mut record: TlsRecord,
    keyring: &Keyring,
) -> Result<Option<TlsRecord>, BundleError> {
    let opened: Result<Vec<_>, _> = record
        .sealed()
        .map(|sealed| keyring.open(Purpose::Tls(key), sealed))
        .collect();
    let Ok(opened) = opened else {
        tracing::error!("a private key for HTTPS was lost with the managers' key; replacing it");
        return Ok(without_keys(record));
    };

    for (sealed, plain) in record.sealed_mut().zip(opened) {
        *sealed = keyring.seal(Purpose::Tls(key), &plain)?;
    }
    Ok(Some(record))
}

/// Returns what remains of a record once its private keys are lost.
fn without_keys(record: TlsRecord) -> Option<TlsRecord> {
    match record {
        TlsRecord::Root(_) => None,
        TlsRecord::Account(account) => {
            let account = Account {
                registration: None,
                ..*account
            };
            Some(account.into())
        }
        TlsRecord::Site(site) => {
            let site = Site {
                certificate: None,
                order: None,
                // Makes a new certificate due at once.
                renew_at: WallTime(0),
                ..*site
            };
            Some(site.into())
        }
    }
}
