//! Converts a service of a Compose file into its spec. Source: docker/cli, `convert/service.go`.

use serde_json::{Value as Json, json};
use shoal_protocol::spec::ServiceSpec;
use shoal_protocol::spec::validate::NAME_CHARS_MAX;
use shoal_protocol::units::NanoCpus;

use super::{
    Context, build, container, depends_on, labels, mounts, nanos, networks, ports, unsupported,
};
use crate::error::Fault;
use crate::legacy::{Effect, IGNORED_KEYS, Legacy};
use crate::schema::SERVICE;
use crate::stack::{IMAGE_LABEL, ReplicaVolumes, StackService};
use crate::tree::{items, text};

/// The default of `cpu_period` in microseconds. Source: Linux, `cpu.max`.
const CPU_PERIOD_MICROS: u64 = 100_000;

/// Converts a service and checks it as the daemon does.
pub(super) fn convert(context: &Context<'_>, key: &str) -> Result<StackService, Fault> {
    let service = &context.tree["services"][key];
    unsupported::check(context, key, service, SERVICE)?;
    let mut legacy = context.project.legacy.get(key).cloned().unwrap_or_default();
    let ignored = IGNORED_KEYS
        .into_iter()
        .filter(|(key, _)| service.get(key).is_some());
    legacy
        .ignored
        .extend(ignored.map(|(key, pointer)| (key, Effect::Setting(pointer))));
    let spec = spec(context, key, service, &mut legacy)?.to_string();
    context.reader.budget.charge(spec.len())?;
    Ok(StackService {
        key: key.to_owned(),
        spec: ServiceSpec::parse(&spec).map_err(|error| Fault::new(error.to_string()))?,
        after: depends_on::conditions(context, key, service),
        is_one_shot: context.one_shots.contains(key),
        replica_volumes: replica_volumes(context, service),
        build: build::convert(context, service).map_err(|fault| fault.within("build"))?,
        binds: mounts::binds(service),
        legacy,
    })
}

/// Judges a service by its own keys and the file's version, so that no edit of another service changes the answer.
fn replica_volumes(context: &Context<'_>, service: &Json) -> ReplicaVolumes {
    let deploy = &service["deploy"];
    let looks_like_swarm = text(&context.tree["version"]).starts_with('3') || !deploy.is_null();
    if !deploy["placement"].is_null() {
        ReplicaVolumes::PerNode
    } else if looks_like_swarm && service["restart"].is_null() {
        ReplicaVolumes::AsDeployed
    } else {
        ReplicaVolumes::Shared
    }
}

fn spec(
    context: &Context<'_>,
    key: &str,
    service: &Json,
    legacy: &mut Legacy,
) -> Result<Json, Fault> {
    let name = context.name("services", key);
    if name.len() > NAME_CHARS_MAX {
        let remedy = "shorten the name of the stack or of the service";
        return Err(Fault::new(format!(
            "{name}: name must be {NAME_CHARS_MAX} characters or fewer; {remedy}"
        )));
    }
    let image = match service["image"].as_str() {
        Some(image) => image.to_owned(),
        None if service["build"].is_null() => {
            return Err(Fault::new("no image specified; add image or build"));
        }
        None => format!("{}-{key}", context.project.name).to_lowercase(),
    };
    let deploy = &service["deploy"];
    let mut template = json!({
        "Resources": resources(service)?,
        "Placement": placement(&deploy["placement"]),
        "RestartPolicy": restart_policy(context, key, service, legacy)?,
        "Networks": networks::attachments(context, key, service, legacy)?,
        "LogDriver": service.get("logging").map(|log| json!({"Name": log["driver"], "Options": log["options"]})),
    });
    template["ContainerSpec"] = container::convert(context, key, service, &image, legacy)?;
    let mut labels = labels::convert(context, key, service);
    labels.insert(IMAGE_LABEL.to_owned(), image);
    let ports = ports::convert(context, key, service, &mut labels)
        .map_err(|fault| fault.within("ports"))?;
    let mut update = deploy["update_config"].clone();
    // An update takes the exit of a new task for a failure, which is wrong for a service that is meant to complete.
    if context.one_shots.contains(key)
        && !text(&deploy["mode"]).ends_with("-job")
        && update["failure_action"].is_null()
    {
        update["failure_action"] = json!("continue");
    }
    let mut spec = json!({
        "Name": name,
        "Labels": labels,
        "Mode": mode(service)?,
        "UpdateConfig": update_config(&update),
        "RollbackConfig": update_config(&deploy["rollback_config"]),
        "EndpointSpec": {"Mode": deploy["endpoint_mode"], "Ports": ports},
    });
    spec["TaskTemplate"] = template;
    Ok(spec)
}

