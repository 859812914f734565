//! The command `shoal service inspect`.

use std::fmt::Write;

use serde_json::Value;
use shoal_protocol::Kind;
use shoal_protocol::docker_api::{Service, UpdateStatus};
use shoal_protocol::json::read_value;
use shoal_protocol::spec::container::Ulimit;
use shoal_protocol::spec::{
    ContainerSpec, Healthcheck, LogDriver, ModeKind, Placement, PortConfig, Reservations,
    Resources, UpdateConfig,
};
use shoal_protocol::text::units::{bytes_size, cpus, go_duration};

use crate::client::{Client, escape};
use crate::commands::for_each;
use crate::error::CliError;
use crate::flags::networks;
use crate::flags::placement::generic;
use crate::inspect;
use crate::output::print;
use crate::short_names::{self, Access};
use crate::time;

/// Flags of `service inspect`.
#[derive(Debug, clap::Args)]
pub(crate) struct InspectArgs {
    /// Print the information in a human friendly format
    #[arg(long, conflicts_with = "format")]
    pretty: bool,
    /// Format output: 'json' (one object a line), 'pretty', or a Go template
    #[arg(short, long, value_name = "FORMAT")]
    format: Option<String>,
    /// Service names or IDs
    #[arg(required = true, value_name = "SERVICE")]
    services: Vec<String>,
}

/// Prints all data of services. Prints those that exist even if others do not.
pub(crate) async fn run(client: &Client, args: InspectArgs) -> Result<(), CliError> {
    let is_pretty = args.pretty || args.format.as_deref() == Some(inspect::PRETTY);
    let mut found: Vec<Value> = Vec::new();
    let outcome = for_each(&args.services, async |name| {
        found.push(fetch(client, name, is_pretty).await?);
        Ok(())
    })
    .await;

    if is_pretty {
        for value in found {
            print_pretty(client, value).await?;
        }
    } else {
        print(&inspect::render::<Service>(&found, args.format.as_deref())?)?;
    }
    outcome
}

async fn fetch(client: &Client, name: &str, insert_defaults: bool) -> Result<Value, CliError> {
    let response = short_names::request(client, name, Access::Change, async |name| {
        let path = format!(
            "/services/{}?insertDefaults={insert_defaults}",
            escape(name)
        );
        client.get(&path).await
    })
    .await;

    match response {
        Ok((_, service)) => Ok(service),
        Err(error) if error.is_not_found() => {
            Err(CliError::no_such_service("Error: no such service", name))
        }
        Err(error) => Err(error),
    }
}

async fn print_pretty(client: &Client, value: Value) -> Result<(), CliError> {
    let service: Service =
        read_value(value).map_err(|error| CliError::Failed(error.to_string()))?;

    let mut network_names = Vec::new();
    for attachment in service.spec.networks() {
        match networks::find(client, &attachment.target).await {
            Ok(network) => network_names.push(network.name),
            Err(_) => network_names.push(attachment.target.clone()),
        }
    }

    let mut text = String::new();
    pretty(&mut text, &service, &network_names)
        .map_err(|error| CliError::Failed(error.to_string()))?;
    print(&crate::table::printable(&text))
}

fn pretty(text: &mut String, service: &Service, networks: &[String]) -> std::fmt::Result {
    let spec = &service.spec;
    writeln!(text, "\nID:\t\t{}\nName:\t\t{}", service.id, spec.name)?;
    if !spec.labels.is_empty() {
        writeln!(text, "Labels:")?;
        for (name, value) in &spec.labels {
            writeln!(text, " {name}={value}")?;
        }
    }
    mode(text, spec.mode.kind())?;
    if let Some(restarts) = &service.restarts {
        let age = crate::time::ago(&restarts.last_at, crate::time::now_nanos());
        writeln!(
            text,
            "Restarts:\t{}\n Last:\t\t{age}: {}",
            restarts.count, restarts.last_cause
        )?;
    }

    if let Some(status) = &service.update_status {
        update_status(text, status)?;
    }
    placement(text, &spec.task_template.placement)?;
    if let Some(config) = &spec.update_config {
        policy(text, "Update", config)?;
    }
    if let Some(config) = &spec.rollback_config {
        policy(text, "Rollback", config)?;
    }

    container(text, &spec.task_template.container_spec)?;
    if let Some(driver) = &spec.task_template.log_driver {
        log_driver(text, driver)?;
    }
    resources(text, &spec.task_template.resources)?;

    if !networks.is_empty() {
        writeln!(text, "Networks: {} ", networks.join(" "))?;
    }
    writeln!(text, "Endpoint Mode:\t{}", spec.endpoint_spec.mode.name())?;
    ports(text, &service.endpoint.ports)?;

    if let Some(check) = &spec.task_template.container_spec.healthcheck {
        healthcheck(text, check)?;
    }
    writeln!(text)
}

