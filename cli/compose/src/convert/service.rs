//! Converts a service of a Compose file into its spec. Source: docker/cli, `convert/service.go`.

use shoal_protocol::Kind;
use shoal_protocol::http::access;
use shoal_protocol::spec::{
    EndpointSpec, FailureAction, Global, GlobalJob, LogDriver, Maybe, Mode, Placement, Preference,
    Replicated, ReplicatedJob, RestartCondition, RestartPolicy, SPEC_BYTES_MAX, ServiceSpec,
    Spread, TaskTemplate, UpdateConfig,
};

use super::secrets::Section;
use super::{
    Context, build, container, depends_on, differences, labels, mounts, networks, ports, resources,
};
use crate::error::Fault;
use crate::legacy::{Effect, Legacy};
use crate::missing::{MissingVariable, Setting};
use crate::model::{self, Service};
use crate::stack::{ExplicitSettings, IMAGE_LABEL, StackService};

/// Converts a service and validates it as the daemon does.
pub(super) fn convert(
    context: &Context<'_>,
    key: &str,
    service: &Service,
) -> Result<StackService, Fault> {
    context.check_support(key, &service.unsupported)?;
    let mut legacy = service.legacy.clone();
    let spec = spec(context, key, service, &mut legacy)?;
    differences::check(service, &spec)?;
    if let Some(bypass) = access::bypasses(&spec).first() {
        return Err(Fault::new(bypass.to_string()).within("ports"));
    }

    let bytes = spec.to_json().len();
    context.reader.budget.charge(bytes)?;
    if bytes > SPEC_BYTES_MAX {
        return Err(Fault::new(format!(
            "spec of {bytes} bytes is larger than the limit of {SPEC_BYTES_MAX}; put long values into configs"
        )));
    }

    let is_one_shot = context.one_shots.contains(key);
    let has_restart = !service.restart.is_empty() || service.deploy().restart_policy.is_some();
    Ok(StackService {
        has_implied_restart: !has_restart && !is_one_shot && !spec.mode.is_job(),
        key: key.to_owned(),
        spec: spec
            .checked()
            .map_err(|error| Fault::new(error.to_string()))?,
        after: depends_on::conditions(context, service)?,
        needs: depends_on::needs(context, service),
        is_one_shot,
        has_host_network: networks::node_network(service) == Some("host"),
        explicit: explicit_settings(service),
        build: build::convert(context, service).map_err(|fault| fault.within("build"))?,
        binds: mounts::binds(service),
        missing_variables: missing_variables(context, key, service)?,
        legacy,
    })
}

/// Returns the missing variables that may affect a service, with the names that secrets and configs have in the cluster.
fn missing_variables(
    context: &Context<'_>,
    key: &str,
    service: &Service,
) -> Result<Vec<MissingVariable>, Fault> {
    let reader = context.reader;
    let written_as = service.step_of.as_deref().unwrap_or(key);
    let mut found = reader.missing.of_service(&reader.budget, written_as)?;

    let bare = service
        .environment
        .iter()
        .filter(|(_, value)| value.is_none());
    found.extend(bare.map(|(name, _)| MissingVariable {
        setting: Setting::Environment(Some(name.clone())),
        name: name.clone(),
    }));

    for (kind, objects, references) in [
        (Kind::Secret, &context.project.secrets, &service.secrets),
        (Kind::Config, &context.project.configs, &service.configs),
    ] {
        for source in references.iter().map(|reference| &reference.source) {
            let object = objects.get(source);
            let variable = object.and_then(|object| object.environment.as_ref());
            found.extend(reader.missing.behind(variable).map(|name| MissingVariable {
                setting: Setting::File(kind, source.clone()),
                name,
            }));
        }
    }

    for missing in &mut found {
        if let Setting::File(kind, key) = &mut missing.setting {
            let section = if *kind == Kind::Secret {
                Section::Secrets
            } else {
                Section::Configs
            };
            *key = context.file_name(section, key);
        }
    }
    Ok(found)
}

fn explicit_settings(service: &Service) -> ExplicitSettings {
    let update = service.deploy().update_config.as_ref();
    let rollback = service.deploy().rollback_config.as_ref();
    ExplicitSettings {
        order: update.is_some_and(|config| config.order.is_some()),
        failure_action: update.is_some_and(|config| config.failure_action.is_some()),
        pace: update
            .into_iter()
            .chain(rollback)
            .any(|config| config.parallelism.is_some() || config.delay.nanos > 0),
        rollback_order: rollback.is_some_and(|config| config.order.is_some()),
    }
}

