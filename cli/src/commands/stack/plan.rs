//! What a deployment would change in a service, for `--dry-run`.

use serde_json::{Value, json};
use shoal_protocol::docker_api::Network;
use shoal_protocol::spec::ServiceSpec;

/// Replaces the names of networks by their identifiers, as the daemon does.
pub(super) fn name_networks(spec: &mut ServiceSpec, known: &[Network]) {
    for attachment in &mut spec.task_template.networks {
        if let Some(network) = known.iter().find(|network| network.name == attachment.target) {
            attachment.target.clone_from(&network.id);
        }
    }
}

/// Returns a line for each setting that would change; a single one for a new service, and none if everything stays.
pub(super) fn service(new: &ServiceSpec, old: Option<&ServiceSpec>) -> Vec<String> {
    let Some(old) = old else {
        return vec![format!("create service {} from {}", new.name, new.task_template.container_spec.image)];
    };
    let new_shown = json!(new.as_shown());
    let old_shown = json!(old.as_shown());
    let mut changes = Vec::new();
    compare("", &old_shown, &new_shown, &mut changes);
    if changes.is_empty() && new.mode.is_job() {
        changes.push("the job runs again, as with each deployment".to_owned());
    }
    let name = &new.name;
    changes.into_iter().map(|change| format!("update service {name}: {change}")).collect()
}

/// Adds a line for each value that differs. Lists are compared as a whole.
fn compare(path: &str, old: &Value, new: &Value, changes: &mut Vec<String>) {
    match (old, new) {
        (old, new) if old == new => {}
        (Value::Object(old), Value::Object(new)) => {
            let mut names: Vec<&String> = old.keys().chain(new.keys()).collect();
            names.sort();
            names.dedup();
            for name in names {
                let dot = if path.is_empty() { "" } else { "." };
                let [old, new] = [old, new].map(|object| object.get(name).unwrap_or(&Value::Null));
                compare(&format!("{path}{dot}{name}"), old, new, changes);
            }
        }
        (old, new) => changes.push(format!("{path}: {old} -> {new}")),
    }
}

#[cfg(test)]
mod tests {
    use shoal_protocol::json::read_value;

    use super::*;

    #[test]
    fn only_what_differs_is_shown() {
        let spec = |image: &str, replicas: Value| -> ServiceSpec {
            let template =
                json!({"ContainerSpec": {"Image": image, "Env": ["A=1"]}, "Networks": [{"Target": "web_default"}]});
            read_value(json!({"Name": "web", "TaskTemplate": template, "Mode": {"Replicated": {"Replicas": replicas}}}))
                .unwrap()
        };
        let old = spec("a:1", json!(1));
        assert_eq!(service(&spec("a:1", Value::Null), Some(&old)), Vec::<String>::new(), "one replica is the default");
        let want = [
            "update service web: Mode.Replicated.Replicas: 1 -> 3",
            "update service web: TaskTemplate.ContainerSpec.Image: \"a:1\" -> \"a:2\"",
        ];
        assert_eq!(service(&spec("a:2", json!(3)), Some(&old)), want);
        assert_eq!(service(&old, None), ["create service web from a:1"]);
        let job: ServiceSpec = read_value(json!({"Name": "job", "Mode": {"GlobalJob": {}}})).unwrap();
        assert_eq!(service(&job, Some(&job)), ["update service job: the job runs again, as with each deployment"]);
        let mut named = old;
        let network = Network { name: "web_default".to_owned(), id: "x1".to_owned(), ..Network::default() };
        name_networks(&mut named, &[network]);
        assert_eq!(named.task_template.networks[0].target, "x1");
    }
}
