//! Builds the requests: valid ones of the API with changes, random paths, and bytes that are hardly HTTP.

use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use serde_json::Value;
use shoal_tests::http::encoded;

use super::endpoints::{Body, ENDPOINTS, Endpoint};
use super::mutate::{document, word};
use super::objects::Objects;
use super::wire;

/// Number of characters of a request that an error message shows.
const SHOWN_MAX: usize = 2000;

/// The pace at which a request is sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Pace {
    /// All bytes at once.
    Quick,
    /// Byte by byte, until the client gives up.
    Slow,
    /// Only the first bytes, then the client closes the connection.
    Cut,
}

/// A request with what is expected of its answer.
#[derive(Debug, Clone)]
pub struct Request {
    /// Kind of the request, for the statistics.
    pub kind: &'static str,
    pub bytes: Vec<u8>,
    pub pace: Pace,
    /// True if the daemon can tell where the request ends.
    pub is_whole: bool,
    /// Index in [`ENDPOINTS`] of the endpoint that receives the request; `None` if that is not certain.
    pub endpoint: Option<usize>,
    /// Number of answers that have to arrive, if more than one.
    pub answers: usize,
}

impl Request {
    /// Returns the request as text for an error message.
    pub fn shown(&self) -> String {
        let text = String::from_utf8_lossy(&self.bytes);
        text.chars()
            .take(SHOWN_MAX)
            .flat_map(char::escape_debug)
            .collect()
    }
}

/// Returns a random request of any kind.
pub fn any(random: &mut StdRng, known: &Objects) -> Request {
    match random.random_range(0..100) {
        0..60 => shaped(random, known),
        60..70 => wandering(random),
        70..84 => wire::any(random),
        84..86 => wire::pipelined(random),
        86..90 => large(random),
        90..95 => Request {
            kind: "cut",
            pace: Pace::Cut,
            endpoint: None,
            ..shaped(random, known)
        },
        _ => Request {
            kind: "slow",
            pace: Pace::Slow,
            ..wandering(random)
        },
    }
}

/// Returns a request to a random endpoint, with random changes.
fn shaped(random: &mut StdRng, known: &Objects) -> Request {
    // Requests that create or update services have the most fields, so they are more frequent.
    let chosen = if random.random_ratio(1, 4) {
        let makes = |endpoint: &Endpoint| {
            endpoint.method == "POST" && endpoint.path.starts_with("/services/")
        };
        let making: Vec<usize> = (0..ENDPOINTS.len())
            .filter(|place| makes(&ENDPOINTS[*place]))
            .collect();
        making.choose(random).copied().unwrap_or_default()
    } else {
        random.random_range(0..ENDPOINTS.len())
    };
    to(chosen, random, known)
}

/// Returns a request to the endpoint with index `chosen` in [`ENDPOINTS`].
pub fn to(chosen: usize, random: &mut StdRng, known: &Objects) -> Request {
    let endpoint = &ENDPOINTS[chosen];
    let content = (endpoint.draw)(random);
    let choice = random.random_range(0..1000);
    let (version, is_spoken) = version(random);
    let path = path(endpoint, content.names, random);
    let query = query_of(endpoint, &content.query, random);
    let target = known.fill(&format!("{version}{path}{query}"), &path, choice);
    let mut head = format!("{} {target} HTTP/1.1\r\nHost: x\r\n", endpoint.method);
    let is_upgrade = content.headers.iter().any(|(name, _)| *name == "Upgrade");
    for (name, value) in &content.headers {
        head.push_str(&format!("{name}: {value}\r\n"));
    }
    if !is_upgrade {
        head.push_str("Connection: close\r\n");
    }
    let body = match content.body {
        Body::Nothing => Vec::new(),
        Body::Json(value) => {
            head.push_str("Content-Type: application/json\r\n");
            known
                .fill(&document(&value, random), &path, choice)
                .into_bytes()
        }
        Body::Bytes(bytes) => bytes,
    };
    let bytes = [head.into_bytes(), framed(&body, random)].concat();
    let endpoint = (is_spoken && !path.contains("..")).then_some(chosen);
    Request {
        kind: "shaped",
        bytes,
        pace: Pace::Quick,
        is_whole: true,
        endpoint,
        answers: 0,
    }
}

