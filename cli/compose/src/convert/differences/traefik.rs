//! Refuses the labels of Traefik's Docker provider, and translates them into the remedy. Source:
//! Traefik 3, "Docker: Routing Configuration".

use std::collections::{BTreeMap, BTreeSet};

use shoal_protocol::http::labels::{PREFIX, of_routes, parse_name};
use shoal_protocol::spec::constraint::ConstraintKey;
use shoal_protocol::spec::{Constraint, ServiceSpec};

use super::runs_on_every_node;
use crate::error::Fault;
use crate::model::{Labels, Service};

/// What a router's rule matches.
struct Rule {
    /// Each as `HOST[/PATH]`.
    names: Vec<String>,
    /// True if the rule has conditions that the names do not express.
    has_more: bool,
}

/// Fails if a service has Traefik labels only on its containers, and may run on another node than Traefik.
pub(super) fn check(service: &Service, spec: &ServiceSpec) -> Result<(), Fault> {
    let labels = traefik_labels(&service.labels);
    let is_disabled = labels.get("enable").is_some_and(|value| value == "false");
    let has_other_route =
        !traefik_labels(&spec.labels).is_empty() || of_routes(&spec.labels).count() > 0;
    if labels.is_empty() || is_disabled || has_other_route {
        return Ok(());
    }
    if runs_on_every_node(spec) || is_pinned(spec) {
        return Ok(());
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
        if !rule.names.is_empty()
            && let Some(port) = port(&labels, router, service)
        {
            routes.entry(port).or_default().extend(rule.names);
        }
    }

    let replacements = route_labels(routes);
    let problem = "Traefik finds these labels only if it happens to run on the same node";
    let keep = "move them to deploy.labels and give Traefik its Swarm provider, or give both services the constraint \
                node.hostname==NAME";
    // A middleware may provide authentication, so advice that drops it would expose the site.
    Err(Fault::new(if has_more {
        format!(
            "{problem}; {keep}. The label {replacements} needs no Traefik, but has none of its middlewares and \
             further rules"
        )
    } else {
        format!("{problem}; replace Traefik by the label {replacements}, or {keep}")
    }))
}

/// Reports whether a constraint names the one node on which a service runs.
fn is_pinned(spec: &ServiceSpec) -> bool {
    let written = spec.task_template.placement.constraints.iter();
    written
        .filter_map(|text| text.parse::<Constraint>().ok())
        .any(|constraint| {
            constraint.equal
                && matches!(
                    constraint.key,
                    ConstraintKey::NodeId | ConstraintKey::Hostname
                )
        })
}

/// Formats shoal's route labels for the names of each port, or a placeholder if there are none.
fn route_labels(routes: BTreeMap<String, BTreeSet<String>>) -> String {
    if routes.is_empty() {
        return format!("{PREFIX}PORT=HOST");
    }

    let mut labels = Vec::new();
    for (port, names) in routes {
        let names = Vec::from_iter(names).join(",");
        labels.push(format!("{PREFIX}{port}={names}"));
    }
    labels.join(" and ")
}

/// Returns Traefik's labels without their prefix. Their names are not case-sensitive.
fn traefik_labels(labels: &Labels) -> Labels {
    let mut found = Labels::new();
    for (name, value) in labels {
        if let Some(name) = name.to_lowercase().strip_prefix("traefik.") {
            found.insert(name.to_owned(), value.clone());
        }
    }
    found
}

/// Returns the container port for a router, or `None` if it routes to one of Traefik's internal services.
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
    if let Some(port) = labelled {
        return Some(port.clone());
    }

    let exposed = service
        .expose
        .iter()
        .filter_map(|port| port.split('/').next()?.parse().ok());
    let lowest = exposed
        .chain(service.ports.iter().map(|port| port.target))
        .min();
    match lowest {
        Some(port) => Some(port.to_string()),
        None => Some("PORT".to_owned()),
    }
}

/// Parses a rule such as ``Host(`a.example`) && PathPrefix(`/api`)``.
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
    has_more |= hosts.is_empty() || (!paths.is_empty() && text.contains("||"));

    let path = match paths[..] {
        [] => "",
        [path] => path,
        _ => {
            has_more = true;
            ""
        }
    };

    let mut names = Vec::new();
    for host in hosts {
        match parse_name(&format!("{host}{path}")) {
            Ok((host, path)) => names.push(host + &path),
            Err(_) => has_more = true,
        }
    }
    Rule { names, has_more }
}
