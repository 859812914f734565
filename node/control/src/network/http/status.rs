//! Describes each route for users: its backends, its certificate, and what is wrong.

use std::collections::BTreeMap;
use std::time::Duration;

use shoal_protocol::credentials::tls::{Certificate, Issuer, Site};
use shoal_protocol::http::{
    HTTP_PORT, HTTPS_PORT, HttpRoute, INGRESS_NODE_LABEL, RouteStatus, labels,
};
use shoal_protocol::spec::schedule::ON;
use shoal_protocol::spec::{PublishMode, ServiceSpec};
use shoal_protocol::time::human_duration;
use shoal_protocol::{NodeId, ServiceId, TaskId, WallTime};

use super::acme::dns_job::DnsJob;
use super::acme::limits::{Usage, is_requested};
use super::conflicts::{port_owners, port_owners_on};
use super::declared::{
    Declared, certificate_name, check_orderable, ingress_nodes, is_staging, ports_of, service_name,
};
use super::table::{Upstream, with_upstreams};
use crate::membership::view::Health;
use crate::state::store::Store;
use crate::status::findings::{Findings, Problem, one_line};

/// Upper bound on the names that `shoal status` warns about. `shoal route ls` lists all of them.
const WARNINGS_MAX: usize = 32;
/// A certificate is a problem if it expires within this time, or within a tenth of its lifetime if that is shorter.
const EXPIRY_WARNING: Duration = Duration::from_hours(14 * 24);

/// Returns the state of all routes, and adds their problems to `findings`. Missing tasks are reported by the check of
/// services instead.
pub fn check(
    store: &Store,
    health: impl Fn(NodeId) -> Health,
    now: WallTime,
    findings: &mut Findings,
) -> Vec<RouteStatus> {
    note_ignored_labels(store, findings);
    let declared = Declared::new(store);
    if declared.routes.is_empty() {
        return Vec::new();
    }

    let usage = Usage::new(store, declared.settings.acme.directory());
    let sites: BTreeMap<_, _> = declared
        .sites(store)
        .map(|(_, site)| (site.host.clone(), site))
        .collect();
    note_staging(sites.values().map(AsRef::as_ref), findings);

    let of_ports = port_problems(store);
    let failing = failing_tasks(store, &health);
    // This is a problem long before the renewal that would fail.
    let missing_job = DnsJob::find(store).is_none().then(|| {
        format!("no job sets the DNS record for its certificate; deploy one with the label {ON}=dns-challenge")
    });
    let mut warnings = BTreeMap::new();
    let mut statuses = Vec::new();
    for (service, route, upstream) in with_upstreams(&declared, store, None, &health) {
        let HttpRoute {
            host,
            path,
            port,
            options,
        } = route;
        let site = sites.get(&certificate_name(route));
        let certificate = declared
            .served_for(route, store)
            .map(|(_, certificate)| certificate);

        // Only the first problem along a request's path is shown: the port, the certificate, or the tasks.
        let of_port = ports_of(route)
            .iter()
            .find_map(|port| of_ports.get(port).cloned());
        let problem = of_port
            .or_else(|| missing_job.clone().filter(|_| options.tls.uses_dns()))
            .or_else(|| certificate_problem(site?, certificate, &usage, store, now));
        let (problem, causes) = match problem {
            Some(problem) => (Some(problem), Vec::new()),
            None => match task_problem(&upstream, &failing, store) {
                Some(problem) => (Some(problem), keys_of_stack(service, store)),
                None => (None, Vec::new()),
            },
        };
        if let Some(problem) = &problem {
            let problem = Problem::new(
                format!("{}{host}", Problem::ROUTE),
                format!("route {host}: {problem}"),
            );
            warnings.insert(host, problem.about(host).caused_by(causes));
        }

        statuses.push(RouteStatus {
            host: host.clone(),
            path: path.clone(),
            service: upstream.service.clone(),
            service_id: service.to_string(),
            port: *port,
            backends: upstream.healthy,
            tls: options.tls.to_string(),
            issuer: certificate
                .map(|cert| cert.issuer_name.clone())
                .unwrap_or_default(),
            not_after: certificate.map(|cert| cert.not_after.since(WallTime(0)).as_secs()),
            days_left: certificate.map(|cert| cert.not_after.since(now).as_secs() / 86_400),
            problem: problem
                .or_else(|| lack_of_tasks(&upstream))
                .unwrap_or_default(),
            order_delay: site
                .and_then(|site| order_delay(site, &usage, store, now))
                .unwrap_or_default(),
        });
    }

    findings
        .problems
        .extend(warnings.into_values().take(WARNINGS_MAX));
    statuses
}

