//! Copies data for a release that the cluster carries out.
//!
//! The cluster stops the writers, and waits for the client's reports. If those end, it restarts the writers on their old
//! data and undoes the release.

use shoal_release::Wait;
use std::time::Duration;

use serde_json::Value;
use shoal_protocol::docker_api::{DataCopy, KnownError};
use shoal_protocol::stack::Copies;
use shoal_protocol::write::handover::HOLD_EXPIRY;
use shoal_release::report::{Event, Report};
use tokio::time::{sleep, timeout};

use crate::client::Client;
use crate::commands::stack::stages::record;
use crate::commands::volume;
use crate::error::CliError;

/// Time between two reports during a copy.
const REPORT_INTERVAL: Duration = Duration::from_secs(HOLD_EXPIRY.as_secs() / 5);
/// Timeout for a report outside a copy. One that is lost is repeated, or the cluster notices the silence.
const REPORT_TIMEOUT: Duration = Duration::from_secs(5);

/// The copies of one release.
pub(super) struct Copier<'a> {
    stack: &'a str,
    release: String,
    is_quiet: bool,
    copies: Copies,
    /// True if the cluster may lack the result of the last copy.
    is_unreported: bool,
}

impl<'a> Copier<'a> {
    pub(super) fn new(stack: &'a str, release: String, is_quiet: bool) -> Self {
        Self {
            stack,
            release,
            is_quiet,
            copies: Copies::default(),
            is_unreported: false,
        }
    }

    /// Makes the copy that the release waits for, if there is one, and reports its result.
    pub(super) async fn catch_up(&mut self, client: &Client, report: &Report) {
        if let Some(copy) = self.due(report) {
            let is_quiet = self.is_quiet;
            let copied = tokio::select! {
                copied = copy_data(client, copy, is_quiet) => copied,
                ended = self.report_until_ended(client) => Err(ended),
            };
            match copied {
                Ok(()) => self.copies.done += 1,
                Err(error) => {
                    self.copies.error =
                        format!("failed to copy data to volume {}: {error}", copy.volume)
                }
            }
            self.is_unreported = true;
        }

        if self.is_unreported {
            self.is_unreported = !self.report_briefly(client).await;
        }
    }

    /// Tells the cluster that the remaining copies will not be made. Returns false if the release needs none.
    pub(super) async fn give_up(&mut self, client: &Client, report: &Report) -> bool {
        let is_needed = self.copies.done < report.outline.copies && report.diagnosis().is_none();
        if is_needed {
            "no data was migrated, as the client that copies it was interrupted; deploy again"
                .clone_into(&mut self.copies.error);
        }
        if is_needed || self.is_unreported {
            self.report_briefly(client).await;
        }
        is_needed
    }

    fn due<'r>(&self, report: &'r Report) -> Option<&'r DataCopy> {
        match report.events.last()? {
            Event::Waiting(Wait::Copy(number, copy))
                if *number == self.copies.done && self.copies.error.is_empty() =>
            {
                Some(copy)
            }
            _ => None,
        }
    }

    /// Shows that this client is alive. Returns once the release no longer waits for it.
    async fn report_until_ended(&mut self, client: &Client) -> CliError {
        loop {
            match self.report(client).await {
                Err(error) if error.is(KnownError::OutOfSequence) => return error,
                Ok(()) | Err(_) => sleep(REPORT_INTERVAL).await,
            }
        }
    }

    /// Returns false if the report has to be repeated.
    async fn report_briefly(&mut self, client: &Client) -> bool {
        match timeout(REPORT_TIMEOUT, self.report(client)).await {
            Ok(Ok(())) => true,
            Ok(Err(error)) => !error.is_outage(),
            Err(_) => false,
        }
    }

    async fn report(&mut self, client: &Client) -> Result<(), CliError> {
        self.copies.sequence += 1;
        let path = record::path(self.stack, &format!("/copies?release={}", self.release));
        client.post::<_, Value>(&path, &self.copies).await.map(drop)
    }
}

/// Copies data whose writers have stopped. Returns once the managers know the new volume.
async fn copy_data(client: &Client, copy: &DataCopy, quiet: bool) -> Result<(), CliError> {
    // An existing volume is only replaced by a complete copy, so that is made under another name first.
    let name = if copy.replaces {
        volume::replace::staging_name(client, &copy.volume).await?
    } else {
        copy.volume.clone()
    };

    let path = volume::path(&name, "/clone", &copy.node_id);
    volume::follow(client, &path, &copy.source, quiet).await?;
    volume::replace::wait_until_known(client, &name, &copy.node_id).await?;

    if copy.replaces {
        volume::replace::adopt(client, &name, &copy.node_id).await?;
    }
    Ok(())
}
