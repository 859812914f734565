//! The health of a cluster before a machine was upgraded, against which its later health is compared.
//!
//! The baseline is stored in a config until the cluster has regained it. Otherwise a second run, possibly from another
//! laptop, would treat the damage of the first as normal.

use std::collections::BTreeSet;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::{Deserialize, Serialize};
use shoal_protocol::docker_api::{Created, File, FileBody};
use shoal_protocol::status::{Problem, StatusReport};

use crate::client::{Client, decode};
use crate::error::CliError;

const CONFIG_NAME: &str = "shoal-machine-upgrade";

/// What was healthy, and what was already broken, before a node's daemon was replaced.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct Baseline {
    /// The ID of that node.
    pub(super) node: String,
    pub(super) quorum: bool,
    agree: bool,
    ready_nodes: BTreeSet<String>,
    /// The keys of the problems.
    problems: BTreeSet<String>,
    /// The under-replicated services.
    lacking_services: BTreeSet<String>,
}

impl Baseline {
    pub(super) fn new(status: &StatusReport, node: &str) -> Self {
        let ready = status.nodes.iter().filter(|node| node.state == "ready");
        let problems = status.problems.iter().flat_map(Problem::with_consequences);

        Self {
            node: node.to_owned(),
            quorum: status.quorum,
            agree: status.agree,
            ready_nodes: ready.map(|node| node.id.clone()).collect(),
            problems: problems.map(|problem| problem.key.clone()).collect(),
            lacking_services: status
                .services
                .iter()
                .map(|service| service.name.clone())
                .collect(),
        }
    }

    /// Describes what is worse now. Pre-existing problems do not block an upgrade.
    pub(super) fn regression(&self, now: &StatusReport) -> Option<String> {
        let mut expected = now
            .nodes
            .iter()
            .filter(|node| node.id == self.node || self.ready_nodes.contains(&node.id));
        if let Some(missing) = expected.find(|node| node.state != "ready") {
            return Some(format!("node {} is {}", missing.hostname, missing.state));
        }

        if self.quorum && (!now.quorum || now.leases.iter().any(|lease| lease.holder.is_empty())) {
            return Some("the managers have not acquired all leases".to_owned());
        }
        if self.agree && !now.agree {
            return Some("the nodes are not in sync".to_owned());
        }

        let mut services = now.services.iter();
        if let Some(service) =
            services.find(|service| !self.lacking_services.contains(&service.name))
        {
            return Some(format!(
                "service {} lacks tasks: {}",
                service.name, service.reason
            ));
        }

        // The previous release does not list the services that lack tasks as problems, nor those that keep crashing.
        let mut problems = now.problems.iter().flat_map(Problem::with_consequences);
        let new = problems.find(|problem| {
            !problem.key.starts_with(Problem::SERVICE) && !self.problems.contains(&problem.key)
        })?;
        Some(new.message.clone())
    }

    /// Returns the baseline that an interrupted upgrade has stored.
    pub(super) async fn read(client: &Client) -> Result<Option<Self>, CliError> {
        let config: File = match client.get(&format!("/configs/{CONFIG_NAME}")).await {
            Err(error) if error.is_not_found() => return Ok(None),
            response => response?,
        };

        let data = STANDARD.decode(config.spec.data.unwrap_or_default());
        match data.ok().and_then(|data| decode(&data).ok()) {
            Some(baseline) => Ok(Some(baseline)),
            None => Err(CliError::Failed(format!(
                "failed to read the state of the last upgrade; run 'shoal config rm {CONFIG_NAME}'"
            ))),
        }
    }

    pub(super) async fn store(&self, client: &Client) -> Result<(), CliError> {
        let data = serde_json::to_vec(self).expect("it consists of JSON's types");
        let body = FileBody {
            name: CONFIG_NAME.to_owned(),
            data: Some(STANDARD.encode(data)),
            ..FileBody::default()
        };

        client
            .post::<_, Created>("/configs/create", &body)
            .await
            .map(drop)
    }

    /// Removes the stored baseline, if there is one.
    pub(super) async fn remove(client: &Client) -> Result<(), CliError> {
        match client.delete(&format!("/configs/{CONFIG_NAME}")).await {
            Err(error) if error.is_not_found() => Ok(()),
            result => result,
        }
    }
}
