use super::Action::*;
use super::Event::*;
use super::*;
use crate::driver::container_manager::StandaloneSettings;

fn exit(code: i32) -> Exit {
    Exit {
        code,
        error: String::new(),
    }
}

fn created() -> Machine {
    Machine::new(State::Created)
}

fn running() -> Machine {
    Machine::new(State::Running)
}

fn exited(code: i32) -> Machine {
    Machine::new(State::Exited(exit(code)))
}

fn after(mut machine: Machine, events: &[Event]) -> Machine {
    for event in events {
        step(&mut machine, &policy(Restart::Always), event.clone());
    }
    machine
}

fn policy(restart: Restart) -> StandaloneRecord {
    StandaloneRecord {
        settings: StandaloneSettings {
            restart,
            ..StandaloneSettings::default()
        },
        was_started: true,
        ..StandaloneRecord::default()
    }
}

fn stopped(restart: Restart) -> StandaloneRecord {
    StandaloneRecord {
        is_stopped: true,
        ..policy(restart)
    }
}

#[test]
fn commands_lead_to_actions() {
    let never = &policy(Restart::Never);
    let always = &policy(Restart::Always);
    let remove = |force| Remove {
        force,
        volumes: false,
    };
    let destroy = || Destroy { volumes: false };
    for (name, mut machine, record, event, want) in [
        (
            "first start",
            created(),
            never,
            Start,
            vec![StoreStarted, Launch],
        ),
        (
            "start after an exit",
            exited(1),
            always,
            Start,
            vec![StoreStarted, Launch],
        ),
        ("start while running", running(), never, Start, vec![]),
        (
            "a failed start is not retried",
            created(),
            always,
            StartFailed,
            vec![StoreStopped(true)],
        ),
        (
            "stop turns the policy off",
            running(),
            always,
            Stop,
            vec![StoreStopped(true)],
        ),
        (
            "stop during the backoff",
            exited(1),
            always,
            Stop,
            vec![StoreStopped(true)],
        ),
        (
            "stop without a policy needs no disk",
            running(),
            never,
            Stop,
            vec![],
        ),
        (
            "rm before a start",
            created(),
            always,
            remove(false),
            vec![destroy()],
        ),
        (
            "rm after an exit",
            exited(1),
            never,
            remove(false),
            vec![destroy()],
        ),
        (
            "rm while running",
            running(),
            never,
            remove(false),
            vec![RefuseRemoval("running")],
        ),
        (
            "rm during the backoff",
            exited(1),
            always,
            remove(false),
            vec![RefuseRemoval("restarting")],
        ),
        (
            "rm -f while running",
            running(),
            never,
            remove(true),
            vec![EmitKill, Kill, Observe, destroy()],
        ),
        (
            "rm -f during the backoff",
            exited(1),
            always,
            remove(true),
            vec![destroy()],
        ),
        (
            "removal is final",
            after(created(), &[Destroyed, Observed(State::Created)]),
            never,
            Start,
            vec![],
        ),
    ] {
        assert_eq!(step(&mut machine, record, event), want, "{name}");
    }
}

#[test]
fn a_run_is_cleaned_up_once() {
    let died = || Observed(State::Exited(exit(3)));
    let cleanup = || {
        vec![
            AwaitSupervisor,
            EmitDie(3),
            ReleaseAddresses,
            PublishExit(exit(3)),
        ]
    };
    let early = vec![Kill, WriteExit(exit(128)), PublishExit(exit(128))];
    let late = vec![
        Kill,
        WriteExit(exit(127)),
        ReleaseAddresses,
        PublishExit(exit(127)),
    ];
    for (name, mut machine, event, want) in [
        ("still running", running(), Observed(State::Running), vec![]),
        ("an exit", running(), died(), cleanup()),
        (
            "an exit right after the launch",
            after(exited(3), &[AddressesAllocated]),
            died(),
            cleanup(),
        ),
        (
            "a failed cleanup is repeated",
            after(running(), &[died()]),
            died(),
            cleanup(),
        ),
        (
            "a finished one is not",
            after(running(), &[died(), CleanedUp(exit(3))]),
            died(),
            vec![],
        ),
        (
            "an exit before the daemon started",
            exited(3),
            died(),
            vec![],
        ),
        (
            "a launch fails without addresses",
            created(),
            LaunchFailed(exit(128)),
            early,
        ),
        (
            "a launch fails with addresses",
            after(created(), &[AddressesAllocated]),
            LaunchFailed(exit(127)),
            late,
        ),
    ] {
        assert_eq!(
            step(&mut machine, &policy(Restart::Never), event),
            want,
            "{name}"
        );
    }
}

