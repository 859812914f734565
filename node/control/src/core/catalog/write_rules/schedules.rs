//! Writes that concern the runs of scheduled jobs.
//!
//! A run does not change the service's `Version.Index`, so it cannot make a deployment fail as out of sequence.

use std::net::IpAddr;

use shoal_protocol::credentials::tls::DnsChallenge;
use shoal_protocol::spec::ServiceSpec;
use shoal_protocol::spec::schedule::{self, SCHEDULE, Schedule, Trigger, ZONE, trigger_of};
use shoal_protocol::value::{Run, Runs, ServiceObject, Value};
use shoal_protocol::write::WriteError;
use shoal_protocol::{Key, NodeId, ServiceId, WallTime};

use super::{PlannedWrite, WriteVersion, missing_object};
use crate::state::store::Store;

/// Number of upcoming run times that the response to a write lists.
const TIMES_SHOWN: usize = 3;

/// Plans the write of a service whose spec a user has set, with the runs that belong to that spec.
pub(super) fn with_runs(
    id: ServiceId,
    mut service: ServiceObject,
    spec: &ServiceSpec,
    store: &Store,
    at: WriteVersion,
) -> Result<PlannedWrite, WriteError> {
    // An invalid schedule is refused only in the write that introduces it. Versions before 0.3 stored any label, and
    // such a service can still be updated and rolled back.
    let is_new = !service.rolled_back && schedule::is_changed(spec, store.service_spec(id));
    let trigger = trigger_of(spec);

    let warning = match Schedule::of(spec) {
        Ok(Some(schedule)) => {
            match (trigger, store.service(id)) {
                (Some(Trigger::IngressNodes), Some(current)) => {
                    service.ingress_nodes.clone_from(&current.ingress_nodes)
                }
                (Some(Trigger::DnsChallenge), Some(current)) => {
                    service.dns_challenge.clone_from(&current.dns_challenge)
                }
                (None, _) | (_, None) => {}
            }
            service.runs = Some(carry_over(id, spec, &schedule, store, at.wall));
            Some(announcement(spec, &schedule, at.wall))
        }
        Ok(None) => None,
        Err(error) if is_new => return Err(WriteError::Invalid(error.to_string())),
        Err(error) => Some(format!("{} has no schedule: {error}", spec.name)),
    };

    let mut planned = PlannedWrite::one(Key::Service(id), Some(Value::Service(service)), at.index);
    planned.written.warnings.extend(warning);
    Ok(planned)
}

/// Returns the runs so far. A run in progress continues, even one from before the job had a schedule.
fn carry_over(
    id: ServiceId,
    spec: &ServiceSpec,
    schedule: &Schedule,
    store: &Store,
    now: WallTime,
) -> Runs {
    let mut runs = current_runs(id, store);

    let is_schedule_unchanged = store.service_spec(id).is_some_and(|old| {
        old.labels.get(SCHEDULE) == spec.labels.get(SCHEDULE)
            && old.labels.get(ZONE) == spec.labels.get(ZONE)
    });
    if runs.handled_until.is_none() || !is_schedule_unchanged {
        // This node's clock may be wrong, so its time is only shown until the voters' time replaces it.
        runs.handled_until = None;
        runs.next = schedule.next_after(now);
    }
    runs
}

/// Returns the stored runs of a job. If it has none, its current tasks count as a run.
fn current_runs(id: ServiceId, store: &Store) -> Runs {
    let Some(current) = store.service(id) else {
        return Runs::default();
    };
    if let Some(runs) = &current.runs {
        return runs.clone();
    }

    let has_tasks = store
        .slots(id)
        .any(|(_, slot)| slot.current().next().is_some());
    Runs {
        last: has_tasks.then(|| Run::new(current.index, current.updated)),
        ..Runs::default()
    }
}

/// Returns the notice that tells the user when a job runs next.
fn announcement(spec: &ServiceSpec, schedule: &Schedule, now: WallTime) -> String {
    let name = &spec.name;
    if spec.mode.kind().is_suspended() {
        return format!("{name} does not run while it is scaled to 0");
    }
    match trigger_of(spec) {
        Some(Trigger::IngressNodes) => {
            return format!("{name} runs shortly, and whenever the healthy ingress nodes change");
        }
        Some(Trigger::DnsChallenge) => {
            return format!("{name} runs whenever a certificate needs a DNS record");
        }
        None => {}
    }

    let times = std::iter::successors(schedule.next_after(now), |time| schedule.next_after(*time));
    let times: Vec<String> = times
        .take(TIMES_SHOWN)
        .map(|time| schedule.format(time))
        .collect();
    format!(
        "{name} runs next at {}; 'shoal service run {name}' runs it now",
        times.join(", ")
    )
}

