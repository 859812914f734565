//! Decides when the runs of a scheduled job start and end.
//!
//! Every step is a write to the catalog, which [`advance`] computes from the stored record. So each scheduled time
//! starts one run, however often and by whichever holder the step is requested. The clock is the one on which the
//! voters agree.

use std::time::Duration;

use shoal_protocol::spec::ServiceSpec;
use shoal_protocol::spec::schedule::{SCHEDULE, Schedule, TIMEOUT, Trigger, trigger_of};
use shoal_protocol::text::units::go_duration;
use shoal_protocol::value::{Rewind, Run, RunFailure, Runs};
use shoal_protocol::{NodeId, ServiceId, TaskId, WallTime};

use self::outcome::Outcome;
use crate::state::store::Store;
use crate::status::findings::{Findings, Problem};

pub(crate) mod ingress_nodes;
mod outcome;

/// Upper bound on a backward jump of the clock that a schedule waits out. After a larger one it continues from the new
/// time.
const REWIND_WAIT_MAX: Duration = Duration::from_hours(1);

/// Time for which `status` reports a larger jump.
const REWIND_REPORTED_FOR: Duration = Duration::from_hours(7 * 24);

/// Returns the runs of a job after its next step; `None` if no step is due. `now` is `None` while the voters' clocks
/// disagree. A new run gets `index`.
pub fn advance(
    service: ServiceId,
    store: &Store,
    is_down: impl Fn(NodeId) -> bool,
    now: Option<WallTime>,
    index: u64,
) -> Option<Runs> {
    let stored = store.service(service)?.runs.as_ref()?;
    if stored.active().is_none() && !now.is_some_and(|now| is_due(stored, now)) {
        return None;
    }
    let spec = store.service_spec(service)?;
    let schedule = Schedule::of(spec).ok()??;

    let mut runs = stored.clone();
    if let Some(run) = runs.active() {
        let outcome = outcome::of_run(service, spec.mode.kind(), run.index, store, is_down);
        follow(&mut runs, run, outcome, &schedule, now);
    }

    // The time is taken even while the job is suspended, so that it does not catch up on a run when it is resumed.
    if let Some(now) = now
        && is_due(stored, now)
        && let Some(time) = take_due_time(&mut runs, &schedule, now)
        && !spec.mode.kind().is_suspended()
    {
        start(&mut runs, Run::new(index, time), &schedule, now);
    }

    (runs != *stored).then_some(runs)
}

/// Returns whether the schedule needs a step: it is new, the clock has jumped far back, or its next time has come.
fn is_due(runs: &Runs, now: WallTime) -> bool {
    runs.handled_until
        .is_none_or(|until| until.since(now) > REWIND_WAIT_MAX)
        || runs.next.is_some_and(|next| next <= now)
}

/// Records the end of the active run, or fails it at its timeout.
fn follow(runs: &mut Runs, run: Run, outcome: Outcome, schedule: &Schedule, now: Option<WallTime>) {
    match outcome {
        Outcome::Succeeded => {
            runs.last_success = Some(run.time);
            runs.is_failing = false;
        }
        Outcome::Failed { task, reason } => fail(runs, run, reason, task),
        Outcome::InProgress { task, error } => {
            let Some(now) = now else { return };
            // After a large backward jump of the clock the timeout counts from now, or the jump would extend it.
            let started = run
                .started
                .filter(|started| started.since(now) <= REWIND_WAIT_MAX)
                .unwrap_or(now);
            let exceeded = schedule
                .timeout
                .filter(|limit| now.since(started) >= *limit);
            let Some(limit) = exceeded else {
                runs.last = Some(Run {
                    started: Some(started),
                    ..run
                });
                return;
            };

            let colon = if error.is_empty() { "" } else { ": " };
            let reason = format!(
                "it did not end within {} ({TIMEOUT}){colon}{error}",
                format_duration(limit)
            );
            fail(runs, run, reason, task);
        }
    }

    runs.last = Some(Run {
        is_active: false,
        ..run
    });
}

