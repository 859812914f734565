//! The state machine of one standalone container: decides what follows from a user's command, from an exit and from
//! the restart policy.
//!
//! It is pure, and knows nothing of other containers. The supervisor's files are the source of truth for the
//! container's processes, so the shell reports them with [`Event::Observed`] before each event that depends on them.
//! The shell performs the actions of a step in order, and drops the rest after an error.

use std::time::Duration;

use shoal_control::limits::backoff::exponential;

use crate::driver::Exit;
use crate::driver::container_manager::{Restart, StandaloneRecord, WaitCondition};
use crate::embedded::bundle::KILLED_CODE;

/// The backoff before a restart doubles between these bounds. Source: moby, `restartmanager`.
const BACKOFF_MIN: Duration = Duration::from_millis(100);
const BACKOFF_MAX: Duration = Duration::from_secs(60);
/// A run of this length resets the backoff.
const STABLE_RUN: Duration = Duration::from_secs(10);

/// The state of a container.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum State {
    /// It has no recorded run: it was never started, or its start was interrupted.
    Created,
    Running,
    Exited(Exit),
    /// It is gone, and ignores all events.
    Removed,
}

/// What the container's watcher waits for. A command ends each of these waits early.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Wait {
    Exit,
    Backoff(Duration),
    Command,
}

