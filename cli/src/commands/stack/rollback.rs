//! The command `shoal stack rollback`.

use super::apply::{ApplyArgs, Executor};
use super::build::Images;
use super::cluster::{self, Cluster};
use super::lock::{Lock, Purpose};
use super::plan::review;
use super::project::StackArg;
use super::rollback_record::Record;
use super::{migrations, plan, revisions};
use crate::client::Client;
use crate::error::CliError;

/// Flags of `stack rollback`.
#[derive(Debug, clap::Args)]
pub(crate) struct RollbackArgs {
    #[command(flatten)]
    apply: ApplyArgs,
    /// Return to this revision or commit of 'stack history', instead of undoing the last deployment
    #[arg(long, aliases = ["revision", "to-revision"], value_name = "REVISION")]
    to: Option<String>,
    #[command(flatten)]
    stack: StackArg,
}

/// Restores the services of a stack to their state before its last deployment, or to a revision.
pub(crate) async fn run(client: &Client, args: RollbackArgs) -> Result<(), CliError> {
    let stack = args.stack.name()?;
    args.apply
        .locked(client, &stack, Purpose::Rollback, async |lock| {
            roll_back(client, &args, &stack, lock).await
        })
        .await
}

/// Returns the specs to restore, with their commit if it is known.
fn target(to: Option<&str>, stack: &str, cluster: &Cluster) -> Result<(Record, String), String> {
    if let Some(name) = to {
        return revisions::find(cluster, stack, name);
    }
    if let Some(record) = Record::last(cluster, stack) {
        return Ok((record, String::new()));
    }

    if cluster.services_of(stack).next().is_none() {
        return Err(format!("nothing found in stack: {stack}"));
    }
    Err(format!(
        "stack {stack} has no earlier deployment on record; {}",
        revisions::advice(cluster, stack)
    ))
}

async fn roll_back(
    client: &Client,
    args: &RollbackArgs,
    stack: &str,
    lock: &Lock<'_>,
) -> Result<(), CliError> {
    let mut cluster = Cluster::read(client, stack).await?;
    let (record, commit) = target(args.to.as_deref(), stack, &cluster).map_err(CliError::Failed)?;

    let active = migrations::before_rollback(&record, &cluster);
    if !active.is_empty() && !args.apply.dry_run {
        migrations::wait(client, &active, &cluster, args.apply.wait_limit()).await?;
        cluster = Cluster::read(client, stack).await?;
    }

    let configs = record
        .specs()
        .flat_map(|spec| &spec.task_template.container_spec.configs);
    cluster
        .read_configs(client, configs.map(|config| &*config.config_name).collect())
        .await?;
    cluster
        .read_eligible(client, record.specs().collect())
        .await?;

    let mut plan = plan::rollback::plan(stack, record, &cluster)?;
    plan.commit = commit;
    if let Some(response) = cluster::review(client, &review::request(&plan, &cluster)).await? {
        review::apply(&mut plan, response, false, &cluster)?;
    }

    Executor {
        client,
        args: &args.apply,
        plan: &plan,
        cluster: &cluster,
        lock,
    }
    .run(Images::default())
    .await
}
