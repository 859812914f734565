//! The command `shoal top`.

use std::time::Duration;

use shoal_protocol::text::units::Nanos;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::mpsc::{self, Receiver};
use tokio::sync::watch::Sender;
use tokio::time::{Instant, MissedTickBehavior, interval, timeout_at};

use crate::client::Client;
use crate::error::CliError;
use crate::time::now_nanos;
use crate::top::poll::{self, Update};
use crate::top::screen::{Input, Screen, check_terminal, inputs};
use crate::top::state::{Next, State};

/// The allowed intervals between two requests.
const INTERVALS: std::ops::RangeInclusive<Duration> =
    Duration::from_millis(200)..=Duration::from_hours(1);
/// Maximum number of updates that wait to be drawn. While the queue is full, no further responses are read.
const QUEUED_UPDATES_MAX: usize = 256;
/// Time between two redraws if nothing but the time has changed.
const TICK: Duration = Duration::from_secs(1);
/// Time for which further updates are collected before a redraw.
const REDRAW_DELAY: Duration = Duration::from_millis(50);

/// Flags of `top`.
#[derive(Debug, clap::Args)]
pub(crate) struct TopArgs {
    /// Time between updates (200ms to 1h)
    #[arg(short = 'n', long, default_value = "1s", value_parser = read_interval, value_name = "DURATION")]
    interval: Duration,
}

/// Parses a duration. A number without a unit means seconds, as for `watch`.
fn read_interval(text: &str) -> Result<Duration, String> {
    let is_number = !text.is_empty()
        && text
            .bytes()
            .all(|byte| byte.is_ascii_digit() || byte == b'.');
    let unit = if is_number { "s" } else { "" };
    let nanos = format!("{text}{unit}")
        .parse::<Nanos>()
        .map_err(|error| error.to_string())?;

    let interval = Duration::from_nanos(nanos.0);
    if INTERVALS.contains(&interval) {
        Ok(interval)
    } else {
        Err("expected 200ms to 1h".to_owned())
    }
}

/// Shows the cluster until the user quits.
pub(crate) async fn run(client: &Client, args: TopArgs) -> Result<(), CliError> {
    check_terminal()?;

    // Wait for the first response before opening the screen, so that an error is printed as by any other command.
    let snapshot = poll::read_cluster(client).await?;
    let (sender, updates) = mpsc::channel(QUEUED_UPDATES_MAX);
    let state = State::new(snapshot, now_nanos());
    let (logged_task, logged_task_changes) = tokio::sync::watch::channel(None);

    tokio::select! {
        result = show(state, updates, &logged_task) => result,
        () = poll::logs(client, args.interval, logged_task_changes, &sender) => Ok(()),
        () = poll::snapshots(client, args.interval, &sender) => Ok(()),
        () = poll::usages(client, args.interval, &sender) => Ok(()),
        () = poll::events(client, &sender) => Ok(()),
    }
}

/// Redraws after each change, and publishes in `logged_task` the task whose logs are shown.
async fn show(
    mut state: State,
    mut updates: Receiver<Update>,
    logged_task: &Sender<Option<String>>,
) -> Result<(), CliError> {
    let mut terminate = listen_for(SignalKind::terminate())?;
    let mut hangup = listen_for(SignalKind::hangup())?;
    let mut interrupt = listen_for(SignalKind::interrupt())?;
    let mut tick = interval(TICK);
    tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut screen = Screen::open()?;
    let mut inputs = inputs();

    loop {
        screen.show(&mut state)?;
        if logged_task.borrow().as_deref() != state.logged_task() {
            logged_task.send_replace(state.logged_task().map(str::to_owned));
        }

        tokio::select! {
            input = inputs.recv() => match input {
                Some(Input::Key(key)) => {
                    if state.press(key) == Next::Quit {
                        return Ok(());
                    }
                }
                Some(Input::Other) => {}
                Some(Input::Lost(error)) => {
                    return Err(CliError::Failed(format!("failed to read from the terminal: {error}")));
                }
                None => return Err(CliError::Failed("failed to read from the terminal".to_owned())),
            },
            Some(update) = updates.recv() => {
                apply_update(&mut state, update);
                apply_until(&mut state, &mut updates, Instant::now() + REDRAW_DELAY).await;
            }
            _ = tick.tick() => state.tick(now_nanos()),
            _ = interrupt.recv() => return Ok(()),
            _ = terminate.recv() => return Err(CliError::Failed("terminated by a signal".to_owned())),
            _ = hangup.recv() => return Err(CliError::Failed(String::new())),
        }
    }
}

fn listen_for(kind: SignalKind) -> Result<Signal, CliError> {
    signal(kind).map_err(|error| CliError::Failed(format!("failed to listen for signals: {error}")))
}

/// Applies the updates that arrive before a deadline. The connection yields the events of a burst one at a time, so
/// draining only those already queued would redraw the screen for each.
async fn apply_until(state: &mut State, updates: &mut Receiver<Update>, deadline: Instant) {
    while Instant::now() < deadline
        && let Ok(Some(update)) = timeout_at(deadline, updates.recv()).await
    {
        apply_update(state, update);
    }
}

fn apply_update(state: &mut State, update: Update) {
    match update {
        Update::Snapshot(snapshot) => state.apply_snapshot(*snapshot, now_nanos()),
        Update::Failed(failure) => state.apply_failure(&failure, now_nanos()),
        Update::Usages(usages) => state.apply_usages(usages, now_nanos()),
        Update::Event(event) => state.apply_event(event, now_nanos()),
        Update::Log(task, text) => state.apply_log(&task, &text),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::top::state::tests::{NOW, event, state};

    #[tokio::test]
    async fn events_that_arrive_one_at_a_time_share_a_redraw() {
        let mut state = state();
        let (sender, mut updates) = mpsc::channel(1);
        let burst = async move {
            for age in 0..20 {
                tokio::task::yield_now().await;
                assert!(
                    sender
                        .send(Update::Event(event(NOW - age, "web")))
                        .await
                        .is_ok()
                );
            }
        };

        let deadline = Instant::now() + Duration::from_secs(60);
        tokio::join!(burst, apply_until(&mut state, &mut updates, deadline));

        assert_eq!(state.latest_events(100).len(), 20);
    }

    #[test]
    fn intervals_are_read_within_bounds() {
        for (text, want) in [
            ("1s", Some(1000)),
            ("2", Some(2000)),
            ("0.5", Some(500)),
            ("200ms", Some(200)),
            ("1h", Some(3_600_000)),
            ("100ms", None),
            ("0", None),
            ("2h", None),
            ("", None),
            ("soon", None),
            ("-1", None),
        ] {
            assert_eq!(
                read_interval(text).ok(),
                want.map(Duration::from_millis),
                "{text}"
            );
        }
    }
}
