//! Networks, secrets and configs of a stack.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;
use shoal_compose::Stack;
use shoal_protocol::Kind;
use shoal_protocol::docker_api::KnownError;
use shoal_protocol::docker_api::{Created, File, FileBody, Network, NetworkCreated};
use shoal_protocol::object::network::NetworkRequest;
use shoal_protocol::spec::{NodeNetwork, ServiceSpec};

use super::{belongs, of_stack};
use crate::client::{Client, escape};
use crate::error::CliError;
use crate::filter::{Filter, query};
use crate::output::print;

/// The identifiers of secrets and configs, by kind and name.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Ids(BTreeMap<(Kind, String), String>);

impl Ids {
    /// Fills in the identifiers that a spec refers to by name. Fails if one is not there.
    pub(super) fn fill(&self, spec: &mut ServiceSpec) -> Result<(), CliError> {
        match self.fill_known(spec).first() {
            None => Ok(()),
            Some((kind, name)) => Err(CliError::Failed(format!("{} not found: {name}", kind.name()))),
        }
    }

    /// Fills in the identifiers that are known. Returns the others.
    pub(super) fn fill_known(&self, spec: &mut ServiceSpec) -> Vec<(Kind, String)> {
        let container = &mut spec.task_template.container_spec;
        let secrets = container.secrets.iter_mut();
        let secrets = secrets.map(|secret| (Kind::Secret, &secret.secret_name, &mut secret.secret_id));
        let configs = container.configs.iter_mut();
        let configs = configs.map(|config| (Kind::Config, &config.config_name, &mut config.config_id));
        let mut missing = Vec::new();
        for (kind, name, id) in secrets.chain(configs) {
            match self.0.get(&(kind, name.clone())) {
                Some(known) => id.clone_from(known),
                None => missing.push((kind, name.clone())),
            }
        }
        missing
    }
}

/// Returns an error that says which object could not be written.
pub(super) fn failed(what: &str, name: &str, error: &CliError) -> CliError {
    CliError::Failed(format!("failed to {what} {name}: {error}"))
}

/// Fails if a network is missing that has to exist before the stack.
pub(super) async fn check_external(client: &Client, names: &[String]) -> Result<(), CliError> {
    for name in names.iter().filter(|name| NodeNetwork::named(name).is_none()) {
        let network: Network = match client.get(&format!("/networks/{}", escape(name))).await {
            Ok(network) => network,
            Err(error) if error.is_not_found() => {
                return Err(CliError::Failed(format!(
                    "network \"{name}\" is declared as external, but could not be found: create it first, with \
                     shoal network create -d overlay {name}"
                )));
            }
            Err(error) => return Err(error),
        };
        if network.scope != "swarm" {
            let scope = &network.scope;
            return Err(CliError::Failed(format!(
                "network \"{name}\" is declared as external, but it is not in the right scope: \"{scope}\" instead of \"swarm\""
            )));
        }
    }
    Ok(())
}

/// Fails if a secret or config is missing that has to exist before the stack.
pub(super) async fn check_external_files(client: &Client, stack: &Stack) -> Result<(), CliError> {
    let found = find(client, stack).await?;
    for file in stack.services.iter().flat_map(|service| service.spec.task_template.container_spec.files()) {
        let own = if file.kind == Kind::Secret { &stack.secrets } else { &stack.configs };
        let word = file.kind.name();
        let name = file.name;
        if !own.iter().any(|own| own.name == name) && !found.contains_key(&(file.kind, name.to_owned())) {
            return Err(CliError::Failed(format!(
                "{word} not found: {name}; create it first, with shoal {word} create {name} FILE"
            )));
        }
    }
    Ok(())
}

/// Returns the networks of a stack that do not exist yet.
pub(super) async fn missing_networks<'a>(
    client: &Client,
    stack: &str,
    networks: &'a [NetworkRequest],
) -> Result<Vec<&'a NetworkRequest>, CliError> {
    if networks.is_empty() {
        return Ok(Vec::new());
    }
    let known: Vec<Network> = client.get(&format!("/networks?{}", query(&[of_stack(stack)]))).await?;
    let known = known.into_iter().filter(|network| belongs(&network.labels, stack));
    let known: BTreeSet<String> = known.map(|network| network.name).collect();
    Ok(networks.iter().filter(|network| !known.contains(&network.name)).collect())
}

