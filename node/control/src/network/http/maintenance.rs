//! Plans the certificate maintenance that needs no CA: running the private CA, importing users' certificates, resealing
//! keys, and removing unused records. The holder of the catalog lease carries it out.

use shoal_protocol::credentials::tls::{
    self, Account, Certificate, Issuer, Site, TlsChange, TlsRecord,
};
use shoal_protocol::http::{RenewRequest, labels};
use shoal_protocol::write::{Write, WriteError};
use shoal_protocol::{Key, ObjectId, Stamp, WallTime};

use super::acme::limits::{REQUESTED, WEEK};
use super::declared::{self, Declared};
use crate::state::store::Store;

/// Upper bound on the records in one write. The rest follow in the next write.
const BATCH_MAX: usize = 16;
/// Upper bound on the ACME sites that are kept without a route. Those that expire first are removed.
const UNUSED_MAX: usize = 1024;

/// The work on one record.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Work {
    /// Creates the root of the private CA.
    CreateRoot,
    /// Gives the site a new key, and a certificate that this root signs.
    Sign(Box<Site>, Certificate),
    /// Gives the site the certificate and key in this secret.
    Import(Box<Site>, ObjectId),
    /// Seals the record's keys with the current managers' key.
    Reseal(TlsRecord),
    /// Removes the record.
    Remove,
}

/// Returns the next batch of work. Each item has the key of its record and the stamp that the write has to expect.
pub fn plan(store: &Store, now: WallTime) -> Vec<(Key, Option<Stamp>, Work)> {
    // Resealing gets separate batches, so that no batch changes a record twice.
    let mut batch = plan_resealing(store);
    if batch.is_empty() {
        batch = plan_certificates(store, now);
    }

    batch
        .into_iter()
        .map(|(key, work)| (key, store.tls_version(key), work))
        .collect()
}

/// Returns a batch of the records that are sealed with a former managers' key.
fn plan_resealing(store: &Store) -> Vec<(Key, Work)> {
    let generation = store.cluster().map_or(0, |cluster| cluster.key_generation);
    store
        .tls_records(tls::KEYS)
        .filter(|(_, record)| record.sealed().any(|key| key.key_generation < generation))
        .map(|(key, record)| (key, Work::Reseal(record.clone())))
        .take(BATCH_MAX)
        .collect()
}

/// Returns a batch of the other work: the private root first, then sites, then removals.
fn plan_certificates(store: &Store, now: WallTime) -> Vec<(Key, Work)> {
    let declared = Declared::new(store);
    let mut batch = Vec::new();

    // The ID 0 stands for a root that does not exist yet.
    let needs_root = declared
        .issuers
        .values()
        .any(|issuer| *issuer == Issuer::Internal(0));
    if needs_root {
        batch.push((TlsRecord::ROOT, Work::CreateRoot));
    }

    let sites = declared
        .sites(store)
        .filter_map(|(key, site)| Some((key, work_for(&site, store, now)?)));
    let removals = unused(&declared, store, now)
        .into_iter()
        .map(|key| (key, Work::Remove));
    let capacity = BATCH_MAX - batch.len();
    batch.extend(sites.chain(removals).take(capacity));
    batch
}

/// Returns the signing or import that a site needs now, if any. ACME sites need a CA, and are handled by `acme`.
fn work_for(site: &Site, store: &Store, now: WallTime) -> Option<Work> {
    // A certificate from the future was signed while the clocks were wrong.
    let is_due = site.renew_at <= now
        || site
            .certificate
            .as_ref()
            .is_some_and(|certificate| now < certificate.not_before);
    // Secrets never change, so one attempt is enough.
    let is_untried = site.certificate.is_none() && site.backoff.error.is_empty();

    match site.issuer {
        Issuer::Internal(_) if is_due => Some(Work::Sign(
            Box::new(site.clone()),
            store.private_root()?.clone(),
        )),
        Issuer::Secret(id) if is_untried => Some(Work::Import(Box::new(site.clone()), id)),
        Issuer::Acme(_) | Issuer::Internal(_) | Issuer::Secret(_) => None,
    }
}