fn mode(text: &mut String, kind: ModeKind) -> std::fmt::Result {
    match kind {
        ModeKind::Replicated { replicas } => {
            writeln!(text, "Service Mode:\tReplicated\n Replicas:\t{replicas}")
        }
        ModeKind::Global => writeln!(text, "Service Mode:\tGlobal"),
        // Docker's client does not print the mode of a job.
        ModeKind::ReplicatedJob {
            completions,
            concurrent,
        } => writeln!(
            text,
            "Service Mode:\tReplicated Job\n Completions:\t{completions}\n Concurrent:\t{concurrent}"
        ),
        ModeKind::GlobalJob => writeln!(text, "Service Mode:\tGlobal Job"),
    }
}

fn placement(text: &mut String, placement: &Placement) -> std::fmt::Result {
    writeln!(text, "Placement:")?;
    if !placement.constraints.is_empty() {
        writeln!(text, " Constraints:\t[{}]", placement.constraints.join(" "))?;
    }

    let spreads: Vec<String> = placement
        .preferences
        .iter()
        .filter_map(|preference| preference.spread.as_ref())
        .map(|spread| format!("spread={}", spread.spread_descriptor))
        .collect();
    if !spreads.is_empty() {
        writeln!(text, " Preferences:   [{}]", spreads.join(" "))?;
    }

    if placement.max_replicas > 0 {
        writeln!(text, " Max Replicas Per Node:   {}", placement.max_replicas)?;
    }
    Ok(())
}

fn ports(text: &mut String, ports: &[PortConfig]) -> std::fmt::Result {
    if !ports.is_empty() {
        writeln!(text, "Ports:")?;
    }

    for port in ports {
        let mode = port.publish_mode.name();
        writeln!(
            text,
            " PublishedPort = {}\n  Protocol = {}",
            port.published_port, port.protocol
        )?;
        writeln!(
            text,
            "  TargetPort = {}\n  PublishMode = {mode} ",
            port.target_port
        )?;
    }
    Ok(())
}

fn healthcheck(text: &mut String, check: &Healthcheck) -> std::fmt::Result {
    writeln!(
        text,
        " Healthcheck:\n  Interval = {}\n  Retries = {}",
        go_duration(check.interval),
        check.retries
    )?;
    writeln!(text, "  StartPeriod =\t{}", go_duration(check.start_period))?;
    writeln!(text, "  Timeout =\t{}", go_duration(check.timeout))?;

    if !check.test.is_empty() {
        let tests: Vec<String> = check
            .test
            .iter()
            .map(|test| format!("\t Test = {test}"))
            .collect();
        writeln!(text, "  Tests:\n{} ", tests.join("\n"))?;
    }
    Ok(())
}

fn update_status(text: &mut String, status: &UpdateStatus) -> std::fmt::Result {
    let now = time::now_nanos();
    writeln!(text, "UpdateStatus:\n State:\t\t{}", status.state.name())?;
    let completed = status.completed_at.as_deref().unwrap_or_default();
    for (name, timestamp) in [("Started", &*status.started_at), ("Completed", completed)] {
        if !timestamp.is_empty() {
            writeln!(text, " {name}:\t{}", time::ago(timestamp, now))?;
        }
    }
    writeln!(text, " Message:\t{}", status.message)
}

