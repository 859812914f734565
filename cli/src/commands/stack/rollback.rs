//! The command `shoal stack rollback`.

use serde_json::Value;

use super::apply::{ApplyArgs, Executor};
use super::build::Images;
use super::cluster::{self, Cluster};
use super::lock::{Lock, Purpose};
use super::plan::{Action, Plan, review};
use super::project::StackArg;
use super::release::Release;
use super::rollback_record::{self, REFUSED_LABEL, Record, UNFINISHED_LABEL};
use super::{images, migrations, plan, revisions};
use crate::client::{Client, escape};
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
    let last = rollback_record::stored(&cluster, stack).pop();
    if args.to.is_none()
        && last.is_some_and(|record| record.spec.labels.contains_key(REFUSED_LABEL))
    {
        if !args.apply.dry_run {
            set_refused(client, &cluster, stack, false).await?;
        }
        return print(
            "nothing to change, as a registry denied the last deployment; run this again to undo the one before\n",
        );
    }

    let (record, commit) = target(args.to.as_deref(), stack, &cluster).map_err(CliError::Failed)?;

    let active = migrations::before_rollback(&record, &cluster);
    if !active.is_empty() && !args.apply.dry_run {
        let wait = migrations::wait(client, &active, &cluster, args.apply.wait_limit());
        lock.while_waiting(&[], wait).await??;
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

/// Plans the return to the specs of a record, and has the daemon review the plan.
pub(super) async fn make_plan(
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
    if let Some(response) = cluster::review(client, &review::request(&plan, cluster)).await? {
        review::apply(&mut plan, response, false, cluster)?;
    }
    Ok(plan)
}

/// Records whether a registry has denied the last deployment. In `deploy || rollback`, an expired login would otherwise
/// undo the good deployment before it.
pub(super) async fn set_refused(
    client: &Client,
    cluster: &Cluster,
    stack: &str,
    is_refused: bool,
) -> Result<(), CliError> {
    let Some(mut record) = rollback_record::stored(cluster, stack).pop().cloned() else {
        return Ok(());
    };

    let labels = &mut record.spec.labels;
    if is_refused && !labels.contains_key(UNFINISHED_LABEL) {
        labels.insert(REFUSED_LABEL.to_owned(), "true".to_owned());
    } else {
        labels.remove(REFUSED_LABEL);
    }
    let path = format!(
        "/configs/{}/update?version={}",
        escape(&record.id),
        record.version.index
    );
    client.post::<_, Value>(&path, &record.spec).await.map(drop)
}
