//! The steps of an import that the swarm's API does not allow, as commands for the user. Pure.

use std::collections::BTreeSet;

use serde_json::Value;
use shoal_protocol::spec::ServiceSpec;
use shoal_protocol::spec::volume_sharing::{PER_REPLICA, VOLUMES};

use super::clusters::{Existing, Source, data_mounts, list, text};

/// Returns the commands that create secrets. A secret's data can only be read from a container that mounts it.
pub(super) fn secrets(source: &Source, secrets: &[&Value]) -> Option<String> {
    if secrets.is_empty() {
        return None;
    }
    let commands: String = secrets
        .iter()
        .map(|secret| create_secret_command(source, secret))
        .collect();
    Some(format!(
        "Swarm does not expose the data of secrets. Create them:\n{commands}"
    ))
}

fn create_secret_command(source: &Source, secret: &Value) -> String {
    let spec = &secret["Spec"];
    let create = format!(
        "shoal secret create {}{}",
        flags("--label", &spec["Labels"]),
        shell_quote(text(&spec["Name"]))
    );

    match read_secret_command(source, secret) {
        Some(read) => format!("  {read} | {create} -\n"),
        None => format!("  {create} FILE    # no running task has its original data\n"),
    }
}

/// Returns a command that prints a secret from a running task.
fn read_secret_command(source: &Source, secret: &Value) -> Option<String> {
    // A task has only the expansion of a templated secret, not the template.
    if !secret["Spec"]["Templating"].is_null() {
        return None;
    }

    let mut tasks = source.tasks.iter().filter(|task| is_running(task));
    tasks.find_map(|task| {
        let file = list(&task["Spec"]["ContainerSpec"]["Secrets"])
            .iter()
            .find(|file| file["SecretID"] == secret["ID"])?;
        let path = std::path::Path::new("/run/secrets").join(text(&file["File"]["Name"]));
        let container = text(&task["Status"]["ContainerStatus"]["ContainerID"]);
        let node = host_of(source, task)?;
        let container = container.get(..12)?;

        let read = format!(
            "docker exec -u 0 {} cat {}",
            shell_quote(container),
            shell_quote(&path.to_string_lossy())
        );
        Some(over_ssh(node, &read))
    })
}

/// Returns the commands that copy the labels of the swarm's nodes, unless each label is already on a node here.
pub(super) fn labels(source: &Source, existing: &Existing) -> Option<String> {
    let mut commands = String::new();
    for node in &source.nodes {
        if has_missing_label(node, existing) {
            let labels = flags("--label-add", &node["Spec"]["Labels"]);
            let name = text(&node["Description"]["Hostname"]);
            commands += &format!(
                "  shoal node update {labels}NODE    # the node that replaces {}\n",
                shell_quote(name)
            );
        }
    }

    if commands.is_empty() {
        return None;
    }
    Some(format!(
        "Nodes of the swarm have labels, which constraints may need:\n{commands}"
    ))
}

/// Reports whether a node of the swarm has a label that no node of this cluster has.
fn has_missing_label(swarm_node: &Value, existing: &Existing) -> bool {
    let mut labels = swarm_node["Spec"]["Labels"]
        .as_object()
        .into_iter()
        .flatten();
    labels.any(|(key, value)| {
        existing
            .nodes
            .iter()
            .all(|node| node["Spec"]["Labels"][key] != *value)
    })
}

/// Returns a warning if a service is constrained to a node ID of the swarm, which no node here has.
pub(super) fn constraints(spec: &Value) -> Option<String> {
    let mut constraints = list(&spec["TaskTemplate"]["Placement"]["Constraints"])
        .iter()
        .map(text);
    let bound = constraints.find(|constraint| {
        constraint
            .trim_start()
            .to_lowercase()
            .starts_with("node.id")
    })?;

    let name = text(&spec["Name"]);
    let bound = shell_quote(bound);
    Some(format!(
        "Service {name} names a node of the swarm:\n  shoal service update --constraint-rm {bound} {name}\n"
    ))
}

/// Returns the steps that move a replicated service with its data.
pub(super) fn move_data(source: &Source, service: &Value, replicas: u64) -> String {
    let name = text(&service["Spec"]["Name"]);

    // Swarm gives each node a volume of its own, and 'shoal service scale' needs to be told that.
    let spec = ServiceSpec::read(&service["Spec"].to_string());
    let has_volume = spec.is_ok_and(|spec| spec.common_mounts().next().is_some());
    let label = if has_volume && replicas > 1 {
        format!("--label-add {VOLUMES}={PER_REPLICA} ")
    } else {
        String::new()
    };

    format!(
        "Service {name} is stateful, so it has no replicas here yet. To move it:\n  \
         shoal service update -d --on-node-loss wait {label}{name}    # for a database; say so in its stack file, too\n  \
         docker service scale -d {name}=0    # on a manager of the swarm\n{}",
        copy_commands(
            source,
            service,
            &format!("shoal service scale {name}={replicas}")
        )
    )
}

