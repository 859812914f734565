//! The resource usage and the processes of a container.

use std::fs;
use std::io;

use shoal_protocol::TaskId;
use shoal_protocol::docker_api::ContainerStats;
use shoal_protocol::spec::NodeNetwork;

use super::lifecycle::{RunState, read_state};
use super::top;
use crate::clock::wall_now;
use crate::driver::{Capacity, DriverError, Processes};
use crate::embedded::EmbeddedDriver;
use crate::embedded::cgroup::{self, counters};
use crate::embedded::error::failed;

impl EmbeddedDriver {
    /// Returns the resource usage of a container from the kernel's counters.
    pub(crate) fn read_stats(&self, task: TaskId) -> Result<ContainerStats, DriverError> {
        let what = "failed to read the container's resource usage";
        let (directory, bundle) = self.bundle(task)?;
        let RunState::Running(state) = read_state(&directory).map_err(failed(what))? else {
            return Err(not_running(&bundle.container_id));
        };
        let uncounted = || io::Error::other("the kernel does not count its processor time");
        let stats =
            counters::stats(&|name| cgroup::read(&bundle.cgroup, name)).ok_or_else(uncounted);
        let mut stats = stats.map_err(failed(what))?;
        let (total_ns, processors) =
            counters::host_cpu_time(&fs::read_to_string("/proc/stat").map_err(failed(what))?);
        stats.cpu_stats.system_cpu_usage = Some(total_ns);
        stats.cpu_stats.online_cpus = Some(processors);
        let machine_memory = Capacity::of_host().map_err(failed(what))?.memory_bytes;
        let memory = &mut stats.memory_stats;
        memory.limit = memory
            .usage
            .map(|_| memory.limit.unwrap_or(machine_memory).min(machine_memory));
        if bundle.plan.network != NodeNetwork::Host {
            let counters = fs::read_to_string(format!("/proc/{}/net/dev", state.container.pid))
                .map_err(failed(what))?;
            stats.networks = Some(counters::interfaces(&counters));
        }
        Ok(ContainerStats {
            name: format!("/{}", bundle.plan.name),
            id: bundle.container_id,
            read: wall_now().to_string(),
            ..stats
        })
    }

    /// Lists the container's processes by `ps`.
    pub(crate) async fn list_processes(
        &self,
        task: TaskId,
        ps_args: &str,
    ) -> Result<Processes, DriverError> {
        let (directory, bundle) = self.bundle(task)?;
        let what = "failed to find the processes of the container";
        if !matches!(
            read_state(&directory).map_err(failed(what))?,
            RunState::Running(_)
        ) {
            return Err(not_running(&bundle.container_id));
        }
        let pids = cgroup::processes(&bundle.cgroup).map_err(failed(what))?;
        top::list(&pids, ps_args).await
    }
}

/// Returns the error for a container that does not run, with Docker's message.
fn not_running(container: &str) -> DriverError {
    DriverError::Refused(format!("Container {container} is not running"))
}
