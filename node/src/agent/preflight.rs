//! Preflight check for updates: tests whether the new container can start while the old one still runs, so that a
//! broken version does not take down the working one. A standby runs only the checks that need no container.

use std::io::{self, ErrorKind};
use std::net::{Ipv4Addr, TcpListener, UdpSocket};
use std::time::Duration;

use shoal_containers::driver::DriverError;
use shoal_containers::driver::secrets::FileError;
use shoal_control::scheduling::forecast::bind_sources;
use shoal_control::task::{ContainerPlan, DriverReport};
use shoal_protocol::TaskId;
use shoal_protocol::spec::image_volumes::IMAGE_VOLUMES;
use shoal_protocol::spec::templates::volume_names;
use shoal_protocol::spec::{Mount, PublishedPort, ServiceSpec, Transport};
use tokio::time::{Instant, sleep};

use super::{Shared, with_timeout};

/// How long to wait for a host port to become free. Its previous task may have only just exited.
const PORT_TIMEOUT: Duration = Duration::from_secs(2);
const PORT_POLL_INTERVAL: Duration = Duration::from_millis(50);

impl Shared {
    /// Prepares a container as far as possible while its predecessor runs. A container with named volumes is removed
    /// again, leaving only its image.
    pub(super) async fn preflight(
        &self,
        mut plan: ContainerPlan,
        new_ports: &[PublishedPort],
    ) -> DriverReport {
        let task = plan.task;
        let name = plan.name.clone();
        let mut names = volume_names(&plan.spec.mounts, &plan.context);

        // The image's volumes are left out like named ones. The label would otherwise mount them.
        let image_volumes = self.guarded_image_volumes(&plan);
        let is_trial =
            !image_volumes.is_empty() || plan.spec.mounts.iter().any(Mount::is_named_volume);
        if is_trial {
            plan.context.service_labels.remove(IMAGE_VOLUMES);
        }
        names.extend(image_volumes);

        let volumes: Vec<Mount> = plan
            .spec
            .mounts
            .extract_if(.., |mount| mount.is_named_volume())
            .collect();
        let report = match self.try_prepare(&plan, &volumes, new_ports).await {
            Ok(container_id) if !is_trial => {
                return DriverReport::Prepared { container_id };
            }
            Ok(_) => match self.remove_container(task).await {
                Ok(()) => DriverReport::Checked,
                Err(error) => self.report_for_prepare_error(task, error.into()),
            },
            Err(error) => {
                if let Err(error) = self.remove_container(task).await {
                    tracing::warn!(%task, %error, "failed to remove the container of a task that cannot start");
                }
                self.report_for_prepare_error(task, error)
            }
        };

        if let (Some(volumes), DriverReport::Rejected { error } | DriverReport::Failed { error }) =
            (&self.volumes, &report)
        {
            volumes
                .moves()
                .refuse(names, &format!("{name} cannot start there: {error}"));
        }
        report
    }

    /// Returns why a task of a service could not start here, without creating a container.
    pub(super) async fn find_obstacle(
        &self,
        spec: &ServiceSpec,
        pull_error: Option<&str>,
    ) -> Option<String> {
        let container = &spec.task_template.container_spec;
        for source in bind_sources(container) {
            if matches!(tokio::fs::try_exists(source).await, Ok(false)) {
                return Some(format!(
                    "the source {source} of a bind mount is missing; create it there"
                ));
            }
        }

        let mut ports = spec
            .endpoint_spec
            .ports
            .iter()
            .filter_map(|port| port.host_port());
        if let Some(port) = ports.find(|port| is_in_use(*port)) {
            return Some(format!("host port {port} is in use; free it there"));
        }

        let pull_error = pull_error?;
        if matches!(self.has_image(container).await, Ok(false)) {
            return Some(format!(
                "its image is missing: {pull_error}; run 'shoal image load --all' to copy it"
            ));
        }
        None
    }

    async fn try_prepare(
        &self,
        plan: &ContainerPlan,
        volumes: &[Mount],
        new_ports: &[PublishedPort],
    ) -> Result<String, FileError> {
        for port in new_ports {
            wait_for_free_port(*port).await?;
        }

        let id = self.prepare(plan).await?;
        with_timeout(
            self.timeouts.start,
            "look for the program",
            self.driver.find_program(plan.task, volumes),
        )
        .await?;
        Ok(id)
    }

    async fn remove_container(&self, task: TaskId) -> Result<(), DriverError> {
        let removed = with_timeout(self.timeouts.remove, "remove", self.driver.remove(task)).await;
        self.files.remove(task);
        removed
    }
}

/// Waits until a host port is free. Fails if it is still in use after the timeout.
async fn wait_for_free_port(port: PublishedPort) -> Result<(), DriverError> {
    let deadline = Instant::now() + PORT_TIMEOUT;
    while is_in_use(port) {
        if Instant::now() >= deadline {
            return Err(DriverError::Refused(format!(
                "host port {port} is in use by another process on this node"
            )));
        }
        sleep(PORT_POLL_INTERVAL).await;
    }
    Ok(())
}

fn is_in_use(PublishedPort { number, transport }: PublishedPort) -> bool {
    let address = (Ipv4Addr::UNSPECIFIED, number);
    let bound: io::Result<()> = match transport {
        Transport::Tcp => TcpListener::bind(address).map(drop),
        Transport::Udp => UdpSocket::bind(address).map(drop),
        Transport::Sctp => Ok(()), // starting the container reports a conflict
    };
    bound.is_err_and(|error| error.kind() == ErrorKind::AddrInUse)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_task_waits_for_a_port_of_another_program_and_then_names_it() {
        let holder = TcpListener::bind((Ipv4Addr::UNSPECIFIED, 0)).unwrap();
        let port = PublishedPort {
            number: holder.local_addr().unwrap().port(),
            transport: Transport::Tcp,
        };
        let error = wait_for_free_port(port).await.unwrap_err().to_string();
        assert_eq!(
            error,
            format!("host port {port} is in use by another process on this node")
        );
        let waiting = tokio::spawn(wait_for_free_port(port));
        tokio::task::yield_now().await;
        drop(holder);
        waiting.await.unwrap().unwrap();
    }
}
