//! The short forms of ports, mounts, files, hosts and commands.

use serde_json::{Map, Value as Json, json};

use super::{Notes, pairs, wrong};
use crate::error::Fault;
use crate::schema::{MOUNT, PORT, REFERENCE};
use crate::yaml::{Node, Value, as_text};

/// Upper bound on the ports that one entry publishes.
const PORTS_MAX: usize = 1024;

impl Notes {
    pub(super) fn ports(&mut self, node: &Node) -> Result<Json, Fault> {
        let Value::List(items) = &node.value else { return Err(wrong(node.line, "a list", &node.value)) };
        let mut ports = Vec::new();
        for (place, item) in items.iter().enumerate() {
            let more = match &item.value {
                Value::Map(_) => self.long_port(item),
                value => {
                    let text = as_text(value).unwrap_or_default();
                    self.short_port(&text).map_err(|reason| Fault::new(item.line, reason))
                }
            };
            ports.extend(more.map_err(|fault| fault.at(place))?);
        }
        Ok(Json::Array(ports))
    }

    fn long_port(&mut self, node: &Node) -> Result<Vec<Json>, Fault> {
        Ok(vec![self.object(node, PORT)?])
    }

    /// Reads `[[ADDRESS:]PUBLISHED:]TARGET[/PROTOCOL]`, where both ports may be ranges. Source: docker/go-connections,
    /// `nat.ParsePortSpec`.
    fn short_port(&mut self, text: &str) -> Result<Vec<Json>, String> {
        let (rest, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
        let protocol = if protocol.is_empty() { "tcp".to_owned() } else { protocol.to_lowercase() };
        if !["tcp", "udp", "sctp"].contains(&protocol.as_str()) {
            return Err(format!("unknown protocol '{protocol}' in '{text}', expected tcp or udp"));
        }
        let mut parts = rest.rsplitn(3, ':');
        let target = parts.next().unwrap_or_default();
        let published = parts.next();
        let address = parts.next();
        let invalid = || format!("'{text}' is no port, expected [[ADDRESS:]PUBLISHED:]TARGET[/PROTOCOL]");
        let targets = range(target).ok_or_else(invalid)?;
        let published = match published {
            None | Some("") => None,
            Some(published) => Some(range(published).ok_or_else(invalid)?),
        };
        let count = |(first, last): (u16, u16)| usize::from(last - first) + 1;
        let is_one = count(targets) == 1;
        if published.is_some_and(|published| !is_one && count(published) != count(targets)) {
            return Err(format!("the ranges of '{text}' differ in length"));
        }
        if count(targets).max(published.map_or(0, count)) > PORTS_MAX {
            return Err(format!("'{text}' has more than {PORTS_MAX} ports"));
        }
        let address = address.filter(|address| !address.is_empty()).map(host_ip).transpose()?;
        let port = |target: u16, published: u16| {
            let mut port = json!({"mode": "ingress", "target": target, "protocol": protocol});
            if published != 0 {
                port["published"] = published.into();
            }
            if let Some(address) = address.filter(|address| !address.is_unspecified()) {
                port["host_ip"] = address.to_string().into();
            }
            port
        };
        let mut ports: Vec<Json> = match published {
            None => (targets.0..=targets.1).map(|target| port(target, 0)).collect(),
            Some((first, last)) if is_one => (first..=last).map(|published| port(targets.0, published)).collect(),
            Some((first, last)) => (targets.0..=targets.1).zip(first..=last).map(|(to, from)| port(to, from)).collect(),
        };
        // Docker's client sorts them as texts.
        ports.sort_by_key(|port| port["target"].to_string());
        Ok(ports)
    }

    pub(super) fn files(&mut self, node: &Node) -> Result<Json, Fault> {
        self.list(node, |notes, item| match &item.value {
            Value::Text(name) => Ok(json!({"source": name})),
            _ => notes.object(item, REFERENCE),
        })
    }

    pub(super) fn mounts(&mut self, node: &Node) -> Result<Json, Fault> {
        self.list(node, |notes, item| match &item.value {
            Value::Text(text) => short_mount(text).map_err(|reason| Fault::new(item.line, reason)),
            _ => {
                let mount = notes.object(item, MOUNT)?;
                let has_type = mount.get("type").is_some();
                if has_type {
                    Ok(mount)
                } else {
                    Err(Fault::new(item.line, "the mount has no type: volume, bind or tmpfs"))
                }
            }
        })
    }
}

/// Reads the address of a port, with or without brackets.
pub(crate) fn host_ip(text: &str) -> Result<std::net::IpAddr, String> {
    let bare = text.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(text);
    bare.parse().map_err(|_| format!("'{text}' is no IP address"))
}

fn range(text: &str) -> Option<(u16, u16)> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    let number = |text: &str| text.bytes().all(|byte| byte.is_ascii_digit()).then(|| text.parse().ok()).flatten();
    let first = number(first)?;
    let last = number(last)?;
    (first <= last).then_some((first, last))
}