/// Returns `cpu_quota` in billionths of a core.
fn cpu_quota(service: &Json) -> Option<u64> {
    let period = service["cpu_period"].as_u64().unwrap_or(CPU_PERIOD_MICROS);
    service["cpu_quota"]
        .as_u64()?
        .saturating_mul(1_000_000_000)
        .checked_div(period)
}

fn cpus(text: &Json) -> Result<Json, Fault> {
    let Some(text) = text.as_str() else {
        return Ok(Json::Null);
    };
    let cpus = text
        .parse::<NanoCpus>()
        .map_err(|_| Fault::new(format!("'{text}' is not a number of CPUs")).within("cpus"))?;
    Ok(json!(cpus.0))
}

fn bytes(text: &Json) -> Json {
    text.as_str()
        .and_then(|text| text.parse::<u64>().ok())
        .map_or(Json::Null, Json::from)
}

fn resources(service: &Json) -> Result<Json, Fault> {
    let resources = &service["deploy"]["resources"];
    let limits = &resources["limits"];
    let reservations = &resources["reservations"];
    // Files for `docker compose` have the limits of a container beside its other settings.
    let either = |one: &Json, other: &Json| {
        if one.is_null() {
            other.clone()
        } else {
            one.clone()
        }
    };
    let limited = ["cpus", "cpu_quota", "mem_limit", "pids_limit"]
        .iter()
        .any(|key| !service[key].is_null());
    let reserved = !service["mem_reservation"].is_null();
    let mut converted = json!({});
    if limited || !limits.is_null() {
        let memory = either(&limits["memory"], &service["mem_limit"]);
        let cpus = either(
            &cpus(&either(&limits["cpus"], &service["cpus"]))?,
            &json!(cpu_quota(service)),
        );
        // A negative number means no limit.
        let pids = either(&limits["pids"], &service["pids_limit"]).as_u64();
        converted["Limits"] =
            json!({"NanoCPUs": cpus, "MemoryBytes": bytes(&memory), "Pids": pids});
    }
    if reserved || !reservations.is_null() {
        let generic = items(&reservations["generic_resources"]);
        let generic: Vec<Json> = generic
            .map(|resource| &resource["discrete_resource_spec"])
            .map(|resource| json!({"DiscreteResourceSpec": {"Kind": resource["kind"], "Value": resource["value"]}}))
            .collect();
        let memory = either(&reservations["memory"], &service["mem_reservation"]);
        converted["Reservations"] = json!({"NanoCPUs": cpus(&reservations["cpus"])?, "MemoryBytes": bytes(&memory),
            "GenericResources": generic});
    }
    Ok(converted)
}

fn placement(placement: &Json) -> Json {
    let preferences = items(&placement["preferences"]);
    let preferences: Vec<Json> = preferences
        .map(|preference| json!({"Spread": {"SpreadDescriptor": preference["spread"]}}))
        .collect();
    json!({"Constraints": placement["constraints"], "Preferences": preferences,
        "MaxReplicas": placement["max_replicas_per_node"]})
}

