//! The lock that lets one command at a time change a stack.
//!
//! The lock is a config, because only one client can create a given name. It lacks the label of the stack, so no
//! listing of the stack shows it. Its holder rewrites it every few seconds, and a waiting client removes a lock whose
//! version has stopped changing, as measured by that client's own clock. Each lock has a unique ID, so a former holder
//! can neither renew nor remove the lock of its successor.
//!
//! A holder that only waits says so in a label, and a newer command may then take the lock at once. Both that and the
//! end of the wait are updates of one version of the config, so only one of them succeeds.
//!
//! Where the cluster carries out releases, a submission removes the lock. Until then, another label tells the cluster what
//! its holder means for a release that is still running: see [`shoal_protocol::stack::PHASE_BUILDING`].

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::pin::pin;
use std::time::{Duration, Instant};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::Value;
use shoal_protocol::docker_api::{Created, File, FileBody, KnownError};
use shoal_protocol::labels::table;
use shoal_protocol::stack::{LOCK_EXPIRY as EXPIRY, PHASE_BUILDING, PHASE_PLANNING, PHASE_WRITING};
use tokio::sync::Mutex;
use tokio::time::{sleep, timeout};

use super::signals::interrupted;
use crate::client::{Client, escape};
use crate::error::CliError;
use crate::filter::{Filter, query};
use crate::output::warn;
use crate::progress::POLL_INTERVAL;

/// The label of a lock. Its value describes the holder.
const HOLDER_LABEL: &str = table::LOCKED_BY.name;
/// The label of a lock whose holder only waits. Its value names the services that it deploys.
const WAITING_LABEL: &str = table::LOCK_WAITS_FOR.name;
/// The label of a lock that a newer command is about to remove.
const SUPERSEDED_LABEL: &str = table::LOCK_SUPERSEDED.name;
/// The label that says what the holder of a lock does.
const PHASE_LABEL: &str = table::LOCK_PHASE.name;
/// Time between two renewals.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(5);
/// Upper bound on a wait for another command, or for what it has left running, unless the user sets a timeout.
pub(super) const WAIT_MAX: Duration = Duration::from_mins(30);
/// Lower bound on the wait for a lock. With a shorter timeout, no command would get past the lock of a dead client.
const WAIT_MIN: Duration = EXPIRY.saturating_add(RENEWAL_INTERVAL);
/// Timeout for releasing the lock. If it is not released, it expires.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(10);

/// What a command does to a stack.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose<'a> {
    /// A deployment of these services; of all if there are none.
    Deploy(&'a [String]),
    Rollback,
    Remove,
    /// A dry run, which takes no lock.
    Look,
}

impl Purpose<'_> {
    /// Returns true if the holder of a lock only waits, and this command is not limited to other services.
    fn supersedes(self, lock: &File) -> bool {
        let Some(waits_for) = lock.spec.labels.get(WAITING_LABEL) else {
            return false;
        };
        match self {
            Self::Deploy(selected) if !selected.is_empty() => waits_for
                .split(',')
                .any(|name| selected.iter().any(|own| own == name)),
            Self::Deploy(_) | Self::Rollback => true,
            // A removal would end a migration halfway.
            Self::Remove | Self::Look => false,
        }
    }
}

/// A command's claim to a stack.
pub(super) struct Lock<'a> {
    client: &'a Client,
    stack: &'a str,
    /// The ID of the config that this command has created.
    id: RefCell<Option<String>>,
    /// The value for [`WAITING_LABEL`]. It is locked during a renewal, as two at once would conflict.
    waits_for: Mutex<Option<String>>,
    /// True if the stored lock may have that label.
    is_announced: Cell<bool>,
    /// The value for [`PHASE_LABEL`].
    phase: Cell<&'static str>,
    /// True during a submission, which removes the lock.
    is_submitting: Cell<bool>,
    /// Set once the command has begun to change the stack.
    has_changes: &'a Cell<bool>,
    /// True while [`Self::until_interrupted`] or [`Self::defer_interrupt`] handles the first signal.
    is_signal_handled: Cell<bool>,
    /// The lines to print if a signal cancels the work now.
    interrupt_message: RefCell<Vec<String>>,
}

