//! Expands the short syntax of ports, mounts, devices and hosts.

use std::net::IpAddr;
use std::ops::RangeInclusive;

use serde_json::{Map, Value as Json, json};

use super::{Normalizer, flatten, list, scalar, type_error};
use crate::error::Fault;
use crate::paths;
use crate::schema::{DEVICE, Kind, MOUNT, PORT};
use crate::tree::{READ_WRITE, SHORT_SYNTAX, remove, text, texts};
use crate::yaml::{Node, Value, as_text};

/// Upper bound on the ports that one entry publishes.
const PORTS_MAX: usize = 1024;

impl Normalizer<'_> {
    /// Returns the ports of one entry, which may have ranges. Source: docker/go-connections, `nat.ParsePortSpec`.
    pub(super) fn ports(&self, node: &Node) -> Result<Json, Fault> {
        let fault = |reason: String| Fault::on_line(node.line, reason);
        let (mut port, written) = match as_text(&node.value) {
            Some(written) => (short_port(&written), written),
            None => {
                let mut port = self.object(node, PORT)?;
                port["target"] = port["target"].to_string().into();
                let written = format!("{}:{}", text(&port["published"]), text(&port["target"]));
                (port, written)
            }
        };
        let protocol = text(&port["protocol"]).to_lowercase();
        if !["", "tcp", "udp", "sctp"].contains(&protocol.as_str()) {
            return Err(fault(format!(
                "unknown protocol '{protocol}' in '{written}', expected tcp or udp"
            )));
        }
        if let Some(address) = host_ip(text(&remove(&mut port, "host_ip"))).map_err(fault)? {
            port["host_ip"] = address.to_string().into();
        }
        let invalid = || {
            fault(format!(
                "'{written}' is not a port, expected [[ADDRESS:]PUBLISHED:]TARGET[/PROTOCOL]"
            ))
        };
        let targets = range(text(&port["target"])).ok_or_else(invalid)?;
        let published = match text(&port["published"]) {
            "" => 0..=0,
            published => range(published).ok_or_else(invalid)?,
        };
        if published != (0..=0) && targets.len() != 1 && targets.len() != published.len() {
            return Err(fault(format!("the ranges of '{written}' differ in length")));
        }
        let count = targets.len().max(published.len());
        if count > PORTS_MAX {
            return Err(fault(format!(
                "'{written}' has more than {PORTS_MAX} ports; use network_mode: host"
            )));
        }
        let mut ports = Vec::new();
        for (target, published) in targets.cycle().zip(published.cycle()).take(count) {
            port["target"] = target.into();
            port["published"] = published.into();
            ports.push(self.0.copy(&port)?);
        }
        // Docker's client sorts them as texts.
        ports.sort_by_cached_key(|port| port["target"].to_string());
        Ok(ports.into())
    }

    pub(super) fn mount(&self, node: &Node) -> Result<Json, Fault> {
        if let Value::Text(text) = &node.value {
            return self
                .0
                .copy(&short_mount(text).map_err(|reason| Fault::on_line(node.line, reason))?);
        }
        let mut mount = self.object(node, MOUNT)?;
        if text(&mount["type"]).is_empty() {
            return Err(Fault::on_line(
                node.line,
                "the mount has no type: volume, bind or tmpfs",
            ));
        }
        if mount["read_only"] == false {
            mount[READ_WRITE] = json!(true);
        }
        Ok(mount)
    }

    /// Normalizes a device, whose short syntax is `SOURCE[:TARGET][:PERMISSIONS]`.
    pub(super) fn device(&self, node: &Node) -> Result<Json, Fault> {
        let mut device = match &node.value {
            Value::Text(text) => match text.splitn(3, ':').collect::<Vec<_>>()[..] {
                [source, permissions] if !permissions.starts_with('/') => {
                    json!({"source": source, "permissions": permissions})
                }
                ref parts => DEVICE
                    .iter()
                    .map(|field| field.name)
                    .zip(parts.iter().copied())
                    .collect(),
            },
            _ => self.object(node, DEVICE)?,
        };
        for (key, default) in [
            ("target", device["source"].clone()),
            ("permissions", json!("rwm")),
        ] {
            if text(&device[key]).is_empty() {
                device[key] = default;
            }
        }
        self.0.copy(&device)
    }

    /// Returns a list of `NAME:ADDRESS`. Files have such a list, also with `=`, or a mapping to one or more addresses.
    pub(super) fn hosts(&self, node: &Node) -> Result<Json, Fault> {
        let host = |name: &str, address: &str| {
            self.0
                .copy(&json!(format!("{name}:{}", without_brackets(address))))
        };
        let lists = match &node.value {
            Value::Map(entries) => {
                let hosts = entries.iter().map(|(name, item)| {
                    let addresses = self
                        .value(item, &Kind::TextsOrOne)
                        .map_err(|fault| fault.within(name))?;
                    texts(&addresses)
                        .map(|address| host(name, address))
                        .collect::<Result<Json, Fault>>()
                });
                hosts.collect()
            }
            _ => list(node, |item| {
                let entry = scalar(item, &Kind::Text)?;
                let pair = text(&entry)
                    .split_once('=')
                    .or_else(|| text(&entry).split_once(':'));
                let (name, addresses) =
                    pair.ok_or_else(|| type_error(item.line, "NAME:ADDRESS", &item.value))?;
                addresses
                    .split(',')
                    .map(|address| host(name, address))
                    .collect()
            }),
        };
        lists.map(flatten)
    }
}

