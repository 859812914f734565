//! Describes each route for users: its backends, its certificate, and what is wrong.

use std::collections::BTreeMap;
use std::time::Duration;

use shoal_protocol::http::{
    FRONT_DOOR_LABEL, HTTP_PORT, HTTPS_PORT, HttpRoute, RouteStatus, TlsMode, labels,
};
use shoal_protocol::spec::PublishMode;
use shoal_protocol::time::human_duration;
use shoal_protocol::tls::{Certificate, Issuer, Site};
use shoal_protocol::{Level, NodeId, WallTime};

use super::acme::limits::Usage;
use super::conflicts::{port_owners, port_owners_on};
use super::declared::{Declared, check_orderable, front_doors, ports_of, service_name};
use super::table::with_upstreams;
use crate::findings::Findings;
use crate::store::Store;
use crate::view::Health;

/// Upper bound on the names that `shoal status` warns of. `shoal route ls` has all.
const WARNINGS_MAX: usize = 32;
/// Time before its expiry from which a certificate is a problem, unless a tenth of its lifetime is less.
const EXPIRY_WARNING: Duration = Duration::from_secs(14 * 86_400);

/// Returns the state of all routes, and adds their problems to `findings`. A lack of tasks is left to the check of
/// services.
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
    let of_ports = port_problems(store);
    let mut warnings = BTreeMap::new();
    let mut statuses = Vec::new();
    for (service, route, upstream) in with_upstreams(&declared, store, &health) {
        let HttpRoute {
            host,
            path,
            port,
            options,
        } = route;
        let certificate = declared
            .served(host, store)
            .map(|(_, it)| it)
            .filter(|_| options.tls != TlsMode::Off);
        let of_port = ports_of(route)
            .iter()
            .find_map(|port| of_ports.get(port).cloned());
        let problem = of_port
            .or_else(|| certificate_problem(sites.get(host)?, certificate, &usage, store, now));
        warnings.extend(problem.clone().map(|problem| (host, problem)));
        let is_down = upstream.backends.is_empty() && !upstream.expects_backends;
        let of_tasks = is_down.then(|| {
            format!(
                "no task is healthy; see 'shoal service ps {}'",
                upstream.service
            )
        });
        statuses.push(RouteStatus {
            host: host.clone(),
            path: path.clone(),
            service: upstream.service.clone(),
            service_id: service.to_string(),
            port: *port,
            backends: upstream.backends.len(),
            tls: options.tls.to_string(),
            issuer: certificate
                .map(|it| it.issuer_name.clone())
                .unwrap_or_default(),
            not_after: certificate.map(|it| it.not_after.since(WallTime(0)).as_secs()),
            days_left: certificate.map(|it| it.not_after.since(now).as_secs() / 86_400),
            problem: problem.or(of_tasks).unwrap_or_default(),
        });
    }
    for (host, problem) in warnings.into_iter().take(WARNINGS_MAX) {
        findings.problem(format!("route/{host}"), format!("route {host}: {problem}"));
    }
    statuses
}

/// Tells of labels that were stored before they had a meaning.
fn note_ignored_labels(store: &Store, findings: &mut Findings) {
    let notes = store
        .services()
        .filter_map(|(_, _, spec)| match labels::parse(&spec.labels) {
            Err(error) => Some(format!("service {} has no routes: {error}", spec.name)),
            Ok(routes) => routes
                .first()
                .filter(|_| store.level() < Level::HTTP_ROUTES)
                .map(|route| {
                    format!(
                        "the labels of service {} publish it as {} after 'shoal upgrade finish'",
                        spec.name, route.host
                    )
                }),
        });
    notes
        .take(WARNINGS_MAX)
        .for_each(|note| findings.note(note));
}

/// Returns for ports 80 and 443 why some front door does not listen there.
fn port_problems(store: &Store) -> BTreeMap<u16, String> {
    let nodes = front_doors(store);
    let mut problems = BTreeMap::new();
    if nodes.is_empty() {
        problems.insert(
            HTTP_PORT,
            format!("no node is a front door; label one {FRONT_DOOR_LABEL}=true"),
        );
    }
    let taken = |(port, owner)| {
        (
            port,
            format!("service {} publishes it", service_name(owner, store)),
        )
    };
    for node in nodes {
        let errors = store
            .node_status(node)
            .into_iter()
            .flat_map(|status| &status.port_errors);
        let errors = errors.filter(|(port, _)| [HTTP_PORT, HTTPS_PORT].contains(port));
        let errors = errors.map(|(port, error)| (*port, error.clone()));
        for (port, cause) in errors.chain(port_owners_on(store, node).map(taken)) {
            let node = store.hostname_or_id(node);
            let remedy = format!("free the port, or label the node {FRONT_DOOR_LABEL}=false");
            problems.insert(
                port,
                format!("node {node} cannot open port {port}: {cause}; {remedy}"),
            );
        }
    }
    for (port, cause) in port_owners(store, PublishMode::Ingress).map(taken) {
        problems.insert(
            port,
            format!("no node can open port {port}: {cause}; remove the port there"),
        );
    }
    problems
}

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
    let expiring =
        served.filter(|it| it.not_after.since(now) <= EXPIRY_WARNING.min(it.lifetime() / 10));
    let Some(&Certificate { not_after, .. }) = expiring else {
        return cause;
    };
    let state = if not_after <= now {
        "has expired".to_owned()
    } else {
        format!("expires in {}", until(not_after, now))
    };
    let remedy = match site.issuer {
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

/// Returns why a certificate that is due has not come.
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
    // Behind NAT the self-check always fails. So a renewal is no problem until the CA has failed too.
    let is_confirmed = site.certificate.is_none() || site.backoff.failures > 0;
    if let Some((_, diagnosis)) = site.unreachable.as_ref().filter(|_| is_confirmed) {
        let error = &site.backoff.error;
        return Some(if error.is_empty() {
            diagnosis.clone()
        } else {
            format!("{diagnosis} ({error})")
        });
    }
    let (allowed_at, limited) = if site.order.is_none() {
        usage.next_order(site)
    } else {
        Default::default()
    };
    let backoffs = [&site.backoff, &account.backoff];
    let next = backoffs.iter().fold(allowed_at, |next, backoff| {
        next.max(backoff.until).max(backoff.retry_after)
    });
    let error = backoffs
        .iter()
        .map(|backoff| &backoff.error)
        .find(|error| !error.is_empty())
        .cloned();
    let limit =
        (now < allowed_at).then(|| format!("waiting to stay below the CA's limit on {limited}"));
    let cause = error.or(limit)?;
    Some(if now < next {
        format!("{cause} (next attempt in {})", until(next, now))
    } else {
        cause
    })
}

fn until(time: WallTime, now: WallTime) -> String {
    human_duration(i128::from(time.0) - i128::from(now.0)).to_lowercase()
}
