//! The loops that get certificates while this node holds the catalog lease. ACME has one of its own, so that a slow CA
//! delays nothing else.

use std::time::Duration;

use shoal_control::http::acme::{Acme, Call, Failure, Operation, Reply, Step};
use shoal_control::http::maintenance::{self, Work};
use shoal_identity::Purpose;
use shoal_protocol::lease::LeaseId;
use shoal_protocol::tls::{Account, Site, TlsChange, TlsRecord};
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

/// Pause after a change, so that a burst of changes is planned once.
const DEBOUNCE: Duration = Duration::from_millis(100);
/// Upper bound on the time between two plans.
const IDLE_MAX: Duration = Duration::from_secs(60);
/// Pause after a write has failed.
const RETRY_DELAY: Duration = Duration::from_secs(3);

/// Access to the catalog for one loop.
pub(super) struct Holder {
    pub(super) event_loop: LoopHandle,
    pub(super) changes: watch::Receiver<()>,
}

/// The ACME machine in one term of the lease, and the result that it has not seen yet.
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
    /// Runs the ACME machine.
    pub(super) async fn order(mut self, allows_lets_encrypt: bool) {
        let mut client = AcmeClient::new(allows_lets_encrypt);
        let mut term = Term::default();
        while let Ok((step, advanced)) = self
            .event_loop
            .read_member(|member| Ok(term.advance(member)))
            .await
        {
            term = advanced;
            let result = match step {
                Step::Wait(pause) => {
                    self.wait(pause).await;
                    continue;
                }
                Step::Write(write) => self
                    .write(write)
                    .await
                    .map(|()| term.machine.handle_written()),
                Step::Call(call) => self
                    .call(&mut client, &call)
                    .await
                    .map(|reply| term.reply = Some((*call, reply))),
            };
            if let Err(error) = result {
                tracing::warn!(%error, "failed to go on with the order of a certificate; retrying");
                sleep(RETRY_DELAY).await;
            }
        }
    }

    /// Carries out the work that needs no CA.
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

    async fn call(
        &self,
        client: &mut AcmeClient,
        call: &Call,
    ) -> Result<Result<Reply, Failure>, WriteError> {
        let eab_secret = call.settings.eab_secret.clone();
        let read = self.event_loop.read_member(move |member| {
            let eab_key = member.secret_by_name(&eab_secret).ok();
            Ok((
                Credentials {
                    keyring: member.keyring()?,
                    eab_key,
                },
                member.control.cluster_time(clock::now()),
            ))
        });
        let (credentials, now) = read.await?;
        let reply = client.call(call, &credentials, now).await;
        let host = &call.host;
        match &reply {
            Ok(Reply::Ordered(order)) => tracing::info!(host, order.url, "ordered a certificate"),
            Ok(Reply::Issued(it)) => {
                tracing::info!(host, expires = %it.not_after, "received a certificate")
            }
            Ok(Reply::Revoked) => tracing::info!(host, "revoked the former certificate"),
            Ok(_) => {}
            // Many CAs have no ARI.
            Err(failure)
                if failure.problem.is_some()
                    && matches!(call.operation, Operation::RenewalInfo(_)) => {}
            Err(Failure {
                problem, detail, ..
            }) => tracing::warn!(host, problem, detail, "a request to the CA failed"),
        }
        Ok(reply)
    }

    /// Makes one write. Returns false if there was nothing to do.
    async fn maintain_batch(&self) -> Result<bool, MaintenanceError> {
        let planned = self.event_loop.read_member(|member| {
            let now = member.control.cluster_time(clock::now());
            let batch = epoch(member).map(|_| maintenance::plan(member.control.store(), now));
            batch
                .filter(|batch| !batch.is_empty())
                .map(|batch| Ok((batch, member.keyring()?, now)))
                .transpose()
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
            Work::CreateRoot => Some(TlsRecord::Root(
                private_ca::create_root()?.seal(key, keyring)?,
            )),
            Work::Sign(mut site, root) => {
                let root_key = keyring
                    .open(Purpose::Tls(TlsRecord::ROOT), &root.key)
                    .map_err(BundleError::from)?;
                site.install(
                    private_ca::sign(&site.host, &root.chain, &root_key, now)?
                        .seal(key, keyring)?,
                );
                Some(TlsRecord::Site(site))
            }
            Work::Import(mut site, secret) => {
                match self.read_bundle(&site, secret).await {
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

    async fn wait(&mut self, pause: Duration) {
        if timeout(pause.min(IDLE_MAX), self.changes.changed())
            .await
            .is_ok()
        {
            sleep(DEBOUNCE).await;
            self.changes.mark_unchanged();
        }
    }
}

impl Term {
    fn advance(mut self, member: &Member) -> (Step, Self) {
        let epoch = epoch(member);
        if epoch != self.epoch {
            self = Self {
                epoch,
                ..Self::default()
            };
        }
        let store = member.control.store();
        let now = clock::now().time;
        if let Some((call, reply)) = self.reply.take() {
            let is_down = |node| member.control.nodes().health(node).is_gone();
            self.machine.handle_reply(call, reply, store, is_down, now);
        }
        (
            if epoch.is_some() {
                self.machine.next_step(store, now)
            } else {
                Step::Wait(IDLE_MAX)
            },
            self,
        )
    }
}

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
        return Ok(match record {
            TlsRecord::Root(_) => None,
            TlsRecord::Account(account) => Some(
                Account {
                    registration: None,
                    ..*account
                }
                .into(),
            ),
            TlsRecord::Site(site) => Some(
                Site {
                    certificate: None,
                    order: None,
                    renew_at: WallTime(0),
                    ..*site
                }
                .into(),
            ),
        });
    };
    for (sealed, plain) in record.sealed_mut().zip(opened) {
        *sealed = keyring.seal(Purpose::Tls(key), &plain)?;
    }
    Ok(Some(record))
}
