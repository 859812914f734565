//! Translates between the users' names for the cluster's networks and the engine's names for them. Pure.
//!
//! Only the parts of a request that name a network of the cluster are changed.

use std::collections::{BTreeMap, BTreeSet};

use axum::extract::Query;
use axum::http::Uri;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde::Deserialize;
use serde_json::{Map, Value, json};
use shoal_containers::docker::network::{NETWORK_NAME_PREFIX, engine_names};
use shoal_control::network::overlay::Attachment;
use shoal_control::task::plan::LABEL_NODE;
use shoal_network::resolv_conf::ResolvConf;
use shoal_protocol::object::network::NetworkState;
use shoal_protocol::spec::container::Dns;
use shoal_protocol::{NodeId, ObjectId, codec, json};

use crate::snapshot::ObjectView;

/// The engine's network through which containers reach other hosts.
pub(super) const BRIDGE: &str = "bridge";

/// The names and IDs of the cluster's networks, keyed by the engine's names for them.
#[derive(Debug, Default)]
pub(super) struct NetworkNames(BTreeMap<String, (String, ObjectId)>);

impl NetworkNames {
    pub(super) fn new(networks: &[ObjectView]) -> Self {
        let mut names = BTreeMap::new();
        for network in networks {
            for engine_name in names_in_engine(network).into_iter().flatten() {
                names.insert(engine_name, (network.head.name.clone(), network.id));
            }
        }
        Self(names)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns true if a network of the cluster has this name in the engine.
    pub(super) fn contains(&self, engine_name: &str) -> bool {
        self.0.contains_key(engine_name)
    }

    /// Returns the URI of a container listing, with the engine's names for networks in its filters.
    pub(super) fn engine_uri(&self, uri: &Uri) -> Uri {
        with_filter(uri, "network", |values| {
            for value in std::mem::take(values) {
                let matched = self.engine_names_matching(&value);
                if matched.is_empty() {
                    values.insert(value);
                } else {
                    values.extend(matched);
                }
            }
        })
    }

    /// Returns the engine's names for the networks that have `value` as their name or as a prefix of their ID.
    fn engine_names_matching(&self, value: &str) -> Vec<String> {
        self.0
            .iter()
            .filter(|(_, (name, id))| name == value || id.to_string().starts_with(value))
            .map(|(engine_name, _)| engine_name.clone())
            .collect()
    }

    /// Returns the engine's response about one or more containers with the users' names for networks; `None` if there
    /// is nothing to change.
    pub(super) fn translate_response(&self, response: &[u8]) -> Option<String> {
        let text = str::from_utf8(response).ok()?;
        if !text.contains(NETWORK_NAME_PREFIX) {
            return None;
        }

        let mut translated: Value = serde_json::from_str(text).ok()?;
        match &mut translated {
            Value::Array(containers) => {
                for container in containers {
                    self.translate_container(container);
                }
            }
            container => self.translate_container(container),
        }
        Some(translated.to_string())
    }

    /// Translates one container. Leaves out the bridge that was added for outgoing traffic, which Docker does not show
    /// either.
    fn translate_container(&self, container: &mut Value) {
        let mut is_in_cluster = false;
        if let Some(Value::String(mode)) = container.pointer_mut("/HostConfig/NetworkMode")
            && let Some((name, _)) = self.0.get(mode)
        {
            *mode = name.clone();
            is_in_cluster = true;
        }

        let Some(Value::Object(networks)) = container.pointer_mut("/NetworkSettings/Networks")
        else {
            return;
        };
        for (engine_name, mut settings) in std::mem::take(networks) {
            match self.0.get(&engine_name) {
                Some((name, id)) => {
                    settings["NetworkID"] = id.to_string().into();
                    networks.insert(name.clone(), settings);
                }
                None if is_in_cluster && engine_name == BRIDGE => {}
                None => {
                    networks.insert(engine_name, settings);
                }
            }
        }
    }
}

/// Returns the names that a network may have in the engine; `None` if the network's record cannot be read.
pub(super) fn names_in_engine(network: &ObjectView) -> Option<[String; 2]> {
    let block = codec::decode::<NetworkState>(&network.data)
        .ok()?
        .block_in_use()?;
    Some(engine_names(network.id, &network.head.name, block.subnet))
}

/// Returns `uri` with `change` applied to the values of one filter. Returns it unchanged if the filters are malformed,
/// so that the engine rejects them.
pub(crate) fn with_filter(uri: &Uri, key: &str, change: impl FnOnce(&mut BTreeSet<String>)) -> Uri {
    let Some(mut filters) = parse_filters(uri) else {
        return uri.clone();
    };

    let values = filters.entry(key.to_owned()).or_default();
    let before = values.clone();
    change(values);
    if *values == before {
        return uri.clone();
    }

    let filters = format!("filters={}", encode_filters(filters));
    let mut parameters: Vec<&str> = uri
        .query()
        .unwrap_or_default()
        .split('&')
        .filter(|pair| !pair.is_empty() && !pair.starts_with("filters="))
        .collect();
    parameters.push(&filters);
    format!("{}?{}", uri.path(), parameters.join("&"))
        .parse()
        .unwrap_or_else(|_| uri.clone())
}

/// Returns the values of each filter in a URI; `None` if the filters are malformed.
fn parse_filters(uri: &Uri) -> Option<BTreeMap<String, BTreeSet<String>>> {
    let Query(query) = Query::<FilterQuery>::try_from_uri(uri).ok()?;
    let text = match query.filters.as_deref() {
        None | Some("") => "{}",
        Some(text) => text,
    };
    let filters: BTreeMap<String, FilterValues> = serde_json::from_str(text).ok()?;
    let sets = filters
        .into_iter()
        .map(|(key, values)| (key, values.into()));
    Some(sets.collect())
}

/// Returns the filters as percent-encoded JSON, with their values in the form of [`FilterValues::Map`].
fn encode_filters(filters: BTreeMap<String, BTreeSet<String>>) -> String {
    let mut maps = BTreeMap::new();
    for (key, values) in filters {
        let map: BTreeMap<_, _> = values.into_iter().map(|value| (value, true)).collect();
        maps.insert(key, map);
    }
    utf8_percent_encode(&json!(maps).to_string(), NON_ALPHANUMERIC).to_string()
}

#[derive(Deserialize)]
struct FilterQuery {
    filters: Option<String>,
}

/// The two forms of filter values that Docker's clients send.
#[derive(Deserialize)]
#[serde(untagged)]
enum FilterValues {
    Map(BTreeMap<String, bool>),
    List(BTreeSet<String>),
}

impl From<FilterValues> for BTreeSet<String> {
    fn from(values: FilterValues) -> Self {
        match values {
            FilterValues::Map(values) => values
                .into_iter()
                .filter(|(_, is_enabled)| *is_enabled)
                .map(|(value, _)| value)
                .collect(),
            FilterValues::List(values) => values,
        }
    }
}

/// The body of a request to create a container, with its network settings split out.
#[derive(Debug)]
pub(super) struct CreateBody {
    body: Map<String, Value>,
    host: Map<String, Value>,
    mode: String,
    networking: Map<String, Value>,
    endpoints: Map<String, Value>,
}

impl CreateBody {
    /// Parses a body; `None` if it is malformed, which the engine then reports.
    pub(super) fn parse(bytes: &[u8]) -> Option<Self> {
        let mut body: Map<String, Value> = serde_json::from_slice(bytes).ok()?;
        let mut host = take_object(&mut body, "HostConfig")?;
        let mode = json::take(&mut host, "NetworkMode").unwrap_or_default();
        let mode = if mode.is_null() { "" } else { mode.as_str()? }.to_owned();
        let mut networking = take_object(&mut body, "NetworkingConfig")?;
        let endpoints = take_object(&mut networking, "EndpointsConfig")?;

        Some(Self {
            body,
            host,
            mode,
            networking,
            endpoints,
        })
    }

