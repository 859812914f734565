//! Brings the rollback record and the files of a stack up to date after a release that the client has driven.

use std::collections::{BTreeMap, BTreeSet};

use shoal_protocol::Kind;
use shoal_protocol::spec::ServiceSpec;
use shoal_protocol::write::stack::RecordFate;
use shoal_release::Outcome;
use shoal_release::report::Conclusion;

use super::Executor;
use super::driver::OUTAGE_MAX;
use crate::commands::stack::cluster::Cluster;
use crate::commands::stack::plan::{Removal, versions};
use crate::commands::stack::rm;
use crate::commands::stack::rollback_record::{self, Record};
use crate::error::CliError;
use crate::progress::through_outage;

impl Executor<'_> {
    /// Does what a conclusion says. `rebased` has the specs that its undo has given a new password.
    pub(super) async fn clean_up(
        &self,
        conclusion: &Conclusion,
        rebased: &BTreeMap<String, ServiceSpec>,
    ) -> Result<(), CliError> {
        if !rebased.is_empty() {
            self.rebase_record(rebased).await?;
        }
        match conclusion.record {
            RecordFate::Keep => return Ok(()),
            RecordFate::Remove => return self.remove_records(self.cluster).await,
            RecordFate::Finish => {}
        }

        let current = self.read_cluster().await?;
        self.mark_record_finished(&current).await?;
        if matches!(conclusion.outcome, Outcome::Succeeded | Outcome::Detached) {
            self.remove_unused_files(&current).await?;
        }
        Ok(())
    }

    /// The snapshot in `self.cluster` predates the new rollback record and the services' new specs.
    async fn read_cluster(&self) -> Result<Cluster, CliError> {
        through_outage(OUTAGE_MAX, async || {
            Cluster::read(self.client, &self.plan.stack).await
        })
        .await
    }

    async fn rebase_record(&self, rebased: &BTreeMap<String, ServiceSpec>) -> Result<(), CliError> {
        let (stack, cluster) = (&self.plan.stack, self.read_cluster().await?);
        let Some(mut record) = Record::last(&cluster, stack) else {
            return Ok(());
        };

        for previous in &mut record.services {
            if let Some(spec) = rebased.get(&previous.name) {
                previous.spec = Some(spec.clone());
            }
        }
        if let Some(config) = record.to_config(&cluster, stack) {
            self.create_file(Kind::Config, &config).await?;
            self.remove_records(&cluster).await?;
        }
        Ok(())
    }

    async fn mark_record_finished(&self, current: &Cluster) -> Result<(), CliError> {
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

    async fn remove(&self, removals: &[Removal]) -> Result<(), CliError> {
        if rm::remove_all(self.client, removals).await? {
            return Ok(());
        }
        Err(CliError::Failed(format!(
            "failed to remove some resources from stack: {}",
            self.plan.stack
        )))
    }
}
