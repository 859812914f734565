//! Checks that a container's executable exists before the container is started. The engine checks only at the start.
//! Also finds out why one that exists was not executed, for which the engine reports only an exit code.

use std::io::Read;
use std::path::Path;

use bollard::container::PathStatResponse;
use bollard::errors::Error;
use bollard::models::ContainerConfig;
use bollard::query_parameters::{
    ContainerArchiveInfoOptionsBuilder, DownloadFromContainerOptionsBuilder,
};
use futures::StreamExt;
use shoal_protocol::TaskId;
use shoal_protocol::spec::Mount;

use super::{DockerDriver, status};
use crate::driver::interpreter::{self, Interpreter};
use crate::driver::{DriverError, path_lookup};

/// Upper bound on the part of a program's archive that is read: its start, and the headers before that.
const ARCHIVE_BYTES_MAX: usize = 2 * interpreter::HEAD_BYTES;

impl DockerDriver {
    /// Fails if the executable of a created container exists at none of its candidate paths. `volumes` are not mounted
    /// yet, so their contents are unknown.
    pub(super) async fn check_program_exists(
        &self,
        task: TaskId,
        volumes: &[Mount],
    ) -> Result<(), DriverError> {
        let id = self.container(task).await?;
        let inspected = self.inspect(task, &id).await?;
        // The program may be one that a device brings along, as `nvidia-smi` is.
        let requests = inspected.host_config.and_then(|host| host.device_requests);
        if requests.is_some_and(|requests| !requests.is_empty()) {
            return Ok(());
        }

        let config = inspected.config.unwrap_or_default();
        let Some(program) = inspected.path.filter(|path| !path.is_empty()) else {
            return Ok(());
        };

        for place in candidates(&program, &config) {
            let is_in_volume = volumes
                .iter()
                .any(|volume| Path::new(&place).starts_with(&volume.target));
            if is_in_volume {
                return Ok(());
            }

            match self.stat_path(&id, &place).await {
                Err(error) if status(&error) == Some(404) => {}
                Ok(_) => return Ok(()),
                Err(error) => {
                    // Starting the container will report a missing executable.
                    tracing::debug!(%task, place, %error, "failed to check whether an executable exists");
                    return Ok(());
                }
            }
        }

        let message = path_lookup::not_found_message(&program);
        Err(DriverError::Invalid(message))
    }

    /// Returns the error for a container that has exited because of its program's interpreter; `None` if the cause is
    /// another or unknown.
    pub(super) async fn interpreter_failure(&self, task: TaskId, id: &str) -> Option<String> {
        let inspected = self.inspect(task, id).await.ok()?;
        let config = inspected.config?;

        for place in candidates(&inspected.path?, &config) {
            let Ok(found) = self.stat_path(id, &place).await else {
                continue;
            };
            let file = if found.link_target.is_empty() {
                &place
            } else {
                &found.link_target
            };
            let needed = Interpreter::of(&self.read_head(id, file).await?)?;

            if let Interpreter::Path(path) = &needed {
                let directory = config.working_dir.as_deref().unwrap_or_default();
                let path = path_lookup::absolute(path, directory);
                let error = self.stat_path(id, &path).await.err()?;
                if status(&error) != Some(404) {
                    return None;
                }
            }
            return Some(needed.failure_message(&place));
        }
        None
    }

    async fn stat_path(&self, id: &str, path: &str) -> Result<PathStatResponse, Error> {
        let options = ContainerArchiveInfoOptionsBuilder::default()
            .path(path)
            .build();
        self.docker
            .get_container_archive_info(id, Some(options))
            .await
    }

    /// Returns the start of a file in a container.
    async fn read_head(&self, id: &str, path: &str) -> Option<Vec<u8>> {
        let options = DownloadFromContainerOptionsBuilder::default()
            .path(path)
            .build();
        let mut chunks = Box::pin(self.docker.download_from_container(id, Some(options)));
        let mut start = Vec::new();
        while start.len() < ARCHIVE_BYTES_MAX
            && let Some(chunk) = chunks.next().await
        {
            start.extend(chunk.ok()?);
        }

        let mut archive = tar::Archive::new(start.as_slice());
        let entry = archive.entries().ok()?.next()?.ok()?;
        let mut head = Vec::new();
        entry
            .take(interpreter::HEAD_BYTES as u64)
            .read_to_end(&mut head)
            .ok()?;
        Some(head)
    }
}

/// Returns the paths at which a container's executable may be, in search order.
fn candidates(program: &str, config: &ContainerConfig) -> Vec<String> {
    let mut env = config.env.iter().flatten();
    let search = env
        .find_map(|variable| variable.strip_prefix("PATH="))
        .unwrap_or(path_lookup::PATH_DEFAULT);
    let directory = config.working_dir.as_deref().unwrap_or_default();
    path_lookup::candidates(program, directory, search)
}
