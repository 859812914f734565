//! The container of a service: its command, variables, health check and privileges.

use std::collections::BTreeSet;

use shoal_protocol::spec::container::{Dns, NamespaceMode, Privileges, Ulimit};
use shoal_protocol::spec::security::SecurityOption;
use shoal_protocol::spec::templates::{self, TaskContext};
use shoal_protocol::spec::{ContainerSpec, Healthcheck, Maybe};

use super::{Context, devices, mounts, secrets};
use crate::error::Fault;
use crate::legacy::Legacy;
use crate::model::{self, Service};

/// A template that expands to `{{`.
const ESCAPED_BRACES: &str = r#"{{"{{"}}"#;

pub(super) fn convert(
    context: &Context<'_>,
    service: &Service,
    image: &str,
    legacy: &mut Legacy,
) -> Result<ContainerSpec, Fault> {
    let (capability_add, capability_drop) = capabilities(&service.cap_add, &service.cap_drop);

    let mut environment = BTreeSet::new();
    for (name, value) in &service.environment {
        let variable = variable(name, value.as_deref());
        environment.insert(variable.map_err(|fault| fault.within(name).within("environment"))?);
    }

    // In a spec an empty list means the image's entrypoint, and one empty word means none.
    let command = match service.entrypoint.as_deref() {
        None => Vec::new(),
        Some([]) => vec![String::new()],
        Some(words) => words.to_vec(),
    };

    let hosts = service
        .extra_hosts
        .iter()
        .filter_map(|host| host.split_once(':'))
        .map(|(name, address)| format!("{address} {name}"));

    let container = ContainerSpec {
        image: image.to_owned(),
        resolved_images: Vec::new(),
        command,
        args: service.command.clone().unwrap_or_default(),
        hostname: service.hostname.clone(),
        hosts: hosts.collect(),
        dns: dns(service),
        healthcheck: service.healthcheck.as_ref().map(healthcheck).transpose()?,
        env: environment.into_iter().collect(),
        labels: context.labels(&service.labels),
        dir: service.working_dir.clone(),
        user: service.user.clone(),
        groups: service.group_add.clone(),
        mounts: mounts::convert(context, service, legacy)?,
        stop_grace_period: service.stop_grace_period.map(|period| period.nanos),
        stop_signal: service.stop_signal.clone(),
        tty: service.tty,
        open_stdin: service.stdin_open,
        secrets: secrets::secret_references(context, service)?,
        configs: secrets::config_references(context, service)?,
        read_only: service.read_only,
        privileges: Some(privileges(service)?),
        privileged: service.privileged,
        devices: devices::mappings(service)?,
        device_requests: devices::requests(service)?,
        pid_mode: namespace_mode(&service.pid),
        ipc_mode: namespace_mode(&service.ipc),
        oom_score_adj: service.oom_score_adj,
        isolation: service.isolation,
        init: service.init,
        sysctls: service.sysctls.clone(),
        capability_add,
        capability_drop,
        ulimits: service.ulimits.iter().map(ulimit).collect(),
    };
    Ok(container.without_shadowed_variables())
}

/// Returns a variable as `NAME=VALUE`. Nodes expand Swarm's templates in values, so any other template is escaped.
fn variable(name: &str, value: Option<&str>) -> Result<String, Fault> {
    let Some(value) = value else {
        return Ok(name.to_owned());
    };
    let variable = format!("{name}={value}");
    let Some((_, actions)) = value.split_once("{{") else {
        return Ok(variable);
    };

    let refers_to_task = refers_to_task(actions);
    let is_escaped = actions.trim_start().starts_with(['"', '`']);

    let trial = ContainerSpec {
        env: vec![variable.clone()],
        ..ContainerSpec::default()
    };
    match templates::expand(&trial, &TaskContext::default()) {
        Ok(_) if refers_to_task || is_escaped => Ok(variable),
        // The trial lacks the service's labels, so leave this case to the validation of the whole spec.
        Err(_) if actions.contains(".Service.Labels") => Ok(variable),
        Err(error) if refers_to_task => Err(Fault::new(format!(
            "{error}; to escape a plain {{{{, write {ESCAPED_BRACES}"
        ))),
        Ok(_) | Err(_) => Ok(format!("{name}={}", value.replace("{{", ESCAPED_BRACES))),
    }
}

