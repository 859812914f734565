//! Decides when the runs of a scheduled job start and end.
//!
//! Every step is a write to the catalog, which [`advance`] computes from the stored record. So a time starts one run,
//! however often and by whichever holder the step is requested. The time is the one on which the voters agree.

use std::time::Duration;

use shoal_protocol::spec::ModeKind;
use shoal_protocol::spec::schedule::{SCHEDULE, Schedule, TIMEOUT};
use shoal_protocol::units::go_duration;
use shoal_protocol::value::{Rewind, Run, RunFailure, Runs};
use shoal_protocol::{NodeId, ServiceId, WallTime};

use self::outcome::Outcome;
use crate::findings::Findings;
use crate::store::Store;

pub(crate) mod front_doors;
mod outcome;

/// Upper bound on the step into the past that a schedule waits out. After a larger one it goes on from the new time.
const REWIND_WAIT_MAX: Duration = Duration::from_secs(3600);

/// Time for which `status` reports a larger step.
const REWIND_REPORTED_FOR: Duration = Duration::from_secs(7 * 86_400);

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
    if let Some(now) = now.filter(|now| is_due(stored, *now))
        && let Some(time) = take_time(&mut runs, &schedule, now)
        && !is_suspended(spec.mode.kind())
    {
        start(&mut runs, Run::new(index, time), &schedule, now);
    }
    (runs != *stored).then_some(runs)
}

/// Returns true for a job that was scaled to 0.
pub fn is_suspended(mode: ModeKind) -> bool {
    matches!(mode, ModeKind::ReplicatedJob { completions: 0, .. })
}

fn is_due(runs: &Runs, now: WallTime) -> bool {
    runs.handled_until
        .is_none_or(|until| until.since(now) > REWIND_WAIT_MAX)
        || runs.next.is_some_and(|next| next <= now)
}

/// Records the end of the active run, or ends it at its time limit.
fn follow(runs: &mut Runs, run: Run, outcome: Outcome, schedule: &Schedule, now: Option<WallTime>) {
    match outcome {
        Outcome::Succeeded => {
            runs.last_success = Some(run.time);
            runs.is_failing = false;
        }
        Outcome::Failed { task, reason } => fail(
            runs,
            RunFailure {
                time: run.time,
                reason,
                task,
            },
        ),
        Outcome::InProgress { task, error } => {
            let Some(now) = now else { return };
            let started = run
                .started
                .filter(|started| started.since(now) <= REWIND_WAIT_MAX)
                .unwrap_or(now);
            let Some(limit) = schedule
                .timeout
                .filter(|limit| now.since(started) >= *limit)
            else {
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
            fail(
                runs,
                RunFailure {
                    time: run.time,
                    reason,
                    task,
                },
            );
        }
    }
    runs.last = Some(Run {
        is_active: false,
        ..run
    });
}

/// Moves the schedule on to `now`. Returns the latest of the times that have come since its last step.
fn take_time(runs: &mut Runs, schedule: &Schedule, now: WallTime) -> Option<WallTime> {
    runs.next = schedule.next_after(now);
    let until = runs.handled_until.replace(now)?;
    if until > now {
        runs.rewind = Some(Rewind {
            from: until,
            to: now,
        });
        return None;
    }
    // If it was the step into the past that was wrong, the times before it must not run again.
    let before_rewind = runs
        .rewind
        .take_if(|rewind| rewind.from <= now)
        .map_or(until, |rewind| rewind.from);
    schedule
        .latest_until(now)
        .filter(|time| *time > until.max(before_rewind))
}

fn start(runs: &mut Runs, run: Run, schedule: &Schedule, now: WallTime) {
    if let Some(active) = runs.active() {
        runs.skipped += 1;
        runs.last = Some(Run {
            has_overrun: true,
            ..active
        });
    } else if let Some(deadline) = schedule
        .deadline
        .filter(|deadline| now.since(run.time) > *deadline)
    {
        let deadline = format_duration(deadline);
        let reason = format!(
            "it was not started within {deadline}, as the managers were away or their clocks wrong"
        );
        fail(
            runs,
            RunFailure {
                time: run.time,
                reason,
                task: None,
            },
        );
    } else {
        runs.last = Some(Run {
            started: Some(now),
            ..run
        });
    }
}

fn fail(runs: &mut Runs, failure: RunFailure) {
    runs.last_failure = Some(failure);
    runs.is_failing = true;
}

fn format_duration(duration: Duration) -> String {
    go_duration(u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX))
}

/// Reports failed runs, and schedules that do not run as their labels say.
pub fn check(store: &Store, now: WallTime, findings: &mut Findings) {
    for (id, object, spec) in store
        .services()
        .filter(|(_, object, spec)| object.runs.is_some() || spec.labels.contains_key(SCHEDULE))
    {
        let name = &spec.name;
        let Some(runs) = &object.runs else {
            findings.note(format!(
                "the label {SCHEDULE} of {name} has no effect until the service is updated after the upgrade to 0.3"
            ));
            continue;
        };
        let format = |time: WallTime| match Schedule::of(spec) {
            Ok(Some(schedule)) => schedule.format(time),
            Ok(None) | Err(_) => time.to_string(),
        };
        if let Some(RunFailure { time, reason, task }) =
            runs.last_failure.as_ref().filter(|_| runs.is_failing)
        {
            let log = task.map_or_else(String::new, |task| {
                format!("'shoal service logs {task}' has its output, and ")
            });
            let remedy = format!("{log}'shoal service run {name}' runs it again");
            findings.problem(
                format!("service/{id}"),
                format!(
                    "the run of {name} for {} failed: {reason}; {remedy}",
                    format(*time)
                ),
            );
        }
        if let Some(run) = runs.last.filter(|run| run.has_overrun) {
            let time = format(run.time);
            findings.note(format!(
                "the run of {name} for {time} was not over when the next one was due, which was skipped"
            ));
        }
        if let Some(Rewind { from, to }) = runs
            .rewind
            .filter(|rewind| now.since(rewind.to) < REWIND_REPORTED_FOR)
        {
            findings.note(format!(
                "the managers' clocks went back from {} to {}; the schedule of {name} goes on from there",
                format(from),
                format(to)
            ));
        }
    }
}