fn spec(
    context: &Context<'_>,
    key: &str,
    service: &Service,
    legacy: &mut Legacy,
) -> Result<ServiceSpec, Fault> {
    let name = context.service_name(key);
    context.warn_if_shortened(key, &name);
    let image = match (&service.image, &service.build) {
        (Some(image), _) => image.clone(),
        (None, Some(_)) => format!("{}-{key}", context.project.name).to_lowercase(),
        (None, None) => return Err(Fault::new("no image specified; add image or build")),
    };

    let deploy = service.deploy();
    let task_template = TaskTemplate {
        resources: resources::convert(service)?.into(),
        placement: deploy
            .placement
            .as_ref()
            .map(placement)
            .unwrap_or_default()
            .into(),
        restart_policy: restart_policy(context, key, service, legacy)?,
        networks: networks::attachments(context, key, service, legacy)?,
        log_driver: service.logging.as_ref().map(|logging| LogDriver {
            name: logging.driver.clone(),
            options: logging.options.clone(),
        }),
        container_spec: container::convert(context, service, &image, legacy)?,
        ..TaskTemplate::default()
    };

    let mut labels = labels::convert(context, service)?;
    labels.insert(IMAGE_LABEL.to_owned(), image);
    let ports = ports::convert(service, &mut labels).map_err(|fault| fault.within("ports"))?;

    let mode = mode(service)?;
    let mut update = deploy.update_config.clone();
    // An update treats the exit of a new task as a failure, which is wrong for a service that is meant to complete.
    if context.one_shots.contains(key) && !mode.is_job() {
        let action = &mut update.get_or_insert_default().failure_action;
        action.get_or_insert(FailureAction::Continue);
    }

    Ok(ServiceSpec {
        name,
        labels,
        task_template,
        mode,
        update_config: update.as_ref().map(update_config),
        rollback_config: deploy.rollback_config.as_ref().map(update_config),
        networks: Vec::new(),
        endpoint_spec: Maybe::from(EndpointSpec {
            mode: deploy.endpoint_mode,
            ports,
        }),
    })
}

fn placement(placement: &model::Placement) -> Placement {
    let preferences = placement.preferences.iter().map(|preference| Preference {
        spread: Some(Spread {
            spread_descriptor: preference.spread.clone(),
        }),
    });
    Placement {
        constraints: placement.constraints.clone(),
        max_replicas: placement.max_replicas_per_node,
        platforms: Vec::new(),
        preferences: preferences.collect(),
    }
}

/// Returns `deploy.restart_policy`, or else the equivalent of `restart`.
fn restart_policy(
    context: &Context<'_>,
    key: &str,
    service: &Service,
    legacy: &mut Legacy,
) -> Result<Maybe<RestartPolicy>, Fault> {
    if let Some(policy) = &service.deploy().restart_policy {
        return Ok(Maybe::from(RestartPolicy {
            condition: policy.condition.into(),
            delay: policy.delay.map(|delay| delay.nanos),
            max_attempts: policy.max_attempts,
            window: policy.window.map(|window| window.nanos),
        }));
    }

    let restart = service.restart.as_str();
    let (word, attempts) = restart.split_once(':').unwrap_or((restart, ""));
    let attempts: u64 = match attempts {
        "" => 0,
        text => text
            .parse()
            .map_err(|_| invalid_restart(format!("'{text}' is not a number of attempts")))?,
    };

    let (condition, max_attempts) = match word {
        "" | "no" if context.one_shots.contains(key) => (RestartCondition::None, 0),
        "no" => {
            legacy.ignored.push(("restart: no", Effect::RestartPolicy));
            (RestartCondition::None, 0)
        }
        "" => return Ok(Maybe::default()),
        "always" | "unless-stopped" if attempts > 0 => {
            return Err(invalid_restart(format!(
                "only on-failure accepts a number of attempts, not {word}"
            )));
        }
        "always" | "unless-stopped" => (RestartCondition::Any, 0),
        "on-failure" => (RestartCondition::OnFailure, attempts),
        other => {
            return Err(invalid_restart(format!(
                "unknown policy '{other}', expected no, always, on-failure or unless-stopped"
            )));
        }
    };

    Ok(Maybe::from(RestartPolicy {
        condition,
        max_attempts,
        ..RestartPolicy::default()
    }))
}

fn invalid_restart(reason: String) -> Fault {
    Fault::new(reason).within("restart")
}

fn update_config(config: &model::UpdateConfig) -> UpdateConfig {
    let parallelism = config.parallelism.and_then(|tasks| tasks.try_into().ok());
    UpdateConfig {
        parallelism: parallelism.unwrap_or(1),
        delay: config.delay.nanos,
        failure_action: config.failure_action.unwrap_or_default(),
        monitor: config.monitor.nanos,
        max_failure_ratio: config.max_failure_ratio,
        order: config.order.unwrap_or_default(),
    }
}

fn mode(service: &Service) -> Result<Mode, Fault> {
    let deploy = service.deploy();
    let replicas = deploy.replicas.or(service.scale);

    let mut mode = Mode::default();
    match deploy.mode.as_deref().unwrap_or("replicated") {
        "global" | "global-job" if replicas.is_some() => {
            let reason = "replicas can only be used with replicated or replicated-job mode";
            return Err(Fault::new(reason).within("deploy"));
        }
        "global" => mode.global = Some(Global {}),
        "global-job" => mode.global_job = Some(GlobalJob {}),
        "replicated" => mode.replicated = Some(Replicated { replicas }),
        "replicated-job" => {
            mode.replicated_job = Some(ReplicatedJob {
                max_concurrent: replicas,
                total_completions: replicas,
            });
        }
        other => return Err(Fault::new(format!("unknown mode: {other}")).within("deploy")),
    }
    Ok(mode)
}
