//! Decides whether a request to a private route has a user's credentials (RFC 7617), and when it waits for that.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, timeout};
use tracing::debug;

use crate::error::Error;
use crate::passwords::{Credentials, Users};
use crate::router::ActiveRoute;
use crate::worker::Shared;

/// Succeeds if the credentials are those of a user of the route.
pub(crate) async fn check(
    shared: &Shared,
    route: &ActiveRoute,
    client: IpAddr,
    credentials: Credentials,
) -> Result<(), Error> {
    let users = match &route.users {
        Some(users) => users.clone(),
        None => wait_for_users(shared, route).await?,
    };
    if users.recognizes(&credentials) {
        return Ok(());
    }

    let waited = timeout(shared.limits.queue_timeout, users.turn.clone().lock_owned()).await;
    let turn = waited.map_err(|_| Error::SiteBusy)?;
    // A browser sends many requests at once, and the first of them may have been verified in the meantime.
    if users.recognizes(&credentials) {
        return Ok(());
    }

    let verifier = &shared.verifier;
    let attempt = verifier
        .attempts
        .reserve(client, Duration::ZERO, Instant::now());
    if attempt.is_none() {
        debug!(%client, host = route.config.host, "refusing a client that tries too many passwords");
        return Err(Error::TooManyLogins);
    }

    if verifier.start(users, credentials, turn).await == Ok(true) {
        return Ok(());
    }
    debug!(%client, host = route.config.host, "refusing a wrong name or password");
    Err(Error::Unauthorized)
}

/// Waits for a table that has the users of a route. They follow a moment after the route, also when they change.
async fn wait_for_users(shared: &Shared, route: &ActiveRoute) -> Result<Arc<Users>, Error> {
    let mut tables = shared.router.subscribe();
    let mut users = None;
    let arrival = tables.wait_for(|router| {
        users = router.refresh(route).and_then(|route| route.users.clone());
        users.is_some()
    });
    drop(timeout(shared.limits.connect_timeout, arrival).await);

    users.ok_or_else(|| {
        debug!(
            host = route.config.host,
            "refusing a visitor, as the route's users are missing"
        );
        Error::UsersMissing
    })
}