/// Executes the step of a schedule that is due at `now`, unless it was already executed.
pub(super) fn advance(
    id: ServiceId,
    now: Option<WallTime>,
    store: &Store,
    is_down: impl Fn(NodeId) -> bool,
    at: WriteVersion,
) -> PlannedWrite {
    let runs = crate::scheduling::schedule::advance(id, store, is_down, now, at.index);
    let (Some(service), Some(runs)) = (store.service(id), runs) else {
        return PlannedWrite::unchanged(0);
    };
    store_runs(id, service, runs, at)
}

/// Starts a run at a user's request.
pub(super) fn run_now(
    id: ServiceId,
    store: &Store,
    at: WriteVersion,
) -> Result<PlannedWrite, WriteError> {
    let (Some(service), Some(spec)) = (store.service(id), store.service_spec(id)) else {
        return Err(missing_object(&Key::Service(id), "service", id, store));
    };

    let name = &spec.name;
    let trigger = trigger_of(spec);
    let refusal = match &service.runs {
        None => format!("{name} has no schedule; run 'shoal restart {name}' to restart its tasks"),
        Some(runs) if runs.active().is_some() => {
            format!("a run of {name} is in progress; see 'shoal service ps {name}'")
        }
        Some(_) if spec.mode.kind().is_suspended() => {
            format!("{name} is scaled to 0; scale it up first")
        }
        Some(_) if trigger == Some(Trigger::DnsChallenge) && service.dns_challenge.is_none() => {
            format!("{name} runs as soon as a certificate needs a DNS record; see 'shoal route ls'")
        }
        Some(_) if trigger == Some(Trigger::IngressNodes) && service.ingress_nodes.is_empty() => {
            format!("{name} runs as soon as an ingress node is healthy; see 'shoal status'")
        }
        Some(runs) => {
            let runs = Runs {
                last: Some(Run::new(at.index, at.wall)),
                ..runs.clone()
            };
            return Ok(store_runs(id, service, runs, at));
        }
    };
    Err(WriteError::Precondition(refusal))
}

/// Starts a run with these addresses.
pub(super) fn run_for_ingress_nodes(
    id: ServiceId,
    addresses: &[IpAddr],
    store: &Store,
    at: WriteVersion,
) -> PlannedWrite {
    run_for(id, Trigger::IngressNodes, store, at, |job| {
        job.ingress_nodes = addresses.to_vec()
    })
}

/// Starts a run that sets this record.
pub(super) fn run_for_dns_challenge(
    id: ServiceId,
    challenge: &DnsChallenge,
    store: &Store,
    at: WriteVersion,
) -> PlannedWrite {
    run_for(id, Trigger::DnsChallenge, store, at, |job| {
        job.dns_challenge = Some(challenge.clone())
    })
}

/// Starts a run with the input that `prepare` stores, unless a run has started or the job has lost its trigger in the
/// meantime.
fn run_for(
    id: ServiceId,
    trigger: Trigger,
    store: &Store,
    at: WriteVersion,
    prepare: impl FnOnce(&mut ServiceObject),
) -> PlannedWrite {
    let (Some(service), Some(spec)) = (store.service(id), store.service_spec(id)) else {
        return PlannedWrite::unchanged(0);
    };
    let Some(runs) = &service.runs else {
        return PlannedWrite::unchanged(0);
    };
    if runs.active().is_some() || trigger_of(spec) != Some(trigger) {
        return PlannedWrite::unchanged(0);
    }

    let runs = Runs {
        last: Some(Run::new(at.index, at.wall)),
        ..runs.clone()
    };
    let mut service = service.clone();
    prepare(&mut service);
    store_runs(id, &service, runs, at)
}

fn store_runs(
    id: ServiceId,
    service: &ServiceObject,
    runs: Runs,
    at: WriteVersion,
) -> PlannedWrite {
    let service = ServiceObject {
        runs: Some(runs),
        ..service.clone()
    };
    PlannedWrite::one(Key::Service(id), Some(Value::Service(service)), at.index)
}
