//! Keeps the output of tasks after their containers are removed, within the limits of [`shoal_control::storage::log_retention`].
//!
//! The output is read through the driver, so it does not matter which one ran the task. Each log is a directory named
//! `SERVICE.SLOT.TASK.ENDED.POSITION`, with files in the supervisor's format. Nothing is synced, so a power loss may
//! truncate a log.

use std::collections::{BTreeMap, VecDeque};
use std::fs::{self, DirBuilder, File};
use std::io::{self, BufWriter, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use futures::stream::{BoxStream, StreamExt};
use parking_lot::Mutex;
use shoal_control::storage::log_retention::{ArchivedLog, Policy};
use shoal_fs::remove_tree;
use shoal_protocol::record::SlotName;
use shoal_protocol::{ServiceId, TaskId, WallTime};
use tokio::sync::Semaphore;
use tokio::task::spawn_blocking;

use crate::clock::wall_now;
use crate::driver::{DriverError, LogLine, LogQuery, LogStream};
use crate::embedded::container::logs;
use crate::embedded::supervisor::stdio::output::{LINE_BYTES_MAX, encode_line};

const DIRECTORY: &str = "logs";
/// Maximum number of logs that are buffered in memory while they are archived. Others wait.
const CONCURRENT_COPIES_MAX: usize = 2;

/// The logs of this node's removed tasks.
pub struct LogArchive {
    directory: PathBuf,
    policy: Policy,
    logs: Mutex<BTreeMap<TaskId, ArchivedLog>>,
    copies: Semaphore,
}

/// The last lines of a task, encoded for their files.
#[derive(Default)]
struct Tail {
    lines: VecDeque<(LogStream, Vec<u8>)>,
    bytes: u64,
    ended: WallTime,
}

impl LogArchive {
    /// Finds the logs in a data directory.
    pub fn open(data_dir: &Path, policy: Policy) -> Arc<Self> {
        let directory = data_dir.join(DIRECTORY);
        let entries = fs::read_dir(&directory).into_iter().flatten().flatten();
        let logs = entries.filter_map(|entry| describe(&entry.path()));
        Arc::new(Self {
            logs: Mutex::new(logs.map(|log| (log.task, log)).collect()),
            directory,
            policy,
            copies: Semaphore::new(CONCURRENT_COPIES_MAX),
        })
    }

    /// Stores the tail of a task's output, unless it is empty or already stored, and prunes the archive to its limits.
    pub async fn add(
        self: &Arc<Self>,
        service: ServiceId,
        slot: SlotName,
        task: TaskId,
        mut lines: BoxStream<'static, Result<LogLine, DriverError>>,
    ) -> io::Result<()> {
        if self.policy.bytes_max == 0 || self.logs.lock().contains_key(&task) {
            return Ok(());
        }

        let _permit = self.copies.acquire().await;
        let mut tail = Tail::default();
        while let Some(line) = lines.next().await {
            let line = line.map_err(io::Error::other)?;
            tail.push(&line, self.policy.log_bytes_max());
        }
        if tail.lines.is_empty() {
            return Ok(());
        }

        let mut log = ArchivedLog {
            service,
            slot: slot.to_string(),
            task,
            ended: tail.ended,
            position: 0,
            bytes: tail.bytes,
        };
        log.position = log.position_after(self.logs.lock().values());

        let archive = Arc::clone(self);
        spawn_blocking(move || {
            // A partially written log is listed too, so that the limits apply to it.
            let written = tail.write(&archive.path(&log));
            tracing::debug!(%task, bytes = log.bytes, "archived the log of a task");
            archive.logs.lock().insert(task, log);
            archive.prune(|_| true);
            written
        })
        .await?
    }

    /// Lists the logs of a service, oldest first.
    pub fn list(&self, service: ServiceId) -> Vec<ArchivedLog> {
        let all = self.logs.lock();
        let mut logs: Vec<_> = all
            .values()
            .filter(|log| log.service == service)
            .cloned()
            .collect();
        logs.sort_by_key(|log| log.ended);
        logs
    }

    /// Streams the lines of a log. The stream is empty if the log has been removed in the meantime.
    pub async fn read(
        &self,
        log: &ArchivedLog,
        query: LogQuery,
    ) -> io::Result<BoxStream<'static, io::Result<LogLine>>> {
        logs::stream(self.path(log), query, || true).await
    }

    /// Removes the logs of services that no longer exist, and those that exceed the limits. This call blocks.
    pub fn prune(&self, exists: impl Fn(ServiceId) -> bool) {
        let mut logs = self.logs.lock();
        let (wanted, orphans): (Vec<_>, Vec<_>) =
            logs.values().partition(|log| exists(log.service));
        let mut excess = self.policy.excess(wanted, wall_now());
        excess.extend(orphans.iter().map(|log| log.task));
        let removed: Vec<_> = excess.iter().filter_map(|task| logs.remove(task)).collect();
        drop(logs);

        for log in removed {
            match remove_tree(&self.path(&log)) {
                Ok(()) => tracing::debug!(task = %log.task, "removed an archived log"),
                Err(error) => {
                    tracing::warn!(task = %log.task, %error, "failed to remove an archived log")
                }
            }
        }
    }

    fn path(&self, log: &ArchivedLog) -> PathBuf {
        self.directory.join(format!(
            "{}.{}.{}.{}.{}",
            log.service, log.slot, log.task, log.ended.0, log.position
        ))
    }
}

