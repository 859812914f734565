//! Sends this node's leases and writers to the [`watchdog`], and lets no writer start that the watchdog does not know.
//! [`shoal_control::storage::volumes::fence`] decides on the leases.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixListener;
use std::path::Path;
use std::process::Stdio;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use shoal_containers::driver::volumes::VolumeWriter;
use shoal_control::storage::volumes::fence::{Lease, VolumeLeases};
use shoal_protocol::TaskId;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::process::Command;
use tokio::sync::watch;
use tokio::time::timeout;

use super::Standby;
use super::watchdog::{self, Order};
use crate::error::{Context, VolumeError};
use crate::moves::ADMIT_TIMEOUT;

/// The watchdog's socket, next to the records of moves.
const SOCKET: &str = "watchdog.sock";

/// Maximum time between two orders. Sending one is also how the daemon notices that the watchdog has died.
const ORDER_INTERVAL: Duration = Duration::from_secs(1);

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Interval at which writers are listed, to find the containers that users start outside of services.
const LIST_INTERVAL: Duration = Duration::from_secs(5);

/// The daemon's side of the watchdog.
#[derive(Default)]
pub(super) struct Fencing {
    leases: watch::Sender<VolumeLeases>,
    /// The latest list of writers, with the time at which the listing started.
    writers: Mutex<Option<(Instant, Vec<VolumeWriter>)>>,
    /// `None` while no volume has a deadline.
    watchdog: tokio::sync::Mutex<Option<UnixStream>>,
}

fn has_own_lease(leases: &VolumeLeases) -> bool {
    leases
        .volumes
        .values()
        .any(|lease| *lease != Lease::Foreign)
}

impl Standby {
    /// Replaces the leases of this node.
    pub fn set_leases(&self, leases: VolumeLeases) {
        let now = watchdog::now();
        let before = self.fence.leases.send_replace(leases.clone());

        let is_newly_allowed = before
            .volumes
            .keys()
            .any(|volume| !before.allows_start(volume, now) && leases.allows_start(volume, now));
        if is_newly_allowed {
            self.moves.refresh(); // a task may be waiting for it
        }
    }

    /// Must succeed before the container of a task is started, which may be long after its creation.
    pub async fn admit_start(&self, task: TaskId) -> Result<(), VolumeError> {
        let mut leases = self.fence.leases.subscribe();
        if !has_own_lease(&leases.borrow()) {
            return Ok(());
        }

        let mut writers = self.list_writers().await?.into_iter();
        let Some(writer) = writers.find(|writer| writer.task == Some(task)) else {
            return Ok(());
        };
        let needs_lease = writer
            .volumes
            .iter()
            .any(|volume| leases.borrow().volumes.contains_key(volume));
        if !needs_lease {
            return Ok(());
        }

        let deadline = tokio::time::Instant::now() + ADMIT_TIMEOUT;
        while self.check_leases(&writer.volumes).is_err() && tokio::time::Instant::now() < deadline
        {
            let _ = tokio::time::timeout_at(deadline, leases.changed()).await;
        }

        self.instruct_watchdog().await?;
        self.check_leases(&writer.volumes)
    }

    /// Fails if one of these volumes needs a lease that this node does not hold.
    pub(super) fn check_leases(&self, volumes: &BTreeSet<String>) -> Result<(), VolumeError> {
        let leases = self.fence.leases.borrow();
        match volumes
            .iter()
            .find(|volume| !leases.allows_start(volume, watchdog::now()))
        {
            Some(volume) => Err(VolumeError::Refused(format!(
                "this node may not write to volume {volume} until it reaches its standby or a quorum of the managers"
            ))),
            None => Ok(()),
        }
    }

    /// Runs for as long as the node is a member. An engine that is slow to list its containers does not delay renewals.
    pub(super) async fn keep_leases(&self) {
        tokio::join!(self.forward_leases(), self.follow_writers());
    }

    async fn forward_leases(&self) {
        let mut changes = self.fence.leases.subscribe();
        let mut has_failed = false;
        loop {
            let result = self.instruct_watchdog().await;
            if let Err(error) = &result
                && !has_failed
            {
                tracing::error!(
                    %error,
                    "failed to update the watchdog, so this node's volumes cannot fail over automatically; retrying"
                );
                self.findings.lock().fences.clear();
                self.moves.refresh();
            }
            has_failed = result.is_err();

            if has_failed || self.fence.watchdog.lock().await.is_some() {
                let _ = timeout(ORDER_INTERVAL, changes.changed()).await;
            } else {
                let _ = changes.changed().await;
            }
        }
    }

