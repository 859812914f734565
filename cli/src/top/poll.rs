//! Polls the daemon and follows its events. Resumes when an unreachable daemon comes back.

use std::time::{Duration, Instant};

use tokio::sync::mpsc::Sender;
use tokio::sync::watch::Receiver;
use tokio::time::{sleep, timeout};

use super::snapshot::{ClusterEvent, Snapshot};
use crate::client::{Client, escape, response_timeout};
use crate::commands::cluster::status::PATH_OF_ALL;
use crate::error::CliError;
use crate::lines::Lines;
use crate::multiplex::FrameDecoder;
use crate::time::{SECOND_NANOS, now_nanos};
use crate::top::traffic::Traffic;
use crate::usage::Usages;

/// Timeout for reading one snapshot of the cluster.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(10);
/// Minimum delay after a poll as a multiple of its duration, so that polling does not keep a large cluster busy.
const SLOW_POLL_FACTOR: u32 = 4;
/// Time between two attempts to follow the events.
const EVENTS_RETRY_DELAY: Duration = Duration::from_secs(1);
/// Age in seconds up to which earlier events are shown.
const PAST_SECONDS: i128 = 15 * 60;
/// Number of lines that are read from the end of a task's output.
const LOG_LINES: usize = 500;

/// An update for the screen.
pub(crate) enum Update {
    /// A new snapshot of the cluster.
    Snapshot(Box<Snapshot>),
    /// The error of a failed poll.
    Failed(String),
    /// New resource usage of the tasks.
    Usages(Usages),
    /// A new event.
    Event(ClusterEvent),
    /// A task's identifier, and the tail of its output or an error message.
    Log(String, String),
}

/// Reads the state of the cluster once.
pub(crate) async fn read_cluster(client: &Client) -> Result<Snapshot, CliError> {
    let snapshot = async {
        let snapshot = Snapshot {
            status: client.get(PATH_OF_ALL).await?,
            nodes: client.get("/nodes").await?,
            services: client.get("/services?status=true").await?,
            tasks: client.get("/tasks").await?,
            traffic: Traffic::parse(&client.get_text("/metrics").await?),
            at: now_nanos(),
        };
        Ok(snapshot.sorted())
    };

    timeout(SNAPSHOT_TIMEOUT, snapshot)
        .await
        .map_err(|_| response_timeout(SNAPSHOT_TIMEOUT))?
}

/// Reads the state of the cluster every `interval` until the receiver is closed.
pub(crate) async fn snapshots(client: &Client, interval: Duration, updates: &Sender<Update>) {
    let mut delay = interval;
    loop {
        sleep(delay).await;

        let started = Instant::now();
        let update = match read_cluster(client).await {
            Ok(snapshot) => Update::Snapshot(Box::new(snapshot)),
            Err(error) => Update::Failed(error.to_string()),
        };
        delay = interval.max(started.elapsed() * SLOW_POLL_FACTOR);

        if updates.send(update).await.is_err() {
            return;
        }
    }
}

/// Reads the resource usage of tasks every `interval` until the receiver is closed. Separate from [`snapshots`], which
/// does not have to wait for other nodes.
pub(crate) async fn usages(client: &Client, interval: Duration, updates: &Sender<Update>) {
    let mut usages = Usages::default();
    loop {
        let started = Instant::now();
        // An unreachable daemon is reported by `snapshots`.
        if let Ok(next) = usages.refresh(client).await {
            usages = next;
            if updates.send(Update::Usages(usages.clone())).await.is_err() {
                return;
            }
        }
        sleep(interval.max(started.elapsed() * SLOW_POLL_FACTOR)).await;
    }
}

/// Reads the output of the `wanted` task when that changes and every `interval`, until the receiver is closed.
pub(crate) async fn logs(
    client: &Client,
    interval: Duration,
    mut wanted: Receiver<Option<String>>,
    updates: &Sender<Update>,
) {
    loop {
        let task = wanted.borrow_and_update().clone();
        if let Some(task) = task {
            let text = read_log(client, &task)
                .await
                .unwrap_or_else(|error| error.to_string());
            if updates.send(Update::Log(task, text)).await.is_err() {
                return;
            }
        }

        if let Ok(Err(_)) = timeout(interval, wanted.changed()).await {
            return;
        }
    }
}

async fn read_log(client: &Client, task: &str) -> Result<String, CliError> {
    let path = format!(
        "/tasks/{}/logs?stdout=1&stderr=1&ending=1&check=1&tail={LOG_LINES}",
        escape(task)
    );
    let mut body = Vec::new();
    client.get_to(&path, &mut body).await?;

    let mut frames = FrameDecoder::default();
    frames.feed(&body);
    let mut text = Vec::new();
    while let Some((_, payload)) = frames.next()? {
        text.extend(payload);
    }
    Ok(String::from_utf8_lossy_owned(text))
}

/// Sends events until the receiver is closed, starting with recent ones.
pub(crate) async fn events(client: &Client, updates: &Sender<Update>) {
    let mut since = now_nanos() - PAST_SECONDS * SECOND_NANOS;
    while !updates.is_closed() {
        // An error needs no report: either the snapshots fail as well, or the events resume where they stopped.
        let _ = follow(client, &mut since, updates).await;
        sleep(EVENTS_RETRY_DELAY).await;
    }
}

/// Sends the events from `since` on, and advances `since` past each of them.
async fn follow(
    client: &Client,
    since: &mut i128,
    updates: &Sender<Update>,
) -> Result<(), CliError> {
    let path = format!(
        "/events?since={}.{:09}",
        *since / SECOND_NANOS,
        *since % SECOND_NANOS
    );
    let mut lines = Lines::new(client.stream(&path).await?);

    while let Some(line) = lines.next().await? {
        let Some(event) = ClusterEvent::parse(&line) else {
            continue;
        };
        if event.is_overflow() {
            return Ok(());
        }

        *since = (*since).max(i128::from(event.nanos) + 1);
        if updates.send(Update::Event(event)).await.is_err() {
            return Ok(());
        }
    }
    Ok(())
}
