//! A [`Table`] that is indexed for request lookups. The cost of a lookup does not depend on the number of routes.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use bytes::Bytes;
use hyper::header::HeaderValue;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::sign::CertifiedKey;
use shoal_balancer::Rollout;
use tokio::time::Instant;

use crate::balancer::{Upstream, UpstreamKey};
use crate::budget::{Budget, Share};
use crate::forwarded::Networks;
use crate::metrics::{Metrics, RouteMetrics};
use crate::passwords::Users;
use crate::table::{Access, Protocol, Route, Table};
use crate::target;

/// The limits of which each service has a share.
pub(crate) struct Budgets {
    pub(crate) requests: Arc<Budget>,
    pub(crate) buffers: Arc<Budget>,
}

#[derive(Clone)]
struct Shares {
    requests: Arc<Share>,
    buffers: Arc<Share>,
}

/// One version of the table.
#[derive(Default)]
pub(crate) struct Router {
    /// Keyed by host name. A wildcard is stored without its asterisk, as `.example.com`.
    hosts: HashMap<String, VirtualHost>,
    pub(crate) upstreams: HashMap<UpstreamKey, Arc<Upstream>>,
    /// The first route of each canary.
    pub(crate) canaries: HashMap<UpstreamKey, Arc<ActiveRoute>>,
    /// Keyed by service name.
    shares: HashMap<String, Shares>,
    restarting: BTreeSet<u128>,
    stopping: BTreeSet<u128>,
    /// True if any route is cut off.
    is_cut_off: bool,
    pub(crate) interim_certificate: Option<Arc<CertifiedKey>>,
    pub(crate) challenges: BTreeMap<String, String>,
    pub(crate) trusted_proxies: Networks,
    pub(crate) proxy_protocol: bool,
    pub(crate) ignores_forwarded_host: bool,
}

#[derive(Default)]
struct VirtualHost {
    certificate: Option<Arc<CertifiedKey>>,
    /// Keyed by path prefix.
    routes: BTreeMap<String, Arc<ActiveRoute>>,
    prefix_length_max: usize,
    /// True if a route with a prefix is private.
    has_private_path: bool,
}

/// A route with the state that its requests need.
pub(crate) struct ActiveRoute {
    /// Its path has no trailing slash, and its backends have been moved to `upstreams`.
    pub(crate) config: Route,
    pub(crate) upstreams: Vec<Arc<Upstream>>,
    /// True while two versions run, or a backend is a canary.
    pub(crate) is_updating: bool,
    pub(crate) hsts: Option<HeaderValue>,
    /// The clients that are admitted; `None` admits all.
    pub(crate) allowed: Option<Networks>,
    pub(crate) users: Option<Arc<Users>>,
    pub(crate) error_page: Option<Bytes>,
    pub(crate) metrics: Arc<RouteMetrics>,
    /// Its service's share of the requests in flight.
    pub(crate) requests: Arc<Share>,
    /// Its service's share of the buffer budget.
    pub(crate) buffers: Arc<Share>,
}

impl Router {
    /// Indexes a table. Backends that are also in `previous` keep their state and their connections.
    pub(crate) fn new(
        table: Table,
        previous: &Self,
        workers: usize,
        metrics: &Metrics,
        budgets: &Budgets,
        now: Instant,
    ) -> Self {
        let Table {
            routes,
            certificates,
            users,
            error_pages,
            challenges,
            trusted_proxies,
            proxy_protocol,
            ignores_forwarded_host,
            interim_certificate,
            cut_off,
            restarting,
            stopping,
        } = table;
        let mut router = Self {
            hosts: HashMap::new(),
            upstreams: HashMap::new(),
            canaries: HashMap::new(),
            shares: HashMap::new(),
            restarting,
            stopping,
            is_cut_off: cut_off,
            interim_certificate,
            challenges,
            trusted_proxies: Networks::new(&trusted_proxies),
            proxy_protocol,
            ignores_forwarded_host,
        };

        for mut config in routes {
            let path_length = config.path.trim_end_matches('/').len();
            config.path.truncate(path_length);

            let shares = router.add_shares(&config.service, previous, budgets);
            let is_updating = config
                .backends
                .iter()
                .any(|backend| backend.rollout != Rollout::default());
            let upstreams = router.add_upstreams(&mut config, &shares, previous, workers, now);
            let certificate = certificates.get(&config.host).cloned();

            let route = ActiveRoute {
                requests: shares.requests,
                buffers: shares.buffers,
                upstreams,
                is_updating,
                hsts: config
                    .hsts
                    .and_then(|age| format!("max-age={}", age.as_secs()).try_into().ok()),
                allowed: config.access.networks.as_deref().map(Networks::new),
                users: config.access.users.and_then(|id| users.get(&id).cloned()),
                error_page: config
                    .error_page
                    .and_then(|id| error_pages.get(&id).cloned()),
                metrics: metrics.route(&format!("{}{}", config.host, config.path), &config.service),
                config,
            };
            router.add_route(route, certificate);
        }
        router
    }

