//! The typed model of a project, from which `convert` makes specs. Source: compose-spec, `spec.md`.
//!
//! It is deserialized from the merged tree, in which every value is in its long syntax and empty values are removed
//! unless the schema keeps them. An empty string or list therefore means that the files do not set the key. Fields are
//! named after their keys. A key without a field either has no effect, or is listed in `unsupported`.

use std::collections::BTreeMap;

use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value as Json, json};
use shoal_protocol::json::read_value;

use crate::error::Fault;
use crate::project::Merged;
use crate::schema::{BUILD, NETWORK, SERVICE, find};
use crate::tree::{entries, remove};

mod deploy;
mod pre_start;
mod scalars;
mod service;
mod unsupported;

pub(crate) use deploy::{Deploy, DeviceRequest, Placement, UpdateConfig};
pub(crate) use service::{Build, Healthcheck, Mount, Port, Reference, Service, Ulimit};
pub(crate) use unsupported::Unsupported;

/// The keys by which a service refers to other objects. Only these are read for a service whose profile is inactive.
const USES: [&str; 6] = [
    "build",
    "configs",
    "depends_on",
    "network_mode",
    "networks",
    "secrets",
];

pub(crate) type Labels = BTreeMap<String, String>;
pub(crate) type Services = BTreeMap<String, Service>;

/// A project after merging and interpolation. Its objects are listed by their keys.
#[derive(Debug)]
pub(crate) struct Project {
    pub(crate) name: String,
    /// Absolute path of the project's directory.
    pub(crate) directory: String,
    /// The services of active profiles.
    pub(crate) services: Services,
    /// The other services, with only the keys in [`USES`].
    pub(crate) inactive: Services,
    pub(crate) networks: BTreeMap<String, Network>,
    pub(crate) volumes: BTreeMap<String, Volume>,
    pub(crate) secrets: BTreeMap<String, FileObject>,
    pub(crate) configs: BTreeMap<String, FileObject>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Network {
    pub(crate) name: Option<String>,
    pub(crate) external: bool,
    pub(crate) driver: String,
    pub(crate) driver_opts: Labels,
    pub(crate) ipam: Ipam,
    pub(crate) internal: bool,
    pub(crate) attachable: bool,
    pub(crate) labels: Labels,
    pub(crate) enable_ipv4: Option<bool>,
    pub(crate) enable_ipv6: bool,
    #[serde(skip)]
    pub(crate) unsupported: Vec<Unsupported>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Ipam {
    pub(crate) driver: String,
    pub(crate) config: Vec<Pool>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Pool {
    pub(crate) subnet: String,
    pub(crate) ip_range: String,
    pub(crate) gateway: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Volume {
    pub(crate) name: Option<String>,
    pub(crate) external: bool,
    pub(crate) driver: String,
    pub(crate) driver_opts: Labels,
    pub(crate) labels: Labels,
    /// See [`crate::tree::INHERITS_NAME`].
    #[serde(rename = "#inherits-name")]
    pub(crate) inherits_name: bool,
}

/// A secret or config.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct FileObject {
    pub(crate) name: Option<String>,
    pub(crate) external: bool,
    pub(crate) labels: Labels,
    pub(crate) template_driver: Option<String>,
    pub(crate) driver: Option<String>,
    pub(crate) file: Option<String>,
    pub(crate) content: Option<String>,
    /// The name of the variable that holds the content.
    pub(crate) environment: Option<String>,
    /// See [`crate::tree::VARIABLE_VALUE`].
    #[serde(rename = "#value")]
    pub(crate) variable_value: Option<String>,
}

impl Project {
    /// Reads the merged files. Fails for a value that its field cannot hold, such as a negative number of replicas.
    pub(crate) fn read(merged: Merged) -> Result<Self, Fault> {
        let Merged {
            name,
            directory,
            mut tree,
            inactive,
            mut legacy,
        } = merged;

        let mut parents = pre_start::expand(&mut tree, &name)?;
        let mut services = read_section("services", remove(&mut tree, "services"), read_service)?;
        for (key, service) in &mut services {
            service.legacy = legacy.remove(key).unwrap_or_default();
            service.step_of = parents.remove(key);
            if service.step_of.is_some() {
                service.unsupported.clear(); // its service reports them
            }
        }

        // The steps of an inactive service are inactive too, and so are not pruned.
        let mut inactive = json!({"services": inactive});
        pre_start::expand(&mut inactive, &name)?;
        let mut inactive = remove(&mut inactive, "services");
        let definitions = inactive.as_object_mut().into_iter().flatten();
        for keys in definitions.filter_map(|(_, service)| service.as_object_mut()) {
            keys.retain(|key, _| USES.contains(&key.as_str()));
        }

        Ok(Self {
            name,
            directory,
            services,
            inactive: read_section("services", inactive, read_object)?,
            networks: read_section("networks", remove(&mut tree, "networks"), read_network)?,
            volumes: read_section("volumes", remove(&mut tree, "volumes"), read_object)?,
            secrets: read_section("secrets", remove(&mut tree, "secrets"), read_object)?,
            configs: read_section("configs", remove(&mut tree, "configs"), read_object)?,
        })
    }

    /// Returns the services of all profiles.
    pub(crate) fn all_services(&self) -> impl Iterator<Item = &Service> {
        self.services.values().chain(self.inactive.values())
    }
}

fn read_section<T>(
    name: &str,
    section: Json,
    read: fn(Json) -> Result<T, Fault>,
) -> Result<BTreeMap<String, T>, Fault> {
    let mut objects = BTreeMap::new();
    if let Json::Object(definitions) = section {
        for (key, definition) in definitions {
            let object = read(definition).map_err(|fault| fault.within(&key).within(name))?;
            objects.insert(key, object);
        }
    }
    Ok(objects)
}

fn read_service(definition: Json) -> Result<Service, Fault> {
    let unsupported = unsupported::list(&definition, SERVICE);
    let unknown_build_keys = entries(&definition["build"])
        .filter(|(key, _)| !key.starts_with("x-") && find(BUILD, key).is_none())
        .map(|(key, _)| key.to_owned())
        .collect();

    let mut service: Service = read_object(definition)?;
    service.unsupported = unsupported;
    if let Some(build) = &mut service.build {
        build.unknown_keys = unknown_build_keys;
    }
    Ok(service)
}

fn read_network(definition: Json) -> Result<Network, Fault> {
    Ok(Network {
        unsupported: unsupported::list(&definition, NETWORK),
        ..read_object(definition)?
    })
}

fn read_object<T: DeserializeOwned>(definition: Json) -> Result<T, Fault> {
    read_value(definition).map_err(|error| Fault::new(error.to_string()))
}