/// Returns why a service is not imported with the others, and how to import it.
pub(super) fn explain_skipped(source: &Source, service: &Value, is_job: bool) -> String {
    let name = text(&service["Spec"]["Name"]);
    let why = if is_job {
        "is a job, which would run again"
    } else {
        "is global and stateful, and would start at once"
    };
    let steps = copy_commands(source, service, &format!("shoal import --from URL {name}"));
    format!("Service {name} {why}. To import it:\n{steps}")
}

/// Returns the commands that copy a service's data from the nodes on which it runs or last ran, and then `start` it.
/// Each copy waits until no container uses its volume. Pasting the commands never starts a service with partial data.
fn copy_commands(source: &Source, service: &Value, start: &str) -> String {
    let hosts = data_hosts(source, service);

    let mut by_hand = String::new();
    let mut commands = Vec::new();
    for mount in data_mounts(&service["Spec"]) {
        let name = text(&mount["Source"]);
        let driver = &mount["VolumeOptions"]["DriverConfig"];
        let has_options = driver["Options"]
            .as_object()
            .is_some_and(|options| !options.is_empty());

        if mount["Type"] == "bind" {
            by_hand += &format!(
                "  # copy {} to the nodes here, unless they share it\n",
                shell_quote(name)
            );
        } else if has_options || !matches!(text(&driver["Name"]), "" | "local") {
            by_hand += &format!(
                "  # the volume {} is on other storage, which the nodes here need\n",
                shell_quote(name)
            );
        } else if name.contains("{{") {
            by_hand += &format!(
                "  # copy each volume of the template {} with 'shoal volume restore'\n",
                shell_quote(name)
            );
        } else {
            commands.extend(hosts.iter().map(|host| copy_volume_command(host, name)));
        }
    }

    if by_hand.is_empty() {
        commands.push(format!("  {start}"));
    } else {
        by_hand += &format!("  # then, once no task of it runs in the swarm: {start}\n");
    }
    let end = if commands.is_empty() { "" } else { "\n" };
    format!("{}{end}{by_hand}", commands.join(" &&\n"))
}

/// Returns the hosts of a service's running tasks, or of all its tasks if none is running.
fn data_hosts<'a>(source: &'a Source, service: &Value) -> BTreeSet<&'a str> {
    let mut tasks: Vec<&Value> = source
        .tasks
        .iter()
        .filter(|task| task["ServiceID"] == service["ID"])
        .collect();
    if tasks.iter().any(|task| is_running(task)) {
        tasks.retain(|task| is_running(task));
    }

    let mut hosts: BTreeSet<&str> = tasks
        .iter()
        .filter_map(|task| host_of(source, task))
        .collect();
    if hosts.is_empty() {
        // Swarm forgets the tasks of a service that is scaled down.
        hosts.insert("OLD_NODE");
    }
    hosts
}

fn copy_volume_command(host: &str, volume: &str) -> String {
    let name = shell_quote(volume);
    let pack = format!(
        "docker ps -qf volume={name} | xargs -r docker wait >&2; \
         tar -C \"$(docker volume inspect -f {{{{.Mountpoint}}}} {name})\" --numeric-owner -c ."
    );
    let copy = format!(
        "{} | shoal volume restore --node NODE {name}",
        over_ssh(host, &pack)
    );
    format!("  (set -o pipefail; {copy})")
}

fn is_running(task: &Value) -> bool {
    task["Status"]["State"] == "running"
}

fn host_of<'a>(source: &'a Source, task: &Value) -> Option<&'a str> {
    source
        .nodes
        .iter()
        .find(|node| node["ID"] == task["NodeID"])
        .map(|node| text(&node["Description"]["Hostname"]))
}

/// Returns a command that runs another one on a machine.
fn over_ssh(host: &str, command: &str) -> String {
    format!(
        "ssh {} {}",
        shell_quote(&format!("root@{host}")),
        shell_quote(command)
    )
}

/// Returns a flag for each label, each followed by a space.
fn flags(flag: &str, labels: &Value) -> String {
    let labels = labels.as_object().into_iter().flatten();
    labels
        .map(|(key, value)| format!("{flag} {} ", shell_quote(&format!("{key}={}", text(value)))))
        .collect()
}

/// Quotes text as one shell word. Nodes choose their own names, so no text from the swarm is trusted.
fn shell_quote(word: &str) -> String {
    let is_plain = !word.is_empty()
        && word
            .chars()
            .all(|char| char.is_ascii_alphanumeric() || "_-./=:@,".contains(char));
    if is_plain {
        return word.to_owned();
    }

    let escaped = word.replace(['\n', '\r'], " ").replace('\'', r"'\''");
    format!("'{escaped}'")
}