    /// Returns a service's shares. They are new only if neither this table nor the previous one has the service.
    fn add_shares(&mut self, service: &str, previous: &Self, budgets: &Budgets) -> Shares {
        let known = self.shares.get(service);
        let shares = match known.or_else(|| previous.shares.get(service)) {
            Some(shares) => shares.clone(),
            None => Shares {
                requests: budgets.requests.share(),
                buffers: budgets.buffers.share(),
            },
        };

        self.shares.insert(service.to_owned(), shares.clone());
        shares
    }

    /// Takes the backends out of a route and returns their states. A state is new only if neither table has it.
    fn add_upstreams(
        &mut self,
        config: &mut Route,
        shares: &Shares,
        previous: &Self,
        workers: usize,
        now: Instant,
    ) -> Vec<Arc<Upstream>> {
        let server_name = match config.protocol {
            Protocol::Https => ServerName::try_from(config.host.clone()).ok(),
            Protocol::Http1 | Protocol::H2c => None,
        };

        let mut upstreams = Vec::with_capacity(config.backends.len());
        for backend in std::mem::take(&mut config.backends) {
            let key: UpstreamKey = (backend.endpoint, config.protocol, server_name.clone());
            let known = self.upstreams.get(&key);
            let upstream = match known.or_else(|| previous.upstreams.get(&key)) {
                Some(upstream) => upstream.clone(),
                None => Arc::new(Upstream::new(
                    &backend,
                    config.protocol,
                    server_name.clone(),
                    shares.buffers.clone(),
                    workers,
                    now,
                )),
            };

            upstream.set_suspect(backend.suspect);
            upstream.set_rollout(backend.rollout);
            self.upstreams.insert(key, upstream.clone());
            upstreams.push(upstream);
        }
        upstreams
    }

    /// Adds a route, unless its host has one with the same path.
    fn add_route(&mut self, route: ActiveRoute, certificate: Option<Arc<CertifiedKey>>) {
        let route = Arc::new(route);
        for backend in route.upstreams.iter().filter(|backend| backend.is_canary()) {
            // A wildcard has no name to probe with, so any other route is better.
            let known = self
                .canaries
                .entry(backend.key())
                .or_insert_with(|| route.clone());
            if known.config.host.starts_with('*') {
                known.clone_from(&route);
            }
        }

        let host = self.hosts.entry(route.host_key().to_owned()).or_default();
        host.certificate = certificate;
        host.has_private_path |= route.is_private() && !route.config.path.is_empty();
        host.prefix_length_max = host.prefix_length_max.max(route.config.path.len());
        host.routes
            .entry(route.config.path.clone())
            .or_insert(route);
    }

    /// Closes the pools of backends that `next` does not have, and wakes the requests that wait for suspect ones.
    pub(crate) fn retire(&self, next: &Self) {
        for (key, upstream) in &self.upstreams {
            if !next.upstreams.contains_key(key) {
                for pool in &upstream.pools {
                    pool.close();
                }
                upstream.retired.cancel();
                if next.restarting.contains(&upstream.endpoint.node) {
                    upstream.interrupted.cancel();
                }
                if next.stopping.contains(&upstream.endpoint.task) {
                    upstream.record_stop();
                }
            }

            if upstream.is_suspect() {
                upstream.suspected.notify_waiters();
            }
        }
    }

    /// Returns the route of `host` with the longest prefix of `path`.
    pub(crate) fn route(&self, host: &str, path: &str) -> Option<&Arc<ActiveRoute>> {
        let host = self.host(host)?;
        // Only prefixes that end at a segment boundary are looked up. The bound keeps a long path from costing more.
        let longest = path.len().min(host.prefix_length_max);
        (0..=longest)
            .rev()
            .filter(|end| path.as_bytes().get(*end).is_none_or(|byte| *byte == b'/'))
            .find_map(|end| host.routes.get(&path[..end]))
    }