/// Returns the log that a directory holds; `None` if it is not a log directory.
fn describe(path: &Path) -> Option<ArchivedLog> {
    let parts: Vec<&str> = path.file_name()?.to_str()?.split('.').collect();
    let [service, slot, task, ended, position] = parts[..] else {
        return None;
    };

    let files = fs::read_dir(path).ok()?.flatten();
    Some(ArchivedLog {
        service: service.parse().ok()?,
        slot: slot.to_owned(),
        task: task.parse().ok()?,
        ended: WallTime(ended.parse().ok()?),
        position: position.parse().ok()?,
        bytes: files
            .filter_map(|file| Some(file.metadata().ok()?.len()))
            .sum(),
    })
}

impl Tail {
    fn push(&mut self, line: &LogLine, bytes_max: u64) {
        let whole_lines = line.bytes.split_inclusive(|byte| *byte == b'\n');
        for part in whole_lines.flat_map(|text| text.chunks(LINE_BYTES_MAX)) {
            let mut encoded = Vec::new();
            encode_line(line.time, part, &mut encoded);
            self.bytes += encoded.len() as u64;
            self.lines.push_back((line.stream, encoded));
        }
        self.ended = self.ended.max(line.time);

        while self.bytes > bytes_max
            && let Some((_, oldest)) = self.lines.pop_front()
        {
            self.bytes -= oldest.len() as u64;
        }
    }

    fn write(&self, directory: &Path) -> io::Result<()> {
        DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(directory)?;

        for (stream, name) in [
            (LogStream::Stdout, "stdout.log"),
            (LogStream::Stderr, "stderr.log"),
        ] {
            let mut file = BufWriter::new(File::create(directory.join(name))?);
            for (_, line) in self.lines.iter().filter(|(of, _)| *of == stream) {
                file.write_all(line)?;
            }
            file.flush()?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use futures::{TryStreamExt, stream};

    use super::*;

    #[tokio::test]
    async fn the_end_of_a_log_outlives_the_daemon_but_not_its_service() {
        let data = tempfile::tempdir().unwrap();
        let policy = Policy {
            age_max: None,
            bytes_max: 32_000,
        };
        let line = |number: u64| LogLine {
            stream: [LogStream::Stdout, LogStream::Stderr][number as usize % 2],
            time: WallTime(number),
            bytes: format!("{number:05}\n").into(),
        };
        let output = stream::iter((0..100).map(line).map(Ok)).boxed();
        let archive = LogArchive::open(data.path(), policy);
        archive
            .add(ServiceId(1), SlotName::Replica(2), TaskId(3), output)
            .await
            .unwrap();

        let reopened = LogArchive::open(data.path(), policy);
        let logs = reopened.list(ServiceId(1));
        assert_eq!(logs, archive.list(ServiceId(1)));
        let lines = reopened.read(&logs[0], LogQuery::default()).await.unwrap();
        let lines: Vec<_> = lines.try_collect().await.unwrap();
        assert_eq!(lines, Vec::from_iter((50..100).map(line)));

        reopened.prune(|_| false);
        assert_eq!(
            fs::read_dir(data.path().join(DIRECTORY)).unwrap().count(),
            0
        );
    }
}