/// Returns the records to remove. An ACME site outlives its route, so that removing and redeploying a stack neither
/// needs a new order nor resets the order count.
fn unused(declared: &Declared, store: &Store, now: WallTime) -> Vec<Key> {
    let mut sites: Vec<_> = store
        .sites()
        .filter(|(key, site)| !is_used(*key, site, declared, store))
        .map(|(key, site)| (kept_until(site), key))
        .collect();
    sites.sort();

    // `None` sorts first, so a site that has never ordered counts as expired.
    let expired = sites.partition_point(|(until, _)| *until < Some(now));
    let excess = sites.len().saturating_sub(UNUSED_MAX);
    sites.truncate(expired.max(excess));

    let mut keys: Vec<Key> = sites.into_iter().map(|(_, key)| key).collect();
    for (key, record) in store.tls_records(tls::KEYS) {
        if let TlsRecord::Account(account) = record
            && is_abandoned(account, store)
        {
            keys.push(key);
        }
    }
    keys
}

/// Returns true if a route asks for the site, or is still served with its certificate.
fn is_used(key: Key, site: &Site, declared: &Declared, store: &Store) -> bool {
    declared.issuers.get(&site.host) == Some(&site.issuer)
        || declared
            .served(&site.host, store)
            .is_some_and(|(served, _)| served == key)
}

/// Returns the time until which a site's orders count or its certificate is valid; `None` if it has never ordered.
fn kept_until(site: &Site) -> Option<WallTime> {
    let counted_until = *site.ordered.last()? + WEEK;
    match &site.certificate {
        Some(certificate) => Some(certificate.not_after.max(counted_until)),
        None => Some(counted_until),
    }
}

/// Returns true if an account can be removed. One that exists at the CA is kept, since a key for external account
/// binding may work only once.
fn is_abandoned(account: &Account, store: &Store) -> bool {
    account.registered.is_empty() && account.directory != declared::settings(store).acme.directory()
}

/// Returns the write that makes keys due for renewal at a user's request; `None` if they are already due. The limits on
/// orders and the CA's `Retry-After` still apply.
pub fn renew(request: &RenewRequest, store: &Store) -> Result<Option<Write>, WriteError> {
    let mut changes = Vec::new();
    if !request.host.is_empty() {
        let (host, _) = labels::parse_name(&request.host).map_err(WriteError::invalid)?;
        let declared = Declared::new(store);
        let route = declared.routes.iter().find(|(_, route)| route.host == host);
        let name = route.map_or(host.clone(), |(_, route)| declared::certificate_name(route));
        let Some((_, site)) = declared.sites(store).find(|(_, site)| site.host == name) else {
            return Err(WriteError::NotFound(format!(
                "no route serves {host} by HTTPS; see 'shoal route ls'"
            )));
        };
        changes.extend(store.tls_change(made_due(site.into_owned(), request.revoke)?));
    }

    let acme = declared::settings(store).acme;
    if let Some(mut account) = store.acme_account(acme.directory()).cloned() {
        // The account's backoff would delay the requested order.
        account.backoff.until = WallTime(0);
        if request.new_account {
            account.registration = None;
        }
        changes.extend(store.tls_change(account));
    }

    // Removing the root is enough: `plan_certificates` creates the next one when a site needs it.
    if request.new_root && store.private_root().is_some() {
        changes.push(TlsChange {
            key: TlsRecord::ROOT,
            expected: store.tls_version(TlsRecord::ROOT),
            record: None,
        });
    }

    if changes.is_empty() {
        return Ok(None);
    }
    Ok(Some(Write::UpdateTls { changes }))
}

/// Marks a site as due for renewal. Fails if its issuer does not support the request.
fn made_due(mut site: Site, revoke: bool) -> Result<Site, WriteError> {
    let unsupported_source = match site.issuer {
        Issuer::Secret(_) => Some("a secret; deploy the service with a new one"),
        Issuer::Internal(_) if revoke => {
            Some("the private CA, which cannot revoke; use --new-root")
        }
        Issuer::Internal(_) | Issuer::Acme(_) => None,
    };
    if let Some(source) = unsupported_source {
        return Err(WriteError::Invalid(format!(
            "the certificate of {} comes from {source}",
            site.host
        )));
    }

    site.renew_at = WallTime(0);
    // This sentinel ends the backoff, and marks the next order as requested by a user.
    site.backoff.until = REQUESTED;
    if revoke && site.revoke.is_none() {
        site.revoke = site
            .certificate
            .as_ref()
            .map(|certificate| certificate.chain.clone());
    }
    Ok(site)
}
