//! Applies flags to the spec of a service.

use std::collections::BTreeMap;
use std::env::VarError;
use std::io::Read;
use std::path::Path;

use clap::builder::{PossibleValuesParser, TypedValueParser};
use serde::de::DeserializeOwned;
use serde_json::Value;
use shoal_protocol::json;
use shoal_protocol::spec::node_loss::{ON_NODE_LOSS, PROMOTE, RESCHEDULE, TIMEOUT_LABEL, WAIT};
use shoal_protocol::spec::standby::STANDBY;
use shoal_protocol::spec::{
    ContainerSpec, EndpointMode, FailureAction, ModeKind, PortConfig, PortSettings, PublishedPort,
    RESTART_DELAY_NANOS_DEFAULT, RestartCondition, RestartPolicy, ServiceSpec, UpdateConfig,
    UpdateOrder,
};
use shoal_protocol::text::units::{Bytes, NanoCpus, Nanos, go_duration};
use shoal_protocol::text::words::{self, Dialect};

use super::container::SettingArgs;
use super::health::HealthArgs;
use super::optional::set;
use super::ports::Publish;
use super::schedule::ScheduleArgs;
use crate::error::CliError;

/// Upper bound on the size of an `--env-file` in bytes.
const ENV_FILE_BYTES_MAX: u64 = 1 << 20;

