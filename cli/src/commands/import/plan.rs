//! Decides what to create of a swarm's objects. Pure.
//!
//! A service that keeps data or is a job must not run in both clusters, so importing everything starts none of them.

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
    /// Number of wanted services that cannot be created before the user has acted.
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

/// Plans the import of the stacks and services with these names, or of everything. Fails for a name that is not there.
pub(super) fn make(source: &Source, existing: &Existing, names: &[String]) -> Result<Plan, String> {
    let is_called = |service: &Value, name: &str| {
        service["Spec"]["Name"] == name || service["Spec"]["Labels"][NAMESPACE_LABEL] == name
    };
    if let Some(name) = names.iter().find(|name| {
        !source
            .services
            .iter()
            .any(|service| is_called(service, name))
    }) {
        return Err(format!("the swarm has no stack or service {name}"));
    }
    let is_chosen =
        |service: &&Value| names.is_empty() || names.iter().any(|name| is_called(service, name));
    let mut chosen: Vec<&Value> = source.services.iter().filter(is_chosen).collect();
    chosen.sort_by_key(|service| text(&service["Spec"]["Name"]));
    let specs: Vec<Value> = chosen
        .iter()
        .map(|service| source.portable(service))
        .collect();
    let is_used = |name: &str, used: fn(&Value) -> Vec<&str>| {
        names.is_empty() || specs.iter().any(|spec| used(spec).contains(&name))
    };

    let mut plan = Plan::default();
    let is_own = |network: &&Value| {
        network["Scope"] == "swarm"
            && network["Ingress"] != true
            && NodeNetwork::named(text(&network["Name"])).is_none()
    };
    for network in source.networks.iter().filter(is_own) {
        let name = text(&network["Name"]);
        if is_used(name, networks_of) && !existing.networks.contains_key(name) {
            plan.networks.push(network_request(network));
        }
    }
    for spec in source.configs.iter().map(|config| &config["Spec"]) {
        let name = text(&spec["Name"]);
        if is_used(name, |spec| files_of(spec, "Config")) && !existing.configs.contains_key(name) {
            plan.configs.push(spec.clone());
        }
    }
    let lacks = |name: &str| {
        is_used(name, |spec| files_of(spec, "Secret")) && !existing.secrets.contains_key(name)
    };
    let secrets: Vec<&Value> = source
        .secrets
        .iter()
        .filter(|secret| lacks(text(&secret["Spec"]["Name"])))
        .collect();
    plan.advice.extend(manual_steps::secrets(source, &secrets));
    plan.advice.extend(manual_steps::labels(source, existing));
    for (service, spec) in chosen.into_iter().zip(specs) {
        let is_named = names.iter().any(|name| spec["Name"] == **name);
        plan.add_service(source, existing, service, spec, is_named);
    }
    Ok(plan)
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
        let replicas = spec["Mode"]["Replicated"]
            .is_object()
            .then(|| spec["Mode"]["Replicated"]["Replicas"].as_u64());
        let replicas = replicas.map(|count| count.unwrap_or(1));
        let has_data = data_mounts(&spec).next().is_some();
        // The first step of a move scales the service down, and the remaining steps must still be printed then.
        let before = service["PreviousSpec"]["Mode"]["Replicated"]["Replicas"]
            .as_u64()
            .unwrap_or(0);
        let moves_later = replicas.map(|count| if count == 0 { before } else { count });
        let moves_later = moves_later.filter(|count| has_data && *count > 0);
        if let Some(here) = existing.services.get(&name) {
            let is_idle = here["Spec"]["Mode"]["Replicated"]["Replicas"] == 0;
            self.advice.extend(
                moves_later
                    .filter(|_| is_idle)
                    .map(|count| manual_steps::move_data(source, service, count)),
            );
            return;
        }
        let is_job = replicas.is_none() && !spec["Mode"]["Global"].is_object();
        if !is_named && (is_job || (replicas.is_none() && has_data)) {
            return self
                .advice
                .push(manual_steps::explain_skipped(source, service, is_job));
        }
        let lacking: Vec<&str> = files_of(&spec, "Secret")
            .into_iter()
            .filter(|secret| !existing.secrets.contains_key(*secret))
            .collect();
        if !lacking.is_empty() {
            self.waiting += 1;
            return self.advice.push(format!(
                "Service {name} waits for its secrets: {}\n",
                lacking.join(", ")
            ));
        }
        self.advice.extend(manual_steps::constraints(&spec));
        if let Some(count) = moves_later {
            spec["Mode"]["Replicated"]["Replicas"] = json!(0);
            self.advice
                .push(manual_steps::move_data(source, service, count));
        }
        self.services.push(spec);
    }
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
