//! The command `shoal stack rollback`.

use std::time::SystemTime;

use shoal_protocol::WallTime;
use shoal_protocol::stack::{Command, Entry, ReleaseState, Request};

use super::stages::project::{Images, StackArg};
use super::stages::signals::Signals;
use super::stages::submit::{ReleaseArgs, Submitter};
use super::stages::{plan, record, watch};
use crate::client::Client;
use crate::error::CliError;

/// Flags of `stack rollback`.
#[derive(Debug, clap::Args)]
pub(crate) struct RollbackArgs {
    #[command(flatten)]
    release: ReleaseArgs,
    /// Return to this revision or commit of 'stack history', instead of undoing the last deployment
    #[arg(long, aliases = ["revision", "to-revision"], value_name = "REVISION")]
    to: Option<String>,
    #[command(flatten)]
    stack: StackArg,
}

/// Restores the services of a stack to their state before its last deployment, or to a revision.
pub(crate) async fn run(client: &Client, args: RollbackArgs) -> Result<(), CliError> {
    let (stack, to) = (&args.stack.name()?, args.to.as_deref());
    let request = Request {
        command: Command::Rollback,
        ..Request::default()
    };
    let mut signals = Signals::listen()?;
    let mut submitter =
        Submitter::begin(client, stack, request, &args.release, &mut signals).await?;

    if to.is_none() {
        let record = submitter.prepare(record::state(client, stack)).await?;
        let now = WallTime(0) + SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
        if let Some(deployment) = shoal_plan::unsubmitted_deployment(&record, submitter.id(), now) {
            submitter
                .abandon("the deployment before it was not submitted")
                .await;
            return Err(declined(deployment));
        }
    }

    let plan = async || plan::rollback(client, stack, to, args.release.dry_run).await;
    match submitter.submit(Images::default(), plan).await? {
        Some(submitted) => watch::own(client, &submitted, &args.release, &mut signals).await,
        None => Ok(()),
    }
}

/// Says that a deployment has left nothing to undo. The user may have meant the one before it, so that is no success.
fn declined(deployment: &Entry) -> CliError {
    let cause = match deployment.progress.state {
        ReleaseState::Abandoned => &deployment.progress.cause,
        _ => "its client was killed, or is still at work",
    };
    CliError::Failed(format!(
        "nothing was changed, as the last deployment, by {}, was not submitted: {cause}; run this again to undo the one before",
        deployment.request.author
    ))
}
