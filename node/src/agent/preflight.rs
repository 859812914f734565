//! Preflight check for updates: tests whether the new container can start while the old one still runs, so that a
//! broken version does not take down the working one.

use std::io::{self, ErrorKind};
use std::net::{Ipv4Addr, TcpListener, UdpSocket};
use std::time::Duration;

use shoal_containers::driver::DriverError;
use shoal_containers::driver::files::FileError;
use shoal_control::task::{ContainerPlan, DriverReport};
use shoal_protocol::TaskId;
use shoal_protocol::spec::templates::volume_names;
use shoal_protocol::spec::{Mount, PublishedPort, Transport};
use tokio::time::{Instant, sleep};

use super::{Shared, within};

/// How long to wait for a host port to become free. Its previous task may have only just exited.
const PORT_WAIT: Duration = Duration::from_secs(2);
const PORT_POLL: Duration = Duration::from_millis(50);

impl Shared {
    /// Prepares a container as far as possible while its predecessor runs. A container with named volumes is removed
    /// again, leaving only its image.
    pub(super) async fn check_successor(&self, mut plan: ContainerPlan, new_ports: &[PublishedPort]) -> DriverReport {
        let task = plan.task;
        let name = plan.name.clone();
        let names = volume_names(&plan.spec.mounts, &plan.context);
        let volumes: Vec<Mount> = plan.spec.mounts.extract_if(.., |mount| mount.is_named_volume()).collect();
        let report = match self.try_successor(&plan, &volumes, new_ports).await {
            Ok(container_id) if volumes.is_empty() => return DriverReport::Prepared { container_id },
            Ok(_) => match self.clear_away(task).await {
                Ok(()) => DriverReport::Checked,
                Err(error) => self.unprepared(task, error.into()),
            },
            Err(error) => {
                if let Err(error) = self.clear_away(task).await {
                    tracing::warn!(%task, %error, "failed to remove the container of a task that cannot start");
                }
                self.unprepared(task, error)
            }
        };
        if let (Some(moves), DriverReport::Rejected { error } | DriverReport::Failed { error }) = (&self.moves, &report)
        {
            moves.refuse(names, &format!("{name} cannot start there: {error}"));
        }
        report
    }

    async fn try_successor(
        &self,
        plan: &ContainerPlan,
        volumes: &[Mount],
        new_ports: &[PublishedPort],
    ) -> Result<String, FileError> {
        for port in new_ports {
            await_port(*port).await?;
        }
        let id = self.prepare(plan).await?;
        within(self.deadlines.start, "look for the program", self.driver.find_program(plan.task, volumes)).await?;
        Ok(id)
    }

    async fn clear_away(&self, task: TaskId) -> Result<(), DriverError> {
        let removed = within(self.deadlines.remove, "remove", self.driver.remove(task)).await;
        self.files.remove(task);
        removed
    }
}

/// Waits until a host port is free. Fails if it is still in use after the timeout.
async fn await_port(port: PublishedPort) -> Result<(), DriverError> {
    let deadline = Instant::now() + PORT_WAIT;
    while is_taken(port) {
        if Instant::now() >= deadline {
            return Err(DriverError::Refused(format!("host port {port} is in use by another program on this node")));
        }
        sleep(PORT_POLL).await;
    }
    Ok(())
}

fn is_taken(PublishedPort { number, transport }: PublishedPort) -> bool {
    let place = (Ipv4Addr::UNSPECIFIED, number);
    let opened: io::Result<()> = match transport {
        Transport::Tcp => TcpListener::bind(place).map(drop),
        Transport::Udp => UdpSocket::bind(place).map(drop),
        Transport::Sctp => Ok(()), // who starts the container will tell
    };
    opened.is_err_and(|error| error.kind() == ErrorKind::AddrInUse)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_task_waits_for_a_port_of_another_program_and_then_names_it() {
        let holder = TcpListener::bind((Ipv4Addr::UNSPECIFIED, 0)).unwrap();
        let port = PublishedPort { number: holder.local_addr().unwrap().port(), transport: Transport::Tcp };
        let error = await_port(port).await.unwrap_err().to_string();
        assert_eq!(error, format!("host port {port} is in use by another program on this node"));
        let waiting = tokio::spawn(await_port(port));
        tokio::task::yield_now().await;
        drop(holder);
        waiting.await.unwrap().unwrap();
    }
}