/// Reports whether a template refers to a field of Swarm's task context.
fn refers_to_task(template: &str) -> bool {
    const ROOTS: [&str; 3] = [".Service.", ".Node.", ".Task."];
    template
        .split(|char: char| !char.is_alphanumeric() && char != '.')
        .any(|word| ROOTS.iter().any(|root| word.starts_with(root)))
}

/// Converts `security_opt`.
fn privileges(service: &Service) -> Result<Privileges, Fault> {
    let mut privileges = Privileges {
        credential_spec: service.credential_spec,
        ..Privileges::default()
    };

    for (index, option) in service.security_opt.iter().enumerate() {
        match option.parse::<SecurityOption>() {
            // An explicit default would change the spec, and so restart the tasks of deployed stacks.
            Ok(parsed) if parsed.is_default_profile() => {}
            Ok(parsed) => parsed.apply(&mut privileges),
            Err(error) => {
                let reason = format!(
                    "this value of {} is not supported; remove it to accept the default confinement, or {error}",
                    error.name
                );
                return Err(Fault::new(reason).at(index).within("security_opt"));
            }
        }
    }

    Ok(privileges)
}

/// Converts `pid` or `ipc`. The schema has refused the values that name another container.
fn namespace_mode(value: &str) -> NamespaceMode {
    if value == "host" {
        NamespaceMode::Host
    } else {
        NamespaceMode::Private
    }
}

fn dns(service: &Service) -> Maybe<Dns> {
    let dns = Dns {
        nameservers: service.dns.clone(),
        search: service.dns_search.clone(),
        options: service.dns_opt.clone(),
    };
    if dns == Dns::default() {
        Maybe::default()
    } else {
        dns.into()
    }
}

fn ulimit((name, limit): (&String, &model::Ulimit)) -> Ulimit {
    let (soft, hard) = match *limit {
        model::Ulimit::Both(limit) => (limit, limit),
        model::Ulimit::Each { soft, hard } => (soft, hard),
    };
    Ulimit {
        name: name.clone(),
        soft,
        hard,
    }
}

/// Normalizes capabilities. One that is added is never dropped. Source: docker/cli, `opts.EffectiveCapAddCapDrop`.
fn capabilities(add: &[String], drop: &[String]) -> (Vec<String>, Vec<String>) {
    let add = capability_set(add);
    let drop = capability_set(drop).difference(&add).cloned().collect();
    (add.into_iter().collect(), drop)
}

/// Returns the canonical names of capabilities. `ALL` replaces all others.
fn capability_set(list: &[String]) -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    for name in list {
        let name = name.trim().to_uppercase();
        if name == "ALL" {
            return BTreeSet::from([name]);
        }

        if name.starts_with("CAP_") {
            names.insert(name);
        } else {
            names.insert(format!("CAP_{name}"));
        }
    }
    names
}

fn healthcheck(check: &model::Healthcheck) -> Result<Healthcheck, Fault> {
    if check.disable {
        return Ok(Healthcheck {
            test: vec!["NONE".to_owned()],
            ..Healthcheck::default()
        });
    }

    let kind = check.test.first().map_or("CMD", String::as_str);
    if !["NONE", "CMD", "CMD-SHELL"].contains(&kind) {
        let reason = format!(
            "a list must begin with CMD or CMD-SHELL, not '{kind}'; a string needs neither"
        );
        return Err(Fault::new(reason).within("test").within("healthcheck"));
    }

    Ok(Healthcheck {
        test: check.test.clone(),
        interval: check.interval.nanos,
        timeout: check.timeout.nanos,
        retries: check.retries,
        start_period: check.start_period.nanos,
        start_interval: check.start_interval.nanos,
    })
}