/// Runs `work` while no other command changes the stack. Cancels it if the lock is lost or a signal arrives.
pub(super) async fn hold<T>(
    client: &Client,
    stack: &str,
    purpose: Purpose<'_>,
    limit: Duration,
    has_changes: &Cell<bool>,
    work: impl AsyncFnOnce(&Lock<'_>) -> Result<T, CliError>,
) -> Result<T, CliError> {
    let lock = Lock {
        client,
        stack,
        id: RefCell::new(None),
        waits_for: Mutex::default(),
        is_announced: Cell::new(false),
        phase: Cell::new(match purpose {
            Purpose::Deploy(_) => PHASE_BUILDING,
            Purpose::Rollback => PHASE_PLANNING,
            Purpose::Remove | Purpose::Look => PHASE_WRITING,
        }),
        is_submitting: Cell::new(false),
        has_changes,
        is_signal_handled: Cell::new(false),
        interrupt_message: RefCell::default(),
    };
    if matches!(purpose, Purpose::Deploy(_) | Purpose::Rollback) {
        lock.set_interrupt_message(vec!["Interrupted. No service was changed.".to_owned()]);
    }

    let locked_work = async {
        lock.acquire(purpose, limit.max(WAIT_MIN)).await?;
        tokio::select! {
            biased;
            result = work(&lock) => result,
            lost = lock.renew_until_lost() => Err(lost),
        }
    };
    let unhandled_signal = async {
        let signal = interrupted().await;
        // The first signal is left to the work, so that it can finish its writes and clean up.
        if lock.is_signal_handled.get() {
            return interrupted().await;
        }
        signal
    };

    // The work is polled first, because it handles Ctrl-C itself while it shows progress.
    let result = tokio::select! {
        biased;
        result = locked_work => result,
        signal = unhandled_signal => Err(signal),
    };

    if matches!(result, Err(CliError::Exited(_))) {
        warn(&lock.interrupt_message.take());
    }
    lock.release().await;
    result
}

impl Lock<'_> {
    /// Notes that a rollback now concerns this command, and not the one before.
    pub(super) fn note_changes(&self) {
        self.has_changes.set(true);
    }

    /// Sets the lines that are printed if a signal cancels the work.
    pub(super) fn set_interrupt_message(&self, lines: Vec<String>) {
        self.interrupt_message.replace(lines);
    }

    /// Runs work after which the caller must clean up, even after Ctrl-C. Only a second signal cancels the cleanup.
    pub(super) async fn until_interrupted(
        &self,
        work: impl Future<Output = Result<(), CliError>>,
    ) -> Result<(), CliError> {
        self.is_signal_handled.set(true);
        tokio::select! {
            biased;
            signal = interrupted() => Err(signal),
            result = work => {
                self.is_signal_handled.set(false);
                result
            }
        }
    }

    /// Runs writes that must not be abandoned halfway. A first signal is reported once they have succeeded.
    pub(super) async fn defer_interrupt<T>(
        &self,
        writes: impl Future<Output = Result<T, CliError>>,
    ) -> Result<T, CliError> {
        let mut writes = pin!(writes);
        self.is_signal_handled.set(true);
        tokio::select! {
            biased;
            signal = interrupted() => {
                writes.await?;
                Err(signal)
            }
            result = &mut writes => {
                self.is_signal_handled.set(false);
                result
            }
        }
    }

    /// Runs a wait for these services, during which a newer command may take over the stack. Fails if one has.
    pub(super) async fn while_waiting<T>(
        &self,
        services: &[&str],
        wait: impl Future<Output = T>,
    ) -> Result<T, CliError> {
        self.announce(Some(services)).await?;
        let result = wait.await;
        self.announce(None).await?;
        Ok(result)
    }

    /// Ends a wait, if one was announced. Fails if another command has taken over the stack.
    pub(super) async fn stop_waiting(&self) -> Result<(), CliError> {
        if self.is_announced.get() {
            self.announce(None).await
        } else {
            self.confirm().await
        }
    }

    /// Tells newer commands that this one only waits for these services, or with `None` that it no longer does.
    pub(super) async fn announce(&self, waits_for: Option<&[&str]>) -> Result<(), CliError> {
        let Some(path) = self.path() else {
            return Ok(());
        };
        *self.waits_for.lock().await = waits_for.map(|services| services.join(","));
        self.is_announced.set(true);

        // The update may conflict with that of a newer command, or meet a change of the lease holder.
        let began = Instant::now();
        loop {
            match self.renew(&path).await {
                Ok(true) => {
                    self.is_announced.set(waits_for.is_some());
                    return Ok(());
                }
                Ok(false) => return Err(self.lost()),
                Err(error) if began.elapsed() >= RELEASE_TIMEOUT => return Err(error),
                Err(_) => sleep(POLL_INTERVAL).await,
            }
        }
    }

    /// Has a running release pause, so that the stack can be read for a plan.
    pub(super) async fn begin_planning(&self) -> Result<(), CliError> {
        self.enter(PHASE_PLANNING).await
    }

    /// Lets a running release continue. The stack has to be read again afterwards.
    pub(super) async fn end_planning(&self) -> Result<(), CliError> {
        self.enter(PHASE_BUILDING).await
    }

    /// Supersedes a running release at once, as a client does that changes services by itself.
    pub(super) async fn begin_writing(&self) -> Result<(), CliError> {
        self.enter(PHASE_WRITING).await
    }

    /// Runs a submission, which gets the identifier of the lock.
    pub(super) async fn submit<T>(
        &self,
        submission: impl AsyncFnOnce(String) -> Result<T, CliError>,
    ) -> Result<T, CliError> {
        let id = self.id.borrow().clone().unwrap_or_default();
        self.is_submitting.set(true);
        let result = submission(id).await;
        match result {
            Ok(_) => drop(self.id.take()),
            Err(_) => self.is_submitting.set(false),
        }
        result
    }

    /// Stores a phase. Returns once this client's manager shows it, and so has all earlier writes of a running release.
    async fn enter(&self, phase: &'static str) -> Result<(), CliError> {
        let Some(path) = self.path() else {
            return Ok(());
        };
        self.phase.set(phase);
        self.announce(None).await?;

        let began = Instant::now();
        while self
            .client
            .get::<File>(&path)
            .await?
            .spec
            .labels
            .get(PHASE_LABEL)
            .map(String::as_str)
            != Some(phase)
        {
            if began.elapsed() >= EXPIRY {
                return Err(self.lost());
            }
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Fails if another command has taken over the stack.
    pub(super) async fn confirm(&self) -> Result<(), CliError> {
        let Some(path) = self.path() else {
            return Ok(());
        };
        match self.client.get::<File>(&path).await {
            Err(error) if error.is_not_found() => Err(self.lost()),
            Ok(lock) if lock.spec.labels.contains_key(SUPERSEDED_LABEL) => Err(self.lost()),
            response => response.map(drop),
        }
    }

    async fn acquire(&self, purpose: Purpose<'_>, limit: Duration) -> Result<(), CliError> {
        let command = match purpose {
            Purpose::Deploy(_) => "deploy",
            Purpose::Rollback => "rollback",
            Purpose::Remove => "rm",
            Purpose::Look => return Ok(()),
        };

        let stack = self.stack;
        let began = Instant::now();
        let mut contender = Contender::new(began);
        let mut announced = None;
        loop {
            let stored = self.read().await?;
            let own = self.id.borrow().clone();
            let written = match contender.observe(stored.as_ref(), own.as_deref(), Instant::now()) {
                Step::Proceed => return Ok(()),
                Step::Create => self.create(command).await,
                Step::Remove(dead) => self.remove_expired(dead).await,
                Step::Wait => match &stored {
                    Some(lock) if purpose.supersedes(lock) => self.supersede(lock).await,
                    Some(_) | None => Ok(false),
                },
            };

            match written {
                // The new lock only counts once it has been read back: see `Contender::observe`.
                Ok(true) => continue,
                Ok(false) => {}
                // A removal frees capacity, so it must work in a cluster that has none left for a lock.
                Err(CliError::Daemon { .. }) if purpose == Purpose::Remove => return Ok(()),
                Err(error) => {
                    return Err(CliError::Failed(format!(
                        "failed to lock stack {stack}: {error}"
                    )));
                }
            }

            let holder = stored.as_ref().map(holder);
            if began.elapsed() >= limit {
                return Err(CliError::Failed(format!(
                    "failed to lock stack {stack} in {} s, as it is held by {}; stop that command, or try again later",
                    limit.as_secs(),
                    holder.as_deref().unwrap_or("another command")
                )));
            }

            if let Some(holder) = holder
                && announced.as_ref() != Some(&holder)
            {
                warn(&[format!(
                    "Waiting for stack {stack}, which is held by {holder}"
                )]);
                announced = Some(holder);
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn read(&self) -> Result<Option<File>, CliError> {
        let name = self.name();
        let path = format!("/configs?{}", query(&[Filter::new("name", &name)]));
        let configs: Vec<File> = self.client.get(&path).await?;

        // The filter also matches longer names.
        match configs.into_iter().find(|config| config.spec.name == name) {
            Some(config) if !config.spec.labels.contains_key(HOLDER_LABEL) => {
                Err(CliError::Failed(format!(
                    "failed to lock stack {}: the name {name} is taken by one of your configs; rename that config",
                    self.stack
                )))
            }
            stored => Ok(stored),
        }
    }

    /// Creates the lock. Returns false if another client was faster.
    async fn create(&self, command: &str) -> Result<bool, CliError> {
        let holder = format!(
            "'shoal stack {command}' of {} (pid {})",
            super::author(self.client).await,
            std::process::id()
        );
        let mut body = FileBody {
            name: self.name(),
            data: Some(STANDARD.encode(&holder)),
            labels: [(HOLDER_LABEL.to_owned(), holder)].into(),
            ..FileBody::default()
        };
        self.set_phase_label(&mut body.labels);

        match self.client.post("/configs/create", &body).await {
            Ok(Created { id, .. }) => {
                self.id.replace(Some(id));
                Ok(true)
            }
            Err(CliError::Daemon { status: 409, .. }) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Removes the lock of a client that only waits. Returns false if that has changed meanwhile.
    async fn supersede(&self, lock: &File) -> Result<bool, CliError> {
        let mut marked = lock.clone();
        marked
            .spec
            .labels
            .insert(SUPERSEDED_LABEL.to_owned(), "true".to_owned());
        match self.update(&marked).await {
            Err(error)
                if error.is_not_found() || error.known() == Some(KnownError::OutOfSequence) =>
            {
                return Ok(false);
            }
            updated => updated?,
        }

        warn(&[format!(
            "Superseding {}, which is only waiting",
            holder(lock)
        )]);
        match self.client.delete(&config_path(&lock.id)).await {
            Err(error) if !error.is_not_found() => Err(error),
            Ok(()) | Err(_) => Ok(true),
        }
    }

    /// Removes the lock of a dead client. Always returns false, so that the caller waits before it reads again.
    async fn remove_expired(&self, lock: &File) -> Result<bool, CliError> {
        match self.client.delete(&config_path(&lock.id)).await {
            Ok(()) => {
                warn(&[format!(
                    "Taking over stack {}, as its holder has not renewed the lock for {} s",
                    self.stack,
                    EXPIRY.as_secs()
                )]);
                // The next read may still show the removed lock, so it is not repeated at once.
                Ok(false)
            }
            Err(error) if error.is_not_found() => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Renews the lock until it is lost. Other errors are left to the next renewal: the work hits and reports them too.
    async fn renew_until_lost(&self) -> CliError {
        // A dry run has no lock to lose, nor has a removal that continued without one.
        let Some(path) = self.path() else {
            return std::future::pending().await;
        };
        loop {
            sleep(RENEWAL_INTERVAL).await;
            if let Ok(false) = self.renew(&path).await
                && !self.is_submitting.get()
            {
                return self.lost();
            }
        }
    }

    /// Rewrites the lock. That increases its version, which is what waiting clients watch. Returns false if it is lost.
    async fn renew(&self, path: &str) -> Result<bool, CliError> {
        let waits_for = self.waits_for.lock().await;
        let mut lock: File = match self.client.get(path).await {
            Err(error) if error.is_not_found() => return Ok(false),
            response => response?,
        };

        let labels = &mut lock.spec.labels;
        if labels.contains_key(SUPERSEDED_LABEL) {
            return Ok(false);
        }
        match &*waits_for {
            Some(services) => labels.insert(WAITING_LABEL.to_owned(), services.clone()),
            None => labels.remove(WAITING_LABEL),
        };
        self.set_phase_label(labels);
        self.update(&lock).await.map(|()| true)
    }

    fn set_phase_label(&self, labels: &mut BTreeMap<String, String>) {
        labels.insert(PHASE_LABEL.to_owned(), self.phase.get().to_owned());
    }

    async fn update(&self, lock: &File) -> Result<(), CliError> {
        let path = format!(
            "{}/update?version={}",
            config_path(&lock.id),
            lock.version.index
        );
        self.client
            .post::<_, Value>(&path, &lock.spec)
            .await
            .map(drop)
    }

    async fn release(&self) {
        let Some(path) = self.path() else { return };

        let is_gone = match timeout(RELEASE_TIMEOUT, self.client.delete(&path)).await {
            Ok(Ok(())) => true,
            Ok(Err(error)) => error.is_not_found(),
            Err(_) => false,
        };
        if !is_gone {
            warn(&[format!(
                "failed to unlock stack {}; the next command on it may wait {} s",
                self.stack,
                EXPIRY.as_secs()
            )]);
        }
    }

    fn lost(&self) -> CliError {
        CliError::Failed(format!(
            "this command has lost the lock of stack {stack}, so another one may have overtaken it; see 'shoal stack \
             services {stack}', and run it again if it is still wanted",
            stack = self.stack
        ))
    }

    fn name(&self) -> String {
        super::suffixed_name(self.stack, ".deploy-lock")
    }

    fn path(&self) -> Option<String> {
        self.id.borrow().as_deref().map(config_path)
    }
}

fn config_path(id: &str) -> String {
    format!("/configs/{}", escape(id))
}

fn holder(lock: &File) -> String {
    let holder = lock
        .spec
        .labels
        .get(HOLDER_LABEL)
        .map_or("", String::as_str);
    match lock.created_at.split_once('.') {
        Some((seconds, _)) => format!("{holder} since {seconds}Z"),
        None => format!("{holder} since {}", lock.created_at),
    }
}

/// What a client that waits for the lock has observed of it. Pure.
struct Contender {
    /// The ID and version of the lock; `None` while there is none.
    seen: Option<(String, u64)>,
    unchanged_since: Instant,
}

/// The next step of a client that wants the lock.
#[derive(Debug, PartialEq, Eq)]
enum Step<'a> {
    Proceed,
    Create,
    Remove(&'a File),
    Wait,
}

impl Contender {
    fn new(now: Instant) -> Self {
        Self {
            seen: None,
            unchanged_since: now,
        }
    }

    /// Decides from the `stored` lock, and the ID of the one that this client has created. The client proceeds only
    /// once its manager returns its own lock, as the manager may lack the previous holder's writes until then.
    fn observe<'a>(
        &mut self,
        stored: Option<&'a File>,
        own: Option<&str>,
        now: Instant,
    ) -> Step<'a> {
        let seen = stored.map(|lock| (lock.id.clone(), lock.version.index));
        if seen != self.seen {
            self.seen = seen;
            self.unchanged_since = now;
        }

        let has_expired = now.duration_since(self.unchanged_since) >= EXPIRY;
        match stored {
            Some(lock) if own == Some(&lock.id) => Step::Proceed,
            Some(lock) if has_expired => Step::Remove(lock),
            // A lock that this client has created may not be visible yet, so it is only created again after the expiry.
            None if own.is_none() || has_expired => Step::Create,
            Some(_) | None => Step::Wait,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lock(id: &str, version: u64) -> File {
        let mut lock = File {
            id: id.to_owned(),
            ..File::default()
        };
        lock.version.index = version;
        lock
    }

    #[test]
    fn only_a_waiting_holder_is_superseded_and_not_for_other_services() {
        let mut lock = lock("a", 1);
        assert!(!Purpose::Rollback.supersedes(&lock));

        lock.spec
            .labels
            .insert(WAITING_LABEL.into(), "s_web,s_worker".into());
        assert!(Purpose::Rollback.supersedes(&lock));
        assert!(Purpose::Deploy(&[]).supersedes(&lock));
        assert!(Purpose::Deploy(&["s_web".into()]).supersedes(&lock));
        assert!(!Purpose::Deploy(&["s_blog".into()]).supersedes(&lock));
    }

    #[test]
    fn a_lock_is_taken_when_it_is_free_or_its_holder_is_silent() {
        let [first, renewed, second, own] =
            [("a", 1), ("a", 2), ("b", 3), ("own", 4)].map(|(id, version)| lock(id, version));
        let start = Instant::now();
        let mut contender = Contender::new(start);
        for (name, seconds, stored, created, want) in [
            ("it is free", 0, None, None, Step::Create),
            ("another was faster", 1, Some(&first), None, Step::Wait),
            ("it is renewed", 30, Some(&renewed), None, Step::Wait),
            ("a renewal counts", 59, Some(&renewed), None, Step::Wait),
            ("silence", 60, Some(&renewed), None, Step::Remove(&renewed)),
            ("a new holder", 61, Some(&second), None, Step::Wait),
            ("it is released", 62, None, None, Step::Create),
            ("the manager lags", 63, None, Some("own"), Step::Wait),
            ("it was removed unseen", 92, None, Some("own"), Step::Create),
            ("it is ours", 93, Some(&own), Some("own"), Step::Proceed),
        ] {
            let now = start + Duration::from_secs(seconds);
            assert_eq!(contender.observe(stored, created, now), want, "{name}");
        }
    }
}
