//! Reads the output of a container from its pipes, and writes it to rotated log files and to attached clients.
//!
//! A line of a file is `<seconds>.<nanoseconds> <F or P> <bytes>`. F means a full line, which ended with a line feed. P
//! means a partial one, because the line was too long or was never terminated. Output that cannot be written because
//! the disk is full is lost, and the container keeps running: it blocks only on attached clients.
//!
//! Each file after the first begins with `# <number>`, so that a reader can detect that it has missed one.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Write};
use std::os::fd::{BorrowedFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use shoal_protocol::WallTime;

use super::attached_clients::AttachedClients;
use super::console::Console;
use super::journald::Journal;
use crate::clock::wall_now;
use crate::driver::container_ops::AttachOptions;
use crate::embedded::prepare::settings::LogLimits;
use crate::embedded::supervisor::health::Monitor;
use crate::embedded::supervisor::termination::Termination;

/// Upper bound on a stored line in bytes; a longer one is stored in parts.
pub const LINE_BYTES_MAX: usize = 16 * 1024;

/// The prefix of the line that holds the number of a file.
pub const FILE_NUMBER_PREFIX: &str = "# ";

/// Number of reads from one stream before the other is served. Together they are more than a pipe holds.
const READS_PER_POLL: usize = 32;

/// Returns the names of a stream's files, oldest first, assuming that it has `files` of them.
pub fn file_names(stream: &str, files: usize) -> Vec<String> {
    (1..files)
        .rev()
        .map(|age| format!("{stream}.log.{age}"))
        .chain([format!("{stream}.log")])
        .collect()
}

/// Appends a line, or a part of one, to `text` in the format of the files.
pub fn encode_line(WallTime(nanos): WallTime, line: &[u8], text: &mut Vec<u8>) {
    let kind = if line.ends_with(b"\n") { 'F' } else { 'P' };
    let head = format!(
        "{}.{:09} {kind} ",
        nanos / 1_000_000_000,
        nanos % 1_000_000_000
    );

    text.extend_from_slice(head.as_bytes());
    text.extend_from_slice(line);
    if kind == 'P' {
        text.push(b'\n');
    }
}

/// A stream with its files.
struct Recorder {
    pipe: Option<File>,
    directory: PathBuf,
    stream: &'static str,
    limits: LogLimits,
    file: Option<File>,
    bytes: u64,
    /// Number of files before the current one.
    rotations: u64,
    line: Vec<u8>,
    clients: AttachedClients,
    journal: Option<Journal>,
}

impl Recorder {
    fn new(
        directory: &Path,
        stream: &'static str,
        pipe: Option<OwnedFd>,
        limits: LogLimits,
    ) -> io::Result<Self> {
        if let Some(pipe) = &pipe {
            rustix::io::ioctl_fionbio(pipe, true)?;
        }

        let mut recorder = Self {
            pipe: pipe.map(File::from),
            directory: directory.to_owned(),
            stream,
            limits,
            file: None,
            bytes: 0,
            rotations: 0,
            line: Vec::new(),
            clients: AttachedClients::default(),
            journal: None,
        };
        if limits.files > 0 {
            recorder.open()?;
        }
        Ok(recorder)
    }

    fn open(&mut self) -> io::Result<()> {
        let path = self.directory.join(format!("{}.log", self.stream));
        let file = OpenOptions::new().create(true).append(true).open(path)?;
        self.bytes = file.metadata()?.len();
        self.file = Some(file);
        Ok(())
    }

    /// Returns the descriptors to poll: the pipes of blocked clients, or else the container's output.
    fn poll_fds(&self) -> Vec<PollFd<'_>> {
        let blocked: Vec<_> = self
            .clients
            .blocked()
            .map(|pipe| PollFd::from_borrowed_fd(pipe, PollFlags::OUT))
            .collect();
        if !blocked.is_empty() {
            return blocked;
        }

        match &self.pipe {
            Some(pipe) => vec![PollFd::new(pipe, PollFlags::IN)],
            None => Vec::new(),
        }
    }

    /// Reads a limited amount of the available output, so that neither the other stream nor the handling of the
    /// container's exit is delayed. Drops the pipe at EOF. Stops for slow clients unless this is the last read.
    fn read(&mut self, buffer: &mut [u8], is_last: bool) {
        if is_last {
            self.clients.grow_pipes();
        }
        self.clients.broadcast(&[]);

        for _ in 0..READS_PER_POLL {
            if !is_last && self.clients.blocked().next().is_some() {
                return;
            }
            let Some(pipe) = &mut self.pipe else { return };

            match pipe.read(buffer) {
                Ok(0) => self.close(),
                Ok(count) => {
                    self.clients.broadcast(&buffer[..count]);
                    if self.limits.files > 0 {
                        self.record(&buffer[..count]);
                    }
                }
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return,
                Err(_) => self.close(),
            }
        }
    }

    /// Splits output into lines, and stores the complete ones.
    fn record(&mut self, bytes: &[u8]) {
        let time = wall_now();
        let mut text = Vec::with_capacity(bytes.len() + 64);

        for chunk in bytes.split_inclusive(|byte| *byte == b'\n') {
            let mut rest = chunk;
            while !rest.is_empty() {
                let capacity = LINE_BYTES_MAX - self.line.len();
                let (now, later) = rest.split_at(rest.len().min(capacity));
                self.line.extend_from_slice(now);
                rest = later;
                if self.line.ends_with(b"\n") || self.line.len() >= LINE_BYTES_MAX {
                    self.finish_line(time, &mut text);
                }
            }
        }

        self.write(&text);
    }

    fn finish_line(&mut self, time: WallTime, text: &mut Vec<u8>) {
        encode_line(time, &self.line, text);
        if let Some(journal) = &mut self.journal {
            journal.send(&self.line);
        }
        self.line.clear();
    }

    fn write(&mut self, text: &[u8]) {
        if text.is_empty() {
            return;
        }
        if self.bytes + text.len() as u64 > self.limits.file_bytes {
            self.rotate();
        }
        self.append(text);
    }

    fn append(&mut self, text: &[u8]) {
        let Some(file) = &mut self.file else { return };
        match file.write_all(text) {
            Ok(()) => self.bytes += text.len() as u64,
            // This leaves one incomplete line at most, which readers skip.
            Err(_) => {
                self.bytes = file
                    .metadata()
                    .map_or(self.bytes, |metadata| metadata.len())
            }
        }
    }

    fn rotate(&mut self) {
        let names = file_names(self.stream, self.limits.files);
        if let [only] = &names[..] {
            // Readers that have the file open can still read it to its end.
            let _ = fs::remove_file(self.directory.join(only));
        }
        for pair in names.windows(2) {
            let _ = fs::rename(self.directory.join(&pair[1]), self.directory.join(&pair[0]));
        }

        // If no new file can be opened, output still goes to the old one.
        if self.open().is_ok() {
            self.rotations += 1;
            self.append(format!("{FILE_NUMBER_PREFIX}{}\n", self.rotations).as_bytes());
        }
    }

    /// Drops the pipe, and writes the last line even if it has no line feed.
    fn close(&mut self) {
        self.pipe = None;
        if !self.line.is_empty() {
            let mut text = Vec::new();
            self.finish_line(wall_now(), &mut text);
            self.write(&text);
        }
    }
}

