//! The container of a service: its command, variables, health check and privileges.

use std::collections::BTreeSet;

use serde_json::{Value as Json, json};
use shoal_protocol::spec::ContainerSpec;
use shoal_protocol::spec::templates::{self, TaskContext};

use super::{Context, mounts, nanos, secrets};
use crate::error::Fault;
use crate::legacy::Legacy;
use crate::tree::{entries, items, strings, text, texts};

/// A template that expands to `{{`.
const ESCAPED_BRACES: &str = r#"{{"{{"}}"#;

pub(super) fn convert(
    context: &Context<'_>,
    key: &str,
    service: &Json,
    image: &str,
    legacy: &mut Legacy,
) -> Result<Json, Fault> {
    let (add, drop) = capabilities(&service["cap_add"], &service["cap_drop"]);
    let environment: BTreeSet<String> = entries(&service["environment"])
        .map(|(name, value)| {
            variable(name, value).map_err(|fault| fault.within(name).within("environment"))
        })
        .collect::<Result<_, _>>()?;
    // In a spec an empty list means the image's entrypoint, and one empty word means none.
    let entrypoint = if service["entrypoint"] == json!([]) {
        &json!([""])
    } else {
        &service["entrypoint"]
    };
    let hosts = texts(&service["extra_hosts"]);
    let hosts = hosts
        .filter_map(|host| host.split_once(':'))
        .map(|(name, address)| format!("{address} {name}"));
    let ulimits = entries(&service["ulimits"]).map(|(name, limit)| {
        let part = |part: &str| limit.get(part).unwrap_or(limit).clone();
        json!({"Name": name, "Soft": part("soft"), "Hard": part("hard")})
    });
    let dns = ["dns", "dns_search", "dns_opt"].map(|key| &service[key]);
    let has_dns = dns.iter().any(|list| !list.is_null());
    Ok(json!({
        "Image": image,
        "Command": entrypoint,
        "Args": service["command"],
        "Hostname": service["hostname"],
        "Hosts": hosts.collect::<Vec<_>>(),
        "DNSConfig": has_dns.then(|| json!({"Nameservers": dns[0], "Search": dns[1], "Options": dns[2]})),
        "Healthcheck": healthcheck(service.get("healthcheck"))?,
        "Env": environment,
        "Labels": context.labels(&service["labels"]),
        "Dir": service["working_dir"],
        "User": service["user"],
        "Groups": service["group_add"],
        "Mounts": mounts::convert(context, service, legacy)?,
        "StopGracePeriod": nanos(&service["stop_grace_period"]),
        "StopSignal": service["stop_signal"],
        "TTY": service["tty"],
        "OpenStdin": service["stdin_open"],
        "Secrets": secrets::references(context, service, "secrets")?,
        "Configs": secrets::references(context, service, "configs")?,
        "ReadOnly": service["read_only"],
        "Privileges": privileges(context, key, service),
        "Privileged": service["privileged"],
        "Devices": items(&service["devices"]).map(device).collect::<Result<Vec<_>, _>>()?,
        "OomScoreAdj": service["oom_score_adj"],
        "Isolation": service["isolation"],
        "Init": service["init"],
        "Sysctls": strings(&service["sysctls"]),
        "CapabilityAdd": add,
        "CapabilityDrop": drop,
        "Ulimits": ulimits.collect::<Vec<_>>(),
    }))
}

