//! Reads the record of a stack.

use shoal_protocol::Level;
use shoal_protocol::docker_api::StackReleases;
use shoal_release::StackState;
use shoal_release::report::Report;

use crate::client::{Client, escape};
use crate::commands::cluster::upgrade;
use crate::error::{CliError, decode_error};

/// Returns the path of a stack's record, followed by `rest`.
pub(crate) fn path(stack: &str, rest: &str) -> String {
    format!("/shoal/stacks/{}{rest}", escape(stack))
}

/// Returns the version of the record from which a command plans.
pub(crate) async fn state(client: &Client, stack: &str) -> Result<StackState, CliError> {
    let response = client.get_text(&path(stack, "")).await;
    if response.as_ref().is_err_and(CliError::is_not_found) {
        require_level(client, "planning the change of a stack").await?;
    }
    serde_json::from_str(&response?).map_err(decode_error)
}

/// Returns the history and the last releases of a stack.
pub(crate) async fn releases(client: &Client, stack: &str) -> Result<StackReleases, CliError> {
    let response = client.get_text(&path(stack, "/releases")).await?;
    serde_json::from_str(&response).map_err(decode_error)
}

/// Returns the details of the last release; `None` if only another version can read them.
pub(crate) fn report(releases: &StackReleases) -> Option<Report> {
    serde_json::from_value(releases.report.clone()).ok()
}

/// Returns the error for a stack without a history. A daemon with the previous version shows none.
pub(crate) async fn missing(client: &Client, stack: &str) -> CliError {
    let level = require_level(client, "reading the history of a stack").await;
    level
        .err()
        .unwrap_or_else(|| CliError::Failed(format!("nothing found in stack: {stack}")))
}

/// Fails during the upgrade from the previous version, which has no records of stacks.
pub(crate) async fn require_level(client: &Client, feature: &str) -> Result<(), CliError> {
    let level = upgrade::read_level(client).await?;
    level
        .require(Level::STACK_RECORDS, feature)
        .map_err(|error| CliError::Failed(error.to_string()))
}