/// The descriptors that [`Streams::poll`] found readable.
struct Readiness {
    has_exited: bool,
    got_sigterm: bool,
    has_client: bool,
}

/// The standard streams of a container.
pub struct Streams {
    outputs: [Recorder; 2],
    console: Console,
    /// The time until which no output is read unless a client has attached.
    awaits_client_until: Option<Instant>,
}

impl Streams {
    /// Starts storing the output from these pipes in the container's directory. With a terminal, all output arrives as
    /// `stdout`.
    pub fn new(
        directory: &Path,
        (stdout, stderr): (OwnedFd, OwnedFd),
        limits: LogLimits,
        console: Console,
    ) -> io::Result<Self> {
        Ok(Self {
            outputs: [
                Recorder::new(directory, "stdout", Some(stdout), limits)?,
                Recorder::new(directory, "stderr", Some(stderr), limits)?,
            ],
            console,
            awaits_client_until: None,
        })
    }

    /// Sends the lines of standard output and error to the journal as well.
    pub(super) fn copy_to(&mut self, journals: [Journal; 2]) {
        for (recorder, journal) in self.outputs.iter_mut().zip(journals) {
            recorder.journal = Some(journal);
        }
    }

    /// Leaves the output in its pipes until a client attaches, for `limit` at most.
    pub fn await_client(&mut self, limit: Duration) {
        self.awaits_client_until = Some(Instant::now() + limit);
    }

    /// Attaches the waiting clients. If that fails, the daemon sees its connection close.
    fn attach(&mut self) {
        let mut copy = |stream: usize, options: &AttachOptions| {
            let recorder = &mut self.outputs[stream];
            if recorder.pipe.is_none() {
                return Ok(None);
            }
            if !options.from_start {
                return recorder.clients.add(&[]).map(Some);
            }

            self.awaits_client_until = None;
            // An incomplete line, such as a prompt, is not in the log yet.
            recorder.clients.add(&recorder.line).map(Some)
        };
        while self.console.accept(&mut copy).is_ok() {}
    }