/// Flags that `service create` and `service update` share.
#[derive(Debug, Default, PartialEq, clap::Args)]
pub(crate) struct SpecArgs {
    /// Number of tasks
    #[arg(long, value_name = "N")]
    replicas: Option<u64>,
    /// Number of job tasks to run concurrently (default equal to --replicas)
    #[arg(long, value_name = "N")]
    max_concurrent: Option<u64>,
    /// Endpoint mode (vip or dnsrr)
    #[arg(long, value_parser = one_of::<EndpointMode>(&["vip", "dnsrr"]), value_name = "MODE")]
    endpoint_mode: Option<EndpointMode>,
    /// Maximum number of tasks per node (0 = unlimited)
    #[arg(long, value_name = "N")]
    replicas_max_per_node: Option<u64>,
    /// Limit CPUs
    #[arg(long, value_name = "DECIMAL")]
    limit_cpu: Option<NanoCpus>,
    /// Limit Memory
    #[arg(long, value_name = "BYTES")]
    limit_memory: Option<Bytes>,
    /// Limit maximum number of processes (0 = unlimited)
    #[arg(long, value_name = "N")]
    limit_pids: Option<u64>,
    /// Reserve CPUs
    #[arg(long, value_name = "DECIMAL")]
    reserve_cpu: Option<NanoCpus>,
    /// Reserve Memory
    #[arg(long, value_name = "BYTES")]
    reserve_memory: Option<Bytes>,
    /// Restart when condition is met
    #[arg(long, value_parser = one_of::<RestartCondition>(&["none", "on-failure", "any"]), value_name = "CONDITION")]
    restart_condition: Option<RestartCondition>,
    /// Delay between restart attempts (ns|us|ms|s|m|h)
    #[arg(long, value_name = "DURATION")]
    restart_delay: Option<Nanos>,
    /// Maximum number of restarts before giving up (0 = unlimited)
    #[arg(long, value_name = "N")]
    restart_max_attempts: Option<u64>,
    /// Window used to evaluate the restart policy (ns|us|ms|s|m|h)
    #[arg(long, value_name = "DURATION")]
    restart_window: Option<Nanos>,
    /// Action when a node fails: reschedule its tasks on other nodes (they run twice if it is only cut off), wait
    /// until it returns or is removed, or promote the standby copy, which loses the latest writes
    /// (default: wait for stateful tasks, reschedule for stateless ones)
    #[arg(long, value_parser = [RESCHEDULE, WAIT, PROMOTE], value_name = "POLICY")]
    on_node_loss: Option<String>,
    /// Time to wait for a failed node before rescheduling its tasks (ns|us|ms|s|m|h) (default with reschedule: 0s,
    /// 30s for stateful tasks and with promote)
    #[arg(long, visible_alias = "node-loss-timeout", value_name = "DURATION")]
    patience: Option<Nanos>,
    /// Keep a consistent copy of the volumes on another node, updated at this interval (s|m|h) (0 for none)
    #[arg(long, value_name = "DURATION")]
    standby: Option<Nanos>,
    /// Time to wait before force killing a container (ns|us|ms|s|m|h)
    #[arg(long, value_name = "DURATION")]
    stop_grace_period: Option<Nanos>,
    /// Signal to stop the container
    #[arg(long, value_name = "SIGNAL")]
    stop_signal: Option<String>,
    /// Maximum number of tasks updated simultaneously (0 to update all at once)
    #[arg(long, value_name = "N")]
    update_parallelism: Option<u64>,
    /// Delay between updates (ns|us|ms|s|m|h)
    #[arg(long, value_name = "DURATION")]
    update_delay: Option<Nanos>,
    /// Duration after each task update to monitor for failure (ns|us|ms|s|m|h)
    #[arg(long, value_name = "DURATION")]
    update_monitor: Option<Nanos>,
    /// Action on update failure
    #[arg(long, value_parser = one_of::<FailureAction>(&["pause", "continue", "rollback"]), value_name = "ACTION")]
    update_failure_action: Option<FailureAction>,
    /// Failure rate to tolerate during an update (0 to 1)
    #[arg(long, value_parser = ratio, value_name = "RATIO")]
    update_max_failure_ratio: Option<f64>,
    /// Update order
    #[arg(long, value_parser = one_of::<UpdateOrder>(&["stop-first", "start-first"]), value_name = "ORDER")]
    update_order: Option<UpdateOrder>,
    /// Maximum number of tasks rolled back simultaneously (0 to roll back all at once)
    #[arg(long, value_name = "N")]
    rollback_parallelism: Option<u64>,
    /// Delay between task rollbacks (ns|us|ms|s|m|h)
    #[arg(long, value_name = "DURATION")]
    rollback_delay: Option<Nanos>,
    /// Duration after each task rollback to monitor for failure (ns|us|ms|s|m|h)
    #[arg(long, value_name = "DURATION")]
    rollback_monitor: Option<Nanos>,
    /// Action on rollback failure
    #[arg(long, value_parser = one_of::<FailureAction>(&["pause", "continue"]), value_name = "ACTION")]
    rollback_failure_action: Option<FailureAction>,
    /// Failure rate to tolerate during a rollback (0 to 1)
    #[arg(long, value_parser = ratio, value_name = "RATIO")]
    rollback_max_failure_ratio: Option<f64>,
    /// Rollback order
    #[arg(long, value_parser = one_of::<UpdateOrder>(&["stop-first", "start-first"]), value_name = "ORDER")]
    rollback_order: Option<UpdateOrder>,
    /// Working directory inside the container
    #[arg(short, long, value_name = "DIR")]
    workdir: Option<String>,
    /// Username or UID (format: <name|uid>[:<group|gid>])
    #[arg(short, long)]
    user: Option<String>,
    /// Container hostname
    #[arg(long, value_name = "NAME")]
    hostname: Option<String>,
    /// Mount the container's root filesystem as read only
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_name = "BOOL")]
    read_only: Option<bool>,
    /// Overwrite the default ENTRYPOINT of the image
    #[arg(long, value_name = "COMMAND")]
    entrypoint: Option<String>,
    #[command(flatten)]
    health: HealthArgs,
    #[command(flatten)]
    schedule: ScheduleArgs,
    #[command(flatten)]
    settings: SettingArgs,
}

/// Returns a parser that accepts `words` and converts them to the API's type.
pub(crate) fn one_of<T>(words: &'static [&'static str]) -> impl TypedValueParser<Value = T>
where
    T: DeserializeOwned + Clone + Send + Sync + 'static,
{
    PossibleValuesParser::new(words.iter().copied())
        .try_map(|word| json::read_value(Value::String(word)))
}

fn ratio(text: &str) -> Result<f64, String> {
    match text.parse::<f64>() {
        Ok(ratio) if (0.0..=1.0).contains(&ratio) => Ok(ratio),
        _ => Err("expected a number from 0 to 1".to_owned()),
    }
}

/// The flags for an update or rollback policy.
#[derive(Default, PartialEq)]
struct PolicyFlags {
    parallelism: Option<u64>,
    delay: Option<Nanos>,
    failure_action: Option<FailureAction>,
    monitor: Option<Nanos>,
    max_failure_ratio: Option<f64>,
    order: Option<UpdateOrder>,
}

