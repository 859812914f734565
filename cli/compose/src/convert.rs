//! Turns the merged files into the objects of a stack, as Docker's client does: names and labels are what either client
//! finds again.
//!
//! Services are built as the JSON that Docker's client sends and then read as the daemon reads it. So a spec is the
//! same whichever client sent it, and what the daemon would refuse is refused before anything is created. Source:
//! docker/cli, `compose/convert`.

use std::collections::{BTreeMap, BTreeSet};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value as Json, json};
use shoal_protocol::Kind as ObjectKind;
use shoal_protocol::docker_api::FileBody;
use shoal_protocol::json::read_value;
use shoal_protocol::object::check_data;
use shoal_protocol::object::network::NetworkRequest;
use shoal_protocol::spec::ServiceSpec;

use crate::error::{Fault, Stop};
use crate::order::{self, Dependency};
use crate::{IMAGE_LABEL, NAMESPACE_LABEL, Request};

mod mounts;
mod service;

/// The objects of a stack, with everything that can be said without the cluster.
#[derive(Debug, Default)]
pub struct Stack {
    /// Networks that services use, in the order of their names.
    pub networks: Vec<NetworkRequest>,
    /// Names of networks that have to exist already.
    pub external_networks: Vec<String>,
    /// Secrets with their data.
    pub secrets: Vec<FileBody>,
    /// Configs with their data.
    pub configs: Vec<FileBody>,
    /// Services in the order in which they are deployed.
    pub services: Vec<StackService>,
}

/// A service of a stack.
#[derive(Debug, Default, PartialEq)]
pub struct StackService {
    /// Its spec. References to secrets and configs have names and no identifiers that count.
    pub spec: ServiceSpec,
    /// What has to be so before the service is created or updated.
    pub after: Vec<Dependency>,
}

/// A stack's name, which precedes the names of its objects.
pub(crate) struct Namespace<'a>(pub(crate) &'a str);

impl Namespace<'_> {
    pub(crate) fn scope(&self, name: &str) -> String {
        format!("{}_{name}", self.0)
    }

    /// Returns the name of an object in the cluster: its own, or one made of the stack's and the key.
    pub(crate) fn name_of(&self, key: &str, object: &Json) -> String {
        object["name"].as_str().map_or_else(|| self.scope(key), str::to_owned)
    }

    /// Returns labels with that of the stack.
    pub(crate) fn labels(&self, labels: &Json) -> BTreeMap<String, String> {
        let mut labels = strings(labels);
        labels.insert(NAMESPACE_LABEL.to_owned(), self.0.to_owned());
        labels
    }
}

/// Returns the texts of a mapping.
pub(crate) fn strings(object: &Json) -> BTreeMap<String, String> {
    let entries = object.as_object().into_iter().flatten();
    entries.map(|(name, value)| (name.clone(), value.as_str().unwrap_or_default().to_owned())).collect()
}

/// Converts the merged files.
pub(crate) fn convert(request: &Request<'_>, tree: &Json, name: &str) -> Result<Stack, Stop> {
    let space = Namespace(name);
    let mut stack = Stack::default();
    let refused = |fault: Fault| Stop::Refused(fault.in_file(""));
    for service in order::sorted(tree).map_err(refused)? {
        let spec = service::convert(&space, tree, service)
            .map_err(|fault| refused(fault.within(service).within("services")))?;
        let after = order::dependencies(&space, tree, service);
        stack.services.push(StackService { spec, after });
    }
    networks(&space, tree, &mut stack).map_err(refused)?;
    for (section, kind) in [("secrets", ObjectKind::Secret), ("configs", ObjectKind::Config)] {
        let mut bodies = Vec::new();
        for (key, object) in tree[section].as_object().into_iter().flatten() {
            if object["external"] == true {
                continue;
            }
            let data = content(request, object, kind).map_err(|stop| match stop {
                Stop::Refused(error) => refused(error.fault.within(key).within(section)),
                Stop::Wanted(path) => Stop::Wanted(path),
            })?;
            bodies.push(body(&space, key, object, data));
        }
        *(if kind == ObjectKind::Secret { &mut stack.secrets } else { &mut stack.configs }) = bodies;
    }
    Ok(stack)
}

