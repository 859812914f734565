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
use shoal_control::overlay::Attachment;
use shoal_control::task::plan::LABEL_NODE;
use shoal_network::resolv_conf::ResolvConf;
use shoal_protocol::object::network::NetworkState;
use shoal_protocol::spec::container::Dns;
use shoal_protocol::{NodeId, ObjectId, codec, json};

use crate::snapshot::ObjectView;

/// The engine's network through which containers reach other hosts.
pub(super) const BRIDGE: &str = "bridge";

/// The cluster's networks by the engine's names for them.
#[derive(Debug, Default)]
pub(super) struct NetworkNames(BTreeMap<String, (String, ObjectId)>);

impl NetworkNames {
    pub(super) fn new(networks: &[ObjectView]) -> Self {
        let named = |network: &ObjectView| {
            let name_and_id = (network.head.name.clone(), network.id);
            names_in_engine(network)
                .into_iter()
                .flatten()
                .map(|name| (name, name_and_id.clone()))
                .collect::<Vec<_>>()
        };
        Self(networks.iter().flat_map(named).collect())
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
                let is_match = |(name, id): &(String, ObjectId)| {
                    *name == value || id.to_string().starts_with(&value)
                };
                let matched: Vec<String> = self
                    .0
                    .iter()
                    .filter(|(_, network)| is_match(network))
                    .map(|(engine, _)| engine.clone())
                    .collect();
                values.extend(if matched.is_empty() {
                    BTreeSet::from([value])
                } else {
                    matched.into_iter().collect()
                });
            }
        })
    }

    /// Returns the engine's response about one or more containers with the users' names for networks; `None` if there
    /// is nothing to change.
    pub(super) fn translate_response(&self, response: &[u8]) -> Option<String> {
        let text = str::from_utf8(response)
            .ok()
            .filter(|text| text.contains(NETWORK_NAME_PREFIX))?;
        let mut translated: Value = serde_json::from_str(text).ok()?;
        match &mut translated {
            Value::Array(containers) => containers
                .iter_mut()
                .for_each(|container| self.translate_container(container)),
            container => self.translate_container(container),
        }
        Some(translated.to_string())
    }

    /// Translates one container. Leaves out the bridge that was added for outgoing traffic, which Docker does not show
    /// either.
    fn translate_container(&self, container: &mut Value) {
        let mode = container.pointer_mut("/HostConfig/NetworkMode");
        let matched = mode.and_then(|mode| Some((self.0.get(mode.as_str()?)?.0.clone(), mode)));
        let is_in_cluster = matched.is_some();
        if let Some((name, mode)) = matched {
            *mode = name.into();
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
                None => drop(networks.insert(engine_name, settings)),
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

/// Returns a URI with changed values of one filter. Returns it unchanged if the filters are malformed, so that the
/// engine refuses them.
pub(crate) fn with_filter(uri: &Uri, key: &str, change: impl FnOnce(&mut BTreeSet<String>)) -> Uri {
    let Ok(Query(query)) = Query::<FilterQuery>::try_from_uri(uri) else {
        return uri.clone();
    };
    let text = query
        .filters
        .filter(|text| !text.is_empty())
        .unwrap_or_else(|| "{}".to_owned());
    let Ok(Some(filters)) = serde_json::from_str::<Option<BTreeMap<String, FilterValues>>>(&text)
    else {
        return uri.clone();
    };
    let mut filters: BTreeMap<String, BTreeSet<String>> = filters
        .into_iter()
        .map(|(key, values)| (key, values.into()))
        .collect();
    let values = filters.entry(key.to_owned()).or_default();
    let before = values.clone();
    change(values);
    if *values == before {
        return uri.clone();
    }
    let to_map = |values: BTreeSet<String>| {
        values
            .into_iter()
            .map(|value| (value, true))
            .collect::<BTreeMap<_, _>>()
    };
    let filters: BTreeMap<_, _> = filters
        .into_iter()
        .map(|(key, values)| (key, to_map(values)))
        .collect();
    let others = uri
        .query()
        .unwrap_or_default()
        .split('&')
        .filter(|pair| !pair.starts_with("filters="));
    let others: Vec<&str> = others.filter(|pair| !pair.is_empty()).collect();
    let query = [
        others.join("&"),
        format!(
            "filters={}",
            utf8_percent_encode(&json!(filters).to_string(), NON_ALPHANUMERIC)
        ),
    ]
    .join("&");
    format!("{}?{}", uri.path(), query.trim_start_matches('&'))
        .parse()
        .unwrap_or_else(|_| uri.clone())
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

/// The body of a request to create a container, with its parts about networks taken out.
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

    /// Connects the container to the cluster's networks at the reserved addresses. `attachments` has them by the names
    /// that the request uses. `machine` has the machine's DNS settings. Returns the body for the engine.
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
        // The engine forwards queries for unknown names to the first DNS server, which is the node. The node forwards
        // them to the container's own servers.
        let user_dns = json::take(&mut self.host, "Dns")
            .and_then(|user_dns| user_dns.as_array().cloned())
            .unwrap_or_default();
        let gateway = attachments
            .values()
            .next()
            .map(|(attachment, _)| json!(attachment.gateway));
        self.host.insert(
            "Dns".to_owned(),
            gateway.into_iter().chain(user_dns).collect(),
        );
        let user_dns = Dns {
            search: self.take_strings("DnsSearch"),
            options: self.take_strings("DnsOptions"),
            ..Dns::default()
        };
        let dns = machine.prefer_services_in_docker(
            &user_dns,
            attachments
                .values()
                .map(|(attachment, _)| &*attachment.name),
        );
        for (name, texts) in [("DnsSearch", dns.search), ("DnsOptions", dns.options)] {
            if !texts.is_empty() {
                self.host.insert(name.to_owned(), texts.into());
            }
        }
        let mode = attachments
            .get(&self.mode)
            .map_or(self.mode, |(_, engine_name)| engine_name.clone());
        self.host.insert("NetworkMode".to_owned(), mode.into());
        self.networking
            .insert("EndpointsConfig".to_owned(), self.endpoints.into());
        self.body.insert("HostConfig".to_owned(), self.host.into());
        self.body
            .insert("NetworkingConfig".to_owned(), self.networking.into());
        self.body.into()
    }

    /// Removes a list of strings from `HostConfig`. A malformed one stays there, for the engine to report.
    fn take_strings(&mut self, name: &str) -> Vec<String> {
        let Some(value) = json::take(&mut self.host, name) else {
            return Vec::new();
        };
        serde_json::from_value::<Option<Vec<String>>>(value.clone()).map_or_else(
            |_| {
                self.host.insert(name.to_owned(), value);
                Vec::new()
            },
            Option::unwrap_or_default,
        )
    }
}

/// Removes a member that is an object; returns an empty one if it is missing, and `None` if it has another type.
fn take_object(of: &mut Map<String, Value>, name: &str) -> Option<Map<String, Value>> {
    match json::take(of, name) {
        None => Some(Map::new()),
        Some(Value::Object(object)) => Some(object),
        Some(_) => None,
    }
}

/// Returns true if a connection's settings contain an address that the user chose.
pub(super) fn has_static_address(endpoint: &Value) -> bool {
    let mut endpoint = endpoint.as_object().cloned().unwrap_or_default();
    let mut addresses = take_object(&mut endpoint, "IPAMConfig").unwrap_or_default();
    let mut is_chosen =
        |name| json::take(&mut addresses, name).is_some_and(|address| !json::is_zero(&address));
    is_chosen("IPv4Address") || is_chosen("IPv6Address")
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