/// Replaces the placeholder in an endpoint's path with a name.
fn path(endpoint: &Endpoint, names: &[&str], random: &mut StdRng) -> String {
    let Some((before, rest)) = endpoint.path.split_once('{') else {
        return endpoint.path.to_owned();
    };
    let after = &rest
        .split_once('}')
        .map_or("", |(_, after)| after)
        .replace("{exec}", "<exec>");
    // The rest of a path whose name may contain slashes is `/json`, as in `GET /images/{name}/json`.
    let after = if rest.starts_with('*') && endpoint.method == "GET" {
        "/json"
    } else {
        after
    };
    let name = match random.random_range(0..12) {
        0 => encoded(&word(random)),
        1 => encoded(names.choose(random).copied().unwrap_or("a")),
        2 => "x".repeat(random.random_range(1..3000)),
        _ => names.choose(random).copied().unwrap_or("a").to_owned(),
    };
    // An empty name would result in another endpoint's path.
    let name = if name.is_empty() {
        "a".to_owned()
    } else {
        name
    };
    format!("{before}{name}{}", after.replace("{exec}", "a"))
}

/// Writes the query, with some parameters changed, left out, repeated or added. Never forces the node to leave its
/// cluster.
fn query_of(endpoint: &Endpoint, parameters: &[(&str, Value)], random: &mut StdRng) -> String {
    let leaves = endpoint.path == "/swarm/leave";
    let mut query = String::new();
    for (name, value) in parameters {
        let value = match random.random_range(0..16) {
            0 if !leaves => word(random),
            1 if !leaves => continue,
            _ => match value {
                Value::String(text) => text.clone(),
                Value::Object(_) => document(value, random),
                other => other.to_string(),
            },
        };
        let times = if random.random_ratio(1, 30) { 2 } else { 1 };
        query.push_str(&format!("&{name}={}", encoded(&value)).repeat(times));
    }
    if !leaves && random.random_ratio(1, 8) {
        query.push_str(&further(random));
    }
    query.replacen('&', "?", 1)
}

/// Ends the head and appends the body, with a `Content-Length` or in chunks.
fn framed(body: &[u8], random: &mut StdRng) -> Vec<u8> {
    if body.is_empty() || random.random_ratio(3, 4) {
        return [
            format!("Content-Length: {}\r\n\r\n", body.len()).as_bytes(),
            body,
        ]
        .concat();
    }
    let mut bytes = b"Transfer-Encoding: chunked\r\n\r\n".to_vec();
    for chunk in body.chunks(random.random_range(1..20_000)) {
        bytes.extend(format!("{:x}\r\n", chunk.len()).bytes());
        bytes.extend(chunk);
        bytes.extend(b"\r\n");
    }
    bytes.extend(b"0\r\n\r\n");
    bytes
}

/// Returns a request with a random method and a path that may not exist.
fn wandering(random: &mut StdRng) -> Request {
    const METHODS: [&str; 8] = [
        "GET", "POST", "DELETE", "HEAD", "PUT", "OPTIONS", "PATCH", "BREW",
    ];
    const PARTS: [&str; 30] = [
        "services",
        "tasks",
        "nodes",
        "secrets",
        "configs",
        "networks",
        "swarm",
        "info",
        "version",
        "_ping",
        "events",
        "metrics",
        "shoal",
        "status",
        "images",
        "containers",
        "volumes",
        "json",
        "logs",
        "update",
        "create",
        "web",
        "..",
        "%2e%2e",
        "%00",
        "",
        "%zz",
        "ä",
        "system",
        "df",
    ];
    let method = METHODS.choose(random).copied().unwrap_or("GET");
    let mut path = version(random).0.to_owned();
    for _ in 0..random.random_range(1..4) {
        path.push('/');
        path.push_str(PARTS.choose(random).copied().unwrap_or("info"));
    }
    let path = format!("{path}?stdout=1&until=1{}", further(random));
    write("wandering", method, &path, "")
}

/// Returns a path prefix with an API version, and whether the daemon supports that version.
fn version(random: &mut StdRng) -> (&'static str, bool) {
    const SPOKEN: [&str; 5] = ["", "", "/v1.41", "/v1.50", "/v1.24"];
    const OTHERS: [&str; 4] = ["/v1.99", "/v0.1", "/v1.", "/v99999999999999999999.1"];
    if random.random_ratio(1, 12) {
        (OTHERS.choose(random).copied().unwrap_or(""), false)
    } else {
        (SPOKEN.choose(random).copied().unwrap_or(""), true)
    }
}