    async fn follow_writers(&self) {
        let mut leases = self.fence.leases.subscribe();
        while leases.wait_for(has_own_lease).await.is_ok() {
            match self.list_writers().await {
                Ok(_) => self.fence.leases.send_modify(|_| ()),
                Err(error) => tracing::debug!(%error, "failed to list the writers of volumes"),
            }

            // While no lease is held, tasks start without being listed, so the list would go stale.
            let has_ended = timeout(
                LIST_INTERVAL,
                leases.wait_for(|leases| !has_own_lease(leases)),
            )
            .await
            .is_ok();
            if has_ended {
                *self.fence.writers.lock() = None;
            }
        }
    }

    /// Returns the containers that can write to any volume, and records them for the next order.
    pub async fn list_writers(&self) -> Result<Vec<VolumeWriter>, VolumeError> {
        let started = Instant::now();
        let writers = self.moves.volumes.volume_writers().await?;

        let mut latest = self.fence.writers.lock();
        if latest.as_ref().is_none_or(|(at, _)| *at <= started) {
            *latest = Some((started, writers.clone()));
        }
        Ok(writers)
    }

    /// Sends an order to the watchdog. Starts a new watchdog if one is needed and none is running.
    async fn instruct_watchdog(&self) -> Result<(), VolumeError> {
        let mut watchdog = self.fence.watchdog.lock().await;
        let order = Order {
            leases: self.fence.leases.borrow().clone(),
            writers: self
                .fence
                .writers
                .lock()
                .clone()
                .map(|(_, writers)| writers),
        };

        let directory = &self.moves.directory;
        let mut sent = send(watchdog.take(), directory, &order).await;
        if sent.is_err() {
            // The watchdog may have just exited.
            sent = send(None, directory, &order).await;
        }
        *watchdog = sent.context("reach the watchdog at", &directory.join(SOCKET))?;

        self.report_fences(&order);
        Ok(())
    }

    /// Reports to the managers which lease terms the watchdog has received.
    fn report_fences(&self, order: &Order) {
        let Order { leases, writers } = order;
        let fences = &mut self.findings.lock().fences;
        let before = fences.clone();

        fences.retain(|volume, _| match leases.volumes.get(volume) {
            Some(lease) => *lease != Lease::Foreign,
            None => !leases.is_complete,
        });
        for (volume, lease) in &leases.volumes {
            if let Lease::Granted { fence, .. } = lease
                && writers.is_some()
            {
                fences.insert(volume.clone(), *fence);
            }
        }

        if *fences != before {
            tracing::info!(volumes = ?fences.keys(), "the writers of these volumes stop if this node is cut off");
            self.moves.refresh();
        }
    }
}

/// Sends an order. Returns the connection if the watchdog has a deadline afterwards.
async fn send(
    connection: Option<UnixStream>,
    directory: &Path,
    order: &Order,
) -> io::Result<Option<UnixStream>> {
    let connection = match connection {
        Some(connection) => Some(connection),
        None => connect(directory, order).await?,
    };
    let Some(mut connection) = connection else {
        return Ok(None);
    };

    let line = serde_json::to_string(order)? + "\n";
    timeout(RESPONSE_TIMEOUT, connection.write_all(line.as_bytes())).await??;
    let is_armed = timeout(RESPONSE_TIMEOUT, connection.read_u8()).await?? != 0;
    Ok(is_armed.then_some(connection))
}

/// Connects to the watchdog. If none is running, starts one, but only if the order needs it.
async fn connect(directory: &Path, order: &Order) -> io::Result<Option<UnixStream>> {
    // The path of the data directory may be too long for a socket.
    let opened = File::open(directory)?;
    let socket = format!("/proc/self/fd/{}/{SOCKET}", opened.as_raw_fd());
    match UnixStream::connect(&socket).await {
        Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => fs::remove_file(&socket)?,
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        connected => return connected.map(Some),
    }
    if !has_own_lease(&order.leases) {
        return Ok(None);
    }

    let listener = UnixListener::bind(&socket)?;
    fs::set_permissions(&socket, fs::Permissions::from_mode(0o600))?;

    tracing::debug!("starting the watchdog for volume leases");
    // The directory is an argument so that `ps` shows which daemon the watchdog belongs to.
    Command::new("/proc/self/exe")
        .arg0("shoald")
        .arg(watchdog::SUBCOMMAND)
        .arg(directory)
        .env_clear()
        .process_group(0)
        .stdin(OwnedFd::from(listener))
        .stdout(Stdio::null())
        .spawn()?;
    UnixStream::connect(&socket).await.map(Some)
}
