//! Derives the routes, the required certificates and the ingress nodes from the specs of services and nodes.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use shoal_protocol::credentials::tls::{Certificate, Issuer, Site};
use shoal_protocol::http::{
    HTTP_PORT, HTTPS_PORT, HttpRoute, HttpSettings, INGRESS_NODE_LABEL, LETS_ENCRYPT, TlsMode,
    labels,
};
use shoal_protocol::spec::ServiceSpec;
use shoal_protocol::{Key, Kind, NodeId, ObjectId, ServiceId};

use crate::state::store::Store;

/// Top-level domains that are reserved or in common private use, and the domains for examples (RFC 2606).
const PRIVATE_TLDS: [&str; 10] = [
    "arpa",
    "corp",
    "example",
    "home",
    "internal",
    "invalid",
    "lan",
    "local",
    "localhost",
    "test",
];
const EXAMPLE_DOMAINS: [&str; 3] = ["example.com", "example.net", "example.org"];

/// The routes of the cluster.
#[derive(Debug, Default)]
pub struct Declared {
    /// The routes with their services, ordered by host name and path.
    pub routes: Vec<(ServiceId, HttpRoute)>,
    /// The issuer of each name that needs a certificate: see [`certificate_name`].
    pub issuers: BTreeMap<String, Issuer>,
    /// Those of these names that the CA validates by a DNS record.
    pub dns_names: BTreeSet<String>,
    /// The cluster's settings; the defaults while there are no routes.
    pub settings: HttpSettings,
}

impl Declared {
    /// Reads the routes of all services. Earlier versions stored labels without validation, so malformed labels are
    /// ignored, and if two services have the same route, the one with the lower ID gets it.
    pub fn new(store: &Store) -> Self {
        Self::with_extra(store, Vec::new())
    }

    /// Like [`Self::new`], with further routes that yield to those of the services.
    pub(super) fn with_extra(store: &Store, extra: Vec<(ServiceId, HttpRoute)>) -> Self {
        let mut routes: Vec<(ServiceId, HttpRoute)> = Vec::new();
        for (id, _, spec) in store.services() {
            routes.extend(routes_of(spec).into_iter().map(|route| (id, route)));
        }
        routes.extend(extra);

        // Without the cluster's record the directory is unknown, and falling back to the default would be wrong.
        if routes.is_empty() || store.cluster().is_none() {
            return Self::default();
        }

        // The sort is stable, so of two equal routes the one of the service with the lower ID is kept.
        routes.sort_by(|(_, a), (_, b)| (&a.host, &a.path).cmp(&(&b.host, &b.path)));
        routes.dedup_by(|(_, a), (_, b)| (&a.host, &a.path) == (&b.host, &b.path));

        let settings = settings(store);
        let secrets = file_ids(Kind::Secret, store);
        let mut issuers = BTreeMap::new();
        let mut dns_names = BTreeSet::new();
        for (_, route) in &routes {
            let name = certificate_name(route);
            // While the routes of a name disagree, the one with the first path decides.
            if !issuers.contains_key(&name)
                && let Some(issuer) = issuer_for(&route.options.tls, &settings, &secrets, store)
            {
                dns_names.extend(route.options.tls.uses_dns().then(|| name.clone()));
                issuers.insert(name, issuer);
            }
        }

        Self {
            issuers,
            dns_names,
            routes,
            settings,
        }
    }

    /// Returns the site of each host name at its issuer: the stored one, or a new one.
    pub fn sites<'a>(&'a self, store: &'a Store) -> impl Iterator<Item = (Key, Cow<'a, Site>)> {
        self.issuers.iter().map(|(host, issuer)| {
            let key = Site::key_of(host, issuer);
            let site = match store.site(key) {
                Some(stored) => Cow::Borrowed(stored),
                None => Cow::Owned(Site::new(host.clone(), issuer.clone())),
            };
            (key, site)
        })
    }

    /// Returns the certificate that is served for a route, with the key of its record. After a change between a
    /// certificate of its own and a wildcard, the former is served until the other is issued.
    pub fn served_for<'a>(
        &self,
        route: &HttpRoute,
        store: &'a Store,
    ) -> Option<(Key, &'a Certificate)> {
        let name = certificate_name(route);
        let issuer = self
            .issuers
            .get(&name)
            .filter(|_| route.options.tls != TlsMode::Off)?;
        if let Some(served) = self.served(&name, store) {
            return Some(served);
        }

        let former_name = match issuer {
            Issuer::Acme(_) if name == route.host => wildcard_of(&route.host)?,
            Issuer::Acme(_) => route.host.clone(),
            Issuer::Internal(_) | Issuer::Secret(_) => return None,
        };
        let key = Site::key_of(&former_name, issuer);
        Some((key, store.site(key)?.certificate.as_ref()?))
    }

    /// Returns the certificate that is served for a name, with the key of its record. After a change of issuer,
    /// the former issuer's certificate is served until the new one is issued. A staging certificate never replaces one
    /// that browsers may trust.
    pub fn served<'a>(&self, host: &str, store: &'a Store) -> Option<(Key, &'a Certificate)> {
        let issuer = self.issuers.get(host)?;
        let candidates = store
            .tls_records(Site::keys_of(host))
            .filter_map(|(key, record)| {
                let site = record.site()?;
                Some((&site.issuer, key, site.certificate.as_ref()?))
            });

        // In order of preference: a certificate that browsers may trust if the configured issuer is a staging one, then
        // that of the configured issuer, then any that is not from staging, then the newest.
        let best = candidates.max_by_key(|&(from, _, certificate)| {
            let is_live = matches!(from, Issuer::Acme(_) | Issuer::Secret(_)) && !is_staging(from);
            (
                is_staging(issuer) && is_live,
                from == issuer,
                !is_staging(from),
                certificate.not_before,
            )
        });
        best.map(|(_, key, certificate)| (key, certificate))
    }
}