fn body(space: &Namespace<'_>, key: &str, object: &Json, data: Vec<u8>) -> FileBody {
    let templating = object["template_driver"]
        .as_str()
        .map(|name| shoal_protocol::object::Templating { name: name.to_owned(), ..Default::default() });
    let name = space.name_of(key, object);
    let labels = space.labels(&object["labels"]);
    FileBody { name, labels, templating, data: Some(STANDARD.encode(data)), ..FileBody::default() }
}

/// Returns the data of a secret or config: from a file, from the Compose file itself, or from a variable.
fn content(request: &Request<'_>, object: &Json, kind: ObjectKind) -> Result<Vec<u8>, Stop> {
    let refused = |reason: String| Err(Stop::Refused(Fault::new(0, reason).in_file("")));
    let sources = ["file", "content", "environment", "driver"].map(|name| object[name].as_str());
    if sources.iter().flatten().count() != 1 {
        return refused("expected one of file, content, environment or external".to_owned());
    }
    let data = match sources {
        [Some(path), ..] => match request.contents.get(path) {
            None => return Err(Stop::Wanted(path.to_owned())),
            Some(Err(reason)) => return refused(format!("{path}: {reason}")),
            Some(Ok(data)) => data.clone(),
        },
        [_, Some(text), ..] => text.as_bytes().to_vec(),
        [_, _, Some(name), _] => match request.environment.get(name) {
            Some(value) => value.as_bytes().to_vec(),
            None => return refused(format!("the variable {name} is not set")),
        },
        _ => return refused("drivers of secrets are not supported yet".to_owned()),
    };
    match check_data(kind, data.len()) {
        Ok(()) => Ok(data),
        Err(error) => refused(error.to_string()),
    }
}

/// Adds the networks that services use. Those that no service uses are not created.
fn networks(space: &Namespace<'_>, tree: &Json, stack: &mut Stack) -> Result<(), Fault> {
    let mut used: BTreeSet<&str> = BTreeSet::new();
    for service in tree["services"].as_object().into_iter().flat_map(|services| services.values()) {
        match service["networks"].as_object().filter(|networks| !networks.is_empty()) {
            Some(networks) => used.extend(networks.keys().map(String::as_str)),
            None => _ = used.insert("default"),
        }
    }
    for key in used {
        let network = &tree["networks"][key];
        let name = space.name_of(key, network);
        if network["external"] == true {
            stack.external_networks.push(name);
            continue;
        }
        let subnets = network["ipam"]["config"].as_array().into_iter().flatten();
        let subnets: Vec<Json> = subnets
            .map(|subnet| json!({"Subnet": subnet["subnet"], "IPRange": subnet["ip_range"], "Gateway": subnet["gateway"]}))
            .collect();
        let request = json!({"Name": name, "Driver": network["driver"].as_str().unwrap_or("overlay"),
            "Labels": space.labels(&network["labels"]), "Options": strings(&network["driver_opts"]),
            "Internal": network["internal"], "Attachable": network["attachable"], "EnableIPv4": network["enable_ipv4"],
            "EnableIPv6": network["enable_ipv6"], "IPAM": {"Driver": network["ipam"]["driver"], "Config": subnets}});
        let request =
            read_value(request).map_err(|error| Fault::new(0, error.to_string()).within(key).within("networks"))?;
        stack.networks.push(request);
    }
    Ok(())
}

/// Returns the labels of a service: its own, that of the stack, and the image as the file names it.
pub(crate) fn service_labels(space: &Namespace<'_>, service: &Json) -> BTreeMap<String, String> {
    let mut labels = space.labels(&service["deploy"]["labels"]);
    labels.insert(IMAGE_LABEL.to_owned(), service["image"].as_str().unwrap_or_default().to_owned());
    labels
}
