//! Connects the certificates of HTTP routes to the event loop. Four tasks run alongside each membership: two on behalf
//! of the holder of the catalog lease, one that fetches this node's keys, and one for the other files of its routes.

use std::collections::BTreeSet;
use std::fmt::Display;

use shoal_control::core::AccessError;
use shoal_control::network::http::maintenance;
use shoal_control::network::http::table::{authorize_key, authorize_users};
use shoal_identity::Purpose;
use shoal_protocol::http::{HttpRoute, RenewRequest, TlsMode, users};
use shoal_protocol::object::Sealed;
use shoal_protocol::write::WriteError;
use shoal_protocol::{Key, Kind, NodeId, ObjectId};
use zeroize::Zeroizing;

use super::clock;
use super::command::LoopHandle;
use super::member::Member;
use crate::certificates::bundle::{Bundle, BundleError};
use crate::certificates::keyring::Keyring;
use crate::config::Config;

mod issuance;
mod route_files;
mod site_keys;

/// Upper bound on the attempts at a renewal that a user requested. After that, the error is returned.
const RENEW_ATTEMPTS_MAX: usize = 5;

/// Starts the tasks. They stop when the membership ends.
pub(super) fn spawn(member: &Member, event_loop: &LoopHandle, config: &Config) {
    let keys = site_keys::Fetcher {
        event_loop: event_loop.clone(),
        transport: member.transport.clone(),
        data_dir: config.data_dir.clone(),
        tables: member.ingress.http_tables(),
        served: member.ingress.certificates(),
    };
    let files = route_files::Fetcher {
        event_loop: event_loop.clone(),
        transport: member.transport.clone(),
        tables: member.ingress.http_tables(),
        served: member.ingress.route_files(),
    };
    let tasks = futures::future::join4(
        issuance::Holder::new(member, event_loop).order(config.lets_encrypt),
        issuance::Holder::new(member, event_loop).maintain(),
        keys.run(),
        files.run(),
    );

    let events = member.shells.events.clone();
    tokio::spawn(async move {
        tokio::select! {
            biased;
            () = events.closed() => {}
            _ = tasks => {}
        }
    });
}

/// Checks the secrets that hold the certificates and the users of these routes.
pub(super) async fn check_secrets(
    event_loop: &LoopHandle,
    routes: &[HttpRoute],
) -> Result<(), WriteError> {
    // Consecutive routes with the same secret are checked together, so that it is decrypted and parsed only once.
    for routes in routes.chunk_by(|a, b| a.options.tls == b.options.tls) {
        let TlsMode::Secret(name) = &routes[0].options.tls else {
            continue;
        };

        let pem = read_secret(event_loop, name.clone()).await?;
        check_bundle(&pem, routes).map_err(|error| {
            WriteError::Invalid(format!("failed to use secret {name} for TLS: {error}"))
        })?;
    }

    let lists: BTreeSet<_> = routes
        .iter()
        .flat_map(|route| &route.options.users)
        .collect();
    for name in lists {
        let file = read_secret(event_loop, name.clone()).await?;
        users::parse(&file).map_err(|error| {
            WriteError::Invalid(format!(
                "failed to use secret {name} as a route's users: {error}"
            ))
        })?;
    }
    Ok(())
}

async fn read_secret(
    event_loop: &LoopHandle,
    name: String,
) -> Result<Zeroizing<Vec<u8>>, WriteError> {
    let read = event_loop.read_member(move |member| {
        member
            .secret_by_name(&name)
            .map_err(|error| WriteError::Invalid(error.to_string()))
    });
    read.await
}

/// Checks that a PEM bundle has a valid chain and covers the hosts of all routes.
fn check_bundle(pem: &[u8], routes: &[HttpRoute]) -> Result<(), BundleError> {
    let bundle = Bundle::parse(pem)?;
    bundle.check_chain(clock::now().wall)?;
    for route in routes {
        bundle.check_name(&route.host)?;
    }
    Ok(())
}

/// Marks keys as due for renewal. The holder of the lease may be writing the same records, so a conflict is retried.
pub(super) async fn renew(
    event_loop: &LoopHandle,
    request: &RenewRequest,
) -> Result<(), WriteError> {
    for _ in 0..RENEW_ATTEMPTS_MAX {
        let request = request.clone();
        let planned = event_loop
            .read_member(move |member| maintenance::renew(&request, member.control.store()));
        let Some(write) = planned.await? else {
            return Ok(());
        };

        match event_loop
            .call_member(|member, reply| member.write(write, reply))
            .await
        {
            Err(WriteError::OutOfSequence) => {
                tracing::debug!("a renewal of certificates conflicted with another write");
            }
            result => return result.map(drop),
        }
    }
    Err(WriteError::OutOfSequence)
}

impl Member {
    /// Returns a site's chain and private key if the node may have them. The caller has authenticated `node`.
    pub(super) fn site_key_for(
        &self,
        node: NodeId,
        site: Key,
        id: u128,
    ) -> Result<Zeroizing<Vec<u8>>, AccessError> {
        // Every refusal is temporary: the caller may know of a route or certificate that has not arrived here yet.
        let keyring = self.keyring().map_err(not_yet)?;
        let table = self.ingress.http_tables().borrow().clone();
        let certificate =
            authorize_key(self.control.store(), &table, node, site, id).map_err(not_yet)?;

        let key = keyring
            .open(Purpose::Tls(site), &certificate.key)
            .map_err(not_yet)?;
        Ok(Zeroizing::new(
            [certificate.chain.as_bytes(), &key].concat(),
        ))
    }

    /// Returns the users of a route if the node may have them. The caller has authenticated `node`.
    pub(super) fn route_users_for(
        &self,
        node: NodeId,
        secret: ObjectId,
    ) -> Result<Zeroizing<Vec<u8>>, AccessError> {
        let table = self.ingress.http_tables().borrow().clone();
        authorize_users(self.control.store(), &table, node, secret).map_err(not_yet)?;
        self.open_secret(secret).map_err(not_yet)
    }

    fn keyring(&self) -> Result<Keyring, WriteError> {
        self.ensure_can_decrypt()?;
        let (key, cluster) = self.managers_key()?;
        Ok(Keyring {
            cluster: cluster.id,
            generation: cluster.key_generation,
            key,
            secrets: self.secrets()?.0,
        })
    }

    /// Decrypts a secret. [`WriteError::Invalid`] means that no manager will ever be able to.
    fn open_secret(&self, id: ObjectId) -> Result<Zeroizing<Vec<u8>>, WriteError> {
        let object = self.control.store().object_with_data(Kind::Secret, id);
        let object =
            object.ok_or_else(|| WriteError::Invalid(format!("secret not found: {id}")))?;
        let sealed = Sealed {
            key_generation: object.head.key_generation,
            data: object.data,
        };

        self.keyring()?
            .open(id.into(), &sealed)
            .map_err(|error| WriteError::Invalid(error.to_string()))
    }
}

fn not_yet(error: impl Display) -> AccessError {
    AccessError::NotYet(error.to_string())
}
