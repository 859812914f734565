//! Expands the short syntax of ports, mounts, devices and hosts.

use std::net::IpAddr;
use std::ops::RangeInclusive;

use serde_json::{Map, Value as Json, json};
use shoal_protocol::spec::device_request::split_name;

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
        let (mut port, written) = match as_text(&node.value) {
            Some(written) => (short_port(&written), written),
            None => {
                let mut port = self.object(node, PORT)?;
                port["target"] = port["target"].to_string().into();
                let written = format!("{}:{}", text(&port["published"]), text(&port["target"]));
                (port, written)
            }
        };

        normalize_endpoint(&mut port, &written).map_err(|fault| fault.with_line(node.line))?;
        let numbers = port_numbers(&port, &written).map_err(|fault| fault.with_line(node.line))?;

        let mut ports = Vec::new();
        for (target, published) in numbers {
            port["target"] = target.into();
            port["published"] = published.into();
            ports.push(self.0.copy(&port)?);
        }

        // Docker's client sorts them as strings.
        ports.sort_by_cached_key(|port| port["target"].to_string());
        Ok(ports.into())
    }

    pub(super) fn mount(&self, node: &Node) -> Result<Json, Fault> {
        if let Value::Text(text) = &node.value {
            let mount = short_mount(text).map_err(|fault| fault.with_line(node.line))?;
            return self.0.copy(&mount);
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
                // The CDI name of a part of a GPU has a colon.
                _ if split_name(text).is_some() => json!({"source": text}),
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

    /// Returns a list of `NAME:ADDRESS`. Files may have such a list, with `:` or `=`, or map names to one or more
    /// addresses.
    pub(super) fn hosts(&self, node: &Node) -> Result<Json, Fault> {
        let Value::Map(entries) = &node.value else {
            return list(node, |item| self.listed_hosts(item)).map(flatten);
        };

        let mut hosts = Vec::new();
        for (name, item) in entries {
            let addresses = self
                .value(item, &Kind::TextsOrOne)
                .map_err(|fault| fault.within(name))?;
            for address in texts(&addresses) {
                hosts.push(self.host(name, address)?);
            }
        }
        Ok(hosts.into())
    }

    /// Expands one item of a list of hosts, which may have several addresses separated by commas.
    fn listed_hosts(&self, item: &Node) -> Result<Json, Fault> {
        let entry = scalar(item, &Kind::Text)?;
        let entry = text(&entry);
        let Some((name, addresses)) = entry.split_once('=').or_else(|| entry.split_once(':'))
        else {
            return Err(type_error(item.line, "NAME:ADDRESS", &item.value));
        };

        addresses
            .split(',')
            .map(|address| self.host(name, address))
            .collect()
    }

    fn host(&self, name: &str, address: &str) -> Result<Json, Fault> {
        let host = format!("{name}:{}", without_brackets(address));
        self.0.copy(&json!(host))
    }
}

/// Validates the protocol of a port, and normalizes its address. `written` names the port in messages.
fn normalize_endpoint(port: &mut Json, written: &str) -> Result<(), Fault> {
    let protocol = text(&port["protocol"]).to_lowercase();
    if !["", "tcp", "udp", "sctp"].contains(&protocol.as_str()) {
        return Err(Fault::new(format!(
            "unknown protocol '{protocol}' in '{written}', expected tcp or udp"
        )));
    }

    let address = remove(port, "host_ip");
    if let Some(address) = host_ip(text(&address))? {
        port["host_ip"] = address.to_string().into();
    }
    Ok(())
}

/// Expands the ranges of a port into pairs of a target and a published number, which is 0 if there is none.
fn port_numbers(port: &Json, written: &str) -> Result<Vec<(u16, u16)>, Fault> {
    let targets = range(text(&port["target"]));
    let published = match text(&port["published"]) {
        "" => Some(0..=0),
        published => range(published),
    };
    let (Some(targets), Some(published)) = (targets, published) else {
        return Err(Fault::new(format!(
            "'{written}' is not a port, expected [[ADDRESS:]PUBLISHED:]TARGET[/PROTOCOL]"
        )));
    };

    if published != (0..=0) && targets.len() != 1 && targets.len() != published.len() {
        return Err(Fault::new(format!(
            "the ranges of '{written}' differ in length"
        )));
    }
    let count = targets.len().max(published.len());
    if count > PORTS_MAX {
        return Err(Fault::new(format!(
            "'{written}' has more than {PORTS_MAX} ports; use network_mode: host"
        )));
    }

    Ok(targets.cycle().zip(published.cycle()).take(count).collect())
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
fn host_ip(text: &str) -> Result<Option<IpAddr>, Fault> {
    if text.is_empty() {
        return Ok(None);
    }
    let address: IpAddr = without_brackets(text)
        .parse()
        .map_err(|_| Fault::new(format!("'{text}' is not an IP address")))?;
    Ok((!address.is_unspecified()).then_some(address))
}

fn without_brackets(address: &str) -> &str {
    address
        .strip_prefix('[')
        .and_then(|rest| rest.strip_suffix(']'))
        .unwrap_or(address)
}

/// Parses `FIRST[-LAST]`. Returns `None` if it is malformed or empty.
fn range(text: &str) -> Option<RangeInclusive<u16>> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    let (first, last) = (port_number(first)?, port_number(last)?);
    (first <= last).then_some(first..=last)
}

/// Parses a port number. Unlike `str::parse`, it refuses a leading `+`.
fn port_number(text: &str) -> Option<u16> {
    if !text.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    text.parse().ok()
}

/// Parses `[SOURCE:]TARGET[:OPTIONS]`. Source: docker/cli, `volumespec.Parse`.
fn short_mount(text: &str) -> Result<Json, Fault> {
    let parts = split_mount(text);
    if parts.iter().any(String::is_empty) {
        return Err(Fault::new(format!(
            "'{text}' has an empty part, expected [SOURCE:]TARGET[:OPTIONS]"
        )));
    }
    let (source, target, options) = match &parts[..] {
        [target] => (None, target, ""),
        [source, target] => (Some(source), target, ""),
        [source, target, options] => (Some(source), target, options.as_str()),
        _ => {
            return Err(Fault::new(format!(
                "'{text}' has too many colons, expected [SOURCE:]TARGET[:OPTIONS]"
            )));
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

/// Splits a mount at its colons. A single letter is a volume name, not a Windows drive, unless a backslash follows.
fn split_mount(text: &str) -> Vec<String> {
    let mut parts: Vec<String> = Vec::new();
    for part in text.split(':') {
        match parts.last_mut() {
            Some(drive) if drive.len() == 1 && part.starts_with('\\') => {
                *drive = format!("{drive}:{part}")
            }
            _ => parts.push(part.to_owned()),
        }
    }
    parts
}