/// Splits `[[ADDRESS:]PUBLISHED:]TARGET[/PROTOCOL]` into the keys of the long syntax.
fn short_port(text: &str) -> Json {
    let (rest, protocol) = text.split_once('/').unwrap_or((text, ""));
    let protocol = if protocol.is_empty() {
        "tcp".to_owned()
    } else {
        protocol.to_lowercase()
    };
    let parts = ["target", "published", "host_ip"]
        .into_iter()
        .zip(rest.rsplitn(3, ':'));
    parts
        .chain([("mode", "ingress"), ("protocol", &protocol)])
        .collect()
}

/// Parses the address of a port; `None` means all addresses.
fn host_ip(text: &str) -> Result<Option<IpAddr>, String> {
    if text.is_empty() {
        return Ok(None);
    }
    let address: IpAddr = without_brackets(text)
        .parse()
        .map_err(|_| format!("'{text}' is not an IP address"))?;
    Ok((!address.is_unspecified()).then_some(address))
}

fn without_brackets(address: &str) -> &str {
    address
        .strip_prefix('[')
        .and_then(|rest| rest.strip_suffix(']'))
        .unwrap_or(address)
}

fn range(text: &str) -> Option<RangeInclusive<u16>> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    let number = |text: &str| {
        text.bytes()
            .all(|byte| byte.is_ascii_digit())
            .then(|| text.parse().ok())
            .flatten()
    };
    Some(number(first)?..=number(last)?).filter(|range| !range.is_empty())
}

/// Reads `[SOURCE:]TARGET[:OPTIONS]`. Source: docker/cli, `volumespec.Parse`. A source of one letter is a volume here
/// and no drive of Windows, unless a backslash follows.
fn short_mount(text: &str) -> Result<Json, String> {
    let mut parts: Vec<String> = Vec::new();
    for part in text.split(':') {
        match parts.last_mut() {
            Some(drive) if drive.len() == 1 && part.starts_with('\\') => {
                *drive = format!("{drive}:{part}")
            }
            _ => parts.push(part.to_owned()),
        }
    }
    if parts.iter().any(String::is_empty) {
        return Err(format!(
            "'{text}' has an empty part, expected [SOURCE:]TARGET[:OPTIONS]"
        ));
    }
    let (source, target, options) = match &parts[..] {
        [target] => (None, target, ""),
        [source, target] => (Some(source), target, ""),
        [source, target, options] => (Some(source), target, options.as_str()),
        _ => {
            return Err(format!(
                "'{text}' has too many colons, expected [SOURCE:]TARGET[:OPTIONS]"
            ));
        }
    };
    let is_bind =
        source.is_some_and(|source| source.starts_with(['.', '~']) || paths::is_absolute(source));
    let mut mount = Map::from_iter([(SHORT_SYNTAX.to_owned(), json!(true))]);
    mount.insert(
        "type".to_owned(),
        json!(if is_bind { "bind" } else { "volume" }),
    );
    if let Some(source) = source {
        mount.insert("source".to_owned(), json!(source));
    }
    mount.insert("target".to_owned(), json!(target));
    for option in options.split(',') {
        match option {
            "ro" => _ = mount.insert("read_only".to_owned(), json!(true)),
            "rw" => {
                mount.remove("read_only");
                mount.insert(READ_WRITE.to_owned(), json!(true));
            }
            "nocopy" => _ = mount.insert("volume".to_owned(), json!({"nocopy": true})),
            "private" | "rprivate" | "shared" | "rshared" | "slave" | "rslave" => {
                mount.insert("bind".to_owned(), json!({"propagation": option}));
            }
            // Options such as `z` are for SELinux or Docker Desktop. `docker stack` ignores them, too.
            _ => {}
        }
    }
    Ok(Json::Object(mount))
}