/// Returns the keys of the problems that would explain a failing site: those of its service, and of the others in its stack.
fn keys_of_stack(service: ServiceId, store: &Store) -> Vec<String> {
    let stack = store.service_spec(service).and_then(ServiceSpec::stack);
    let others = store
        .services()
        .filter(|(_, _, spec)| stack.is_some() && spec.stack() == stack);
    let ids = [service].into_iter().chain(others.map(|(id, ..)| id));
    ids.map(|id| format!("{}{id}", Problem::SERVICE)).collect()
}

/// The tasks that do not respond to a live ingress node, each with one such node and the cause.
type FailingTasks<'a> = BTreeMap<TaskId, (NodeId, &'a str)>;

fn failing_tasks(store: &Store, health: impl Fn(NodeId) -> Health) -> FailingTasks<'_> {
    let mut failing = BTreeMap::new();
    for node in store.listed().filter(|node| !health(*node).is_gone()) {
        let Some(status) = store.node_status(node) else {
            continue;
        };
        for (task, cause) in &status.failing_tasks {
            failing.insert(*task, (node, cause.as_str()));
        }
    }
    failing
}

fn task_problem(upstream: &Upstream, failing: &FailingTasks<'_>, store: &Store) -> Option<String> {
    if upstream.not_listening.is_some() {
        return upstream.not_listening.clone();
    }

    upstream.backends.iter().find_map(|(task, backend)| {
        let (node, cause) = failing.get(task)?;
        Some(format!(
            "requests from node {} to task {} keep failing: {}; see 'shoal service logs {}'",
            store.hostname_or_id(*node),
            backend.name,
            one_line(cause),
            upstream.service
        ))
    })
}

fn lack_of_tasks(upstream: &Upstream) -> Option<String> {
    if !upstream.backends.is_empty() || upstream.expects_backends {
        return None;
    }
    Some(format!(
        "no task is healthy; see 'shoal service ps {}'",
        upstream.service
    ))
}

fn note_staging<'a>(sites: impl Iterator<Item = &'a Site>, findings: &mut Findings) {
    let staged: Vec<_> = sites.filter(|site| is_staging(&site.issuer)).collect();
    if staged.is_empty() {
        return;
    }

    let issued = staged
        .iter()
        .filter(|site| site.certificate.is_some())
        .count();
    findings.note(format!(
        "the staging CA has issued for {issued} of {} names; live certificates stay, but are not renewed until you run \
         'shoal route config --acme-directory \"\"'",
        staged.len()
    ));
}

/// Returns why a certificate that is due cannot be ordered yet, even at a user's request.
fn order_delay(site: &Site, usage: &Usage<'_>, store: &Store, now: WallTime) -> Option<String> {
    let Issuer::Acme(directory) = &site.issuer else {
        return None;
    };
    if now < site.renew_at || site.order.is_some() {
        return None;
    }
    if let Err(refusal) = check_orderable(&site.host, directory) {
        return Some(refusal);
    }

    let account = store.acme_account(directory)?;
    if !account.unreachable.is_empty() {
        return Some(account.unreachable.clone());
    }
    for backoff in [&site.backoff, &account.backoff] {
        if now < backoff.retry_after {
            return Some(format!(
                "{} (next attempt in {})",
                backoff.error,
                until(backoff.retry_after, now)
            ));
        }
    }

    let (allowed_at, limited) = usage.next_order(site);
    if !is_requested(site) || allowed_at <= now {
        return None;
    }
    Some(format!(
        "the CA's limit on {limited} is used up (next attempt in {})",
        until(allowed_at, now)
    ))
}

/// Reports route labels that have no effect because they were stored before routes were supported.
fn note_ignored_labels(store: &Store, findings: &mut Findings) {
    let notes = store
        .services()
        .filter_map(|(_, _, spec)| ignored_labels_note(spec));
    for note in notes.take(WARNINGS_MAX) {
        findings.note(note);
    }
}

fn ignored_labels_note(spec: &ServiceSpec) -> Option<String> {
    let error = labels::parse(&spec.labels).err()?;
    Some(format!("service {} has no routes: {error}", spec.name))
}

