//! Creates the networks, files and volumes of a plan.

use std::collections::BTreeMap;

use serde_json::Value;
use shoal_protocol::Kind;
use shoal_protocol::docker_api::{Created, File, FileBody, NetworkCreated};

use super::{Executor, failed, print_line};
use crate::client::escape;
use crate::commands::stack::cluster::Cluster;
use crate::commands::stack::plan;
use crate::commands::stack::rollback_record;
use crate::error::CliError;
use crate::output::warn;

/// The IDs of the secrets and configs that were just created.
pub(super) type NewIds<'a> = BTreeMap<(Kind, &'a str), String>;

impl Executor<'_> {
    pub(super) async fn create_objects(&self) -> Result<NewIds<'_>, CliError> {
        for network in &self.plan.networks {
            print_line(&format!("Creating network {}", network.name))?;
            let created: NetworkCreated = self
                .client
                .post("/networks/create", network)
                .await
                .map_err(failed("create network", &network.name))?;
            if !created.warning.is_empty() {
                warn(&[created.warning]);
            }
        }

        let mut ids = NewIds::new();
        for (kind, body) in &self.plan.new_files {
            print_line(&format!("Creating {}", plan::describe_file(*kind, body)))?;
            ids.insert((*kind, &body.name), self.create_file(*kind, body).await?);
        }
        for (kind, file) in &self.plan.relabelled_files {
            print_line(&format!("Updating {} {}", kind.name(), file.spec.name))?;
            self.update_file(*kind, file).await?;
        }

        for storage in &self.plan.storage {
            print_line(&format!("Creating {}", plan::describe_storage(storage)))?;
        }
        Ok(ids)
    }

    pub(super) async fn create_file(
        &self,
        kind: Kind,
        body: &FileBody,
    ) -> Result<String, CliError> {
        let path = format!("/{}s/create", kind.name());
        let created: Created = self
            .client
            .post(&path, body)
            .await
            .map_err(failed(&format!("create {}", kind.name()), &body.name))?;
        Ok(created.id)
    }

    pub(super) async fn update_file(&self, kind: Kind, file: &File) -> Result<(), CliError> {
        let path = format!(
            "/{}s/{}/update?version={}",
            kind.name(),
            escape(&file.id),
            file.version.index
        );
        let updated: Result<Value, _> = self.client.post(&path, &file.spec).await;
        updated
            .map(drop)
            .map_err(failed(&format!("update {}", kind.name()), &file.spec.name))
    }

    pub(super) async fn remove_records(&self, cluster: &Cluster) -> Result<(), CliError> {
        for record in rollback_record::stored(cluster, &self.plan.stack) {
            self.client
                .delete(&format!("/configs/{}", escape(&record.id)))
                .await
                .map_err(failed("remove config", &record.spec.name))?;
        }
        Ok(())
    }
}
