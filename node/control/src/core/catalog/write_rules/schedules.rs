//! Writes that concern the runs of scheduled jobs.
//!
//! A run leaves the service's `Version.Index` as it is, so it cannot make a deployment fail as out of sequence.

use std::net::IpAddr;

use shoal_protocol::spec::ServiceSpec;
use shoal_protocol::spec::schedule::{self, ON, SCHEDULE, Schedule, ZONE};
use shoal_protocol::value::{Run, Runs, ServiceObject, Value};
use shoal_protocol::write::WriteError;
use shoal_protocol::{Key, Level, NodeId, ServiceId, WallTime};

use super::{PlannedWrite, WriteVersion, missing_object};
use crate::schedule::is_suspended;
use crate::store::Store;

/// Number of coming times that the answer to a write names.
const TIMES_SHOWN: usize = 3;

/// Returns the write of a service whose spec a user has set, with the runs that go with that spec.
pub(super) fn with_runs(
    id: ServiceId,
    mut service: ServiceObject,
    spec: &ServiceSpec,
    store: &Store,
    at: WriteVersion,
) -> Result<PlannedWrite, WriteError> {
    let is_new = !service.rolled_back && schedule::is_changed(spec, store.service_spec(id));
    let warning = match Schedule::of(spec) {
        Ok(Some(schedule))
            if schedule.follows_front_doors() && store.level() < Level::FRONT_DOORS =>
        {
            None
        }
        Ok(Some(schedule)) if store.level() >= Level::SCHEDULES => {
            if schedule.follows_front_doors()
                && let Some(current) = store.service(id)
            {
                service.front_doors.clone_from(&current.front_doors);
            }
            service.runs = Some(carry_over(id, spec, &schedule, store, at.wall));
            Some(announcement(spec, &schedule, at.wall))
        }
        Ok(_) => None,
        Err(error) if is_new => return Err(WriteError::Invalid(error.to_string())),
        Err(error) => Some(format!("{} has no schedule: {error}", spec.name)),
    };
    let mut planned = PlannedWrite::one(Key::Service(id), Some(Value::Service(service)), at.index);
    planned.written.warnings.extend(warning);
    Ok(planned)
}

/// Returns the runs so far. A run in progress goes on, also one from before the job had a schedule.
fn carry_over(
    id: ServiceId,
    spec: &ServiceSpec,
    schedule: &Schedule,
    store: &Store,
    now: WallTime,
) -> Runs {
    let current = store.service(id);
    let mut runs = current
        .and_then(|current| current.runs.clone())
        .unwrap_or_else(|| {
            let started = current.filter(|_| {
                store
                    .slots(id)
                    .any(|(_, slot)| slot.current().next().is_some())
            });
            Runs {
                last: started.map(|current| Run::new(current.index, current.updated)),
                ..Runs::default()
            }
        });
    let is_kept = |label| {
        store
            .service_spec(id)
            .is_some_and(|old| old.labels.get(label) == spec.labels.get(label))
    };
    if runs.handled_until.is_none() || !is_kept(SCHEDULE) || !is_kept(ZONE) {
        // This node's clock may be wrong, so its time is only shown until the voters' time replaces it.
        runs.handled_until = None;
        runs.next = schedule.next_after(now);
    }
    runs
}

fn announcement(spec: &ServiceSpec, schedule: &Schedule, now: WallTime) -> String {
    let name = &spec.name;
    if is_suspended(spec.mode.kind()) {
        return format!("{name} does not run while it is scaled to 0");
    }
    if schedule.follows_front_doors() {
        return format!("{name} runs in a moment, and whenever the healthy front doors change");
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

/// Takes the step of a schedule that is due at `now`, unless it was taken already.
pub(super) fn advance(
    id: ServiceId,
    now: Option<WallTime>,
    store: &Store,
    is_down: impl Fn(NodeId) -> bool,
    at: WriteVersion,
) -> PlannedWrite {
    match store
        .service(id)
        .zip(crate::schedule::advance(id, store, is_down, now, at.index))
    {
        Some((service, runs)) => store_runs(id, service, runs, at),
        None => PlannedWrite::unchanged(0),
    }
}

/// Starts a run at a user's request.
pub(super) fn run_now(
    id: ServiceId,
    store: &Store,
    at: WriteVersion,
) -> Result<PlannedWrite, WriteError> {
    let found = store.service(id).zip(store.service_spec(id));
    let (service, spec) =
        found.ok_or_else(|| missing_object(&Key::Service(id), "service", id, store))?;
    let name = &spec.name;
    let refusal = match &service.runs {
        None => format!("{name} has no schedule; 'shoal restart {name}' starts its tasks again"),
        Some(runs) if runs.active().is_some() => {
            format!("a run of {name} is in progress; see 'shoal service ps {name}'")
        }
        Some(_) if is_suspended(spec.mode.kind()) => {
            format!("{name} is scaled to 0; scale it up first")
        }
        Some(_) if spec.labels.contains_key(ON) && service.front_doors.is_empty() => {
            format!("{name} runs as soon as a front door is healthy; see 'shoal status'")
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

/// Starts a run with these addresses, unless one has begun or the job has lost its label since that was decided.
pub(super) fn run_for_front_doors(
    id: ServiceId,
    addresses: &[IpAddr],
    store: &Store,
    at: WriteVersion,
) -> PlannedWrite {
    if let Some((service, spec)) = store.service(id).zip(store.service_spec(id))
        && let Some(runs) = &service.runs
        && runs.active().is_none()
        && spec.labels.contains_key(ON)
    {
        let runs = Runs {
            last: Some(Run::new(at.index, at.wall)),
            ..runs.clone()
        };
        let service = ServiceObject {
            front_doors: addresses.to_vec(),
            ..service.clone()
        };
        return store_runs(id, &service, runs, at);
    }
    PlannedWrite::unchanged(0)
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