/// Returns, for ports 80 and 443, why some ingress node does not listen on them.
fn port_problems(store: &Store) -> BTreeMap<u16, String> {
    let nodes = ingress_nodes(store);
    let mut problems = BTreeMap::new();
    if nodes.is_empty() {
        problems.insert(
            HTTP_PORT,
            format!("there is no ingress node; label a node {INGRESS_NODE_LABEL}=true"),
        );
    }

    for node in nodes {
        for (port, cause) in unavailable_ports(store, node) {
            let node = store.hostname_or_id(node);
            let remedy = format!("free the port, or label the node {INGRESS_NODE_LABEL}=false");
            problems.insert(
                port,
                format!("node {node} cannot open port {port}: {cause}; {remedy}"),
            );
        }
    }

    for (port, owner) in port_owners(store, PublishMode::Ingress) {
        let cause = published_by(owner, store);
        problems.insert(
            port,
            format!("no node can open port {port}: {cause}; remove the port there"),
        );
    }
    problems
}

/// Returns which of the ports 80 and 443 a node cannot open, each with the cause.
fn unavailable_ports(store: &Store, node: NodeId) -> Vec<(u16, String)> {
    let mut ports = Vec::new();
    if let Some(status) = store.node_status(node) {
        for (port, error) in &status.port_errors {
            if [HTTP_PORT, HTTPS_PORT].contains(port) {
                ports.push((*port, error.clone()));
            }
        }
    }

    for (port, owner) in port_owners_on(store, node) {
        ports.push((port, published_by(owner, store)));
    }
    ports
}

fn published_by(owner: ServiceId, store: &Store) -> String {
    format!("service {} publishes it", service_name(owner, store))
}

/// Returns what is wrong with a site's certificate: it cannot be issued, or the one that is `served` expires soon or
/// has expired.
fn certificate_problem(
    site: &Site,
    served: Option<&Certificate>,
    usage: &Usage<'_>,
    store: &Store,
    now: WallTime,
) -> Option<String> {
    let cause = match &site.issuer {
        Issuer::Acme(directory) if site.renew_at <= now => check_orderable(&site.host, directory)
            .err()
            .or_else(|| order_problem(site, directory, usage, store, now)),
        Issuer::Acme(_) | Issuer::Internal(_) | Issuer::Secret(_) => {
            Some(site.backoff.error.clone()).filter(|error| !error.is_empty())
        }
    };

    let certificate = match served {
        Some(certificate) if is_expiring(certificate, now) => certificate,
        Some(_) | None => return cause,
    };

    let not_after = certificate.not_after;
    let state = if not_after <= now {
        "has expired".to_owned()
    } else {
        format!("expires in {}", until(not_after, now))
    };
    let remedy = match site.issuer {
        Issuer::Acme(_) if is_staging(&site.issuer) => {
            "leave the staging CA with 'shoal route config'"
        }
        Issuer::Secret(_) => "deploy the service with a new secret",
        Issuer::Acme(_) | Issuer::Internal(_) => {
            "check the quorum and the clocks with 'shoal status'"
        }
    };
    Some(format!(
        "the certificate {state}: {}",
        cause.as_deref().unwrap_or(remedy)
    ))
}

fn is_expiring(certificate: &Certificate, now: WallTime) -> bool {
    certificate.not_after.since(now) <= EXPIRY_WARNING.min(certificate.lifetime() / 10)
}

/// Returns why a certificate that is due has not been issued.
fn order_problem(
    site: &Site,
    directory: &str,
    usage: &Usage<'_>,
    store: &Store,
    now: WallTime,
) -> Option<String> {
    let account = store.acme_account(directory)?;
    if !account.unreachable.is_empty() {
        return Some(account.unreachable.clone());
    }

    // Behind NAT the self-check always fails, so a renewal only becomes a problem once the CA has failed too.
    let is_confirmed = site.certificate.is_none() || site.backoff.failures > 0;
    if is_confirmed && let Some((_, diagnosis)) = &site.unreachable {
        let error = &site.backoff.error;
        return Some(if error.is_empty() {
            diagnosis.clone()
        } else {
            format!("{diagnosis} ({error})")
        });
    }

    // The limits do not delay an order that is already open.
    let (allowed_at, limited) = if site.order.is_none() {
        usage.next_order(site)
    } else {
        (WallTime(0), "")
    };
    let cause = if !site.backoff.error.is_empty() {
        site.backoff.error.clone()
    } else if !account.backoff.error.is_empty() {
        account.backoff.error.clone()
    } else if now < allowed_at {
        format!("waiting to stay below the CA's limit on {limited}")
    } else {
        return None;
    };

    let mut next = allowed_at;
    for backoff in [&site.backoff, &account.backoff] {
        next = next.max(backoff.until).max(backoff.retry_after);
    }
    Some(if now < next {
        format!("{cause} (next attempt in {})", until(next, now))
    } else {
        cause
    })
}

fn until(time: WallTime, now: WallTime) -> String {
    human_duration(i128::from(time.0) - i128::from(now.0)).to_lowercase()
}