    /// Stores all output until the container's first process, `pidfd`, exits. In the meantime, runs the container's
    /// health checks, and stops the container if this process receives SIGTERM.
    pub fn record_until(
        mut self,
        pidfd: BorrowedFd<'_>,
        termination: &mut Termination,
        mut health: Option<Monitor>,
    ) -> io::Result<()> {
        let mut buffer = vec![0; 64 * 1024];
        loop {
            let held = self
                .awaits_client_until
                .and_then(|until| until.checked_duration_since(Instant::now()));
            let ready = self.poll(pidfd, termination, health.as_ref(), held)?;

            if ready.has_client {
                self.attach();
            }
            if ready.has_exited || held.is_none() {
                for recorder in &mut self.outputs {
                    recorder.read(&mut buffer, ready.has_exited);
                }
            }
            if ready.got_sigterm {
                // If the signal cannot be sent, the container is killed after its stop timeout.
                let _ = termination.begin(pidfd);
                self.awaits_client_until = None;
                health = None; // a container that is about to exit fails its checks
            }
            if ready.has_exited {
                for recorder in &mut self.outputs {
                    recorder.close();
                }
                return Ok(());
            }

            termination.enforce();
            if let Some(health) = &mut health {
                health.tick();
            }
        }
    }

    /// Waits for the next event or timeout. `held` is how much longer the output is left unread for a client.
    fn poll(
        &self,
        pidfd: BorrowedFd<'_>,
        termination: &Termination,
        health: Option<&Monitor>,
        held: Option<Duration>,
    ) -> io::Result<Readiness> {
        let mut fds = [pidfd, termination.requested(), self.console.listener()]
            .map(|fd| PollFd::from_borrowed_fd(fd, PollFlags::IN))
            .to_vec();
        if held.is_none() {
            fds.extend(self.outputs.iter().flat_map(Recorder::poll_fds));
        }
        if let Some(fd) = health.and_then(Monitor::poll_fds) {
            fds.push(PollFd::from_borrowed_fd(fd, PollFlags::IN));
        }

        let timeouts = [health.map(Monitor::timeout), termination.timeout(), held];
        let timeout = timeouts.into_iter().flatten().min();
        let timeout = timeout.and_then(|timeout| Timespec::try_from(timeout).ok());
        match poll(&mut fds, timeout.as_ref()) {
            Ok(_) | Err(rustix::io::Errno::INTR) => {}
            Err(error) => return Err(error.into()),
        }

        Ok(Readiness {
            has_exited: !fds[0].revents().is_empty(),
            got_sigterm: !fds[1].revents().is_empty(),
            has_client: !fds[2].revents().is_empty(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(directory: &Path, limits: LogLimits, chunks: &[&[u8]]) {
        let (reader, _writer) = io::pipe().unwrap();
        let mut recorder = Recorder::new(directory, "stdout", Some(reader.into()), limits).unwrap();
        for chunk in chunks {
            recorder.record(chunk);
        }
        recorder.close();
    }

    fn kinds_and_lengths(directory: &Path) -> Vec<(String, usize)> {
        let text = fs::read_to_string(directory.join("stdout.log")).unwrap();
        text.lines()
            .map(|line| {
                let mut words = line.splitn(3, ' ').skip(1);
                (
                    words.next().unwrap().to_owned(),
                    words.next().unwrap().len(),
                )
            })
            .collect()
    }

    #[test]
    fn lines_are_kept_whole_whatever_the_chunks() {
        let directory = tempfile::tempdir().unwrap();
        record(
            directory.path(),
            LogLimits::default(),
            &[b"one\ntw", b"o\n", b"\n", b"rest"],
        );
        let got = kinds_and_lengths(directory.path());
        let want = [("F", 3), ("F", 3), ("F", 0), ("P", 4)]
            .map(|(kind, length)| (kind.to_owned(), length));
        assert_eq!(got, want);
    }

    #[test]
    fn long_lines_are_kept_in_parts() {
        let directory = tempfile::tempdir().unwrap();
        record(
            directory.path(),
            LogLimits::default(),
            &[&vec![b'x'; LINE_BYTES_MAX + 5], b"\n"],
        );
        let got = kinds_and_lengths(directory.path());
        assert_eq!(got, [("P".to_owned(), LINE_BYTES_MAX), ("F".to_owned(), 5)]);
    }

    #[test]
    fn files_are_rotated_and_the_oldest_forgotten() {
        let block = [b'x'; 1023]
            .iter()
            .chain(b"\n")
            .copied()
            .cycle()
            .take(64 * 1024)
            .collect::<Vec<u8>>();
        for (files, want) in [
            (3, &["stdout.log", "stdout.log.1", "stdout.log.2"][..]),
            (1, &["stdout.log"]),
            (2, &["stdout.log", "stdout.log.1"]),
        ] {
            let directory = tempfile::tempdir().unwrap();
            let limits = LogLimits {
                file_bytes: 1 << 20,
                files,
            };
            record(
                directory.path(),
                limits,
                &vec![block.as_slice(); 5 * limits.file_bytes as usize / block.len()],
            );
            let mut names: Vec<String> = fs::read_dir(directory.path())
                .unwrap()
                .map(|entry| entry.unwrap().file_name().into_string().unwrap())
                .collect();
            names.sort();
            assert_eq!(names, want);
            for name in names {
                assert!(
                    fs::metadata(directory.path().join(name)).unwrap().len() <= limits.file_bytes
                );
            }
        }
    }
}
