//! Delays the start of a member until its prerequisites are ready: the disk of its volumes, the listen address and the
//! Docker Engine.
//!
//! Each may come up after the daemon, at boot or during an engine upgrade. Meanwhile the API is served and reports
//! what is missing.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use shoal_api::DockerProxy;
use shoal_network::systemd;
use tokio::net::TcpListener;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use super::driver_choice;
use super::{Daemon, addresses, volume_disk};
use crate::addresses::AddressError;
use crate::config::Config;
use crate::disk::Loaded;

/// Time between two attempts.
pub(super) const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Time that a peer waits for the private network of its seeds, which may also be gone for good.
const PRIVATE_NETWORK_WAIT: Duration = Duration::from_secs(60);

/// Time between two log lines about an attempt that keeps failing.
const LOG_INTERVAL: Duration = Duration::from_secs(600);

/// Why this node does not take part in its cluster yet, as a message for users. Shared with the API.
#[derive(Debug, Clone, Default)]
pub struct NotReadyReason(Arc<Mutex<Option<String>>>);

impl NotReadyReason {
    /// Returns the reason; `None` if the node waits for nothing.
    pub fn get(&self) -> Option<String> {
        self.0.lock().clone()
    }

    pub(super) fn set(&self, reason: Option<String>) {
        *self.0.lock() = reason;
    }
}

/// Logs the first failure of a repeated attempt, and then at most one per [`LOG_INTERVAL`].
#[derive(Debug, Default)]
pub(super) struct ThrottledLog(Option<Instant>);

impl ThrottledLog {
    pub(super) fn log(&mut self, reason: &str) {
        if self.0.is_none_or(|last| last.elapsed() >= LOG_INTERVAL) {
            tracing::warn!("{reason}; trying again every second");
            self.0 = Some(Instant::now());
        }
    }
}

/// A delayed start: the loaded state, and the task that waits for the prerequisites.
#[derive(Default)]
pub(super) struct PendingStart {
    missing: NotReadyReason,
    held: Option<(Loaded, JoinHandle<()>)>,
}

impl PendingStart {
    /// Returns the reason that the API gives.
    pub(super) fn missing(&self) -> NotReadyReason {
        self.missing.clone()
    }

    /// Returns the loaded state once all prerequisites are ready. Cancel safe.
    pub(super) async fn ready(&mut self) -> Loaded {
        let Some((_, task)) = &mut self.held else {
            return std::future::pending().await;
        };
        if let Err(error) = task.await {
            tracing::error!(%error, "failed to wait for this node's prerequisites; starting anyway");
        }

        self.missing.set(None);
        let (loaded, _) = self.held.take().expect("the state is taken only here");
        loaded
    }
}

/// A prerequisite that is not met.
#[derive(Debug, thiserror::Error)]
enum NotReady {
    #[error(transparent)]
    Volumes(#[from] volume_disk::NotMounted),
    #[error(
        "the private network with the address {address} is not up; falling back to the default route after {} s",
        PRIVATE_NETWORK_WAIT.as_secs()
    )]
    PrivateNetwork { address: IpAddr },
    #[error(transparent)]
    Address(#[from] AddressError),
    #[error("failed to listen on {listen}: {error}; check the daemon's setting listen-addr")]
    Listen {
        listen: SocketAddr,
        error: io::Error,
    },
    #[error("the Docker Engine at {0} does not respond; start it")]
    Engine(String),
}

/// The configuration that determines the prerequisites.
struct Prerequisites {
    config: Config,
    settings: BTreeMap<String, String>,
    is_member: bool,
    started: Instant,
}

impl Prerequisites {
    async fn check(&self) -> Result<(), NotReady> {
        volume_disk::check(&self.config.data_dir)?;
        self.check_network().await?;
        self.check_engine().await
    }

    async fn check_network(&self) -> Result<(), NotReady> {
        if self.started.elapsed() < PRIVATE_NETWORK_WAIT
            && let Some(address) = addresses::missing_private_address(&self.config, &self.settings)
        {
            return Err(NotReady::PrivateNetwork { address });
        }

        // A new peer needs no default route: it chooses its address when it has reached a seed.
        let listen = if !self.is_member && self.config.cluster_secret_file.is_some() {
            self.config.listen_addr
        } else {
            addresses::choose(&self.config, &self.settings, self.is_member)?.listen
        };
        // Only a test: the listener is dropped at once, so that the transport can bind the address later.
        if let Err(error) = TcpListener::bind(listen).await {
            return Err(NotReady::Listen { listen, error });
        }
        Ok(())
    }

    async fn check_engine(&self) -> Result<(), NotReady> {
        if !driver_choice::is_docker(&self.config, &self.settings) {
            return Ok(());
        }
        let Ok(address) = self.config.docker_host.parse() else {
            return Ok(());
        };

        if DockerProxy::new(address).has_responded().await {
            Ok(())
        } else {
            Err(NotReady::Engine(self.config.docker_host.clone()))
        }
    }

    /// Waits until all prerequisites are met, and keeps `missing` and the service manager's status up to date.
    async fn wait(self, missing: NotReadyReason) {
        let mut warnings = ThrottledLog::default();
        while let Err(error) = self.check().await {
            let reason = error.to_string();
            warnings.log(&reason);
            if missing.get().as_ref() != Some(&reason) {
                let _ = systemd::notify(&format!("STATUS=waiting: {reason}"));
                missing.set(Some(reason));
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }

        let _ = systemd::notify("STATUS=");
        tracing::info!(waited = ?self.started.elapsed(), "this node's prerequisites are ready");
    }
}

impl Daemon {
    /// Begins or resumes the membership that the configuration or the disk asks for, or waits until the machine is
    /// ready for it.
    pub(super) async fn enter_cluster_when_ready(&mut self, loaded: Loaded) -> anyhow::Result<()> {
        let is_member = loaded.cluster.is_some();
        let prerequisites = Prerequisites {
            config: self.config.clone(),
            settings: self.settings.clone(),
            is_member,
            started: Instant::now(),
        };
        let Err(reason) = prerequisites.check().await else {
            return self.enter_cluster(loaded).await;
        };

        self.pending_start.missing.set(Some(reason.to_string()));
        let task = tokio::spawn(prerequisites.wait(self.pending_start.missing()));
        self.pending_start.held = Some((loaded, task));
        Ok(())
    }
}
