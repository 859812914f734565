//! Derives how the tasks of a service are replaced, from its settings and from what its tasks have reported.

use shoal_protocol::spec::guard::{Guard, IMPLIED_PARALLELISM};
use shoal_protocol::spec::{FailureAction, UpdateConfig, UpdateOrder};

use crate::network::guard::Traits;
use crate::scheduler::Cluster;
use crate::scheduling::orchestrator::{Desired, Input, report_of};

/// Upper bound on the extra tasks of an update, well below the number of verdicts that an ingress node reports.
const EXTRA_TASKS_MAX: usize = 64;

/// The fields of [`super::Reconciler`] with the same names.
pub(super) struct Strategy {
    pub(super) policy: UpdateConfig,
    pub(super) guard: Option<Guard>,
    pub(super) starts_first: bool,
    pub(super) has_one_writer: bool,
    pub(super) surges: bool,
}

impl Strategy {
    pub(super) fn new(input: &Input<'_>, desired: &Desired, cluster: &Cluster) -> Self {
        let spec = &desired.spec;
        let mut policy = if desired.rolled_back {
            spec.rollback_policy()
        } else {
            spec.update_policy()
        };
        let mut starts_first =
            !spec.mode.is_job() && spec.update_policy().order == UpdateOrder::StartFirst;

        // Start-first would let two tasks of a slot write to the same data, so stateful services stop first.
        let traits = traits(input, desired, cluster);
        let has_one_writer = (starts_first || policy.order == UpdateOrder::StartFirst)
            && traits.has_one_writer(spec);
        if has_one_writer || traits.has_lapsed(spec) {
            starts_first = false;
            policy.order = UpdateOrder::StopFirst;
        }
        let guard = traits.guard(spec);

        if policy.failure_action == FailureAction::Rollback && !desired.has_previous {
            policy.failure_action = FailureAction::Pause;
        }

        // The watch of a guard takes the place of the default monitor period.
        let is_watched = guard.is_some() && !desired.rolled_back && spec.chosen_monitor().is_none();
        if is_watched || desired.skips_checks {
            policy.monitor = 0;
        }

        let surges = starts_first
            && policy.order == UpdateOrder::StartFirst
            && policy.parallelism == 1
            && spec.labels.contains_key(IMPLIED_PARALLELISM);
        if surges {
            policy.parallelism = extra_tasks(cluster) as u64;
        }

        Self {
            policy,
            guard,
            starts_first,
            has_one_writer,
            surges,
        }
    }
}

/// Returns how many tasks an update may run beyond the replicas: one for each node.
pub(super) fn extra_tasks(cluster: &Cluster) -> usize {
    let usable = cluster
        .nodes
        .values()
        .filter(|node| !node.failed && !node.is_drained());
    usable.count().clamp(1, EXTRA_TASKS_MAX)
}

fn traits(input: &Input<'_>, desired: &Desired, cluster: &Cluster) -> Traits {
    let reports = input.slots.iter().flat_map(|(&name, slot)| {
        let tasks = slot.tasks.iter();
        tasks.filter_map(move |task| Some((name, report_of(task, input)?)))
    });
    let volumes = cluster.nodes.values().flat_map(|node| node.volumes.keys());
    Traits::gather((input.service, &desired.spec), reports, volumes)
}
