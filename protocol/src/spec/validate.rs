//! Checks of specs that clients send, whichever way they reach the cluster.
//!
//! Stored specs are read with [`ServiceSpec::read`] without checks, because a newer version may have accepted more.
//! Error texts follow SwarmKit's `controlapi/service.go` where it has them.

use std::collections::BTreeSet;

use serde::Deserialize;

use super::encoding::{read, to_json};
use super::error::{SpecError, invalid, unsupported};
use super::{
    ContainerSpec, EndpointMode, FailureAction, Limits, ModeKind, NodeSpec, OnNodeLoss,
    PublishMode, Runtime, SPEC_BYTES_MAX, ServiceSpec, TaskTemplate, Transport, UpdateConfig,
    container, device_request, generic, health, mount, templates,
};
use crate::image::Reference;

/// Upper bound on the networks of one service.
pub const NETWORKS_MAX: usize = 32;

/// Upper bound on the replicas of one service: the size that a whole cluster is designed for.
pub const REPLICAS_MAX: u64 = 100_000;

/// The smallest memory limit or reservation in bytes. Source: SwarmKit, `validateResources`.
pub const MEMORY_BYTES_MIN: u64 = 4 << 20;

/// The smallest CPU limit or reservation in billionths of a core. Source: SwarmKit, `validateResources`.
pub const NANO_CPUS_MIN: u64 = 1_000_000;

/// Upper bound on the length of a service's name, which is a DNS label.
pub const NAME_CHARS_MAX: usize = 63;

impl ServiceSpec {
    /// Parses a spec from a user. Refuses malformed, invalid and unsupported ones.
    pub fn parse(json: &str) -> Result<Self, SpecError> {
        Self::read(json)?.checked()
    }

    /// Returns the spec if it is valid and supported.
    pub fn checked(self) -> Result<Self, SpecError> {
        validate(&self)?;
        Ok(self)
    }

    /// Parses a stored spec without checking it again.
    pub fn read(json: &str) -> Result<Self, SpecError> {
        read(json, SPEC_BYTES_MAX)
    }

    /// Returns the spec as the JSON that is stored.
    pub fn to_json(&self) -> String {
        to_json(self)
    }
}

impl NodeSpec {
    /// Parses a spec from a user. It replaces the whole spec, so role and availability are required: a client that
    /// omits them did not ask to change them. Source of the error texts: moby, `convert/node.go`.
    pub fn parse(json: &str) -> Result<Self, SpecError> {
        #[derive(Default, Deserialize)]
        #[serde(default, rename_all = "PascalCase")]
        struct RequiredFields {
            role: String,
            availability: String,
        }

        let RequiredFields { role, availability } = read(json, SPEC_BYTES_MAX)?;
        for (field, word, words) in [
            ("Role", role, &["worker", "manager"][..]),
            ("Availability", availability, &["active", "pause", "drain"]),
        ] {
            if !words.iter().any(|known| known.eq_ignore_ascii_case(&word)) {
                return invalid(format!("invalid {field}: {word:?}"));
            }
        }

        Self::read(json)
    }

    /// Parses a stored spec without checking it again.
    pub fn read(json: &str) -> Result<Self, SpecError> {
        read(json, SPEC_BYTES_MAX)
    }

    /// Returns the spec as the JSON that is stored.
    pub fn to_json(&self) -> String {
        to_json(self)
    }
}

/// Parses a stored task template.
pub fn read_template(json: &str) -> Result<TaskTemplate, SpecError> {
    read(json, SPEC_BYTES_MAX)
}

impl TaskTemplate {
    /// Returns the template as the JSON that is stored with each task.
    pub fn to_json(&self) -> String {
        to_json(self)
    }
}

/// Checks the values of a service's spec.
pub fn validate(spec: &ServiceSpec) -> Result<(), SpecError> {
    validate_name(&spec.name)?;
    validate_labels(spec)?;

    refuse_unsupported(&spec.task_template)?;
    let container = &spec.task_template.container_spec;
    validate_image(&container.image)?;
    templates::validate(spec)?;
    if let Some(check) = &container.healthcheck {
        health::validate(check)?;
    }
    container::validate(container)?;

    let limits = &spec.task_template.resources.limits;
    let reservations = &spec.task_template.resources.reservations;
    validate_resources(limits.nano_cpus, limits.memory_bytes)?;
    validate_resources(reservations.nano_cpus, reservations.memory_bytes)?;
    generic::validate(&reservations.generic_resources)?;
    device_request::validate_reserved(&container.device_requests, &reservations.generic_resources)?;
    spec.task_template.placement.validate()?;

    validate_mode(spec)?;
    validate_networks(spec)?;
    validate_policies(spec)?;
    validate_endpoint(spec)
}

fn validate_labels(spec: &ServiceSpec) -> Result<(), SpecError> {
    super::port_labels::validate(spec)?;
    OnNodeLoss::from_labels(&spec.labels)?;
    super::volume_sharing::validate(spec)?;
    crate::labels::table::IMAGE_VOLUMES.choice(&spec.labels)?;
    crate::labels::table::DISCOVERY.choice(&spec.labels)?;
    super::guard::validate(spec)
}

fn validate_image(image: &str) -> Result<(), SpecError> {
    if image.trim().is_empty() {
        return invalid("ContainerSpec: image reference must be provided");
    }
    if Reference::parse(image).is_none() {
        return invalid(format!(
            "ContainerSpec: \"{image}\" is not a valid repository/tag"
        ));
    }
    Ok(())
}