fn policy(text: &mut String, name: &str, config: &UpdateConfig) -> std::fmt::Result {
    writeln!(text, "{name}Config:\n Parallelism:\t{}", config.parallelism)?;
    if config.delay > 0 {
        writeln!(text, " Delay:\t\t{}", go_duration(config.delay))?;
    }
    writeln!(text, " On failure:\t{}", config.failure_action.name())?;
    writeln!(text, " Monitoring Period: {}", go_duration(config.monitor))?;
    writeln!(text, " Max failure ratio: {}", config.max_failure_ratio)?;
    let heading = format!("{name} order:");
    writeln!(text, " {heading:<18} {}", config.order.name())
}

fn container(text: &mut String, spec: &ContainerSpec) -> std::fmt::Result {
    writeln!(text, "ContainerSpec:\n Image:\t\t{}", spec.image)?;
    if !spec.command.is_empty() {
        writeln!(text, " Command:\t{} ", spec.command.join(" "))?;
    }
    if !spec.args.is_empty() {
        writeln!(text, " Args:\t\t{} ", spec.args.join(" "))?;
    }
    if !spec.env.is_empty() {
        writeln!(text, " Env:\t\t{} ", spec.env.join(" "))?;
    }
    if !spec.dir.is_empty() {
        writeln!(text, " Dir:\t\t{}", spec.dir)?;
    }
    if let Some(init) = spec.init {
        writeln!(text, " Init:\t\t{init}")?;
    }
    if !spec.user.is_empty() {
        writeln!(text, " User: {}", spec.user)?;
    }

    settings(text, spec)?;
    mounts(text, spec)?;
    files(text, spec)
}

fn mounts(text: &mut String, spec: &ContainerSpec) -> std::fmt::Result {
    if !spec.mounts.is_empty() {
        writeln!(text, "Mounts:")?;
    }

    for mount in &spec.mounts {
        writeln!(
            text,
            " Target:\t{}\n  Source:\t{}",
            mount.target, mount.source
        )?;
        writeln!(
            text,
            "  ReadOnly:\t{}\n  Type:\t\t{}",
            mount.read_only,
            mount.kind.name()
        )?;
        if let Some(tmpfs) = &mount.tmpfs_options
            && !tmpfs.options.is_empty()
        {
            writeln!(text, "  Options:\t{}", tmpfs.mount_options().join(","))?;
        }
    }
    Ok(())
}

fn files(text: &mut String, spec: &ContainerSpec) -> std::fmt::Result {
    for (kind, heading) in [(Kind::Config, "Configs:"), (Kind::Secret, "Secrets:")] {
        let files: Vec<_> = spec.files().filter(|file| file.kind == kind).collect();
        if !files.is_empty() {
            writeln!(text, "{heading}")?;
        }
        for file in files {
            let target = file.file.map_or("", |file| &file.name);
            writeln!(text, " Target:\t{target}\n  Source:\t{}", file.name)?;
        }
    }
    Ok(())
}

fn settings(text: &mut String, settings: &ContainerSpec) -> std::fmt::Result {
    if settings.privileged {
        writeln!(text, " Privileged:\ttrue")?;
    }
    for (name, mode) in [("PID", settings.pid_mode), ("IPC", settings.ipc_mode)] {
        if mode.is_host() {
            writeln!(text, " {name} Mode:\thost")?;
        }
    }

    if !settings.devices.is_empty() || !settings.device_requests.is_empty() {
        writeln!(text, "Devices:")?;
    }
    for device in &settings.devices {
        writeln!(text, " {device}")?;
    }
    for request in &settings.device_requests {
        writeln!(text, " {request}")?;
    }

    let add = &settings.capability_add;
    let drop = &settings.capability_drop;
    if !add.is_empty() || !drop.is_empty() {
        writeln!(text, "Capabilities:")?;
    }
    for (name, list) in [("Add", add), ("Drop", drop)] {
        if !list.is_empty() {
            writeln!(text, " {name}: {}", list.join(", "))?;
        }
    }

    if !settings.sysctls.is_empty() {
        writeln!(text, "SysCtls:")?;
    }
    for (name, value) in &settings.sysctls {
        let separator = if value.is_empty() { "" } else { ": " };
        writeln!(text, " {name}{separator}{value}")?;
    }

    if !settings.ulimits.is_empty() {
        writeln!(text, "Ulimits:")?;
    }
    for Ulimit { name, soft, hard } in &settings.ulimits {
        writeln!(text, " {name}: {soft}:{hard}")?;
    }
    Ok(())
}