impl PolicyFlags {
    /// Applies the flags to a policy, or to the default policy if there was none.
    fn apply(self, policy: &mut Option<UpdateConfig>) {
        if self == Self::default() {
            return;
        }

        let policy = policy.get_or_insert_with(UpdateConfig::swarm_default);
        set(&mut policy.parallelism, self.parallelism);
        set(&mut policy.delay, self.delay.map(|delay| delay.0));
        set(&mut policy.failure_action, self.failure_action);
        set(&mut policy.monitor, self.monitor.map(|monitor| monitor.0));
        set(&mut policy.max_failure_ratio, self.max_failure_ratio);
        set(&mut policy.order, self.order);
    }
}

impl SpecArgs {
    /// Applies the flags to a spec.
    pub(crate) fn apply(&self, spec: &mut ServiceSpec) -> Result<(), CliError> {
        self.apply_mode(spec)?;
        set(&mut spec.endpoint_spec.mode, self.endpoint_mode);
        self.schedule.apply(&mut spec.labels);
        self.apply_resources(spec);
        self.apply_restart(spec)?;
        self.apply_node_loss(&mut spec.labels);
        self.apply_update(spec);
        if spec.mode.is_job() && (spec.update_config.is_some() || spec.rollback_config.is_some()) {
            return Err(misused(
                "update and rollback configuration is not supported for jobs",
            ));
        }

        self.settings.apply(&mut spec.task_template);
        let container = &mut spec.task_template.container_spec;
        self.apply_container(container)?;
        self.health.apply(container)
    }

    fn apply_mode(&self, spec: &mut ServiceSpec) -> Result<(), CliError> {
        let is_counted = matches!(
            spec.mode.kind(),
            ModeKind::Replicated { .. } | ModeKind::ReplicatedJob { .. }
        );
        if !is_counted && self.replicas.is_some() {
            return Err(misused(
                "replicas can only be used with replicated or replicated-job mode",
            ));
        }
        if !is_counted && self.replicas_max_per_node.is_some_and(|max| max > 0) {
            return Err(misused(
                "replicas-max-per-node can only be used with replicated or replicated-job mode",
            ));
        }

        match &mut spec.mode.replicated_job {
            Some(job) => job.max_concurrent = self.max_concurrent.or(job.max_concurrent),
            None if self.max_concurrent.is_some() => {
                return Err(misused(
                    "max-concurrent can only be used with replicated-job mode",
                ));
            }
            None => {}
        }

        if let Some(count) = self.replicas {
            spec.mode.scale(count);
        }
        set(
            &mut spec.task_template.placement.max_replicas,
            self.replicas_max_per_node,
        );
        Ok(())
    }

    fn apply_resources(&self, spec: &mut ServiceSpec) {
        let limits = &mut spec.task_template.resources.limits;
        set(&mut limits.nano_cpus, self.limit_cpu.map(|cpus| cpus.0));
        set(
            &mut limits.memory_bytes,
            self.limit_memory.map(|bytes| bytes.0),
        );
        set(&mut limits.pids, self.limit_pids);

        let reservations = &mut spec.task_template.resources.reservations;
        set(
            &mut reservations.nano_cpus,
            self.reserve_cpu.map(|cpus| cpus.0),
        );
        set(
            &mut reservations.memory_bytes,
            self.reserve_memory.map(|bytes| bytes.0),
        );
    }

    fn apply_restart(&self, spec: &mut ServiceSpec) -> Result<(), CliError> {
        let is_job = spec.mode.is_job();
        let condition = self.restart_condition;
        if is_job && condition == Some(RestartCondition::Any) {
            return Err(misused(
                "restart-condition any cannot be used with jobs: a task that completed has done its work",
            ));
        }

        let delay = self.restart_delay.map(|delay| delay.0);
        let window = self.restart_window.map(|window| window.0);
        if condition.is_none()
            && delay.is_none()
            && window.is_none()
            && self.restart_max_attempts.is_none()
        {
            return Ok(());
        }

        let policy = &mut spec.task_template.restart_policy;
        if policy.is_absent() {
            let condition = if is_job {
                RestartCondition::OnFailure
            } else {
                RestartCondition::Any
            };
            let delay = Some(RESTART_DELAY_NANOS_DEFAULT);
            *policy = RestartPolicy {
                condition,
                delay,
                ..RestartPolicy::default()
            }
            .into();
        }

        set(&mut policy.condition, condition);
        policy.delay = delay.or(policy.delay);
        set(&mut policy.max_attempts, self.restart_max_attempts);
        policy.window = window.or(policy.window);
        Ok(())
    }