fn validate_networks(spec: &ServiceSpec) -> Result<(), SpecError> {
    let networks = spec.networks().len();
    if networks > NETWORKS_MAX {
        return invalid(format!(
            "{networks} networks exceed the limit of {NETWORKS_MAX}"
        ));
    }
    Ok(())
}

fn validate_policies(spec: &ServiceSpec) -> Result<(), SpecError> {
    if let Some(policy) = &spec.update_config {
        validate_update(policy, "update")?;
    }
    if let Some(policy) = &spec.rollback_config {
        validate_update(policy, "rollback")?;
        if policy.failure_action == FailureAction::Rollback {
            return invalid("unrecognized rollback failure action rollback");
        }
    }
    Ok(())
}

/// Checks the values of a container that belongs to no service.
pub fn validate_standalone(spec: &ContainerSpec, limits: &Limits) -> Result<(), SpecError> {
    if let Some(check) = &spec.healthcheck {
        health::validate(check)?;
    }

    mount::validate(&spec.mounts)?;
    if spec.mounts.iter().any(|mount| mount.copy_of().is_some()) {
        return invalid("only the tasks of services can mount a standby copy: use 'shoal run'");
    }

    container::validate(spec)?;
    validate_resources(limits.nano_cpus, limits.memory_bytes)
}

/// Refuses settings that would have an effect in Docker but have none here.
fn refuse_unsupported(template: &TaskTemplate) -> Result<(), SpecError> {
    match *template.runtime {
        Runtime::Container => {}
        Runtime::Plugin | Runtime::Attachment => {
            return unsupported("task runtimes other than 'container' are");
        }
    }

    let parts = [
        (template.plugin_spec, "plugin services are"),
        (template.network_attachment_spec, "network attachments are"),
        (template.resources.swap_bytes, "swap limits are"),
        (template.resources.memory_swappiness, "memory swappiness is"),
    ];
    for (part, what) in parts {
        if part.is_set {
            return unsupported(what);
        }
    }
    Ok(())
}

/// Checks that a name is a DNS label. Underscores are allowed, as in SwarmKit, because stacks name their services
/// `stack_service`.
pub(crate) fn validate_name(name: &str) -> Result<(), SpecError> {
    let has_valid_ends = name.starts_with(|char: char| char.is_ascii_alphanumeric())
        && name.ends_with(|char: char| char.is_ascii_alphanumeric());
    let has_valid_chars = name
        .chars()
        .all(|char| char.is_ascii_alphanumeric() || char == '-' || char == '_');
    if !has_valid_chars || !has_valid_ends {
        return invalid("name must be valid as a DNS name component");
    }

    if name.len() > NAME_CHARS_MAX {
        return invalid(format!("name must be {NAME_CHARS_MAX} characters or fewer"));
    }
    Ok(())
}

fn validate_resources(nano_cpus: u64, memory_bytes: u64) -> Result<(), SpecError> {
    if nano_cpus != 0 && nano_cpus < NANO_CPUS_MIN {
        let cores = nano_cpus as f64 / 1e9;
        return invalid(format!("invalid cpu value {cores}: Must be at least 0.001"));
    }
    if memory_bytes != 0 && memory_bytes < MEMORY_BYTES_MIN {
        return invalid(format!(
            "invalid memory value {memory_bytes}: Must be at least 4MiB"
        ));
    }
    Ok(())
}

fn validate_mode(spec: &ServiceSpec) -> Result<(), SpecError> {
    if spec.mode.count_set() > 1 {
        return invalid("must specify only one service mode");
    }
    if spec.mode.is_job() && spec.update_config.is_some() {
        return invalid("Jobs may not have an update config");
    }
    if spec.mode.is_job() && spec.rollback_config.is_some() {
        return invalid("Jobs may not have a rollback config");
    }

    match spec.mode.kind() {
        ModeKind::Replicated { replicas } if replicas > REPLICAS_MAX => invalid(format!(
            "{replicas} replicas exceed the limit of {REPLICAS_MAX}"
        )),
        ModeKind::ReplicatedJob { completions, .. } if completions > REPLICAS_MAX => invalid(
            format!("{completions} completions exceed the limit of {REPLICAS_MAX}"),
        ),
        ModeKind::ReplicatedJob {
            completions: 1..,
            concurrent: 0,
        } => invalid("MaxConcurrent must be at least 1, or the job would never complete"),
        ModeKind::Replicated { .. }
        | ModeKind::Global
        | ModeKind::ReplicatedJob { .. }
        | ModeKind::GlobalJob => Ok(()),
    }
}

/// Checks the policy for updates or rollbacks; `kind` is `update` or `rollback`.
fn validate_update(policy: &UpdateConfig, kind: &str) -> Result<(), SpecError> {
    if !(0.0..=1.0).contains(&policy.max_failure_ratio) {
        return invalid(format!(
            "TaskSpec: {kind}-maxfailureratio cannot be less than 0 or bigger than 1"
        ));
    }
    Ok(())
}

fn validate_endpoint(spec: &ServiceSpec) -> Result<(), SpecError> {
    let endpoint = &spec.endpoint_spec;
    let mut published = BTreeSet::new();
    for port in &endpoint.ports {
        match port.protocol {
            Transport::Tcp | Transport::Udp => {}
            Transport::Sctp => return unsupported("sctp ports are"),
        }
        if port.target_port == 0 {
            return invalid("EndpointSpec: target port must be provided");
        }

        if endpoint.mode == EndpointMode::Dnsrr && port.publish_mode == PublishMode::Ingress {
            return invalid(
                "EndpointSpec: port published with ingress mode can't be used with dnsrr mode",
            );
        }
        if port.published_port != 0 && !published.insert(port.published()) {
            return invalid("EndpointSpec: duplicate published ports provided");
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests;