fn log_driver(text: &mut String, driver: &LogDriver) -> std::fmt::Result {
    writeln!(text, "Log Driver:")?;
    if !driver.name.is_empty() {
        writeln!(text, " Name:\t\t{}", driver.name)?;
    }

    if !driver.options.is_empty() {
        writeln!(text, " LogOpts:")?;
    }
    for (name, value) in &driver.options {
        let separator = if value.is_empty() { "" } else { ":       " };
        writeln!(text, "  {name}{separator}{value}")?;
    }
    writeln!(text)
}

fn resources(text: &mut String, resources: &Resources) -> std::fmt::Result {
    writeln!(text, "Resources:")?;

    let reserved = &resources.reservations;
    if **reserved != Reservations::default() {
        writeln!(text, " Reservations:")?;
        amounts(text, reserved.nano_cpus, reserved.memory_bytes)?;
    }
    if !reserved.generic_resources.is_empty() {
        // Docker's client does not show generic resources.
        writeln!(text, "  Generic:\t{}", generic(&reserved.generic_resources))?;
    }

    let limits = &resources.limits;
    if limits.nano_cpus > 0 || limits.memory_bytes > 0 || limits.pids > 0 {
        writeln!(text, " Limits:")?;
        amounts(text, limits.nano_cpus, limits.memory_bytes)?;
        if limits.pids > 0 {
            writeln!(text, "  PIDs:\t\t{}", limits.pids)?;
        }
    }
    Ok(())
}

