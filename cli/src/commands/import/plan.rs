//! Decides which of a swarm's objects to create. Pure.
//!
//! A stateful service or a job must not run in both clusters, so importing everything starts none of them.

use serde_json::{Value, json};
use shoal_compose::NAMESPACE_LABEL;
use shoal_protocol::spec::NodeNetwork;

use super::clusters::{Existing, Source, data_mounts, files_of, networks_of, text};
use super::manual_steps;

/// An option that Swarm adds to each network, and that has no meaning elsewhere.
const VXLAN_OPTION: &str = "com.docker.network.driver.overlay.vxlanid_list";

/// The requests that create objects, and what is left to the user.
#[derive(Debug, Default)]
pub(super) struct Plan {
    pub(super) networks: Vec<Value>,
    pub(super) configs: Vec<Value>,
    pub(super) services: Vec<Value>,
    /// Paragraphs with commands.
    pub(super) advice: Vec<String>,
    /// Number of selected services that cannot be created until the user acts.
    pub(super) waiting: usize,
}

impl Plan {
    /// Returns kind and spec of each object, in an order in which they can be created.
    pub(super) fn objects(&self) -> impl Iterator<Item = (&'static str, &Value)> {
        let kinds = [
            ("network", &self.networks),
            ("config", &self.configs),
            ("service", &self.services),
        ];
        kinds
            .into_iter()
            .flat_map(|(kind, specs)| specs.iter().map(move |spec| (kind, spec)))
    }
}

/// Plans the import of the named stacks and services, or of everything. Fails if the swarm lacks one of the names.
pub(super) fn make(source: &Source, existing: &Existing, names: &[String]) -> Result<Plan, String> {
    let selected = select_services(source, names)?;
    let specs: Vec<Value> = selected
        .iter()
        .map(|service| source.portable(service))
        .collect();
    let imports_all = names.is_empty();
    let mut plan = Plan::default();

    for network in source
        .networks
        .iter()
        .filter(|network| is_user_defined(network))
    {
        let name = text(&network["Name"]);
        let is_wanted = imports_all || specs.iter().any(|spec| networks_of(spec).contains(&name));
        if is_wanted && !existing.networks.contains_key(name) {
            plan.networks.push(network_request(network));
        }
    }

    for config in &source.configs {
        let name = text(&config["Spec"]["Name"]);
        let is_wanted = imports_all || uses_file(&specs, "Config", name);
        if is_wanted && !existing.configs.contains_key(name) {
            plan.configs.push(config["Spec"].clone());
        }
    }

    let mut missing_secrets = Vec::new();
    for secret in &source.secrets {
        let name = text(&secret["Spec"]["Name"]);
        let is_wanted = imports_all || uses_file(&specs, "Secret", name);
        if is_wanted && !existing.secrets.contains_key(name) {
            missing_secrets.push(secret);
        }
    }
    plan.advice
        .extend(manual_steps::secrets(source, &missing_secrets));
    plan.advice.extend(manual_steps::labels(source, existing));

    for (service, spec) in selected.into_iter().zip(specs) {
        let is_named = names.iter().any(|name| spec["Name"] == **name);
        plan.add_service(source, existing, service, spec, is_named);
    }
    Ok(plan)
}

/// Returns the services that `names` select, or all if it is empty, sorted by name.
fn select_services<'a>(source: &'a Source, names: &[String]) -> Result<Vec<&'a Value>, String> {
    for name in names {
        if !source
            .services
            .iter()
            .any(|service| matches_name(service, name))
        {
            return Err(format!("the swarm has no stack or service {name}"));
        }
    }

    let mut selected: Vec<&Value> = source.services.iter().collect();
    if !names.is_empty() {
        selected.retain(|service| names.iter().any(|name| matches_name(service, name)));
    }
    selected.sort_by_key(|service| text(&service["Spec"]["Name"]));
    Ok(selected)
}

/// Reports whether `name` is that of the service or of its stack.
fn matches_name(service: &Value, name: &str) -> bool {
    service["Spec"]["Name"] == name || service["Spec"]["Labels"][NAMESPACE_LABEL] == name
}

/// Reports whether a network is swarm-scoped and not one of the predefined ones.
fn is_user_defined(network: &Value) -> bool {
    network["Scope"] == "swarm"
        && network["Ingress"] != true
        && NodeNetwork::named(text(&network["Name"])).is_none()
}

/// Reports whether one of `specs` uses the file `name` of the kind `Secret` or `Config`.
fn uses_file(specs: &[Value], kind: &str, name: &str) -> bool {
    specs
        .iter()
        .any(|spec| files_of(spec, kind).contains(&name))
}

impl Plan {
    fn add_service(
        &mut self,
        source: &Source,
        existing: &Existing,
        service: &Value,
        mut spec: Value,
        is_named: bool,
    ) {
        let name = text(&spec["Name"]).to_owned();
        let replicas = replica_count(&spec);
        let is_stateful = data_mounts(&spec).next().is_some();
        let replicas_after_move = match replicas {
            // The first step of a move scales the service down, and the remaining steps must still be printed then.
            Some(0) => service["PreviousSpec"]["Mode"]["Replicated"]["Replicas"]
                .as_u64()
                .unwrap_or(0),
            Some(count) => count,
            None => 0,
        };
        let needs_move = is_stateful && replicas_after_move > 0;

        if let Some(imported) = existing.services.get(&name) {
            let is_idle = imported["Spec"]["Mode"]["Replicated"]["Replicas"] == 0;
            if needs_move && is_idle {
                self.advice.push(manual_steps::move_data(
                    source,
                    service,
                    replicas_after_move,
                ));
            }
            return;
        }

        let is_job = replicas.is_none() && !spec["Mode"]["Global"].is_object();
        if !is_named && (is_job || (replicas.is_none() && is_stateful)) {
            self.advice
                .push(manual_steps::explain_skipped(source, service, is_job));
            return;
        }

        let missing_secrets: Vec<&str> = files_of(&spec, "Secret")
            .into_iter()
            .filter(|secret| !existing.secrets.contains_key(*secret))
            .collect();
        if !missing_secrets.is_empty() {
            self.waiting += 1;
            self.advice.push(format!(
                "Service {name} waits for its secrets: {}\n",
                missing_secrets.join(", ")
            ));
            return;
        }

        self.advice.extend(manual_steps::constraints(&spec));
        if needs_move {
            spec["Mode"]["Replicated"]["Replicas"] = json!(0);
            self.advice.push(manual_steps::move_data(
                source,
                service,
                replicas_after_move,
            ));
        }
        self.services.push(spec);
    }
}

/// Returns the number of replicas, or `None` unless the service is replicated.
fn replica_count(spec: &Value) -> Option<u64> {
    let replicated = &spec["Mode"]["Replicated"];
    if !replicated.is_object() {
        return None;
    }
    Some(replicated["Replicas"].as_u64().unwrap_or(1))
}

fn network_request(network: &Value) -> Value {
    let fields = [
        "Name",
        "Driver",
        "EnableIPv6",
        "IPAM",
        "Internal",
        "Attachable",
        "Options",
        "Labels",
    ];
    let mut request: Value = fields
        .iter()
        .map(|field| (*field, network[field].clone()))
        .collect();

    if let Some(options) = request["Options"].as_object_mut() {
        options.remove(VXLAN_OPTION);
    }
    request
}
