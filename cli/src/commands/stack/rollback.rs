//! The command `shoal stack rollback`.

use super::apply::{ApplyArgs, Executor, Submitted};
use super::build::Images;
use super::cluster::{self, Cluster};
use super::lock::{Lock, Purpose};
use super::plan::{Action, Plan, review};
use super::project::StackArg;
use super::release::Release;
use super::rollback_record::Record;
use super::{images, migrations, plan, refusal, revisions};
use crate::client::Client;
use crate::error::CliError;
use crate::output::print;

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
    let submitted = args
        .apply
        .locked(client, &stack, Purpose::Rollback, async |lock| {
            roll_back(client, &args, &stack, lock).await
        });
    args.apply.watch(client, submitted.await?).await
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
) -> Result<Option<Submitted>, CliError> {
    let mut cluster = Cluster::read(client, stack).await?;
    if args.to.is_none() && refusal::is_recent(&cluster, stack) {
        if !args.apply.dry_run {
            refusal::clear(client, &cluster, stack).await?;
        }
        print(
            "nothing to change, as the last deployment failed before it changed anything; run this again to undo the one before\n",
        )?;
        return Ok(None);
    }

    let (record, commit) = target(args.to.as_deref(), stack, &cluster).map_err(CliError::Failed)?;

    let active = migrations::before_rollback(&record, &cluster);
    if !active.is_empty() && !args.apply.dry_run {
        migrations::wait(client, lock, &active, &cluster, args.apply.wait_limit()).await?;
        cluster = Cluster::read(client, stack).await?;
    }

    let mut plan = make_plan(client, stack, record, &mut cluster).await?;
    plan.commit = commit;
    plan.release = Release::of_rollback(&plan, &cluster);

    // Nodes keep the images of a plain rollback, which must not wait for one that is slow to list them.
    if args.to.is_some() || args.apply.dry_run {
        for step in plan
            .services
            .iter()
            .filter(|step| step.action != Action::Keep)
        {
            let running = cluster.services.get(&step.spec.name);
            plan.warnings
                .extend(images::check_exists(client, &step.spec, running).await?);
        }
    }

    let executor = Executor {
        client,
        args: &args.apply,
        plan: &plan,
        cluster: &cluster,
        lock,
    };
    let receipt = executor.run(Images::default()).await?;
    Ok(receipt.map(|receipt| Submitted {
        receipt,
        plan,
        cluster,
    }))
}

/// Plans the return to the specs of a record, and has the daemon review the plan.
async fn make_plan(
    client: &Client,
    stack: &str,
    record: Record,
    cluster: &mut Cluster,
) -> Result<Plan, CliError> {
    let configs = record
        .specs()
        .flat_map(|spec| &spec.task_template.container_spec.configs);
    cluster
        .read_configs(client, configs.map(|config| &*config.config_name).collect())
        .await?;
    cluster
        .read_eligible(client, record.specs().collect())
        .await?;

    let mut plan = plan::rollback::plan(stack, record, cluster)?;
    let response = cluster::review(client, &review::request(&plan, cluster)).await?;
    review::apply(&mut plan, response, false, cluster)?;
    Ok(plan)
}
