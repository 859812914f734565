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

/// Time limit for the first answer of an engine.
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

/// Opens the configured driver. For `auto` that is the stored choice, or else a Docker Engine if one answers, or else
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
    let docker = || async {
        let config = DockerConfig {
            host: Some(config.docker_host.clone()),
            node,
            cluster: Some(cluster),
            hostname: hostname.to_owned(),
            data_dir: config.data_dir.clone(),
            container_pool: config.container_pool,
            overlay: overlay.clone(),
        };
        let driver = DockerDriver::connect(config).await?;
        Ok::<Arc<dyn Driver>, DriverError>(Arc::new(driver))
    };
    let embedded = || async {
        let config = EmbeddedConfig {
            data_dir: config.data_dir.clone(),
            node,
            cluster,
            hostname: hostname.to_owned(),
            container_pool: config.container_pool,
            registries: config.registries(),
            overlay: overlay.clone(),
            supervisor_exe: "/proc/self/exe".into(), // works even after an upgrade has replaced the file
            processes: config.default_pids_limit,
            write_limit_bytes: config.container_write_limit.0,
        };
        Ok::<Arc<dyn Driver>, DriverError>(Arc::new(
            EmbeddedDriver::open(config, storage.get().await?).await?,
        ))
    };
    let stored = settings.get(SETTING).map(String::as_str);
    let (driver, chosen) = match (config.driver, stored) {
        (DriverChoice::Docker, _) | (DriverChoice::Auto, Some(DOCKER)) => (docker().await?, None),
        (DriverChoice::Embedded, _) | (DriverChoice::Auto, Some("embedded")) => {
            (embedded().await?, None)
        }
        (DriverChoice::Fake, _) => {
            let fake: Arc<dyn Driver> = Arc::new(FakeDriver::new(hostname, FAKE_CAPACITY));
            (fake, None)
        }
        (DriverChoice::Auto, _) if config.serves_docker_socket() => {
            (embedded().await?, Some("embedded"))
        }
        (DriverChoice::Auto, _) => match tokio::time::timeout(ENGINE_TIMEOUT, docker()).await {
            Ok(Ok(driver)) => (driver, Some(DOCKER)),
            Ok(Err(error)) => {
                tracing::info!(%error, "failed to connect to a Docker Engine; using the embedded driver");
                (embedded().await?, Some("embedded"))
            }
            Err(_) => {
                tracing::info!(
                    "timeout while connecting to the Docker Engine; using the embedded driver"
                );
                (embedded().await?, Some("embedded"))
            }
        },
    };
    tracing::info!(engine = driver.engine(), "container driver opened");
    Ok(OpenedDriver { driver, chosen })
}