    /// Returns the names of all networks that the container is to be connected to.
    pub(super) fn networks(&self) -> impl Iterator<Item = &str> {
        let others = self
            .endpoints
            .keys()
            .map(String::as_str)
            .filter(|name| *name != self.mode);
        std::iter::once(self.mode.as_str()).chain(others)
    }

    /// Returns the settings of the container's connection to a network; `None` if there are none.
    pub(super) fn endpoint(&self, name: &str) -> Option<&Value> {
        self.endpoints.get(name)
    }

    /// Returns the body for the engine, which connects the container to the cluster's networks at the reserved
    /// addresses. `attachments` is keyed by the network names in the request. `machine` has the host's DNS settings.
    pub(super) fn connect(
        mut self,
        attachments: &BTreeMap<String, (Attachment, String)>,
        node: NodeId,
        machine: ResolvConf,
    ) -> Value {
        for (name, (attachment, engine_name)) in attachments {
            let endpoint = self.endpoints.remove(name).unwrap_or_default();
            self.endpoints.insert(
                engine_name.clone(),
                with_reserved_address(endpoint, attachment, node),
            );
        }
        self.set_dns(attachments, machine);

        let mode = match attachments.get(&self.mode) {
            Some((_, engine_name)) => engine_name.clone(),
            None => self.mode,
        };
        self.host.insert("NetworkMode".to_owned(), mode.into());
        self.networking
            .insert("EndpointsConfig".to_owned(), self.endpoints.into());
        self.body.insert("HostConfig".to_owned(), self.host.into());
        self.body
            .insert("NetworkingConfig".to_owned(), self.networking.into());
        self.body.into()
    }