    fn apply_node_loss(&self, labels: &mut BTreeMap<String, String>) {
        if let Some(policy) = &self.on_node_loss {
            labels.insert(ON_NODE_LOSS.to_owned(), policy.clone());
            if policy == WAIT {
                labels.remove(TIMEOUT_LABEL); // the old value has no effect with this policy
            }
        }

        match self.standby {
            Some(Nanos(0)) => {
                labels.remove(STANDBY);
            }
            Some(Nanos(interval)) => {
                labels.insert(STANDBY.to_owned(), go_duration(interval));
            }
            None => {}
        }

        if let Some(Nanos(grace_period)) = self.patience {
            labels.insert(TIMEOUT_LABEL.to_owned(), go_duration(grace_period));
        }
    }

    fn apply_update(&self, spec: &mut ServiceSpec) {
        let update = PolicyFlags {
            parallelism: self.update_parallelism,
            delay: self.update_delay,
            failure_action: self.update_failure_action,
            monitor: self.update_monitor,
            max_failure_ratio: self.update_max_failure_ratio,
            order: self.update_order,
        };
        update.apply(&mut spec.update_config);

        let rollback = PolicyFlags {
            parallelism: self.rollback_parallelism,
            delay: self.rollback_delay,
            failure_action: self.rollback_failure_action,
            monitor: self.rollback_monitor,
            max_failure_ratio: self.rollback_max_failure_ratio,
            order: self.rollback_order,
        };
        rollback.apply(&mut spec.rollback_config);
    }

    fn apply_container(&self, container: &mut ContainerSpec) -> Result<(), CliError> {
        container.stop_grace_period = self
            .stop_grace_period
            .map(|grace| grace.0)
            .or(container.stop_grace_period);
        set(&mut container.stop_signal, self.stop_signal.clone());
        set(&mut container.dir, self.workdir.clone());
        set(&mut container.user, self.user.clone());
        set(&mut container.hostname, self.hostname.clone());
        set(&mut container.read_only, self.read_only);

        if let Some(entrypoint) = &self.entrypoint {
            container.command = words::split(entrypoint, Dialect::Flag).map_err(|reason| {
                CliError::Misused(format!("--entrypoint '{entrypoint}': {reason}"))
            })?;
        }
        Ok(())
    }
}

fn misused(message: &str) -> CliError {
    CliError::Misused(message.to_owned())
}

/// Removes strings from a list, then adds those that it does not contain.
pub(crate) fn change_list(list: &mut Vec<String>, remove: &[String], add: &[String]) {
    list.retain(|item| !remove.contains(item));
    for item in add {
        if !list.contains(item) {
            list.push(item.clone());
        }
    }
}

/// Removes variables by name, then adds others. A `NAME=VALUE` replaces the variable of that name.
pub(crate) fn change_env(list: &mut Vec<String>, remove: &[String], add: &[String]) {
    list.retain(|variable| !remove.iter().any(|name| name == variable_name(variable)));
    for variable in add {
        let name = variable_name(variable);
        match list.iter_mut().find(|old| variable_name(old) == name) {
            Some(old) => old.clone_from(variable),
            None => list.push(variable.clone()),
        }
    }
}

/// Returns the name in `NAME[=VALUE]`.
fn variable_name(variable: &str) -> &str {
    variable.split_once('=').map_or(variable, |(name, _)| name)
}

/// Adds labels given as `NAME=VALUE` or `NAME`, then removes others by name.
pub(crate) fn change_labels(
    labels: &mut BTreeMap<String, String>,
    remove: &[String],
    add: &[String],
) {
    for label in add {
        let (name, value) = label.split_once('=').unwrap_or((label, ""));
        labels.insert(name.to_owned(), value.to_owned());
    }
    labels.retain(|name, _| !remove.contains(name));
}

/// Returns true if a port has the same target, protocol and mode as one in the list.
fn matches_target(port: &PortConfig, list: &[PortConfig]) -> bool {
    list.iter().any(|other| {
        other.target_port == port.target_port
            && other.protocol == port.protocol
            && other.publish_mode == port.publish_mode
    })
}

/// Removes the labels that hold the settings of these published ports.
fn remove_port_labels(labels: &mut BTreeMap<String, String>, ports: &[PortConfig]) {
    let ports: Vec<PublishedPort> = ports.iter().map(PortConfig::published).collect();
    labels
        .retain(|label, _| !PortSettings::port_of(label).is_some_and(|port| ports.contains(&port)));
}