/// Returns a variable as `NAME=VALUE`. Nodes expand Swarm's templates in values, so the application's are escaped.
fn variable(name: &str, value: &Json) -> Result<String, Fault> {
    let Some(value) = value.as_str() else {
        return Ok(name.to_owned());
    };
    let variable = format!("{name}={value}");
    let Some((_, actions)) = value.split_once("{{") else {
        return Ok(variable);
    };
    let mut words = actions.split(|char: char| !char.is_alphanumeric() && char != '.');
    let uses_task = words.any(|word| {
        [".Service.", ".Node.", ".Task."]
            .iter()
            .any(|root| word.starts_with(root))
    });
    let is_escaped = actions.trim_start().starts_with(['"', '`']);
    let trial = ContainerSpec {
        env: vec![variable.clone()],
        ..ContainerSpec::default()
    };
    match templates::expand(&trial, &TaskContext::default()) {
        Ok(_) if uses_task || is_escaped => Ok(variable),
        // The labels of the service are missing in the trial, so the check of the whole spec decides.
        Err(_) if actions.contains(".Service.Labels") => Ok(variable),
        Err(error) if uses_task => Err(Fault::new(format!(
            "{error}; to escape a plain {{{{, write {ESCAPED_BRACES}"
        ))),
        Ok(_) | Err(_) => Ok(format!("{name}={}", value.replace("{{", ESCAPED_BRACES))),
    }
}

/// Converts `security_opt`. Source: moby, `parseSecurityOpt`.
fn privileges(context: &Context<'_>, key: &str, service: &Json) -> Json {
    let mut privileges = json!({"CredentialSpec": service["credential_spec"]});
    for option in texts(&service["security_opt"]) {
        match option.split_once(['=', ':']).unwrap_or((option, "true")) {
            ("no-new-privileges", "true" | "True" | "1") => privileges["NoNewPrivileges"] = true.into(),
            ("no-new-privileges", "false" | "False" | "0") => privileges["NoNewPrivileges"] = false.into(),
            ("seccomp", "unconfined") => privileges["Seccomp"] = json!({"Mode": "unconfined"}),
            ("apparmor", "unconfined") => privileges["AppArmor"] = json!({"Mode": "disabled"}),
            ("label", "disable") => privileges["SELinuxContext"] = json!({"Disable": true}),
            ("seccomp", "builtin") | ("apparmor", "docker-default") => {}
            _ => context.warn(
                key,
                &format!(
                    "ignoring security_opt {option}: tasks have the default profiles or none; remove it, or use \
                 seccomp=unconfined, apparmor=unconfined or label=disable"
                ),
            ),
        }
    }
    privileges
}

fn device(device: &Json) -> Result<Json, Fault> {
    let source = text(&device["source"]);
    if !source.starts_with('/') {
        return Err(Fault::new(format!(
            "'{source}' is not a path; name the device's file in /dev"
        ))
        .within("devices"));
    }
    Ok(
        json!({"PathOnHost": source, "PathInContainer": device["target"], "CgroupPermissions": device["permissions"]}),
    )
}

/// Normalizes capabilities. What is added is not dropped. Source: docker/cli, `opts.EffectiveCapAddCapDrop`.
fn capabilities(add: &Json, drop: &Json) -> (BTreeSet<String>, BTreeSet<String>) {
    let read = |list: &Json| -> BTreeSet<String> {
        let names = texts(list).map(|name| {
            let name = name.trim().to_uppercase();
            if name == "ALL" || name.starts_with("CAP_") {
                name
            } else {
                format!("CAP_{name}")
            }
        });
        let names: BTreeSet<String> = names.collect();
        if names.contains("ALL") {
            BTreeSet::from(["ALL".to_owned()])
        } else {
            names
        }
    };
    let add = read(add);
    let drop = read(drop);
    let drop = drop.difference(&add).cloned().collect();
    (add, drop)
}

fn healthcheck(check: Option<&Json>) -> Result<Json, Fault> {
    let Some(check) = check else {
        return Ok(Json::Null);
    };
    if check["disable"] == true {
        return Ok(json!({"Test": ["NONE"]}));
    }
    let kind = check["test"][0].as_str().unwrap_or("CMD");
    if !["NONE", "CMD", "CMD-SHELL"].contains(&kind) {
        let reason =
            format!("a list begins with CMD or CMD-SHELL, not '{kind}'; a text needs neither");
        return Err(Fault::new(reason).within("test").within("healthcheck"));
    }
    Ok(
        json!({"Test": check["test"], "Timeout": nanos(&check["timeout"]), "Interval": nanos(&check["interval"]),
        "StartPeriod": nanos(&check["start_period"]), "StartInterval": nanos(&check["start_interval"]),
        "Retries": check["retries"]}),
    )
}
