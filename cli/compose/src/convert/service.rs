//! A service of a Compose file as the JSON that Docker's client sends. Source: docker/cli, `convert/service.go`.

use std::collections::BTreeSet;

use serde_json::{Value as Json, json};
use shoal_protocol::spec::file::MODE_DEFAULT;
use shoal_protocol::spec::{NodeNetwork, PortSettings, PublishedPort, ServiceSpec, Transport};
use shoal_protocol::units::{NanoCpus, Nanos};

use super::{Namespace, mounts, service_labels, strings};
use crate::error::Fault;
use crate::order;

/// Stands for an identifier until the cluster has given one.
const NO_ID: &str = "0";

/// Converts a service and checks it as the daemon does.
pub(super) fn convert(space: &Namespace<'_>, tree: &Json, name: &str) -> Result<ServiceSpec, Fault> {
    let service = &tree["services"][name];
    if service["image"].as_str().is_none_or(str::is_empty) {
        let reason = match service["build"].is_null() {
            true => "no image specified",
            false => {
                "no image specified: a cluster builds none, so build it, get it to the nodes, and name it with image"
            }
        };
        return Err(Fault::new(0, reason));
    }
    let deploy = &service["deploy"];
    let mut template = json!({
        "ContainerSpec": container(space, tree, service)?,
        "Resources": resources(service)?,
        "Placement": placement(&deploy["placement"]),
        "RestartPolicy": restart(tree, service, name)?,
        "Networks": networks(space, tree, service, name)?,
    });
    if let Some(logging) = service.get("logging") {
        template["LogDriver"] = json!({"Name": logging["driver"], "Options": logging["options"]});
    }
    let spec = json!({
        "Name": space.scope(name),
        "Labels": with_addresses(json!(service_labels(space, service)), service).map_err(|fault| fault.within("ports"))?,
        "TaskTemplate": template,
        "Mode": mode(service)?,
        "UpdateConfig": update(&update_config(tree, name, deploy))?,
        "RollbackConfig": update(&deploy["rollback_config"])?,
        "EndpointSpec": endpoint(service),
    });
    ServiceSpec::parse(&spec.to_string()).map_err(|error| Fault::new(0, error.to_string()))
}

/// Adds the labels that limit ports to their addresses. A label of the file itself counts more.
fn with_addresses(mut labels: Json, service: &Json) -> Result<Json, Fault> {
    let own = labels
        .as_object()
        .into_iter()
        .flatten()
        .map(|(name, _)| name)
        .filter(|name| name.starts_with("shoal.publish."));
    let own: BTreeSet<PublishedPort> = own.filter_map(|name| PortSettings::port_of(name)).collect();
    for port in service["ports"].as_array().into_iter().flatten() {
        let text = port["host_ip"].as_str().map_or_else(|| port["host_ip"].to_string(), str::to_owned);
        if port["host_ip"].is_null() || text.is_empty() {
            continue;
        }
        let address = crate::normalize::host_ip(&text).map_err(|reason| Fault::new(0, reason))?;
        if address.is_unspecified() {
            continue;
        }
        let number = port["published"].as_u64().and_then(|number| u16::try_from(number).ok());
        let Some(number) = number.filter(|number| *number != 0 && port["mode"] != "host") else {
            let remedy = "name a published port and leave out 'mode: host', or leave out the address";
            return Err(Fault::new(0, format!("the port for {address} would be open on all addresses; {remedy}")));
        };
        let is_udp = port["protocol"].as_str().is_some_and(|protocol| protocol.eq_ignore_ascii_case("udp"));
        let published = PublishedPort { number, transport: if is_udp { Transport::Udp } else { Transport::Tcp } };
        if !own.contains(&published) {
            for (name, value) in (PortSettings { address: Some(address), ..PortSettings::default() }).labels(published)
            {
                labels[name] = value.into();
            }
        }
    }
    Ok(labels)
}

