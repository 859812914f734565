//! The backend of the routes for this machine's containers, images and volumes.

use std::collections::BTreeSet;
use std::sync::Arc;

use async_trait::async_trait;
use shoal_api::{AddressReservation, ApiError, LocalBackend, ShoalBackend};
use shoal_containers::driver::container_manager::ContainerManager;
use shoal_containers::driver::exec::{ExecProcess, Program};
use shoal_containers::driver::inventory::Inventory;
use shoal_containers::driver::volumes::Volumes;
use shoal_containers::driver::{DriverError, ImageInfo, Processes, RemovedImage};
use shoal_control::core::Event;
use shoal_protocol::docker_api::ContainerStats;
use shoal_protocol::{ObjectId, TaskId};
use tokio::io::AsyncRead;

use super::{NodeBackend, no_volumes};

#[async_trait]
impl LocalBackend for NodeBackend {
    async fn inventory(&self) -> Result<Arc<dyn Inventory>, ApiError> {
        let Some(driver) = self.driver().await else {
            return Ok(self.own.storage.get().await?);
        };
        driver
            .inventory()
            .ok_or_else(|| ApiError::unsupported("inspecting containers with this node's driver"))
    }

    async fn container_manager(&self) -> Result<Arc<dyn ContainerManager>, ApiError> {
        let driver = self.driver().await.ok_or_else(ApiError::not_in_cluster)?;
        driver
            .container_manager()
            .ok_or_else(|| ApiError::unsupported("managing containers with this node's driver"))
    }

    async fn execute(&self, task: TaskId, program: &Program) -> Result<ExecProcess, DriverError> {
        let driver = self.driver().await.ok_or(DriverError::NoSuchTask(task))?;
        // A replication cycle freezes the writers of a volume, and no process can start in a frozen container.
        if let Ok(standby) = self.standby().await {
            standby.wait_for_thaw().await;
        }
        driver.execute(task, program).await
    }

    async fn stats(&self, task: TaskId) -> Result<ContainerStats, DriverError> {
        let driver = self.driver().await.ok_or(DriverError::NoSuchTask(task))?;
        driver.stats(task).await
    }

    async fn processes(&self, task: TaskId, ps_args: &str) -> Result<Processes, DriverError> {
        let driver = self.driver().await.ok_or(DriverError::NoSuchTask(task))?;
        driver.processes(task, ps_args).await
    }

    async fn remove_container(&self, task: TaskId) -> Result<(), DriverError> {
        let driver = self.driver().await.ok_or(DriverError::NoSuchTask(task))?;
        driver.remove(task).await
    }

    async fn images(&self) -> Result<Vec<ImageInfo>, DriverError> {
        match self.driver().await {
            Some(driver) => driver.images().await,
            None => Ok(self.own.storage.get().await?.images()),
        }
    }

    async fn load_image(
        &self,
        mut archive: Box<dyn AsyncRead + Send + Unpin>,
    ) -> Result<Vec<String>, DriverError> {
        match self.driver().await {
            Some(driver) => driver.load_image(archive.as_mut()).await,
            None => {
                let storage = self.own.storage.get().await?;
                storage.load_image(archive.as_mut()).await
            }
        }
    }

    async fn remove_image(&self, image: &str, force: bool) -> Result<RemovedImage, DriverError> {
        match self.driver().await {
            Some(driver) => driver.remove_image(image, force).await,
            None => {
                let storage = self.own.storage.get().await?;
                storage.remove_image(image, force).await
            }
        }
    }

    async fn volumes(&self) -> Result<Arc<dyn Volumes>, ApiError> {
        match self.shells().await {
            Ok(shells) => Ok(shells.standby.ok_or_else(no_volumes)?),
            Err(_) => Ok(self.own.storage.get().await?),
        }
    }

    async fn reserve_addresses(
        &self,
        networks: BTreeSet<ObjectId>,
    ) -> Result<AddressReservation, ApiError> {
        crate::runtime::standalone::reserve(&self.event_loop, self.shells().await?, networks).await
    }

    async fn release_addresses(&self, id: TaskId) {
        if let Ok(shells) = self.shells().await {
            // An empty set of networks cancels the reservation.
            let release = Event::Reserve {
                id,
                networks: BTreeSet::new(),
            };
            let _ = shells.events.send(release).await;
        }
    }
}
