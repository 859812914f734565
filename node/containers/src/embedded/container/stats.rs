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

        let mut stats = counters::stats(&|name| cgroup::read(&bundle.cgroup, name))
            .ok_or_else(|| io::Error::other("the kernel does not account for its CPU time"))
            .map_err(failed(what))?;

        let host_stat = fs::read_to_string("/proc/stat").map_err(failed(what))?;
        let (total_ns, cpus) = counters::host_cpu_time(&host_stat);
        stats.cpu_stats.system_cpu_usage = Some(total_ns);
        stats.cpu_stats.online_cpus = Some(cpus);

        let host_memory = Capacity::of_host().map_err(failed(what))?.memory_bytes;
        let memory = &mut stats.memory_stats;
        let limit = memory.limit.unwrap_or(host_memory).min(host_memory);
        memory.limit = memory.usage.is_some().then_some(limit);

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

    /// Lists the container's processes with `ps`.
    pub(crate) async fn list_processes(
        &self,
        task: TaskId,
        ps_args: &str,
    ) -> Result<Processes, DriverError> {
        let (directory, bundle) = self.bundle(task)?;
        let what = "failed to find the processes of the container";
        let RunState::Running(_) = read_state(&directory).map_err(failed(what))? else {
            return Err(not_running(&bundle.container_id));
        };

        let pids = cgroup::processes(&bundle.cgroup).map_err(failed(what))?;
        top::list(&pids, ps_args).await
    }
}

/// Returns the error for a container that is not running, with Docker's message.
fn not_running(container: &str) -> DriverError {
    DriverError::Refused(format!("Container {container} is not running"))
}
