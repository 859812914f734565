//! Performs the operations of a release through the API, for the client's own driver.

use std::time::Duration;

use shoal_protocol::docker_api::{Created, Updated};
use shoal_protocol::spec::ServiceSpec;
use shoal_release::{Change, Edit, Pull, Purpose, Removal};

use super::{Executor, failed};
use crate::client::escape;
use crate::error::CliError;
use crate::output::warn;
use crate::registry::{self, RegistryArgs};

/// Timeout for nodes to pull the image of a service without tasks.
const PULL_TIMEOUT: Duration = Duration::from_mins(15);

impl Executor<'_> {
    /// Has nodes pull the images that no task pulls now.
    pub(super) async fn pull(&self, pulls: &[Pull]) -> Result<(), CliError> {
        for Pull {
            service,
            is_required,
        } in pulls
        {
            let path = format!("/shoal/services/{}/pull", escape(service));
            if let Err(error) = self.client.post_and_wait(&path, PULL_TIMEOUT).await
                && *is_required
            {
                return Err(CliError::Failed(format!(
                    "failed to pull the image of {service}: {error}"
                )));
            }
        }
        Ok(())
    }

    /// Removes services, unless they are gone already.
    pub(super) async fn remove_services(&self, removals: &[Removal]) -> Result<(), CliError> {
        for Removal { name, id } in removals {
            match self
                .client
                .delete(&format!("/services/{}", escape(id)))
                .await
            {
                Err(error) if !error.is_not_found() => {
                    return Err(failed("remove service", name)(error));
                }
                Ok(()) | Err(_) => {}
            }
        }
        Ok(())
    }

    /// Returns the login to send with a spec.
    pub(super) async fn login(&self, spec: &ServiceSpec) -> Result<Option<String>, CliError> {
        let flags = RegistryArgs {
            with_registry_auth: self.args.with_registry_auth
                && !self.cluster.kept_logins.contains(&spec.name),
            ..RegistryArgs::default()
        };
        registry::header(&spec.task_template.container_spec.image, flags).await
    }

    /// Returns the login for an edit, and whether the tag of its image is resolved again. An undo changes neither.
    pub(super) async fn registry_options(
        &self,
        edit: &Edit,
        purpose: Purpose,
    ) -> Result<(Option<String>, bool), CliError> {
        if purpose == Purpose::Undo && edit.target.is_some() {
            return Ok((None, false));
        }
        Ok((
            self.login(&edit.spec).await?,
            self.cluster.new_images.contains(&edit.spec.name),
        ))
    }

    /// Creates or updates one service with Docker's requests.
    pub(super) async fn write_service(
        &self,
        edit: &Edit,
        purpose: Purpose,
    ) -> Result<(), CliError> {
        let (auth, resolve_image) = self.registry_options(edit, purpose).await?;
        let (auth, spec) = (auth.as_deref(), &edit.spec);
        let planned = purpose != Purpose::Undo;

        let Some((id, version)) = &edit.target else {
            let path = format!("/services/create?planned={planned}");
            let created = self.client.post_as(auth, &path, spec).await;
            let created: Created = created.map_err(failed("create service", &spec.name))?;
            self.warn_once(created.warnings);
            return Ok(());
        };
        if edit.change == Change::Refresh && auth.is_none() {
            return Ok(());
        }

        let rollback = if edit.change == Change::Rollback {
            "&rollback=previous"
        } else {
            ""
        };
        let path = format!(
            "/services/{}/update?version={version}&resolveImage={resolve_image}&planned={planned}{rollback}",
            escape(id)
        );
        let updated = self.client.post_as(auth, &path, spec).await;
        let updated: Updated = updated.map_err(failed("update service", &spec.name))?;
        self.warn_once(updated.warnings.unwrap_or_default());
        Ok(())
    }

    /// Prints the daemon's warnings, except those that the plan has already given.
    pub(super) fn warn_once(&self, mut warnings: Vec<String>) {
        warnings.retain(|warning| !self.plan.warnings.contains(warning));
        warn(&warnings);
    }
}
