//! Checks that a container's executable exists before the container is started. The engine checks only at the start.

use std::path::Path;

use bollard::query_parameters::ContainerArchiveInfoOptionsBuilder;
use shoal_protocol::TaskId;
use shoal_protocol::spec::Mount;

use super::{DockerDriver, status};
use crate::driver::{DriverError, path_lookup};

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

        let env = config.env.unwrap_or_default();
        let search = env
            .iter()
            .find_map(|variable| variable.strip_prefix("PATH="))
            .unwrap_or(path_lookup::PATH_DEFAULT);
        let working_dir = config.working_dir.unwrap_or_default();

        for place in path_lookup::candidates(&program, &working_dir, search) {
            let is_in_volume = volumes
                .iter()
                .any(|volume| Path::new(&place).starts_with(&volume.target));
            if is_in_volume {
                return Ok(());
            }

            let options = ContainerArchiveInfoOptionsBuilder::default()
                .path(&place)
                .build();
            let stat = self.docker.get_container_archive_info(&id, Some(options));
            match stat.await {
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
}