/// The daemon's in-memory state of a container, apart from its stored record.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Machine {
    pub(super) state: State,
    /// True from just before a start until the cleanup after the exit. Other containers and clients see the container
    /// as running during this time.
    pub(super) holds_addresses: bool,
    /// The latest exit that has been cleaned up.
    pub(super) last_exit: Exit,
    pub(super) wait: Wait,
    /// Number of exits that were cleaned up since the daemon started.
    exits: u64,
    /// Number of `restart` commands in progress. They suspend the restart policy and automatic removal.
    pending_restarts: usize,
    /// Number of restarts by the policy since the backoff was reset.
    attempts: u32,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Event {
    /// The supervisor's files show this state.
    Observed(State),
    /// The daemon has found the container. `has_run` is true if its last start got as far as creating its processes.
    DaemonStarted {
        has_run: bool,
    },
    /// A user starts the container.
    Start,
    /// A user is about to send the stop signal or SIGKILL.
    Stop,
    /// A user removes the container and, with `volumes`, its anonymous volumes.
    Remove {
        force: bool,
        volumes: bool,
    },
    /// A `restart` command, which is a stop and a start, has begun.
    RestartBegan,
    RestartEnded,
    /// The watcher asks what to wait for.
    Reconcile,
    /// The watcher's wait has ended after this duration, and not because the backoff has elapsed.
    WaitEnded(Duration),
    BackoffElapsed,
    /// A launch has given the container its addresses.
    AddressesAllocated,
    /// A launch has failed, which counts as a run with this exit.
    LaunchFailed(Exit),
    /// [`Action::Launch`] is about to return an error to the user.
    StartFailed,
    /// The response to [`Action::PublishExit`].
    CleanedUp(Exit),
    /// The response to [`Action::Destroy`].
    Destroyed,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Action {
    /// Store that a user has started the container: it is not stopped, and its count of restarts is zero.
    StoreStarted,
    /// Store whether the container is stopped, which turns its restart policy off.
    StoreStopped(bool),
    /// Store one more restart by the policy.
    StoreRestart,
    /// Start the container for a user, who gets the error.
    Launch,
    /// Start the container for its policy, and log the error.
    Relaunch,
    /// Emit the event `kill` for SIGKILL.
    EmitKill,
    /// Emit the event `die` with this exit code.
    EmitDie(i32),
    /// Kill the container's processes if it has any, and wait for the supervisor to exit.
    Kill,
    /// Read the supervisor's files again.
    Observe,
    /// Wait for the supervisor to exit. It is still removing the cgroup, which the next run needs.
    AwaitSupervisor,
    /// Write `exit.json` in place of the supervisor.
    WriteExit(Exit),
    /// Close the container's ports and free its addresses.
    ReleaseAddresses,
    /// Publish the exit to waiting clients and to the networks.
    PublishExit(Exit),
    /// Delete the container and, with `volumes`, its anonymous volumes.
    Destroy { volumes: bool },
    /// Fail the removal, with Docker's name for the container's state.
    RefuseRemoval(&'static str),
}

/// Advances a container by one event, and returns what to do.
pub(super) fn step(machine: &mut Machine, record: &StandaloneRecord, event: Event) -> Vec<Action> {
    if machine.state == State::Removed {
        return Vec::new();
    }

    match event {
        Event::Observed(state) => return observe(machine, state),
        Event::DaemonStarted { has_run: true } if starts_with_daemon(record) => {
            return vec![Action::StoreStopped(false)];
        }
        Event::Start if machine.state != State::Running => {
            return vec![Action::StoreStarted, Action::Launch];
        }
        // Nothing is stored unless the policy needs it, so that a full disk does not prevent the stop.
        Event::Stop if record.restarts_after(KILLED_CODE) => {
            return vec![Action::StoreStopped(true)];
        }
        Event::DaemonStarted { .. } | Event::Start | Event::Stop => {}
        Event::Remove { force, volumes } => return remove(&machine.state, record, force, volumes),
        Event::RestartBegan => machine.pending_restarts += 1,
        Event::RestartEnded => machine.pending_restarts -= 1,
        Event::Reconcile => return reconcile(machine, record),
        Event::WaitEnded(elapsed) => match machine.wait {
            Wait::Exit if elapsed < STABLE_RUN => {}
            Wait::Exit | Wait::Command => machine.attempts = 0,
            Wait::Backoff(_) => {}
        },
        Event::BackoffElapsed => {
            machine.attempts = machine.attempts.saturating_add(1);
            // A user may have started or stopped the container while the watcher waited for its lock.
            if !machine.holds_addresses && !record.is_stopped {
                return vec![Action::StoreRestart, Action::Relaunch];
            }
        }
        Event::AddressesAllocated => machine.holds_addresses = true,
        Event::LaunchFailed(exit) => {
            let mut actions = vec![Action::Kill, Action::WriteExit(exit.clone())];
            if machine.holds_addresses {
                actions.push(Action::ReleaseAddresses);
            }
            actions.push(Action::PublishExit(exit));
            return actions;
        }
        // The user sees the error, so the policy must not retry in the background.
        Event::StartFailed => return vec![Action::StoreStopped(true)],
        Event::CleanedUp(exit) => {
            machine.holds_addresses = false;
            machine.exits += 1;
            machine.last_exit = exit;
        }
        Event::Destroyed => machine.state = State::Removed,
    }
    Vec::new()
}

/// Returns true if the policy starts a container with the daemon even after a user has stopped it.
pub(super) fn starts_with_daemon(record: &StandaloneRecord) -> bool {
    record.settings.restart == Restart::Always
}

/// Returns true if a user's signal counts as [`Event::Stop`].
pub(super) fn is_stop(signal: i32, stop_signal: i32) -> bool {
    signal == libc::SIGKILL || signal == stop_signal
}

impl Machine {
    /// Returns the machine of a container that was found or created in this state.
    pub(super) fn new(state: State) -> Self {
        let last_exit = match &state {
            State::Exited(exit) => exit.clone(),
            State::Created | State::Running | State::Removed => Exit {
                code: 0,
                error: String::new(),
            },
        };
        let holds_addresses = state == State::Running;

        Self {
            state,
            holds_addresses,
            last_exit,
            wait: Wait::Command,
            exits: 0,
            pending_restarts: 0,
            attempts: 0,
        }
    }

    /// Returns true if a client's wait condition is met. `before` is the machine at the time of the client's request.
    pub(super) fn meets(&self, condition: WaitCondition, before: &Self) -> bool {
        let has_exited = self.exits > before.exits;
        let is_met = match condition {
            WaitCondition::NotRunning => has_exited || !before.holds_addresses,
            WaitCondition::NextExit => has_exited,
            WaitCondition::Removed => false,
        };
        is_met || self.state == State::Removed
    }

    /// Returns true if the container counts as stopped after an update. A new restart policy applies from the next
    /// exit on, so it must not revive a container that the old one has left alone.
    pub(super) fn is_stopped_after_update(&self, record: &StandaloneRecord) -> bool {
        record.is_stopped
            || matches!(&self.state, State::Exited(exit) if !record.restarts_after(exit.code))
    }
}

/// The first caller to see an exit cleans up after it, whether that is the watcher or a command.
fn observe(machine: &mut Machine, state: State) -> Vec<Action> {
    machine.state = state;
    match &machine.state {
        State::Exited(exit) if machine.holds_addresses => vec![
            Action::AwaitSupervisor,
            Action::EmitDie(exit.code),
            Action::ReleaseAddresses,
            Action::PublishExit(exit.clone()),
        ],
        State::Created | State::Running | State::Exited(_) | State::Removed => Vec::new(),
    }
}

fn remove(state: &State, record: &StandaloneRecord, force: bool, volumes: bool) -> Vec<Action> {
    match state {
        State::Running if force => vec![
            Action::EmitKill,
            Action::Kill,
            Action::Observe,
            Action::Destroy { volumes },
        ],
        State::Running => vec![Action::RefuseRemoval("running")],
        State::Exited(exit) if !force && record.restarts_after(exit.code) => {
            vec![Action::RefuseRemoval("restarting")]
        }
        State::Created | State::Exited(_) => vec![Action::Destroy { volumes }],
        State::Removed => Vec::new(),
    }
}

fn reconcile(machine: &mut Machine, record: &StandaloneRecord) -> Vec<Action> {
    let backoff = Wait::Backoff(exponential(BACKOFF_MIN, BACKOFF_MAX, machine.attempts));
    let (wait, actions) = match &machine.state {
        State::Running => (Wait::Exit, Vec::new()),
        State::Created | State::Exited(_) if machine.pending_restarts > 0 => {
            (Wait::Command, Vec::new())
        }
        State::Exited(exit) if record.restarts_after(exit.code) => (backoff, Vec::new()),
        // The daemon or the host went down while the container was starting.
        State::Created if record.was_started && record.restarts_after(KILLED_CODE) => {
            (backoff, Vec::new())
        }
        State::Exited(_) if record.settings.removes_itself => {
            (Wait::Command, vec![Action::Destroy { volumes: true }])
        }
        State::Created | State::Exited(_) | State::Removed => (Wait::Command, Vec::new()),
    };

    machine.wait = wait;
    actions
}

#[cfg(test)]
mod tests;
