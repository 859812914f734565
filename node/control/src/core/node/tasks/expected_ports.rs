//! Decides on which ports a task without routes has to listen before it counts as running.

use std::collections::BTreeSet;
use std::time::Duration;

use shoal_protocol::record::SlotName;
use shoal_protocol::spec::{FailureAction, ServiceSpec, Transport};
use shoal_protocol::value::{ServiceObject, SlotTask, Startup};
use shoal_protocol::{ServiceId, TaskState};

use crate::state::store::Store;
use crate::task::readiness::{ExpectedPorts, NOWHERE_GRACE};

/// The setting for the ports that the kernel chooses from, and its default in a new network namespace. Source: ip(7).
const EPHEMERAL_SYSCTL: &str = "net.ipv4.ip_local_port_range";
const EPHEMERAL_MIN_DEFAULT: u16 = 32768;

pub(super) fn of_task(
    store: &Store,
    service: ServiceId,
    slot: SlotName,
    task: &SlotTask,
) -> ExpectedPorts {
    let Some(slot) = store
        .slot(service, slot)
        .filter(|_| task.desired <= TaskState::Running)
    else {
        return ExpectedPorts::default();
    };

    // A slot lists its tasks newest first.
    let older = slot
        .tasks
        .rsplit(|other| other.id == task.id)
        .next()
        .unwrap_or_default();
    inherited(store, service, task, older)
        .or_else(|| published(store, service, task, older))
        .unwrap_or_default()
}

/// Returns the ports of a task's predecessor. Only a new version is required to have them, and only a guard insists on
/// the same ones: without it, the old task has already stopped.
fn inherited(
    store: &Store,
    service: ServiceId,
    task: &SlotTask,
    older: &[SlotTask],
) -> Option<ExpectedPorts> {
    let object = store.service(service)?;
    let spec = store
        .service_spec(service)
        .filter(|spec| spec.checks_readiness())?;
    let (before, startup) = predecessor(store, service, older)?;

    let are_required = (before.index + 1..=task.index).contains(&object.update_index())
        && store.template(service, before) != store.template(service, task)
        && !object.rolled_back
        && !object.skips_checks
        && spec.update_policy().failure_action != FailureAction::Continue
        && !restores_previous(object, spec);
    let fixed: BTreeSet<u16> = startup
        .ports
        .range(..ephemeral_min(spec))
        .copied()
        .collect();

    Some(ExpectedPorts {
        are_exact: are_required && spec.is_guarded() && !fixed.is_empty(),
        ports: if fixed.is_empty() {
            startup.ports.clone()
        } else {
            fixed
        },
        timeout: spec.start_timeout(Duration::from_secs(startup.seconds.into())),
        are_required,
    })
}

/// Returns true if an update has left a failed version for the one that last worked. Like a rollback, it need not listen as
/// the failed version did.
fn restores_previous(object: &ServiceObject, spec: &ServiceSpec) -> bool {
    let previous = object.previous_spec.as_deref().map(ServiceSpec::read);
    previous.is_some_and(|previous| previous.is_ok_and(|previous| spec.has_same_tasks(&previous)))
}

/// Returns the lowest port that the kernel may have chosen for a task, so that its successor gets another.
fn ephemeral_min(spec: &ServiceSpec) -> u16 {
    let range = spec
        .task_template
        .container_spec
        .sysctls
        .get(EPHEMERAL_SYSCTL);
    let first = range.and_then(|range| range.split_whitespace().next()?.parse().ok());
    first.unwrap_or(EPHEMERAL_MIN_DEFAULT)
}

/// Returns the last of the `older` tasks of a slot that has run. The task of a new replica follows any running one.
fn predecessor<'a>(
    store: &'a Store,
    service: ServiceId,
    older: &'a [SlotTask],
) -> Option<(&'a SlotTask, &'a Startup)> {
    let others = store.slots(service).flat_map(|(_, slot)| slot.current());
    let mut candidates = older.iter().chain(others);
    candidates.find_map(|task| Some((task, store.report(task.node?, task.id)?.startup.as_ref()?)))
}

/// Returns a published TCP port of a task that starts beside an older one of the same version, as after a node's loss.
/// Without a health check, nothing else indicates when it can take over.
fn published(
    store: &Store,
    service: ServiceId,
    task: &SlotTask,
    older: &[SlotTask],
) -> Option<ExpectedPorts> {
    let port = task
        .ports
        .iter()
        .find(|port| port.protocol == Transport::Tcp)?;
    let template = store.template(service, task);
    let has_twin = older.iter().any(|other| {
        other.desired <= TaskState::Running && store.template(service, other) == template
    });

    has_twin.then(|| ExpectedPorts {
        ports: [port.target_port].into(),
        timeout: NOWHERE_GRACE,
        ..ExpectedPorts::default()
    })
}