/// Returns random query parameters, each with a leading `&`.
fn further(random: &mut StdRng) -> String {
    const NAMES: [&str; 18] = [
        "version",
        "status",
        "insertDefaults",
        "rollback",
        "since",
        "tail",
        "stdout",
        "stderr",
        "timestamps",
        "details",
        "all",
        "limit",
        "force",
        "rotateWorkerToken",
        "rotateManagerToken",
        "verbose",
        "scope",
        "filters",
    ];
    let mut query = String::new();
    for _ in 0..random.random_range(0..4) {
        let name = NAMES.choose(random).copied().unwrap_or("status");
        query.push_str(&format!("&{name}={}", encoded(&word(random))));
    }
    query
}

/// Returns a request whose head or body may exceed the daemon's limits.
fn large(random: &mut StdRng) -> Request {
    let mut head = String::from("GET /info HTTP/1.1\r\nHost: x\r\n");
    match random.random_range(0..4) {
        0 => head.push_str(&format!(
            "X: {}\r\n",
            "y".repeat(random.random_range(1_000..2_000_000))
        )),
        1 => (0..random.random_range(50..5_000))
            .for_each(|number| head.push_str(&format!("X-{number}: y\r\n"))),
        2 => {
            head = format!(
                "GET /{} HTTP/1.1\r\nHost: x\r\n",
                "a".repeat(random.random_range(1_000..500_000))
            )
        }
        _ => {
            let body = format!(
                "{{\"Name\":\"{}\"}}",
                "a".repeat(random.random_range(10_000..3_000_000))
            );
            return Request {
                is_whole: false,
                ..write("large", "POST", "/configs/create", &body)
            };
        }
    }
    head.push_str("\r\n");
    Request {
        is_whole: false,
        bytes: head.into_bytes(),
        ..write("large", "GET", "/", "")
    }
}

/// Returns a well-formed request.
pub fn write(kind: &'static str, method: &str, path: &str, body: &str) -> Request {
    let length = body.len();
    let head = format!(
        "{method} {path} HTTP/1.1\r\nHost: x\r\nContent-Type: application/json\r\nContent-Length: {length}\r\nConnection: close\r\n\r\n"
    );
    let bytes = [head.as_bytes(), body.as_bytes()].concat();
    Request {
        kind,
        bytes,
        pace: Pace::Quick,
        is_whole: true,
        endpoint: None,
        answers: 0,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rand::SeedableRng;
    use std::collections::BTreeSet;

    fn draw(seed: u64, count: usize) -> Vec<Request> {
        let mut random = StdRng::seed_from_u64(seed);
        (0..count)
            .map(|_| any(&mut random, &Objects::default()))
            .collect()
    }

    #[test]
    fn requests_follow_from_the_seed() {
        let bytes = |seed| {
            draw(seed, 200)
                .into_iter()
                .map(|request| request.bytes)
                .collect::<Vec<_>>()
        };
        assert_eq!(bytes(7), bytes(7));
        assert_ne!(bytes(7), bytes(8));
        let kinds: BTreeSet<_> = draw(1, 500)
            .into_iter()
            .map(|request| request.kind)
            .collect();
        let want = [
            "cut",
            "large",
            "malformed",
            "pipelined",
            "shaped",
            "slow",
            "wandering",
        ];
        assert_eq!(kinds.into_iter().collect::<Vec<_>>(), want);
    }

    #[test]
    fn every_endpoint_is_drawn() {
        let drawn: BTreeSet<usize> = draw(1, 3000)
            .into_iter()
            .filter_map(|request| request.endpoint)
            .collect();
        let missing: Vec<_> = (0..ENDPOINTS.len())
            .filter(|place| !drawn.contains(place))
            .collect();
        assert!(missing.is_empty(), "{missing:?}");
    }

    #[test]
    fn the_node_is_never_made_to_leave() {
        let mut asked = 0;
        for request in draw(3, 10_000) {
            let text = String::from_utf8_lossy(&request.bytes);
            let line = text.lines().next().unwrap_or_default();
            if line.contains("/swarm/leave") {
                asked += 1;
                let forced = ["force=true", "force=1", "force=%", "force=a"]
                    .iter()
                    .any(|forced| line.contains(forced));
                assert!(!forced, "{line}");
            }
        }
        assert!(asked > 10, "{asked}");
    }
}