/// Returns the name in the certificate of a route: its host, or the wildcard that it shares with others.
pub(super) fn certificate_name(route: &HttpRoute) -> String {
    if route.options.tls == TlsMode::Wildcard
        && let Some(wildcard) = wildcard_of(&route.host)
    {
        return wildcard;
    }
    route.host.clone()
}

/// Returns the wildcard that covers a host name; `None` for a registered domain, as nobody gets `*.com`.
pub(super) fn wildcard_of(host: &str) -> Option<String> {
    let (_, parent) = host.split_once('.')?;
    (domain(host) != host).then(|| format!("*.{parent}"))
}

/// Returns `None` for a route without TLS, or one whose secret does not exist.
fn issuer_for(
    tls: &TlsMode,
    settings: &HttpSettings,
    secrets: &BTreeMap<&str, ObjectId>,
    store: &Store,
) -> Option<Issuer> {
    match tls {
        TlsMode::Auto | TlsMode::Dns | TlsMode::Wildcard => {
            Some(Issuer::Acme(settings.acme.directory().to_owned()))
        }
        TlsMode::Internal => {
            let root = store.private_root().map_or(0, |root| root.id);
            Some(Issuer::Internal(root))
        }
        TlsMode::Secret(name) => secrets.get(name.as_str()).copied().map(Issuer::Secret),
        TlsMode::Off => None,
    }
}

/// Returns the routes of a stored service that are in effect.
pub fn routes_of(spec: &ServiceSpec) -> Vec<HttpRoute> {
    labels::parse(&spec.labels).unwrap_or_default()
}

/// Returns the ingress nodes: those with the label set to `true`, or, if there are none, all that lack the label.
pub fn ingress_nodes(store: &Store) -> BTreeSet<NodeId> {
    let chosen = nodes_labelled(store, Some("true"));
    if chosen.is_empty() {
        nodes_labelled(store, None)
    } else {
        chosen
    }
}

/// Returns the nodes whose [`INGRESS_NODE_LABEL`] has this value; for `None`, those without the label.
fn nodes_labelled(store: &Store, value: Option<&str>) -> BTreeSet<NodeId> {
    store
        .nodes()
        .filter(|(_, _, spec)| spec.labels.get(INGRESS_NODE_LABEL).map(String::as_str) == value)
        .map(|(node, ..)| node)
        .collect()
}

/// Fails if a directory is known to refuse a name. It is then not contacted for that name.
pub(super) fn check_orderable(host: &str, directory: &str) -> Result<(), String> {
    let is_private = host
        .rsplit_once('.')
        .is_none_or(|(_, last)| PRIVATE_TLDS.contains(&last));
    if directory == LETS_ENCRYPT && (is_private || EXAMPLE_DOMAINS.contains(&domain(host))) {
        return Err(format!(
            "Let's Encrypt does not issue for {host}; use a public name of your own, or tls=internal"
        ));
    }
    Ok(())
}

/// Returns the registered domain of a name, according to the Public Suffix List.
pub(super) fn domain(host: &str) -> &str {
    shoal_public_suffix::registered_domain(host).unwrap_or(host)
}

/// Returns true for Let's Encrypt's staging environment, whose certificates no browser trusts.
pub(super) fn is_staging(issuer: &Issuer) -> bool {
    matches!(issuer, Issuer::Acme(url) if url.starts_with("https://acme-staging") && url.contains(".letsencrypt."))
}

/// Returns the ports that ingress nodes open for a route.
pub(super) fn ports_of(route: &HttpRoute) -> &'static [u16] {
    if route.options.tls == TlsMode::Off {
        &[HTTP_PORT]
    } else {
        &[HTTP_PORT, HTTPS_PORT]
    }
}

pub(super) fn settings(store: &Store) -> HttpSettings {
    store
        .cluster()
        .and_then(|cluster| cluster.shown().http)
        .unwrap_or_default()
}

/// Returns the IDs of the secrets or of the configs, by name.
pub(super) fn file_ids(kind: Kind, store: &Store) -> BTreeMap<&str, ObjectId> {
    store
        .objects(kind)
        .map(|(id, head, _)| (head.name.as_str(), id))
        .collect()
}

pub(super) fn service_name(service: ServiceId, store: &Store) -> String {
    match store.service_spec(service) {
        Some(spec) => spec.name.clone(),
        None => service.to_string(),
    }
}