/// Advances the schedule to `now`. Returns the latest of the scheduled times that have passed since its last step.
fn take_due_time(runs: &mut Runs, schedule: &Schedule, now: WallTime) -> Option<WallTime> {
    runs.next = schedule.next_after(now);
    // The first step of a new schedule only records the time, so that earlier times start no run.
    let until = runs.handled_until.replace(now)?;
    if until > now {
        // The clock has jumped back.
        runs.rewind = Some(Rewind {
            from: until,
            to: now,
        });
        return None;
    }

    // The clock may have jumped back by mistake, and now forward again. The times in between have already run.
    let before_rewind = runs
        .rewind
        .take_if(|rewind| rewind.from <= now)
        .map_or(until, |rewind| rewind.from);
    schedule
        .latest_until(now)
        .filter(|time| *time > until.max(before_rewind))
}

/// Starts a run, unless the previous one is still active or the deadline for the start has passed.
fn start(runs: &mut Runs, run: Run, schedule: &Schedule, now: WallTime) {
    if let Some(active) = runs.active() {
        runs.skipped += 1;
        runs.last = Some(Run {
            has_overrun: true,
            ..active
        });
        return;
    }

    if let Some(deadline) = schedule.deadline
        && now.since(run.time) > deadline
    {
        let deadline = format_duration(deadline);
        let reason = format!(
            "it was not started within {deadline}, as the managers were unavailable or their clocks were wrong"
        );
        fail(runs, run, reason, None);
        return;
    }

    runs.last = Some(Run {
        started: Some(now),
        ..run
    });
}

fn fail(runs: &mut Runs, run: Run, reason: String, task: Option<TaskId>) {
    runs.last_failure = Some(RunFailure {
        time: run.time,
        reason,
        task,
    });
    runs.is_failing = true;
}

fn format_duration(duration: Duration) -> String {
    go_duration(u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX))
}

/// Reports failed runs, and schedules that do not run as their labels say.
pub fn check(store: &Store, now: WallTime, findings: &mut Findings) {
    for (id, object, spec) in store.services() {
        let name = &spec.name;
        match &object.runs {
            // Its failure is a problem of the route that needs the record, and ends with that route.
            Some(_) if trigger_of(spec) == Some(Trigger::DnsChallenge) => {}
            Some(runs) => check_runs(id, spec, runs, now, findings),
            None if spec.labels.contains_key(SCHEDULE) => findings.note(format!(
                "the label {SCHEDULE} of {name} has no effect until the service is updated"
            )),
            None => {}
        }
    }
}

fn check_runs(
    id: ServiceId,
    spec: &ServiceSpec,
    runs: &Runs,
    now: WallTime,
    findings: &mut Findings,
) {
    let name = &spec.name;
    if runs.is_failing
        && let Some(RunFailure { time, reason, task }) = &runs.last_failure
    {
        let log = match task {
            Some(task) => format!("'shoal service logs {task}' has its output, and "),
            None => String::new(),
        };
        let remedy = format!("{log}'shoal service run {name}' runs it again");
        findings.problem(
            format!("{}{id}", Problem::SERVICE),
            format!(
                "the run of {name} for {} failed: {reason}; {remedy}",
                format_time(spec, *time)
            ),
        );
    }

    if let Some(run) = runs.last
        && run.has_overrun
    {
        let time = format_time(spec, run.time);
        findings.note(format!(
            "the run of {name} for {time} was still active when the next one was due, so that one was skipped"
        ));
    }

    if let Some(Rewind { from, to }) = runs.rewind
        && now.since(to) < REWIND_REPORTED_FOR
    {
        findings.note(format!(
            "the managers' clocks went back from {} to {}; the schedule of {name} continues from there",
            format_time(spec, from),
            format_time(spec, to)
        ));
    }
}

/// Formats a time as the job's schedule does, if that can be read.
fn format_time(spec: &ServiceSpec, time: WallTime) -> String {
    match Schedule::of(spec) {
        Ok(Some(schedule)) => schedule.format(time),
        Ok(None) | Err(_) => time.to_string(),
    }
}