fn container(space: &Namespace<'_>, tree: &Json, service: &Json) -> Result<Json, Fault> {
    let (add, drop) = capabilities(&service["cap_add"], &service["cap_drop"]);
    let environment = service["environment"].as_object().into_iter().flatten();
    let environment: BTreeSet<String> = environment
        .map(|(name, value)| value.as_str().map_or_else(|| name.clone(), |value| format!("{name}={value}")))
        .collect();
    let hosts = words(&service["extra_hosts"]);
    let hosts = hosts.filter_map(|host| host.split_once(':')).map(|(name, address)| format!("{address} {name}"));
    let ulimits = service["ulimits"].as_object().into_iter().flatten();
    let ulimits = ulimits.map(|(name, limit)| {
        let part = |part: &str| limit.get(part).unwrap_or(limit).clone();
        json!({"Name": name, "Soft": part("soft"), "Hard": part("hard")})
    });
    let dns = ["dns", "dns_search", "dns_opt"].map(|key| &service[key]);
    let has_dns = dns.iter().any(|list| !list.is_null());
    Ok(json!({
        "Image": service["image"],
        "Command": service["entrypoint"],
        "Args": service["command"],
        "Hostname": service["hostname"],
        "Hosts": hosts.collect::<Vec<_>>(),
        "DNSConfig": has_dns.then(|| json!({"Nameservers": dns[0], "Search": dns[1], "Options": dns[2]})),
        "Healthcheck": healthcheck(service.get("healthcheck"))?,
        "Env": environment,
        "Labels": space.labels(&service["labels"]),
        "Dir": service["working_dir"],
        "User": service["user"],
        "Groups": service["group_add"],
        "Mounts": mounts::convert(space, tree, service)?,
        "StopGracePeriod": nanos(&service["stop_grace_period"])?,
        "StopSignal": service["stop_signal"],
        "TTY": service["tty"],
        "OpenStdin": service["stdin_open"],
        "Secrets": references(space, tree, service, "secrets")?,
        "Configs": references(space, tree, service, "configs")?,
        "ReadOnly": service["read_only"],
        "Privileges": {"CredentialSpec": service["credential_spec"]},
        "Isolation": service["isolation"],
        "Init": service["init"],
        "Sysctls": strings(&service["sysctls"]),
        "CapabilityAdd": add,
        "CapabilityDrop": drop,
        "Ulimits": ulimits.collect::<Vec<_>>(),
    }))
}

fn words(list: &Json) -> impl Iterator<Item = &str> {
    list.as_array().into_iter().flatten().filter_map(Json::as_str)
}

/// Returns the nanoseconds of a duration; `null` if there is none.
fn nanos(text: &Json) -> Result<Json, Fault> {
    let Some(text) = text.as_str() else { return Ok(Json::Null) };
    text.parse::<Nanos>().map(|nanos| json!(nanos.0)).map_err(|reason| Fault::new(0, reason))
}

fn cpus(text: &Json) -> Result<Json, Fault> {
    let Some(text) = text.as_str() else { return Ok(Json::Null) };
    let cpus =
        text.parse::<NanoCpus>().map_err(|_| Fault::new(0, format!("'{text}' is no number of CPUs")).within("cpus"))?;
    Ok(json!(cpus.0))
}

fn bytes(text: &Json) -> Json {
    text.as_str().and_then(|text| text.parse::<u64>().ok()).map_or(Json::Null, Json::from)
}

/// Normalises capabilities. What is added is not dropped. Source: docker/cli, `opts.EffectiveCapAddCapDrop`.
fn capabilities(add: &Json, drop: &Json) -> (BTreeSet<String>, BTreeSet<String>) {
    let read = |list: &Json| -> BTreeSet<String> {
        let names = words(list).map(|name| {
            let name = name.trim().to_uppercase();
            if name == "ALL" || name.starts_with("CAP_") { name } else { format!("CAP_{name}") }
        });
        let names: BTreeSet<String> = names.collect();
        if names.contains("ALL") { BTreeSet::from(["ALL".to_owned()]) } else { names }
    };
    let add = read(add);
    let drop = read(drop);
    let drop = drop.difference(&add).cloned().collect();
    (add, drop)
}

