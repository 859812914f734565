//! Creates the networks, files and volumes of a plan, and removes what it leaves unused.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;
use shoal_protocol::Kind;
use shoal_protocol::docker_api::{Created, File, FileBody, NetworkCreated};

use super::{Executor, failed, print_line};
use crate::client::escape;
use crate::commands::stack::binds::{NewStorage, local};
use crate::commands::stack::cluster::Cluster;
use crate::commands::stack::plan::{self, RecordChange, Removal, versions};
use crate::commands::stack::{rm, rollback_record};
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
            self.fill_volume(storage).await?;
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

    async fn update_file(&self, kind: Kind, file: &File) -> Result<(), CliError> {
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

    async fn fill_volume(&self, storage: &NewStorage) -> Result<(), CliError> {
        let Some(volume) = &storage.volume else {
            return Ok(());
        };

        for node in storage.nodes.keys() {
            let archive = local::archive(&storage.entries).map_err(|error| {
                CliError::Failed(format!("failed to read {}: {error}", storage.source))
            })?;
            let path = format!(
                "/shoal/volumes/{}/archive?node={}",
                escape(volume),
                escape(node)
            );
            let body = tokio::fs::File::from_std(archive);
            self.client
                .upload(hyper::Method::POST, &path, body)
                .await
                .map_err(failed("create volume", volume))?;
        }
        Ok(())
    }

    /// Removes pruned services and unused files, and marks the rollback record as finished or removes it.
    pub(super) async fn clean_up(&self) -> Result<(), CliError> {
        self.remove(&self.plan.pruned).await?;
        if self.plan.record == RecordChange::Consume {
            return self.remove_records(self.cluster).await;
        }

        // The snapshot in `self.cluster` predates the new rollback record and the services' new specs.
        let current = Cluster::read(self.client, &self.plan.stack).await?;
        self.mark_record_finished(&current).await?;
        self.remove_unused_files(&current).await
    }

    pub(super) async fn mark_record_finished(&self, current: &Cluster) -> Result<(), CliError> {
        let Some(mut record) = rollback_record::stored(current, &self.plan.stack)
            .pop()
            .cloned()
        else {
            return Ok(());
        };

        let labels = &mut record.spec.labels;
        let removed = [
            rollback_record::UNFINISHED_LABEL,
            rollback_record::REFUSED_LABEL,
        ]
        .map(|label| labels.remove(label));
        if removed != [None, None] {
            self.update_file(Kind::Config, &record).await?;
        }
        Ok(())
    }

    async fn remove_unused_files(&self, current: &Cluster) -> Result<(), CliError> {
        // The daemon decides which spec a service can roll back to, and does not protect the files of that spec.
        let used: BTreeSet<&str> = current
            .services
            .values()
            .flat_map(|service| service.previous_spec.iter().chain([&service.spec]))
            .flat_map(|spec| versions::used_ids(spec, current))
            .collect();

        let mut unused = self.plan.unused_files.clone();
        unused.retain(|file| !used.contains(&*file.id));
        // The daemon may have dropped some already, to make room.
        unused.retain(|file| current.files.values().any(|stored| stored.id == file.id));
        self.remove(&unused).await
    }

    pub(super) async fn remove(&self, removals: &[Removal]) -> Result<(), CliError> {
        if rm::remove_all(self.client, removals).await? {
            return Ok(());
        }
        Err(CliError::Failed(format!(
            "failed to remove some resources from stack: {}",
            self.plan.stack
        )))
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