fn amounts(text: &mut String, nano_cpus: u64, memory_bytes: u64) -> std::fmt::Result {
    if nano_cpus > 0 {
        writeln!(text, "  CPU:\t\t{}", cpus(nano_cpus))?;
    }
    if memory_bytes > 0 {
        writeln!(text, "  Memory:\t{}", bytes_size(memory_bytes))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::snapshot;
    use serde_json::json;

    #[test]
    fn a_service_is_printed_for_people_as_docker_does() {
        let policy = json!({"Parallelism": 1, "FailureAction": "pause", "Monitor": 5_000_000_000u64,
            "MaxFailureRatio": 0, "Order": "stop-first"});
        let service: Service =
            shoal_protocol::json::read_value(json!({"ID": "zw28l6ocpszcx94qkcx0wpr9u", "Spec": {"Name": "web",
            "Labels": {}, "TaskTemplate": {"ContainerSpec": {"Image": "lab/web:1", "Init": false,
            "Mounts": [{"Type": "bind", "Source": "/src", "Target": "/a", "ReadOnly": true}, {"Type": "tmpfs",
            "Target": "/t"}]}, "Resources":
            {"Limits": {"NanoCPUs": 500_000_000, "MemoryBytes": 67_108_864}, "Reservations": {}}, "Placement": {}},
            "Mode": {"Replicated": {"Replicas": 3}}, "UpdateConfig": policy, "RollbackConfig": policy,
            "EndpointSpec": {"Mode": "vip"}}, "Endpoint": {"Ports": [{"Protocol": "tcp", "TargetPort": 8080,
            "PublishedPort": 8080, "PublishMode": "ingress"}]}}))
            .unwrap();
        let mut text = String::new();
        pretty(&mut text, &service, &[]).unwrap();
        let want = "\nID:\t\tzw28l6ocpszcx94qkcx0wpr9u\nName:\t\tweb\nService Mode:\tReplicated\n Replicas:\t3\nPlacement:\n\
            UpdateConfig:\n Parallelism:\t1\n On failure:\tpause\n Monitoring Period: 5s\n Max failure ratio: 0\n \
            Update order:      stop-first\nRollbackConfig:\n Parallelism:\t1\n On failure:\tpause\n Monitoring Period: 5s\n \
            Max failure ratio: 0\n Rollback order:    stop-first\nContainerSpec:\n Image:\t\tlab/web:1\n Init:\t\tfalse\nMounts:\n \
            Target:\t/a\n  Source:\t/src\n  ReadOnly:\ttrue\n  Type:\t\tbind\n Target:\t/t\n  Source:\t\n  \
            ReadOnly:\tfalse\n  Type:\t\ttmpfs\nResources:\n \
            Limits:\n  CPU:\t\t0.5\n  Memory:\t64MiB\nEndpoint Mode:\tvip\nPorts:\n PublishedPort = 8080\n  Protocol = tcp\n  \
            TargetPort = 8080\n  PublishMode = ingress \n\n";
        assert_eq!(text, want);
    }

    #[test]
    fn everything_that_a_service_can_have_is_printed() {
        let service: Service = shoal_protocol::json::read_value(json!({"ID": "zw28l6ocpszcx94qkcx0wpr9u", "Spec": {"Name": "web",
            "Labels": {"team": "shop"}, "TaskTemplate": {"ContainerSpec": {"Image": "lab/web:1", "Command": ["web"],
            "Args": ["-p", "80"], "Env": ["A=1", "B=2"], "Dir": "/srv", "User": "web",
            "Privileged": true, "Devices": [{"PathOnHost": "/dev/dri"}],
            "Mounts": [{"Type": "tmpfs", "Target": "/t", "TmpfsOptions": {"Options": [["exec"], ["uid", "7"]]}}],
            "Secrets": [{"File": {"Name": "sec1"}, "SecretID": "a", "SecretName": "sec1"}, {"File": {"Name": "/run/s"},
            "SecretID": "a", "SecretName": "sec1"}], "Configs": [{"File": {"Name": "/c.txt"}, "ConfigID": "b",
            "ConfigName": "con1"}], "Healthcheck": {"Test": ["CMD-SHELL", "wget -q localhost"], "Interval":
            90_000_000_000u64, "Retries": 2}, "Init": true, "CapabilityAdd": ["CAP_NET_ADMIN", "CAP_SYS_TIME"],
            "CapabilityDrop": ["ALL"], "Sysctls": {"net.core.somaxconn": "7"}, "Ulimits": [{"Name": "nofile", "Soft": 1,
            "Hard": 2}]}, "LogDriver": {"Name": "json-file", "Options": {"max-size": "1m"}}, "Resources":
            {"Limits": {"NanoCPUs": 500_000_000, "MemoryBytes": 67_108_864, "Pids": 100}, "Reservations":
            {"NanoCPUs": 250_000_000, "MemoryBytes": 33_554_432, "GenericResources": [{"DiscreteResourceSpec": {"Kind": "gpu", "Value": 2}}]}}, "Placement": {"Constraints": ["node.role==worker",
            "node.labels.zone==a"], "MaxReplicas": 2, "Preferences": [{"Spread": {"SpreadDescriptor": "node.labels.zone"}},
            {"Spread": {"SpreadDescriptor": "engine.labels.rack"}}]}}, "Mode": {"Global": {}}, "UpdateConfig": {"Parallelism": 2,
            "Delay": 10_000_000_000u64, "FailureAction": "continue", "Monitor": 5_000_000_000u64, "MaxFailureRatio": 0.25,
            "Order": "start-first"}, "EndpointSpec": {"Mode": "dnsrr"}}, "UpdateStatus": {"State": "completed",
            "StartedAt": "1970-01-01T00:00:00Z", "Message": "update completed"}, "Endpoint": {"Ports": [{"Protocol": "tcp",
            "TargetPort": 80, "PublishedPort": 8080, "PublishMode": "host"}]}}))
        .unwrap();
        let mut text = String::new();
        pretty(&mut text, &service, &["ov".to_owned()]).unwrap();
        let text = text.replace(&time::ago("1970-01-01T00:00:00Z", time::now_nanos()), "AGO");
        snapshot::check("output/service-inspect-pretty.txt", &text);
    }
}