    /// Rewrites the DNS settings in `HostConfig`, so that the container resolves the names of services.
    fn set_dns(
        &mut self,
        attachments: &BTreeMap<String, (Attachment, String)>,
        machine: ResolvConf,
    ) {
        // The engine forwards queries for unknown names to the first DNS server, which is the node. The node forwards
        // them to the container's own servers.
        let mut servers = Vec::new();
        if let Some((attachment, _)) = attachments.values().next() {
            servers.push(json!(attachment.gateway));
        }
        if let Some(Value::Array(user_servers)) = json::take(&mut self.host, "Dns") {
            servers.extend(user_servers);
        }
        self.host.insert("Dns".to_owned(), servers.into());

        let user_dns = Dns {
            search: self.take_strings("DnsSearch"),
            options: self.take_strings("DnsOptions"),
            ..Dns::default()
        };
        let networks = attachments
            .values()
            .map(|(attachment, _)| &*attachment.name);
        let dns = machine.prefer_services_in_docker(&user_dns, networks);
        for (name, values) in [("DnsSearch", dns.search), ("DnsOptions", dns.options)] {
            if !values.is_empty() {
                self.host.insert(name.to_owned(), values.into());
            }
        }
    }

    /// Removes a list of strings from `HostConfig`. A malformed one stays there, for the engine to report.
    fn take_strings(&mut self, name: &str) -> Vec<String> {
        let Some(value) = json::take(&mut self.host, name) else {
            return Vec::new();
        };
        match serde_json::from_value::<Option<Vec<String>>>(value.clone()) {
            Ok(strings) => strings.unwrap_or_default(),
            Err(_) => {
                self.host.insert(name.to_owned(), value);
                Vec::new()
            }
        }
    }
}

/// Removes a field that is an object; returns an empty one if it is missing, and `None` if it has another type.
fn take_object(parent: &mut Map<String, Value>, name: &str) -> Option<Map<String, Value>> {
    match json::take(parent, name) {
        None => Some(Map::new()),
        Some(Value::Object(object)) => Some(object),
        Some(_) => None,
    }
}

/// Returns true if a connection's settings contain an address that the user chose.
pub(super) fn has_static_address(endpoint: &Value) -> bool {
    let mut endpoint = endpoint.as_object().cloned().unwrap_or_default();
    let mut addresses = take_object(&mut endpoint, "IPAMConfig").unwrap_or_default();
    ["IPv4Address", "IPv6Address"]
        .into_iter()
        .filter_map(|name| json::take(&mut addresses, name))
        .any(|address| !json::is_zero(&address))
}

/// Returns a connection's settings with the reserved address and the ID of the node that reserved it.
pub(super) fn with_reserved_address(
    endpoint: Value,
    attachment: &Attachment,
    node: NodeId,
) -> Value {
    let mut endpoint = if let Value::Object(endpoint) = endpoint {
        endpoint
    } else {
        Map::new()
    };

    let mut addresses = take_object(&mut endpoint, "IPAMConfig").unwrap_or_default();
    // `take` ignores case, so it also removes the spellings that `insert` would not overwrite.
    json::take(&mut addresses, "IPv4Address");
    json::take(&mut addresses, "IPv6Address");
    addresses.insert("IPv4Address".to_owned(), json!(attachment.address));
    if let Some(ipv6) = attachment.ipv6 {
        addresses.insert(
            "IPv6Address".to_owned(),
            json!(ipv6.ipv6_of(attachment.address)),
        );
    }

    let mut options = take_object(&mut endpoint, "DriverOpts").unwrap_or_default();
    options.insert(LABEL_NODE.to_owned(), node.to_string().into());

    endpoint.insert("IPAMConfig".to_owned(), addresses.into());
    endpoint.insert("DriverOpts".to_owned(), options.into());
    endpoint.into()
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    const NETWORK: ObjectId = ObjectId(5);
    const ENGINE_NAME: &str = "shoal-skynet-1";

    fn names() -> NetworkNames {
        NetworkNames(BTreeMap::from([(
            ENGINE_NAME.to_owned(),
            ("skynet".to_owned(), NETWORK),
        )]))
    }

    fn attachments(name: &str) -> BTreeMap<String, (Attachment, String)> {
        let attachment = Attachment {
            network: NETWORK,
            name: "skynet".to_owned(),
            address: Ipv4Addr::new(10, 0, 1, 9),
            subnet: "10.0.1.0/24".parse().unwrap(),
            gateway: Ipv4Addr::new(10, 0, 1, 1),
            ipv6: Some("fd00:1::/64".parse().unwrap()),
            mtu: 1420,
            is_internal: false,
        };
        BTreeMap::from([(name.to_owned(), (attachment, ENGINE_NAME.to_owned()))])
    }

    #[test]
    fn a_container_is_created_in_the_engines_network() {
        let addresses = json!({"IPv4Address": "10.0.1.9", "IPv6Address": "fd00:1::a00:109"});
        let attachment =
            json!({"IPAMConfig": addresses, "DriverOpts": {LABEL_NODE: NodeId(7).to_string()}});
        let aliases = json!({"Aliases": ["x"], "IPAMConfig": attachment["IPAMConfig"], "DriverOpts": attachment["DriverOpts"]});
        for (name, body, networks, want) in [
            (
                "as Docker's client sends it",
                json!({"Image": "a", "HostConfig": {"NetworkMode": "skynet", "Dns": [], "Init": null}}),
                vec!["skynet"],
                json!({"Image": "a", "HostConfig": {"NetworkMode": ENGINE_NAME, "Dns": ["10.0.1.1"], "Init": null},
                    "NetworkingConfig": {"EndpointsConfig": {ENGINE_NAME: attachment}}}),
            ),
            (
                "with an alias and a server for names, in any case",
                json!({"hostconfig": {"networkmode": "skynet", "dns": ["9.9.9.9"]},
                    "NetworkingConfig": {"EndpointsConfig": {"skynet": {"Aliases": ["x"], "IPAMConfig": null}}}}),
                vec!["skynet"],
                json!({"HostConfig": {"NetworkMode": ENGINE_NAME, "Dns": ["10.0.1.1", "9.9.9.9"]},
                    "NetworkingConfig": {"EndpointsConfig": {ENGINE_NAME: aliases}}}),
            ),
            (
                "with options that would hide the names of services",
                json!({"HostConfig": {"NetworkMode": "skynet", "DnsOptions": ["ndots:1"], "DnsSearch": ["a.b"]}}),
                vec!["skynet"],
                json!({"HostConfig": {"NetworkMode": ENGINE_NAME, "Dns": ["10.0.1.1"], "DnsOptions": ["ndots:1"],
                    "DnsSearch": ["skynet", "a.b"]}, "NetworkingConfig": {"EndpointsConfig": {ENGINE_NAME: attachment}}}),
            ),
            (
                "beside a network of the engine's own",
                json!({"HostConfig": {"NetworkMode": "own"},
                    "NetworkingConfig": {"EndpointsConfig": {"own": {}, "skynet": null}}}),
                vec!["own", "skynet"],
                json!({"HostConfig": {"NetworkMode": "own", "Dns": ["10.0.1.1"]},
                    "NetworkingConfig": {"EndpointsConfig": {"own": {}, ENGINE_NAME: attachment}}}),
            ),
        ] {
            let creation = CreateBody::parse(body.to_string().as_bytes()).unwrap();
            assert_eq!(creation.networks().collect::<Vec<_>>(), networks, "{name}");
            assert_eq!(
                creation.connect(&attachments("skynet"), NodeId(7), ResolvConf::default()),
                want,
                "{name}"
            );
        }
        for body in [
            "",
            "[]",
            r#"{"HostConfig": 1}"#,
            r#"{"HostConfig": {"NetworkMode": {}}}"#,
        ] {
            assert!(CreateBody::parse(body.as_bytes()).is_none(), "{body}");
        }
    }

    #[test]
    fn a_static_address_is_detected() {
        for (endpoint, want) in [
            (json!({"IPAMConfig": {"IPv4Address": "10.0.1.3"}}), true),
            (json!({"ipamconfig": {"ipv4address": "10.0.1.3"}}), true),
            (json!({"IPAMConfig": {"IPv6Address": "fd00::3"}}), true),
            (json!({"IPAMConfig": {"IPv4Address": ""}}), false),
            (json!({"IPAMConfig": {}, "Aliases": ["x"]}), false),
            (json!(null), false),
        ] {
            assert_eq!(has_static_address(&endpoint), want, "{endpoint}");
        }
    }

    #[test]
    fn containers_are_shown_in_the_clusters_networks() {
        let attachment = json!({"NetworkID": "", "IPAddress": "10.0.1.9"});
        let translated = json!({"NetworkID": NETWORK.to_string(), "IPAddress": "10.0.1.9"});
        for (mode, want_mode, want) in [
            (
                ENGINE_NAME,
                "skynet",
                json!({"skynet": translated, "own": {}}),
            ),
            (
                "bridge",
                "bridge",
                json!({"skynet": translated, "own": {}, "bridge": {}}),
            ),
        ] {
            let networks = json!({ENGINE_NAME: attachment, "own": {}, "bridge": {}});
            let container = json!({"HostConfig": {"NetworkMode": mode}, "NetworkSettings": {"Networks": networks, "Ports": {}}});
            let want = json!({"HostConfig": {"NetworkMode": want_mode}, "NetworkSettings": {"Networks": want, "Ports": {}}});
            assert_eq!(
                names().translate_response(container.to_string().as_bytes()),
                Some(want.to_string())
            );
            assert_eq!(
                names().translate_response(json!([container, 1]).to_string().as_bytes()),
                Some(json!([want, 1]).to_string())
            );
        }
        assert_eq!(
            names().translate_response(br#"{"HostConfig": {"NetworkMode": "own"}}"#),
            None
        );
    }

    #[test]
    fn filters_name_the_engines_networks() {
        let escape = |text| utf8_percent_encode(text, NON_ALPHANUMERIC);
        let translate = |query: &str| {
            names()
                .engine_uri(&format!("/v1.41/containers/json{query}").parse().unwrap())
                .to_string()
        };
        let want = format!(
            "/v1.41/containers/json?all=1&filters={}",
            escape(r#"{"network":{"shoal-skynet-1":true}}"#)
        );
        for filters in [
            r#"{"network":["skynet"]}"#,
            r#"{"network":{"skynet":true,"x":false}}"#,
        ] {
            assert_eq!(
                translate(&format!("?filters={}&all=1", escape(filters))),
                want,
                "{filters}"
            );
        }
        let local = format!(
            "?filters={}",
            escape(r#"{"label":["a=b"],"network":["own"]}"#)
        );
        for query in [&local, "?all=1", "?filters=x"] {
            assert_eq!(
                translate(query),
                format!("/v1.41/containers/json{query}"),
                "it names none of the cluster's"
            );
        }
    }
}