    /// Returns true if the application behind `chosen` may take `path` for that of another route, which is private.
    /// Both often run the same program, so `//admin` would otherwise get past the password of `/admin`.
    pub(crate) fn evades_private_route(
        &self,
        host: &str,
        path: &str,
        chosen: &Arc<ActiveRoute>,
    ) -> bool {
        let Some(host) = self.host(host).filter(|host| host.has_private_path) else {
            return false;
        };

        let path = target::leniently(path);
        let matching = host.routes.values().filter(|route| {
            let rest = path.strip_prefix(&route.config.path.to_ascii_lowercase());
            rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
        });
        let meant =
            matching.max_by_key(|route| (route.config.path.len(), Arc::ptr_eq(route, chosen)));
        meant.is_some_and(|meant| meant.is_private() && !Arc::ptr_eq(meant, chosen))
    }

    /// Returns whether a route of `host` is cut off. For a host without routes, such as an address, the table decides.
    pub(crate) fn is_cut_off(&self, host: &str) -> bool {
        match self.host(host) {
            Some(host) => host.routes.values().any(|route| route.config.cut_off),
            None => self.is_cut_off,
        }
    }

    /// Returns this table's version of a route from an earlier one.
    pub(crate) fn refresh(&self, route: &ActiveRoute) -> Option<Arc<ActiveRoute>> {
        self.hosts
            .get(route.host_key())?
            .routes
            .get(&route.config.path)
            .cloned()
    }

    pub(crate) fn certificate(&self, host: &str) -> Option<&Arc<CertifiedKey>> {
        self.host(host)?.certificate.as_ref()
    }

    /// Returns whether a TLS connection to `server_name` may carry requests for `host`. The current certificates are
    /// compared, so a renewal changes nothing for open connections.
    pub(crate) fn covers(&self, server_name: &str, host: &str) -> bool {
        server_name == host
            || self
                .leaf_certificate(host)
                .is_some_and(|own| self.leaf_certificate(server_name) == Some(own))
    }

    fn leaf_certificate(&self, host: &str) -> Option<&CertificateDer<'static>> {
        self.certificate(host)?.cert.first()
    }

    /// Returns the host with this name, or else the wildcard that covers its first label.
    fn host(&self, name: &str) -> Option<&VirtualHost> {
        if let Some(exact) = self.hosts.get(name) {
            return Some(exact);
        }

        let first_dot = name.find('.')?;
        self.hosts.get(&name[first_dot..])
    }
}

impl ActiveRoute {
    /// Returns the backends that are the baseline for canaries.
    pub(crate) fn old_backends(&self) -> impl Iterator<Item = &Arc<Upstream>> {
        let backends = self.upstreams.iter();
        backends.filter(|backend| !backend.is_canary() && !backend.is_suspect())
    }

    fn is_private(&self) -> bool {
        self.config.access != Access::default()
    }

    fn host_key(&self) -> &str {
        self.config.host.trim_start_matches('*')
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn router<'a>(routes: impl IntoIterator<Item = (&'a str, &'a str)>) -> Router {
        let route = |(host, path): (&str, &str)| Route {
            host: host.into(),
            path: path.into(),
            ..Route::default()
        };
        let table = Table {
            routes: routes.into_iter().map(route).collect(),
            ..Table::default()
        };
        Router::new(
            table,
            &Router::default(),
            1,
            &Metrics::default(),
            &Budgets {
                requests: Budget::new(0, 1),
                buffers: Budget::new(0, 1),
            },
            Instant::now(),
        )
    }

    #[test]
    fn a_wildcard_matches_one_label_that_has_no_routes_of_its_own() {
        let router = router([("*.example.com", "/"), ("api.example.com", "/v1/")]);
        for (host, path, want) in [
            ("www.example.com", "/v1", Some("*.example.com")),
            ("api.example.com", "/v1", Some("api.example.com")),
            ("api.example.com", "/v12", None),
            ("a.b.example.com", "/", None),
            ("example.com", "/", None),
        ] {
            assert_eq!(
                router.route(host, path).map(|route| &*route.config.host),
                want,
                "{host}{path}"
            );
        }
    }

    proptest! {
        #[test]
        fn the_longest_prefix_of_whole_segments_wins(
            prefixes in prop::collection::vec("(/[aé]{1,2}){0,3}", 0..12),
            path in "(/[aé]{0,2}){1,5}",
        ) {
            let router = router(prefixes.iter().map(|prefix| ("example.com", &**prefix)));
            let matching = prefixes.iter().filter(|prefix| format!("{path}/").starts_with(&format!("{prefix}/")));
            let found = router.route("example.com", &path).map(|route| &route.config.path);
            prop_assert_eq!(found, matching.max_by_key(|prefix| prefix.len()));
        }
    }
}