fn healthcheck(check: Option<&Json>) -> Result<Json, Fault> {
    let Some(check) = check else { return Ok(Json::Null) };
    if check["disable"] == true {
        let has_test = !check["test"].is_null();
        let reason = "test and disable can't be set at the same time";
        return if has_test { Err(Fault::new(0, reason).within("healthcheck")) } else { Ok(json!({"Test": ["NONE"]})) };
    }
    let kind = check["test"][0].as_str().unwrap_or("CMD");
    if !["NONE", "CMD", "CMD-SHELL"].contains(&kind) {
        let reason = format!("a list begins with CMD or CMD-SHELL, not '{kind}'; a text needs neither");
        return Err(Fault::new(0, reason).within("test").within("healthcheck"));
    }
    Ok(json!({"Test": check["test"], "Timeout": nanos(&check["timeout"])?, "Interval": nanos(&check["interval"])?,
        "StartPeriod": nanos(&check["start_period"])?, "StartInterval": nanos(&check["start_interval"])?,
        "Retries": check["retries"]}))
}

fn resources(service: &Json) -> Result<Json, Fault> {
    let resources = &service["deploy"]["resources"];
    let limits = &resources["limits"];
    let reservations = &resources["reservations"];
    // Files for `docker compose` have the limits of a container beside its other settings.
    let either = |one: &Json, other: &Json| if one.is_null() { other.clone() } else { one.clone() };
    let limited =
        [&service["cpus"], &service["mem_limit"], &service["pids_limit"]].iter().any(|limit| !limit.is_null());
    let reserved = !service["mem_reservation"].is_null();
    let mut converted = json!({});
    if limited || !limits.is_null() {
        let memory = either(&limits["memory"], &service["mem_limit"]);
        converted["Limits"] = json!({"NanoCPUs": cpus(&either(&limits["cpus"], &service["cpus"]))?,
            "MemoryBytes": bytes(&memory), "Pids": either(&limits["pids"], &service["pids_limit"])});
    }
    if reserved || !reservations.is_null() {
        let generic = reservations["generic_resources"].as_array().into_iter().flatten();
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
    let preferences = placement["preferences"].as_array().into_iter().flatten();
    let preferences: Vec<Json> =
        preferences.map(|preference| json!({"Spread": {"SpreadDescriptor": preference["spread"]}})).collect();
    json!({"Constraints": placement["constraints"], "Preferences": preferences,
        "MaxReplicas": placement["max_replicas_per_node"]})
}

/// Returns the policy of `deploy`, else what `restart` means. A service that others want to see completed must not
/// begin again.
fn restart(tree: &Json, service: &Json, name: &str) -> Result<Json, Fault> {
    if let Some(policy) = service["deploy"].get("restart_policy") {
        return Ok(json!({"Condition": policy["condition"], "Delay": nanos(&policy["delay"])?,
            "MaxAttempts": policy["max_attempts"], "Window": nanos(&policy["window"])?}));
    }
    let restart = service["restart"].as_str().unwrap_or_default();
    let (word, attempts) = restart.split_once(':').unwrap_or((restart, ""));
    let fault = |reason: String| Fault::new(0, reason).within("restart");
    let attempts = match attempts {
        "" => Json::Null,
        text => match text.parse::<u64>() {
            Ok(0) => Json::Null,
            Ok(count) => json!(count),
            Err(_) => return Err(fault(format!("'{text}' is no number of attempts"))),
        },
    };
    match word {
        "" | "no" if order::has_to_complete(tree, name) => Ok(json!({"Condition": "none"})),
        "" | "no" => Ok(Json::Null),
        "always" | "unless-stopped" if !attempts.is_null() => {
            Err(fault(format!("only on-failure takes a number of attempts, not {word}")))
        }
        "always" | "unless-stopped" => Ok(json!({"Condition": "any"})),
        "on-failure" => Ok(json!({"Condition": "on-failure", "MaxAttempts": attempts})),
        other => Err(fault(format!("unknown policy '{other}', expected no, always, on-failure or unless-stopped"))),
    }
}

/// An update takes the end of a new task for a failure, after which the old version would run again. That is wrong for
/// a service that others expect to end.
fn update_config(tree: &Json, name: &str, deploy: &Json) -> Json {
    let mut config = deploy["update_config"].clone();
    if order::has_to_complete(tree, name) && config.get("failure_action").is_none() {
        config["failure_action"] = json!("continue");
    }
    config
}

fn update(policy: &Json) -> Result<Json, Fault> {
    if policy.is_null() {
        return Ok(Json::Null);
    }
    Ok(json!({"Parallelism": policy["parallelism"].as_u64().unwrap_or(1), "Delay": nanos(&policy["delay"])?,
        "FailureAction": policy["failure_action"], "Monitor": nanos(&policy["monitor"])?,
        "MaxFailureRatio": policy["max_failure_ratio"], "Order": policy["order"]}))
}

fn mode(service: &Json) -> Result<Json, Fault> {
    let deploy = &service["deploy"];
    let replicas = if deploy["replicas"].is_null() { &service["scale"] } else { &deploy["replicas"] };
    let mode = deploy["mode"].as_str().unwrap_or("replicated");
    let fault = |reason: &str| Err(Fault::new(0, reason).within("deploy"));
    match mode {
        "global" | "global-job" if !replicas.is_null() => {
            fault("replicas can only be used with replicated or replicated-job mode")
        }
        "global" => Ok(json!({"Global": {}})),
        "global-job" => Ok(json!({"GlobalJob": {}})),
        "replicated-job" => Ok(json!({"ReplicatedJob": {"MaxConcurrent": replicas, "TotalCompletions": replicas}})),
        "replicated" => Ok(json!({"Replicated": {"Replicas": replicas}})),
        other => fault(&format!("unknown mode: {other}")),
    }
}

fn endpoint(service: &Json) -> Json {
    let text = |port: &Json, key: &str| port[key].as_str().unwrap_or_default().to_owned();
    let mut ports: Vec<&Json> = service["ports"].as_array().into_iter().flatten().collect();
    ports.sort_by_key(|port| {
        let number = |key: &str| port[key].as_u64().unwrap_or_default();
        (number("published"), number("target"), text(port, "protocol"), text(port, "mode"))
    });
    let ports: Vec<Json> = ports
        .into_iter()
        .map(|port| {
            json!({"Protocol": port["protocol"], "TargetPort": port["target"], "PublishedPort": port["published"],
                "PublishMode": port["mode"]})
        })
        .collect();
    json!({"Mode": service["deploy"]["endpoint_mode"], "Ports": ports})
}

fn networks(space: &Namespace<'_>, tree: &Json, service: &Json, name: &str) -> Result<Vec<Json>, Fault> {
    let only_default = serde_json::Map::from_iter([("default".to_owned(), Json::Null)]);
    let attached = service["networks"].as_object().filter(|networks| !networks.is_empty()).unwrap_or(&only_default);
    let mut networks = Vec::new();
    for (key, settings) in attached {
        if key != "default" && tree["networks"].get(key).is_none() {
            let reason = format!("undefined network '{key}': define it under the top-level networks");
            return Err(Fault::new(0, reason).within("networks"));
        }
        let target = space.name_of(key, &tree["networks"][key]);
        let mut aliases: Vec<&str> = words(&settings["aliases"]).collect();
        if NodeNetwork::named(&target).is_none() {
            aliases.push(name);
        }
        networks.push(json!({"Target": target, "Aliases": aliases, "DriverOpts": strings(&settings["driver_opts"])}));
    }
    networks.sort_by_key(|network| network["Target"].as_str().map(str::to_owned));
    Ok(networks)
}

/// Returns the secrets or configs of a service, sorted by their names in the cluster.
fn references(space: &Namespace<'_>, tree: &Json, service: &Json, section: &str) -> Result<Vec<Json>, Fault> {
    let prefix = if section == "secrets" { "Secret" } else { "Config" };
    let mut references = Vec::new();
    for (place, file) in service[section].as_array().into_iter().flatten().enumerate() {
        let source = file["source"].as_str().unwrap_or_default();
        let Some(object) = tree[section].get(source) else {
            let reason =
                format!("undefined {} '{source}': define it under the top-level {section}", prefix.to_lowercase());
            return Err(Fault::new(0, reason).at(place).within(section));
        };
        let text = |key: &str, default: &str| file[key].as_str().unwrap_or(default).to_owned();
        let target = json!({"Name": text("target", source), "UID": text("uid", "0"), "GID": text("gid", "0"),
            "Mode": file["mode"].as_u64().unwrap_or(MODE_DEFAULT.into())});
        references.push(json!({"File": target, format!("{prefix}ID"): NO_ID,
            format!("{prefix}Name"): space.name_of(source, object)}));
    }
    references.sort_by_key(|reference| reference[format!("{prefix}Name")].as_str().map(str::to_owned));
    Ok(references)
}
