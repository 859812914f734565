//! The command `shoal stack rollback`.

use super::apply::{ApplyArgs, Executor};
use super::build::Images;
use super::cluster::{self, Cluster};
use super::lock::{Lock, Purpose};
use super::plan::review;
use super::rollback_record::Record;
use super::{migrations, plan, stack_name};
use crate::client::Client;
use crate::error::CliError;

/// Flags of `stack rollback`.
#[derive(Debug, clap::Args)]
pub(crate) struct RollbackArgs {
    #[command(flatten)]
    apply: ApplyArgs,
    /// Name of the stack
    #[arg(value_parser = stack_name)]
    stack: String,
}

/// Takes the services of a stack back to before its last deployment.
pub(crate) async fn run(client: &Client, args: RollbackArgs) -> Result<(), CliError> {
    let work = async |lock: &Lock<'_>| roll_back(client, &args, lock).await;
    args.apply
        .locked(client, &args.stack, Purpose::Rollback, work)
        .await
}

async fn roll_back(client: &Client, args: &RollbackArgs, lock: &Lock<'_>) -> Result<(), CliError> {
    let stack = &args.stack;
    let mut cluster = Cluster::read(client, stack).await?;
    let Some(record) = Record::last(&cluster, stack) else {
        return Err(CliError::Failed(match cluster.services_of(stack).next() {
            None => format!("nothing found in stack: {stack}"),
            Some(_) => format!(
                "stack {stack} has no earlier deployment on record; deploy the older file, or use 'shoal service \
                 rollback'"
            ),
        }));
    };
    let under_way = migrations::before_rollback(&record, &cluster);
    if !under_way.is_empty() && !args.apply.dry_run {
        migrations::wait(client, &under_way, &cluster, args.apply.wait_limit()).await?;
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

    let mut plan = plan::rollback::plan(stack, record, &cluster).map_err(CliError::Failed)?;
    if let Some(answer) = cluster::review(client, &review::request(&plan, &cluster)).await? {
        review::apply(&mut plan, answer, false, &cluster).map_err(CliError::Failed)?;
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