/// Removes published ports by target, then adds others with their labels. Labels of an earlier publication do not apply
/// to a port that is published again.
pub(crate) fn change_ports(spec: &mut ServiceSpec, remove: &[PortConfig], add: &[Publish]) {
    let added: Vec<PortConfig> = add.iter().flat_map(|publish| publish.0.clone()).collect();
    let ports = &mut spec.endpoint_spec.ports;
    let removed: Vec<PortConfig> = ports
        .extract_if(.., |port| matches_target(port, remove))
        .collect();
    for port in &added {
        if !ports.contains(port) {
            ports.push(port.clone());
        }
    }

    remove_port_labels(&mut spec.labels, &[removed, added].concat());
    let labels: Vec<String> = add.iter().flat_map(Publish::labels).collect();
    change_labels(&mut spec.labels, &[], &labels);
}

/// Returns `NAME=VALUE` with the value of this process's environment variable; `None` if it is not set.
fn from_environment(name: &str) -> Result<Option<String>, CliError> {
    match std::env::var(name) {
        Ok(value) => Ok(Some(format!("{name}={value}"))),
        Err(VarError::NotPresent) => Ok(None),
        Err(VarError::NotUnicode(_)) => Err(CliError::Misused(format!(
            "the variable {name} is not valid UTF-8"
        ))),
    }
}

/// Parses the variables of `--env` flags. A `NAME` alone takes its value from this process; if it is not set here, it
/// removes the image's variable. Source: docker/cli, `opts.ValidateEnv`.
pub(crate) fn env_from_flags(flags: &[String]) -> Result<Vec<String>, CliError> {
    flags.iter().map(|flag| env_from_flag(flag)).collect()
}

fn env_from_flag(flag: &str) -> Result<String, CliError> {
    match flag.split_once('=') {
        Some(("", _)) => Err(CliError::Misused(format!(
            "invalid environment variable: {flag}"
        ))),
        None if flag.is_empty() => Err(CliError::Misused(
            "invalid environment variable: ".to_owned(),
        )),
        Some(_) => Ok(flag.to_owned()),
        None => Ok(from_environment(flag)?.unwrap_or_else(|| flag.to_owned())),
    }
}

/// Reads variables from a file with one per line. Skips empty lines, comments that start with `#`, and a `NAME` alone
/// that is not set in this process. Source: docker/cli, `kvfile`.
pub(crate) fn env_from_file(path: &Path) -> Result<Vec<String>, CliError> {
    let bytes = read_env_file(path)?;
    let text = shoal_protocol::text::encoding::decode(&bytes)
        .map_err(|error| env_file_error(path, error))?;

    let mut env = Vec::new();
    for line in text.lines().map(str::trim_start) {
        if line.is_empty() || line.starts_with('#') {
            continue;
        }

        let name = variable_name(line);
        if name.is_empty() {
            return Err(env_file_error(
                path,
                format!("no variable name on line '{line}'"),
            ));
        }
        // As in a shell, whitespace in a name is an error rather than trimmed.
        if name.contains(char::is_whitespace) {
            return Err(env_file_error(
                path,
                format!("variable '{name}' contains whitespaces"),
            ));
        }

        if line.contains('=') {
            env.push(line.to_owned());
        } else if let Some(variable) = from_environment(name)? {
            env.push(variable);
        }
    }
    Ok(env)
}

/// Reads a file of at most [`ENV_FILE_BYTES_MAX`] bytes.
fn read_env_file(path: &Path) -> Result<Vec<u8>, CliError> {
    let file = std::fs::File::open(path).map_err(|error| env_file_error(path, error))?;

    let mut bytes = Vec::new();
    // The size of a device is not known in advance.
    let size = file
        .take(ENV_FILE_BYTES_MAX + 1)
        .read_to_end(&mut bytes)
        .map_err(|error| env_file_error(path, error))?;
    if size as u64 > ENV_FILE_BYTES_MAX {
        return Err(env_file_error(
            path,
            format!("larger than {ENV_FILE_BYTES_MAX} bytes"),
        ));
    }
    Ok(bytes)
}

