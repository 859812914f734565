//! The steps of an import that the swarm's API does not allow, as commands for the user. Pure.

use std::collections::BTreeSet;

use serde_json::Value;

use super::clusters::{Existing, Source, data_mounts, list, text};

/// Returns the commands that create secrets. Only a container that has a secret can tell its data.
pub(super) fn secrets(source: &Source, secrets: &[&Value]) -> Option<String> {
    let command = |secret: &&Value| {
        let spec = &secret["Spec"];
        let create = format!(
            "shoal secret create {}{}",
            flags("--label", &spec["Labels"]),
            shell_quote(text(&spec["Name"]))
        );
        match read_secret_command(source, secret) {
            Some(read) => format!("  {read} | {create} -\n"),
            None => format!("  {create} FILE    # no running task has it as it was created\n"),
        }
    };
    let commands: String = secrets.iter().map(command).collect();
    (!secrets.is_empty())
        .then(|| format!("Swarm does not give out secrets. Create them:\n{commands}"))
}

/// Returns a command that prints a secret from a running task. A template is filled in there, so it has none.
fn read_secret_command(source: &Source, secret: &Value) -> Option<String> {
    let mut tasks = source
        .tasks
        .iter()
        .filter(|task| runs(task) && secret["Spec"]["Templating"].is_null());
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

/// Returns the commands that give nodes the labels of those in the swarm, unless each label is on a node here.
pub(super) fn labels(source: &Source, existing: &Existing) -> Option<String> {
    let is_here = |(key, value): (&String, &Value)| {
        existing
            .nodes
            .iter()
            .any(|node| node["Spec"]["Labels"][key] == *value)
    };
    let lacks = |node: &&Value| {
        node["Spec"]["Labels"]
            .as_object()
            .is_some_and(|labels| !labels.iter().all(is_here))
    };
    let command = |node: &Value| {
        let labels = flags("--label-add", &node["Spec"]["Labels"]);
        let name = text(&node["Description"]["Hostname"]);
        format!(
            "  shoal node update {labels}NODE    # in the place of {}\n",
            shell_quote(name)
        )
    };
    let commands: String = source.nodes.iter().filter(lacks).map(command).collect();
    (!commands.is_empty())
        .then(|| format!("Nodes of the swarm have labels, which constraints may need:\n{commands}"))
}

/// Returns a warning if a service is bound to the identifier of a node, which no node here has.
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
    format!(
        "Service {name} keeps data, so it has no replicas here yet. To move it:\n  \
         shoal service update -d --on-node-loss wait {name}    # for a database; say so in its stack file, too\n  \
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
        "is global and keeps data, and would start at once"
    };
    let steps = copy_commands(source, service, &format!("shoal import --from URL {name}"));
    format!("Service {name} {why}. To import it:\n{steps}")
}

/// Returns the commands that bring a service's data from the nodes on which it runs, or ran last, and then `start` it.
/// Each waits until no container uses its volume. Pasting them starts nothing that lacks a part of its data.
fn copy_commands(source: &Source, service: &Value, start: &str) -> String {
    let tasks = || {
        source
            .tasks
            .iter()
            .filter(|task| task["ServiceID"] == service["ID"])
    };
    let is_running = tasks().any(runs);
    let mut nodes: BTreeSet<&str> = tasks()
        .filter(|task| runs(task) || !is_running)
        .filter_map(|task| host_of(source, task))
        .collect();
    if nodes.is_empty() {
        // Swarm forgets the tasks of a service that is scaled down.
        nodes.insert("OLD_NODE");
    }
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
                "  # bring each volume of the template {} with 'shoal volume restore'\n",
                shell_quote(name)
            );
        } else {
            let name = shell_quote(name);
            let pack = format!(
                "docker ps -qf volume={name} | xargs -r docker wait >&2; \
                 tar -C \"$(docker volume inspect -f {{{{.Mountpoint}}}} {name})\" --numeric-owner -c ."
            );
            for node in &nodes {
                let copy = format!(
                    "{} | shoal volume restore --node NODE {name}",
                    over_ssh(node, &pack)
                );
                commands.push(format!("  (set -o pipefail; {copy})"));
            }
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

fn runs(task: &Value) -> bool {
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

/// Returns a text as one word of a shell. Nodes choose their own names, so no text of the swarm is trusted.
fn shell_quote(word: &str) -> String {
    let is_plain = !word.is_empty()
        && word
            .chars()
            .all(|char| char.is_ascii_alphanumeric() || "_-./=:@,".contains(char));
    if is_plain {
        word.to_owned()
    } else {
        format!(
            "'{}'",
            word.replace(['\n', '\r'], " ").replace('\'', r"'\''")
        )
    }
}