/// Returns true for a source that is a path and no volume.
pub(crate) fn is_path(source: &str) -> bool {
    let is_drive = matches!(source.as_bytes(), [letter, b':', ..] if letter.is_ascii_alphabetic());
    source.starts_with(['.', '/', '~']) || source.starts_with(r"\\") || is_drive
}

/// Reads `[SOURCE:]TARGET[:OPTIONS]`. Source: docker/cli, `volumespec.Parse`. A source of one letter is a volume here
/// and no drive of Windows, unless a backslash follows.
fn short_mount(text: &str) -> Result<Json, String> {
    let mut parts: Vec<String> = Vec::new();
    for part in text.split(':') {
        match parts.last_mut() {
            Some(drive) if drive.len() == 1 && part.starts_with('\\') => *drive = format!("{drive}:{part}"),
            _ => parts.push(part.to_owned()),
        }
    }
    if parts.iter().any(String::is_empty) {
        return Err(format!("'{text}' has an empty part, expected [SOURCE:]TARGET[:OPTIONS]"));
    }
    let (source, target, options) = match &parts[..] {
        [target] => (None, target, ""),
        [source, target] => (Some(source), target, ""),
        [source, target, options] => (Some(source), target, options.as_str()),
        _ => return Err(format!("'{text}' has too many colons, expected [SOURCE:]TARGET[:OPTIONS]")),
    };
    let is_bind = source.is_some_and(|source| is_path(source));
    let mut mount = Map::new();
    mount.insert("type".to_owned(), json!(if is_bind { "bind" } else { "volume" }));
    if let Some(source) = source {
        mount.insert("source".to_owned(), json!(source));
    }
    mount.insert("target".to_owned(), json!(target));
    for option in options.split(',') {
        match option {
            "ro" => _ = mount.insert("read_only".to_owned(), json!(true)),
            "rw" => _ = mount.remove("read_only"),
            "nocopy" => _ = mount.insert("volume".to_owned(), json!({"nocopy": true})),
            "private" | "rprivate" | "shared" | "rshared" | "slave" | "rslave" => {
                mount.insert("bind".to_owned(), json!({"propagation": option}));
            }
            // Options such as `z` are for other machines and have no effect, as in Docker.
            _ => {}
        }
    }
    Ok(Json::Object(mount))
}

/// Reads hosts as a mapping, or as a list of `NAME:ADDRESS` or `NAME=ADDRESS`. Returns a list of `NAME:ADDRESS`.
pub(super) fn hosts(node: &Node) -> Result<Json, Fault> {
    let bare = |address: &str| {
        let inner = address.strip_prefix('[').and_then(|rest| rest.strip_suffix(']'));
        inner.filter(|inner| !inner.is_empty()).unwrap_or(address).to_owned()
    };
    let Value::List(items) = &node.value else {
        let pairs = pairs(node, false, false)?;
        let pairs = pairs.as_object().into_iter().flatten();
        return Ok(pairs
            .map(|(name, address)| Json::from(format!("{name}:{}", bare(address.as_str().unwrap_or_default()))))
            .collect());
    };
    let read = |(place, item): (usize, &Node)| {
        let text = as_text(&item.value).unwrap_or_default();
        let pair = text.split_once('=').or_else(|| text.split_once(':'));
        let (name, address) =
            pair.ok_or_else(|| Fault::new(item.line, format!("'{text}' is no NAME:ADDRESS")).at(place))?;
        Ok(Json::from(format!("{name}:{}", bare(address))))
    };
    items.iter().enumerate().map(read).collect()
}
