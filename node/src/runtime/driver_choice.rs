//! Selects and opens the container driver. The choice of `auto` is stored, because another driver would not find the
//! node's containers after a restart.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use shoal_containers::docker::{DockerConfig, DockerDriver};
use shoal_containers::driver::{Capacity, Driver, DriverError};
use shoal_containers::embedded::{EmbeddedConfig, EmbeddedDriver, LazyStorage};
use shoal_containers::fake::FakeDriver;
use shoal_network::overlay::Overlay;
use shoal_protocol::{ClusterId, NodeId};

use crate::config::{Config, DriverChoice};

/// Name of the setting that stores the choice of `auto`.
pub const SETTING: &str = "driver";

/// The value of [`SETTING`] for a Docker Engine.
pub const DOCKER: &str = "docker";

/// The value of [`SETTING`] for the embedded driver.
const EMBEDDED: &str = "embedded";

/// Timeout for the first response of an engine.
const ENGINE_TIMEOUT: Duration = Duration::from_secs(5);

/// The resources that the fake driver claims to have.
const FAKE_CAPACITY: Capacity = Capacity {
    nano_cpus: 2_000_000_000,
    memory_bytes: 4 << 30,
};

/// Returns true if a Docker Engine runs this node's containers, as far as that is decided before the node joins a
/// cluster.
pub fn is_docker(config: &Config, settings: &BTreeMap<String, String>) -> bool {
    let stored = settings.get(SETTING).map(String::as_str);
    matches!(
        (config.driver, stored),
        (DriverChoice::Docker, _) | (DriverChoice::Auto, Some(DOCKER))
    )
}

/// An opened driver, with the choice to store.
pub struct OpenedDriver {
    pub driver: Arc<dyn Driver>,
    /// The choice that `auto` made now, to be stored under [`SETTING`]; `None` if there is nothing to store.
    pub chosen: Option<&'static str>,
}

/// Opens the configured driver. For `auto` that is the stored choice, or else a Docker Engine if one responds, or else
/// the embedded driver.
pub async fn open(
    config: &Config,
    hostname: &str,
    settings: &BTreeMap<String, String>,
    node: NodeId,
    cluster: ClusterId,
    storage: &LazyStorage,
    overlay: &Overlay,
) -> Result<OpenedDriver, DriverError> {
    let drivers = Drivers {
        config,
        hostname,
        node,
        cluster,
        storage,
        overlay,
    };

    let stored = settings.get(SETTING).map(String::as_str);
    let (driver, chosen) = match (config.driver, stored) {
        (DriverChoice::Docker, _) | (DriverChoice::Auto, Some(DOCKER)) => {
            (drivers.docker().await?, None)
        }
        (DriverChoice::Embedded, _) | (DriverChoice::Auto, Some(EMBEDDED)) => {
            (drivers.embedded().await?, None)
        }
        (DriverChoice::Fake, _) => {
            let fake: Arc<dyn Driver> = Arc::new(FakeDriver::new(hostname, FAKE_CAPACITY));
            (fake, None)
        }
        (DriverChoice::Auto, _) => match drivers.detect_docker().await {
            Some(driver) => (driver, Some(DOCKER)),
            None => (drivers.embedded().await?, Some(EMBEDDED)),
        },
    };

    tracing::info!(engine = driver.engine(), "container driver opened");
    Ok(OpenedDriver { driver, chosen })
}

/// The parameters with which the drivers are opened.
struct Drivers<'a> {
    config: &'a Config,
    hostname: &'a str,
    node: NodeId,
    cluster: ClusterId,
    storage: &'a LazyStorage,
    overlay: &'a Overlay,
}

impl Drivers<'_> {
    /// Opens the Docker driver if an engine responds in time.
    async fn detect_docker(&self) -> Option<Arc<dyn Driver>> {
        // Otherwise this daemon could connect to its own API and mistake it for an engine.
        if self.config.serves_docker_socket() {
            tracing::debug!(
                "this daemon serves the Docker Engine's socket itself; using the embedded driver"
            );
            return None;
        }

        match tokio::time::timeout(ENGINE_TIMEOUT, self.docker()).await {
            Ok(Ok(driver)) => Some(driver),
            Ok(Err(error)) => {
                tracing::info!(%error, "failed to connect to a Docker Engine; using the embedded driver");
                None
            }
            Err(_) => {
                tracing::info!(
                    "timeout while connecting to the Docker Engine; using the embedded driver"
                );
                None
            }
        }
    }

    async fn docker(&self) -> Result<Arc<dyn Driver>, DriverError> {
        let config = DockerConfig {
            host: Some(self.config.docker_host.clone()),
            node: self.node,
            cluster: Some(self.cluster),
            hostname: self.hostname.to_owned(),
            data_dir: self.config.data_dir.clone(),
            container_pool: self.config.container_pool,
            overlay: self.overlay.clone(),
        };
        Ok(Arc::new(DockerDriver::connect(config).await?))
    }

    async fn embedded(&self) -> Result<Arc<dyn Driver>, DriverError> {
        let config = EmbeddedConfig {
            data_dir: self.config.data_dir.clone(),
            node: self.node,
            cluster: self.cluster,
            hostname: self.hostname.to_owned(),
            container_pool: self.config.container_pool,
            registries: self.config.registries(),
            overlay: self.overlay.clone(),
            supervisor_exe: "/proc/self/exe".into(), // works even after an upgrade has replaced the file
            processes: self.config.default_pids_limit,
            write_limit_bytes: self.config.container_write_limit.0,
            reserved_memory_bytes: self.config.reserved_memory.map(|bytes| bytes.0),
            cdi_directories: self.config.cdi_spec_dirs.clone(),
        };

        let storage = self.storage.get().await?;
        Ok(Arc::new(EmbeddedDriver::open(config, storage).await?))
    }
}
