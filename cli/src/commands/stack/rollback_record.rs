//! The rollback record of a stack: the specs that its services had before the last deployment. Pure.
//!
//! A service's own previous spec is not enough. It does not say which deployment changed the service, any later update
//! replaces it, and it is gone with a pruned service. The record is a config of the stack, so each client finds it, and
//! `stack rm` removes it.

use std::collections::BTreeSet;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::{Deserialize, Serialize};
use shoal_compose::NAMESPACE_LABEL;
use shoal_protocol::docker_api::{File, FileBody, Service};
use shoal_protocol::object::check_data;
use shoal_protocol::spec::ServiceSpec;
use shoal_protocol::spec::image_volumes::DATA_OF;
use shoal_protocol::value::UpdateState;
use shoal_protocol::{Kind, TaskState};

use super::cluster::Cluster;
use super::{belongs, history_record, renames};

/// The label of a record, with its sequence number.
const RECORD_LABEL: &str = shoal_protocol::labels::table::ROLLBACK.name;
/// The label of a record whose deployment has not succeeded yet.
pub(super) const UNFINISHED_LABEL: &str = shoal_protocol::labels::table::UNFINISHED.name;
/// The label of a record after whose deployment another has failed before it changed anything.
pub(super) const REFUSED_LABEL: &str = shoal_protocol::labels::table::REFUSED.name;

/// The services that a deployment changed, in the order of the changes.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct Record {
    pub(super) services: Vec<Previous>,
}

/// A service as it was before a deployment.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct Previous {
    pub(super) name: String,
    /// `None` if the deployment created the service.
    pub(super) spec: Option<ServiceSpec>,
    /// True for a job or migration, which would run again if it got its old spec.
    pub(super) runs_once: bool,
}

/// Returns what a rollback needs to recreate a pruned service. The new service has a different ID, so a label tells it
/// whose image volumes to mount.
pub(super) fn before_removal(service: &Service, cluster: &Cluster) -> Previous {
    let name = service.spec.name.clone();
    let mut spec = last_good_spec(service).clone();
    if renames::has_image_volumes(&name, cluster) {
        let owner = renames::owner(&service.spec, cluster);
        spec.labels.insert(DATA_OF.to_owned(), owner.to_string());
    }

    let terminates = service.spec.mode.is_job()
        || cluster
            .final_tasks(service)
            .any(|task| task.status.state == TaskState::Complete);
    Previous {
        name,
        spec: Some(spec),
        runs_once: terminates && service.schedule().is_none(),
    }
}

/// Returns the spec to roll back to: the current one, unless its update has not completed.
pub(super) fn last_good_spec(service: &Service) -> &ServiceSpec {
    let is_unproven = matches!(
        service.update_state(),
        Some(UpdateState::Updating | UpdateState::Paused)
    );
    match &service.previous_spec {
        Some(previous) if is_unproven => previous,
        Some(_) | None => &service.spec,
    }
}

/// Returns the records of a stack, oldest first. Only the last one counts.
pub(super) fn stored<'a>(cluster: &'a Cluster, stack: &str) -> Vec<&'a File> {
    let own = cluster
        .files
        .values()
        .filter(|file| belongs(&file.spec.labels, stack));
    let mut records: Vec<&File> = own.filter(|file| number(file).is_some()).collect();
    records.sort_by_key(|file| number(file));
    records
}

/// Returns true if the last deployment has neither succeeded nor been undone.
pub(super) fn is_unfinished(cluster: &Cluster, stack: &str) -> bool {
    // The label also stays if the client exited early. The history tells whether the cluster succeeded without it.
    let last = stored(cluster, stack).pop();
    last.is_some_and(|file| file.spec.labels.contains_key(UNFINISHED_LABEL))
        && history_record::last_succeeded(cluster, stack).is_none()
}

fn number(file: &File) -> Option<u64> {
    file.spec.labels.get(RECORD_LABEL)?.parse().ok()
}

impl Record {
    /// Returns the last record of a stack; `None` if it has no readable one.
    pub(super) fn last(cluster: &Cluster, stack: &str) -> Option<Self> {
        Self::read(stored(cluster, stack).last()?)
    }

    /// Reads the data of a config.
    pub(super) fn read(config: &File) -> Option<Self> {
        let data = STANDARD.decode(config.spec.data.as_ref()?).ok()?;
        crate::client::decode(&data).ok()
    }

    /// Returns the data for a config; `None` if the record is too large for one.
    pub(super) fn to_data(&self) -> Option<String> {
        let data = serde_json::to_vec(self).expect("specs consist of JSON's types");
        check_data(Kind::Config, data.len()).ok()?;
        Some(STANDARD.encode(data))
    }

    /// Returns the record for a deployment. If the previous deployment failed, a rollback has to undo both.
    pub(super) fn next(cluster: &Cluster, stack: &str, changed: Vec<Previous>) -> Self {
        let mut record = if is_unfinished(cluster, stack) {
            Self::last(cluster, stack).unwrap_or_default()
        } else {
            Self::default()
        };

        // A service that both deployments changed keeps its earlier entry, which has the spec from before the failure.
        let recorded: BTreeSet<String> = record
            .services
            .iter()
            .map(|service| service.name.clone())
            .collect();
        record.services.extend(
            changed
                .into_iter()
                .filter(|service| !recorded.contains(&service.name)),
        );
        record
    }

    /// Returns the config that stores the record; `None` if it is too large for one. Two concurrent deployments choose
    /// the same name, so the second one fails before it changes anything.
    pub(super) fn to_config(&self, cluster: &Cluster, stack: &str) -> Option<FileBody> {
        let number = stored(cluster, stack)
            .last()
            .and_then(|file| number(file))
            .unwrap_or(0)
            .saturating_add(1);

        let labels = [
            (NAMESPACE_LABEL, stack),
            (RECORD_LABEL, &number.to_string()),
            (UNFINISHED_LABEL, "true"),
        ];
        Some(FileBody {
            name: super::suffixed_name(stack, &format!(".rollback.{number}")),
            labels: labels
                .map(|(name, value)| (name.to_owned(), value.to_owned()))
                .into(),
            data: Some(self.to_data()?),
            ..FileBody::default()
        })
    }

    pub(super) fn specs(&self) -> impl Iterator<Item = &ServiceSpec> {
        self.services
            .iter()
            .filter_map(|service| service.spec.as_ref())
    }
}