#[test]
fn the_policy_restarts_unless_a_user_was_faster() {
    use Restart::{Always, UnlessStopped};
    let boot = |has_run| DaemonStarted { has_run };
    for (name, mut machine, record, event, want) in [
        (
            "restart",
            exited(1),
            policy(Always),
            BackoffElapsed,
            vec![StoreRestart, Relaunch],
        ),
        (
            "started meanwhile",
            after(exited(1), &[AddressesAllocated]),
            policy(Always),
            BackoffElapsed,
            vec![],
        ),
        (
            "stopped meanwhile",
            exited(1),
            stopped(Always),
            BackoffElapsed,
            vec![],
        ),
        (
            "always outlasts a stop",
            exited(0),
            stopped(Always),
            boot(true),
            vec![StoreStopped(false)],
        ),
        (
            "but not a failed start",
            exited(127),
            stopped(Always),
            boot(false),
            vec![],
        ),
        (
            "unless-stopped does not",
            exited(0),
            stopped(UnlessStopped),
            boot(true),
            vec![],
        ),
    ] {
        assert_eq!(step(&mut machine, &record, event), want, "{name}");
    }
}

#[test]
fn the_watcher_waits_for_what_can_happen_next() {
    let always = &policy(Restart::Always);
    let mut auto_remove = policy(Restart::Never);
    auto_remove.settings.removes_itself = true;
    let backoff = Wait::Backoff(Duration::from_millis(100));
    let restarting = || after(exited(0), &[RestartBegan, RestartBegan, RestartEnded]);
    for (name, mut machine, record, wait, is_destroyed) in [
        ("running", running(), always, Wait::Exit, false),
        (
            "failed",
            exited(1),
            &policy(Restart::OnFailure(0)),
            backoff,
            false,
        ),
        (
            "succeeded",
            exited(0),
            &policy(Restart::OnFailure(0)),
            Wait::Command,
            false,
        ),
        (
            "stopped",
            exited(1),
            &stopped(Restart::Always),
            Wait::Command,
            false,
        ),
        (
            "never started",
            created(),
            &StandaloneRecord {
                was_started: false,
                ..always.clone()
            },
            Wait::Command,
            false,
        ),
        ("interrupted start", created(), always, backoff, false),
        (
            "--rm before a start",
            created(),
            &auto_remove,
            Wait::Command,
            false,
        ),
        (
            "--rm after an exit",
            exited(0),
            &auto_remove,
            Wait::Command,
            true,
        ),
        (
            "restart suspends the policy",
            restarting(),
            always,
            Wait::Command,
            false,
        ),
        (
            "restart suspends --rm",
            restarting(),
            &auto_remove,
            Wait::Command,
            false,
        ),
        (
            "--rm after the last restart",
            after(restarting(), &[RestartEnded]),
            &auto_remove,
            Wait::Command,
            true,
        ),
    ] {
        let want = Vec::from_iter(is_destroyed.then_some(Destroy { volumes: true }));
        assert_eq!(step(&mut machine, record, Reconcile), want, "{name}");
        assert_eq!(machine.wait, wait, "{name}");
    }
}

#[test]
fn the_backoff_doubles_until_a_run_is_stable() {
    let waited = |seconds| WaitEnded(Duration::from_secs(seconds));
    let run = |seconds| vec![Observed(State::Running), Reconcile, waited(seconds)];
    for (name, restarts, events, want_ms) in [
        ("doubles", 2, vec![], 400),
        ("is bounded", 100, vec![], 60_000),
        ("a short run keeps it", 2, run(9), 400),
        ("a stable run resets it", 2, run(10), 100),
        (
            "an interrupted backoff keeps it",
            8,
            vec![Reconcile, waited(20)],
            25_600,
        ),
        (
            "a command resets it",
            2,
            vec![RestartBegan, Reconcile, RestartEnded, waited(0)],
            100,
        ),
    ] {
        let events = [
            vec![BackoffElapsed; restarts],
            events,
            vec![Observed(State::Exited(exit(1))), Reconcile],
        ];
        assert_eq!(
            after(exited(1), &events.concat()).wait,
            Wait::Backoff(Duration::from_millis(want_ms)),
            "{name}"
        );
    }
}

#[test]
fn a_waiting_client_misses_no_exit() {
    for (name, before, events, want) in [
        ("not started", created(), vec![], [true, false, false]),
        (
            "ports not yet closed",
            running(),
            vec![Observed(State::Exited(exit(1)))],
            [false; 3],
        ),
        (
            "restarted already",
            running(),
            vec![CleanedUp(exit(1)), AddressesAllocated],
            [true, true, false],
        ),
        ("removed", created(), vec![Destroyed], [true; 3]),
    ] {
        let machine = after(before.clone(), &events);
        let conditions = [
            WaitCondition::NotRunning,
            WaitCondition::NextExit,
            WaitCondition::Removed,
        ];
        assert_eq!(
            conditions.map(|condition| machine.meets(condition, &before)),
            want,
            "{name}"
        );
    }
}

#[test]
fn a_new_policy_revives_no_container() {
    assert!(exited(1).is_stopped_after_update(&policy(Restart::Never)));
    assert!(!exited(1).is_stopped_after_update(&policy(Restart::Always)));
    assert!(!running().is_stopped_after_update(&policy(Restart::Never)));
}