/// Creates the networks that do not exist yet. Existing ones stay as they are, like with Docker's client.
pub(super) async fn create_networks(client: &Client, stack: &str, networks: &[NetworkRequest]) -> Result<(), CliError> {
    for network in missing_networks(client, stack, networks).await? {
        print(&format!("Creating network {}\n", network.name))?;
        let created: Result<NetworkCreated, _> = client.post("/networks/create", network).await;
        let warning = created.map_err(|error| failed("create network", &network.name, &error))?.warning;
        crate::commands::service::warn(Some(warning).filter(|warning| !warning.is_empty()).as_slice());
    }
    Ok(())
}

/// Returns the secrets and configs that exist, among those of a stack and those that its services name.
async fn find(client: &Client, stack: &Stack) -> Result<BTreeMap<(Kind, String), File>, CliError> {
    let mut found = BTreeMap::new();
    for (kind, own) in [(Kind::Secret, &stack.secrets), (Kind::Config, &stack.configs)] {
        let mut names: BTreeSet<&str> = own.iter().map(|file| file.name.as_str()).collect();
        for service in &stack.services {
            let files = service.spec.task_template.container_spec.files();
            names.extend(files.filter(|file| file.kind == kind).map(|file| file.name));
        }
        if names.is_empty() {
            continue;
        }
        let filters: Vec<Filter> = names.iter().map(|name| Filter::new("name", name)).collect();
        let files: Vec<File> = client.get(&format!("/{}s?{}", kind.name(), query(&filters))).await?;
        // The filter also finds longer names.
        let files = files.into_iter().filter(|file| names.contains(file.spec.name.as_str()));
        found.extend(files.map(|file| ((kind, file.spec.name.clone()), file)));
    }
    Ok(found)
}

/// Creates or updates the secrets and configs of a stack. Returns the identifiers of all that its services name.
pub(super) async fn write_files(client: &Client, stack: &Stack) -> Result<Ids, CliError> {
    let found = find(client, stack).await?;
    let mut ids: BTreeMap<_, _> = found.iter().map(|(key, file)| (key.clone(), file.id.clone())).collect();
    let secrets = stack.secrets.iter().map(|body| (Kind::Secret, body));
    for (kind, body) in secrets.chain(stack.configs.iter().map(|body| (Kind::Config, body))) {
        let word = kind.name();
        let key = (kind, body.name.clone());
        match found.get(&key) {
            Some(old) => update(client, kind, body, old).await?,
            None => {
                print(&format!("Creating {word} {}\n", body.name))?;
                let created: Result<Created, _> = client.post(&format!("/{word}s/create"), body).await;
                let created = created.map_err(|error| failed(&format!("create {word}"), &body.name, &error))?;
                ids.insert(key, created.id);
            }
        }
    }
    Ok(Ids(ids))
}

/// Sends a secret or config that exists. Its labels may change, its data may not.
async fn update(client: &Client, kind: Kind, body: &FileBody, old: &File) -> Result<(), CliError> {
    let word = kind.name();
    let path = format!("/{word}s/{}/update?version={}", escape(&old.id), old.version.index);
    let sent: Result<Value, CliError> = client.post(&path, body).await;
    let error = match sent {
        Ok(_) => return Ok(()),
        Err(error) => failed(&format!("update {word}"), &body.name, &error),
    };
    let is_other = error.is(KnownError::ImmutableData);
    Err(if is_other { error.with(&format!("a {word} keeps its data: give the new one another name")) } else { error })
}

/// Returns the identifiers that are known already, and adds a line for each secret and config that would be created.
pub(super) async fn known_files(client: &Client, stack: &Stack, lines: &mut Vec<String>) -> Result<Ids, CliError> {
    let found = find(client, stack).await?;
    for (kind, files) in [(Kind::Secret, &stack.secrets), (Kind::Config, &stack.configs)] {
        let new = files.iter().filter(|file| !found.contains_key(&(kind, file.name.clone())));
        lines.extend(new.map(|file| format!("create {} {}", kind.name(), file.name)));
    }
    Ok(Ids(found.into_iter().map(|(key, file)| (key, file.id)).collect()))
}