/// Returns the policy of `deploy`, or else the one that `restart` stands for.
fn restart_policy(
    context: &Context<'_>,
    key: &str,
    service: &Json,
    legacy: &mut Legacy,
) -> Result<Json, Fault> {
    if let Some(policy) = service["deploy"].get("restart_policy") {
        let condition = policy["condition"]
            .as_str()
            .map(|condition| match condition {
                "no" => "none",
                "always" | "unless-stopped" => "any",
                other => other,
            });
        return Ok(
            json!({"Condition": condition, "Delay": nanos(&policy["delay"]),
            "MaxAttempts": policy["max_attempts"], "Window": nanos(&policy["window"])}),
        );
    }
    let restart = service["restart"].as_str().unwrap_or_default();
    let (word, attempts) = restart.split_once(':').unwrap_or((restart, ""));
    let fault = |reason: String| Fault::new(reason).within("restart");
    let attempts = match attempts {
        "" => Json::Null,
        text => match text.parse::<u64>() {
            Ok(0) => Json::Null,
            Ok(count) => json!(count),
            Err(_) => return Err(fault(format!("'{text}' is not a number of attempts"))),
        },
    };
    match word {
        "" | "no" if context.one_shots.contains(key) => Ok(json!({"Condition": "none"})),
        "no" => {
            legacy
                .ignored
                .push(("restart: no", Effect::Setting("/RestartPolicy")));
            Ok(json!({"Condition": "none"}))
        }
        "" if !may_be_one_off(service) => Ok(Json::Null),
        // As with Compose, a command that has done its work does not run again. A task that fails is still replaced.
        "" => {
            legacy.has_implied_restart = true;
            Ok(json!({"Condition": "on-failure"}))
        }
        "always" | "unless-stopped" if !attempts.is_null() => Err(fault(format!(
            "only on-failure takes a number of attempts, not {word}"
        ))),
        "always" | "unless-stopped" => Ok(json!({"Condition": "any"})),
        "on-failure" => Ok(json!({"Condition": "on-failure", "MaxAttempts": attempts})),
        other => Err(fault(format!(
            "unknown policy '{other}', expected no, always, on-failure or unless-stopped"
        ))),
    }
}

/// Returns true for a service with a command of its own and no sign of being a server. A server has to restart even
/// after status 0, which is how it exits when something outside of the cluster stops it.
fn may_be_one_off(service: &Json) -> bool {
    let has = |key: &&str| !service[key].is_null();
    ["command", "entrypoint"].iter().any(has)
        && !["deploy", "expose", "healthcheck", "ports"].iter().any(has)
}

fn update_config(config: &Json) -> Json {
    if config.is_null() {
        return Json::Null;
    }
    json!({"Parallelism": config["parallelism"].as_u64().unwrap_or(1), "Delay": nanos(&config["delay"]),
        "FailureAction": config["failure_action"], "Monitor": nanos(&config["monitor"]),
        "MaxFailureRatio": config["max_failure_ratio"], "Order": config["order"]})
}

fn mode(service: &Json) -> Result<Json, Fault> {
    let deploy = &service["deploy"];
    let replicas = if deploy["replicas"].is_null() {
        &service["scale"]
    } else {
        &deploy["replicas"]
    };
    let mode = deploy["mode"].as_str().unwrap_or("replicated");
    let fault = |reason: &str| Err(Fault::new(reason).within("deploy"));
    match mode {
        "global" | "global-job" if !replicas.is_null() => {
            fault("replicas can only be used with replicated or replicated-job mode")
        }
        "global" => Ok(json!({"Global": {}})),
        "global-job" => Ok(json!({"GlobalJob": {}})),
        "replicated-job" => {
            Ok(json!({"ReplicatedJob": {"MaxConcurrent": replicas, "TotalCompletions": replicas}}))
        }
        "replicated" => Ok(json!({"Replicated": {"Replicas": replicas}})),
        other => fault(&format!("unknown mode: {other}")),
    }
}
