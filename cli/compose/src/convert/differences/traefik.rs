//! Translates the labels of Traefik's Docker provider into advice. Source: Traefik 3, "Docker: Routing Configuration".

use std::collections::{BTreeMap, BTreeSet};

use shoal_protocol::http::labels::{PREFIX, of_routes, parse_name};
use shoal_protocol::spec::ServiceSpec;

use crate::model::{Labels, Service};

/// What a router's rule matches.
struct Rule {
    /// Each as `HOST[/PATH]`.
    names: Vec<String>,
    /// True if the rule has conditions that the names do not express.
    has_more: bool,
}

/// Returns a warning if only the containers of a service tell Traefik of it.
pub(super) fn warning(service: &Service, spec: &ServiceSpec) -> Option<String> {
    let labels = own_labels(&service.labels);
    let is_disabled = labels.get("enable").is_some_and(|value| value == "false");
    let has_other_route =
        !own_labels(&spec.labels).is_empty() || of_routes(&spec.labels).count() > 0;
    if labels.is_empty() || is_disabled || has_other_route {
        return None;
    }

    let mut routes: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    let mut has_more = labels.keys().any(|name| {
        name.ends_with(".middlewares") || name.starts_with("tcp.") || name.starts_with("udp.")
    });
    for (name, value) in &labels {
        let router = name.strip_prefix("http.routers.");
        let Some(router) = router.and_then(|rest| rest.strip_suffix(".rule")) else {
            continue;
        };
        let rule = parse_rule(value);
        has_more |= rule.has_more;
        if let Some(port) = port(&labels, router, service).filter(|_| !rule.names.is_empty()) {
            routes.entry(port).or_default().extend(rule.names);
        }
    }

    let mut replacements = Vec::new();
    for (port, names) in routes {
        replacements.push(format!(
            "{PREFIX}{port}={}",
            Vec::from_iter(names).join(",")
        ));
    }
    if replacements.is_empty() {
        replacements.push(format!("{PREFIX}PORT=HOST"));
    }
    let replacements = replacements.join(" and ");
    let problem = "Traefik finds these labels only if it happens to run on the same node";
    let swarm = "move them to deploy.labels and give Traefik its Swarm provider";
    // A middleware may be the login, so advice that drops it would open the site.
    Some(if has_more {
        format!(
            "{problem}; {swarm}. The label {replacements} needs no Traefik, but has none of its middlewares and \
             further rules"
        )
    } else {
        format!("{problem}; replace Traefik by the label {replacements}, or {swarm}")
    })
}

/// Returns Traefik's labels without their prefix. Their names are not case-sensitive.
fn own_labels(labels: &Labels) -> Labels {
    let own = |(name, value): (&String, &String)| {
        let name = name.to_lowercase().strip_prefix("traefik.")?.to_owned();
        Some((name, value.clone()))
    };
    labels.iter().filter_map(own).collect()
}

/// Returns the container's port for a router; `None` if that leads to a service within Traefik.
fn port(labels: &Labels, router: &str, service: &Service) -> Option<String> {
    const SUFFIX: &str = ".loadbalancer.server.port";
    let labelled = match labels.get(&format!("http.routers.{router}.service")) {
        Some(name) if name.ends_with("@internal") => return None,
        Some(name) => {
            let name = name.trim_end_matches("@docker").to_lowercase();
            labels.get(&format!("http.services.{name}{SUFFIX}"))
        }
        None => labels
            .iter()
            .find(|(name, _)| name.starts_with("http.services.") && name.ends_with(SUFFIX))
            .map(|(_, port)| port),
    };
    let exposed = service
        .expose
        .iter()
        .filter_map(|port| port.split('/').next()?.parse().ok());
    let lowest = exposed
        .chain(service.ports.iter().map(|port| port.target))
        .min();
    let port = labelled.cloned().or(lowest.map(|port| port.to_string()));
    Some(port.unwrap_or_else(|| "PORT".to_owned()))
}

/// Reads a rule such as ``Host(`a.example`) && PathPrefix(`/api`)``.
fn parse_rule(text: &str) -> Rule {
    let mut hosts = Vec::new();
    let mut paths = Vec::new();
    let mut has_more = text.contains('!');
    for call in text.split(')') {
        let Some((before, arguments)) = call.rsplit_once('(') else {
            continue;
        };
        let arguments = arguments
            .split(',')
            .map(|word| word.trim_matches([' ', '`', '"']));
        match before.trim().rsplit([' ', '(', '&', '|', '!']).next() {
            Some("Host") => hosts.extend(arguments),
            Some("PathPrefix") => paths.extend(arguments),
            Some(_) | None => has_more = true,
        }
    }
    has_more |= hosts.is_empty() || !paths.is_empty() && text.contains("||");

    if paths.len() != 1 {
        has_more |= !paths.is_empty();
        paths = vec![""];
    }
    let mut names = Vec::new();
    for host in hosts {
        match parse_name(&format!("{host}{}", paths[0])) {
            Ok((host, path)) => names.push(host + &path),
            Err(_) => has_more = true,
        }
    }
    Rule { names, has_more }
}
