use std::fs::File;
use std::io::Write;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use shoal_protocol::WallTime;

use super::*;
use crate::driver::LOG_GAP;

async fn read(directory: &Path, query: LogQuery) -> Vec<(u64, String)> {
    let lines = stream(directory.to_owned(), query, || true).await.unwrap();
    lines.map(|line| text(&line.unwrap())).collect().await
}

fn text(line: &LogLine) -> (u64, String) {
    (
        line.time.0,
        String::from_utf8_lossy(&line.bytes).into_owned(),
    )
}

#[tokio::test]
async fn streams_and_files_come_in_the_order_of_time() {
    let directory = tempfile::tempdir().unwrap();
    let write = |name: &str, text: &str| std::fs::write(directory.path().join(name), text).unwrap();
    assert_eq!(read(directory.path(), LogQuery::default()).await, []);
    write("stdout.log.1", "0.000000001 F one\n0.000000003 F three\n");
    write(
        "stdout.log",
        "garbage\n0.000000005 P fi\n0.000000005 F ve\n0.000000009 F torn",
    );
    write("stderr.log", "0.000000002 F two\n0.000000004 F four  \n");
    let all = [
        (1, "one\n"),
        (2, "two\n"),
        (3, "three\n"),
        (4, "four  \n"),
        (5, "fi"),
        (5, "ve\n"),
    ];
    let all = all.map(|(time, text)| (time, text.to_owned()));
    for (tail, since, want) in [
        (None, None, &all[..]),
        (Some(2), None, &all[4..]),
        (Some(0), None, &[]),
        (None, Some(3), &all[2..]),
        (Some(1), Some(9), &[]),
    ] {
        let query = LogQuery {
            tail,
            since: since.map(WallTime),
            follow: false,
        };
        assert_eq!(read(directory.path(), query).await, want, "{query:?}");
    }
}

#[tokio::test]
async fn a_reader_that_has_missed_a_file_says_so() {
    for (number, want) in [
        (1, &["one\n", "two\n"][..]),
        (2, &["one\n", LOG_GAP, "two\n"]),
    ] {
        let directory = tempfile::tempdir().unwrap();
        std::fs::write(directory.path().join("stdout.log.1"), "0.000000001 F one\n").unwrap();
        std::fs::write(
            directory.path().join("stdout.log"),
            format!("# {number}\n0.000000002 F two\n"),
        )
        .unwrap();
        let lines = read(directory.path(), LogQuery::default()).await;
        assert_eq!(lines.iter().map(|(_, text)| text).collect::<Vec<_>>(), want);
    }
}

#[tokio::test]
async fn output_is_followed_across_rotation_until_the_end() {
    let directory = tempfile::tempdir().unwrap();
    let path = |name: &str| directory.path().join(name);
    std::fs::write(path("stdout.log"), "0.000000001 F one\n0.000000002 F two\n").unwrap();
    let ended = Arc::new(AtomicBool::new(false));
    let query = LogQuery {
        tail: Some(1),
        since: None,
        follow: true,
    };
    let has_ended = ended.clone();
    let ends = move || has_ended.load(Ordering::SeqCst);
    let mut lines = stream(directory.path().to_owned(), query, ends)
        .await
        .unwrap();
    let mut next = async || lines.next().await.map(|line| text(&line.unwrap()).1);
    assert_eq!(next().await.as_deref(), Some("two\n"));
    let mut file = File::options()
        .append(true)
        .open(path("stdout.log"))
        .unwrap();
    file.write_all(b"0.000000003 F thr").unwrap();
    let (line, ()) = tokio::join!(next(), async {
        tokio::time::sleep(POLL_INTERVAL).await; // so that a part of the line is read alone
        file.write_all(b"ee\n0.000000004 F four\n").unwrap();
        std::fs::rename(path("stdout.log"), path("stdout.log.1")).unwrap();
        std::fs::write(path("stdout.log"), "0.000000005 F five\n").unwrap();
    });
    assert_eq!(line.as_deref(), Some("three\n"));
    assert_eq!(next().await.as_deref(), Some("four\n"));
    assert_eq!(next().await.as_deref(), Some("five\n"));
    std::fs::write(path("stderr.log"), "0.000000006 F last\n").unwrap();
    ended.store(true, Ordering::SeqCst);
    assert_eq!(next().await.as_deref(), Some("last\n"));
    assert_eq!(next().await, None);
}

fn numbered(times: impl Iterator<Item = u64>) -> String {
    times
        .map(|time| format!("0.{time:09} F line {time}\n"))
        .collect()
}

fn tail_of(count: usize) -> LogQuery {
    LogQuery {
        tail: Some(count),
        ..LogQuery::default()
    }
}

#[tokio::test]
async fn each_tail_is_the_end_of_the_whole_log() {
    let directory = tempfile::tempdir().unwrap();
    let garbage = "\0".repeat(100_000);
    for (name, text) in [
        ("stdout.log.2", format!("# 7\n{}0.00000", numbered(0..4000))),
        ("stdout.log.1", "# 8\n".to_owned()),
        (
            "stdout.log",
            format!("# 9\n{garbage}\n{}0.1 F torn", numbered(4000..4100)),
        ),
        ("stderr.log", numbered((0..4200).step_by(7))),
    ] {
        std::fs::write(directory.path().join(name), text).unwrap();
    }

    let all = read(directory.path(), LogQuery::default()).await;
    assert_eq!(all.len(), 4700);
    for count in [0, 1, 15, 16, 128, 129, 130, 3500, 4699, 4700, usize::MAX] {
        let tail = read(directory.path(), tail_of(count)).await;
        assert_eq!(tail, all[all.len().saturating_sub(count)..], "{count}");
    }
}

#[test]
fn the_last_line_of_a_long_log_takes_a_few_reads() {
    let directory = tempfile::tempdir().unwrap();
    std::fs::write(directory.path().join("stdout.log"), numbered(0..200_000)).unwrap();
    let reads = || -> u64 {
        let counters = std::fs::read_to_string("/proc/thread-self/io").unwrap();
        let count = counters
            .lines()
            .find_map(|line| line.strip_prefix("syscr: "));
        count.unwrap().parse().unwrap()
    };

    let before = reads();
    let mut reader = Reader::open(directory.path(), tail_of(1), &CancellationToken::new()).unwrap();
    let lines = reader.batch().unwrap();
    let count = reads() - before;

    assert_eq!(text(&lines[0]).1, "line 199999\n");
    assert!(count < 20, "{count} reads");
}

#[tokio::test]
async fn a_read_leaves_out_what_is_written_after_it_has_begun() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("stdout.log");
    std::fs::write(&path, numbered(0..1000)).unwrap();

    let lines = stream(directory.path().to_owned(), LogQuery::default(), || false);
    let lines = lines.await.unwrap();
    let mut file = File::options().append(true).open(path).unwrap();
    file.write_all(numbered(1000..2000).as_bytes()).unwrap();
    assert_eq!(lines.count().await, 1000);
}

#[test]
fn the_search_for_a_tail_stops_once_its_client_has_left() {
    let directory = tempfile::tempdir().unwrap();
    std::fs::write(directory.path().join("stdout.log"), numbered(0..10)).unwrap();
    let cancelled = CancellationToken::new();
    cancelled.cancel();

    assert!(Reader::open(directory.path(), tail_of(5), &cancelled).is_err());
}
