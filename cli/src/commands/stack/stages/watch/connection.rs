//! Observes a stack through whichever manager has a quorum.

use std::time::{Duration, Instant};

use shoal_protocol::docker_api::{ReleaseStatus, ServiceStates, StackReleases};
use tokio::time::{sleep, timeout};

use crate::client::{Client, Target};
use crate::commands::stack::stages::record;
use crate::error::CliError;
use crate::output::warn;
use crate::progress::OUTAGE_RETRY_DELAY;
use crate::progress::observer::{Observer, Scope};

/// Time for which the cluster may be out of reach before the client gives up watching.
const OUTAGE_MAX: Duration = Duration::from_mins(5);
/// Timeout for one observation. A manager that has lost power does not close its connections.
const READ_TIMEOUT: Duration = Duration::from_secs(10);
/// The same for the first one through another manager, which has to be found first.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(90);

/// The manager that is asked, and what is known of it.
pub(super) struct Connection<'a> {
    first: &'a Client,
    /// Another manager of the context, once the first has failed.
    other: Option<Client>,
    /// The time since which no manager with a quorum has responded.
    lost: Option<Instant>,
}

impl<'a> Connection<'a> {
    pub(super) fn new(first: &'a Client) -> Self {
        Self {
            first,
            other: None,
            lost: None,
        }
    }

    pub(super) fn client(&self) -> &Client {
        self.other.as_ref().unwrap_or(self.first)
    }

    /// Reads a stack through a manager that has a quorum. Waits for one, and tries the others of a context.
    pub(super) async fn observe(
        &mut self,
        stack: &str,
    ) -> Result<(StackReleases, ServiceStates), CliError> {
        loop {
            let limit = if self.lost.is_some() {
                FAILOVER_TIMEOUT
            } else {
                READ_TIMEOUT
            };
            match timeout(limit, read(self.client(), stack)).await {
                Ok(Ok(observed)) if observed.0.has_quorum => {
                    self.lost = None;
                    return Ok(observed);
                }
                // The search for a manager fails in many ways while none is up.
                Ok(Err(error)) if !error.is_outage() && self.lost.is_none() => return Err(error),
                Ok(_) | Err(_) => {}
            }

            if self.lost.is_none() {
                warn(&[ReleaseStatus::NO_QUORUM.to_owned()]);
            }
            if self.lost.get_or_insert_with(Instant::now).elapsed() >= OUTAGE_MAX {
                return Err(CliError::Failed(format!(
                    "the result is unknown, as the cluster has been out of reach for too long; it continues with the release \
                     once it has a quorum; see 'shoal stack watch {stack}'"
                )));
            }

            sleep(OUTAGE_RETRY_DELAY).await;
            if let target @ Target::Context(_) = self.first.target() {
                self.other = Some(Client::new(target.clone()));
            }
        }
    }
}

async fn read(client: &Client, stack: &str) -> Result<(StackReleases, ServiceStates), CliError> {
    let releases = record::releases(client, stack).await?;
    let states = Observer::new(client, Scope::Stack(stack)).read().await?;
    Ok((releases, states))
}