fn env_file_error(path: &Path, error: impl std::fmt::Display) -> CliError {
    CliError::Failed(format!("{}: {error}", path.display()))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn read(spec: Value) -> ServiceSpec {
        json::read_value(spec).unwrap()
    }

    fn publish(texts: &[&str]) -> Vec<Publish> {
        texts.iter().map(|text| text.parse().unwrap()).collect()
    }

    #[test]
    fn variables_are_read_from_a_file() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("env");
        std::fs::write(&path, "# comment\n\n  A=1 2\nB=\nSHOAL_NOT_SET_ANYWHERE\n").unwrap();
        assert_eq!(env_from_file(&path).unwrap(), ["A=1 2", "B="]);
        for (text, reason) in [
            ("=1\n", "no variable name on line '=1'"),
            ("export A=1", "'export A' contains whitespaces"),
        ] {
            std::fs::write(&path, text).unwrap();
            let error = env_from_file(&path).unwrap_err().to_string();
            assert!(error.contains(reason), "{error}");
        }
        for (name, reason) in [("/dev/zero", "larger than"), ("nosuch", "No such file")] {
            let error = env_from_file(&directory.path().join(name))
                .unwrap_err()
                .to_string();
            assert!(error.contains(reason), "{error}");
        }
        let flags = ["A=1=2", "SHOAL_NOT_SET_ANYWHERE"].map(str::to_owned);
        assert_eq!(
            env_from_flags(&flags).unwrap(),
            flags,
            "the image's own variable goes"
        );
        assert!(env_from_flags(&["=1".to_owned()]).is_err());
    }

    #[test]
    fn policies_start_from_dockers_defaults() {
        let mut spec = ServiceSpec::default();
        let args = SpecArgs {
            update_parallelism: Some(2),
            restart_max_attempts: Some(3),
            ..SpecArgs::default()
        };
        args.apply(&mut spec).unwrap();
        let want = json!({"UpdateConfig": {"Parallelism": 2, "Monitor": 5_000_000_000u64}, "TaskTemplate": {"RestartPolicy":
            {"Condition": "any", "Delay": 5_000_000_000u64, "MaxAttempts": 3}}});
        assert_eq!(spec, read(want));
    }

    #[test]
    fn a_change_leaves_everything_else_as_it_was() {
        let mode = |replicas: u64| json!({"Mode": {"Replicated": {"Replicas": replicas}}, "TaskTemplate": {"Placement": {}}});
        let mut spec = read(mode(3));
        SpecArgs {
            replicas: Some(5),
            ..SpecArgs::default()
        }
        .apply(&mut spec)
        .unwrap();
        assert_eq!(spec.to_json(), read(mode(5)).to_json());
    }

    #[test]
    fn global_services_have_no_replicas() {
        let mut spec = read(json!({"Mode": {"Global": {}}}));
        assert!(
            SpecArgs {
                replicas: Some(5),
                ..SpecArgs::default()
            }
            .apply(&mut spec)
            .is_err()
        );
    }

    #[test]
    fn a_port_that_goes_takes_its_label_along() {
        let mut spec = read(
            json!({"Labels": {"shoal.proxy.80": "v1", "shoal.proxy.90": "v2", "shoal.publish.80": "::1", "a": "b"},
            "EndpointSpec": {"Ports": [{"TargetPort": 8080, "PublishedPort": 80}, {"TargetPort": 9090, "PublishedPort": 90}]}}),
        );
        change_ports(&mut spec, &publish(&["8080"])[0].0, &publish(&["8081:81"]));
        let want = json!({"Labels": {"shoal.proxy.90": "v2", "a": "b"}, "EndpointSpec": {"Ports":
            [{"TargetPort": 9090, "PublishedPort": 90}, {"TargetPort": 81, "PublishedPort": 8081}]}});
        assert_eq!(spec, read(want));
    }

    #[test]
    fn lists_variables_and_labels_change() {
        let texts = |texts: &[&str]| {
            texts
                .iter()
                .map(|text| (*text).to_owned())
                .collect::<Vec<_>>()
        };
        let mut env = texts(&["A=1", "B=2"]);
        change_env(&mut env, &texts(&["B"]), &texts(&["A=3", "C=4"]));
        assert_eq!(env, ["A=3", "C=4"]);
        let mut labels = BTreeMap::new();
        change_labels(&mut labels, &[], &texts(&["a=b", "c"]));
        change_labels(&mut labels, &texts(&["a"]), &[]);
        assert_eq!(labels, BTreeMap::from([("c".to_owned(), String::new())]));
        let mut list = texts(&["a", "b"]);
        change_list(&mut list, &texts(&["a"]), &texts(&["b", "c"]));
        assert_eq!(list, ["b", "c"]);
    }
}
