//! Runs the command line client against one daemon and parses its output.

use std::io::{Read, Write};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use serde_json::Value;

use crate::always;
use crate::wait::scaled_timeout;

/// Timeout of one command. The longest ones wait until a service has converged.
const COMMAND_WAIT: Duration = Duration::from_secs(120);

/// Timeout of `shoal status`.
const STATUS_WAIT: Duration = Duration::from_secs(60);

/// What Rust prints when a thread panics.
pub(crate) const PANIC: &str = " panicked at ";

/// The result of a command.
#[derive(Debug, Clone)]
pub struct Output {
    /// Exit status, or -1 if a signal ended the command.
    pub code: i32,
    /// Standard output as text.
    pub stdout: String,
    /// Standard error as text.
    pub stderr: String,
    /// Duration of the command.
    pub took: Duration,
}

impl Output {
    /// Returns standard output, or an error with all output if the exit status is not 0.
    pub fn success(self) -> Result<String> {
        always!(!self.stderr.contains(PANIC), "{}", self.stderr.trim());
        match self.code {
            0 => Ok(self.stdout),
            code => bail!("exit status {code}: {}{}", self.stdout, self.stderr.trim()),
        }
    }
}

/// Runs a command until it ends, and kills it after `limit`.
pub fn run(command: Command, limit: Duration) -> Result<Output> {
    run_with(command, String::new(), limit)
}

/// Runs a command like [`run`], with `input` on its standard input.
pub fn run_with(mut command: Command, input: String, limit: Duration) -> Result<Output> {
    let start = Instant::now();
    let limit = scaled_timeout(limit);
    let mut child = command
        .stdin(if input.is_empty() {
            Stdio::null()
        } else {
            Stdio::piped()
        })
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .with_context(|| format!("run {command:?}"))?;

    let mut out = child.stdout.take().context("no stdout")?;
    let mut err = child.stderr.take().context("no stderr")?;
    if let Some(mut stdin) = child.stdin.take() {
        // A command that does not read its input reports why, so a failed write is ignored. The thread ends with the
        // command.
        std::thread::spawn(move || stdin.write_all(input.as_bytes()));
    }

    std::thread::scope(|scope| {
        let stdout = scope.spawn(move || read_text(&mut out));
        let stderr = scope.spawn(move || read_text(&mut err));

        let mut timed_out = false;
        let status = loop {
            if let Some(status) = child.try_wait()? {
                break status;
            }
            if start.elapsed() > limit && !timed_out {
                timed_out = true;
                child.kill()?;
            }
            std::thread::sleep(scaled_timeout(Duration::from_millis(2)));
        };

        let took = start.elapsed();
        let stdout = stdout.join().unwrap_or_default();
        let mut stderr = stderr.join().unwrap_or_default();
        if timed_out {
            stderr.push_str(&format!("killed after {limit:?}"));
        }
        Ok(Output {
            code: status.code().unwrap_or(-1),
            stdout,
            stderr,
            took,
        })
    })
}

fn read_text(stream: &mut impl Read) -> String {
    let mut bytes = Vec::new();
    // After an error the bytes that were read so far are still useful.
    let _ = stream.read_to_end(&mut bytes);
    String::from_utf8_lossy_owned(bytes)
}

/// A client of one daemon.
#[derive(Debug, Clone)]
pub struct Shoal {
    /// Path of the `shoal` executable.
    pub binary: std::path::PathBuf,
    /// Path of the daemon's API socket.
    pub socket: std::path::PathBuf,
}

impl Shoal {
    /// Runs `shoal ARGS` and returns the result, whatever the exit status.
    pub fn run(&self, args: &[&str]) -> Result<Output> {
        self.run_within(args, COMMAND_WAIT)
    }

    /// Runs `shoal ARGS` and kills it after `limit`.
    pub fn run_within(&self, args: &[&str], limit: Duration) -> Result<Output> {
        run(self.command(args), limit).with_context(|| format!("shoal {}", args.join(" ")))
    }

    /// Returns the command `shoal ARGS`, for callers that read or feed it in another way.
    pub fn command(&self, args: &[&str]) -> Command {
        let mut command = Command::new(&self.binary);
        command
            .arg("-H")
            .arg(format!("unix://{}", self.socket.display()))
            .args(args)
            .env("NO_COLOR", "1");
        command
    }

    /// Runs `shoal ARGS` and returns its standard output. Fails if the exit status is not 0.
    pub fn ok(&self, args: &[&str]) -> Result<String> {
        self.run(args)?
            .success()
            .with_context(|| format!("shoal {}", args.join(" ")))
    }

    /// Runs `shoal ARGS --format json` and returns the objects it prints. Fails if the exit status is not 0.
    pub fn json(&self, args: &[&str]) -> Result<Vec<Value>> {
        let args: Vec<&str> = args.iter().copied().chain(["--format", "json"]).collect();
        parse_lines(&self.ok(&args)?)
    }

    /// Returns the output of `shoal status`. Ignores the exit status, which is 1 when the cluster is unhealthy.
    pub fn status(&self) -> Result<Value> {
        let output = self.run_within(&["status", "--format", "json"], STATUS_WAIT)?;
        let mut lines = parse_lines(&output.stdout)?;
        lines
            .pop()
            .with_context(|| format!("status printed nothing: {}", output.stderr.trim()))
    }
}

fn parse_lines(text: &str) -> Result<Vec<Value>> {
    let lines = text.lines().filter(|line| !line.trim().is_empty());
    lines
        .map(|line| serde_json::from_str(line).with_context(|| format!("not JSON: {line}")))
        .collect()
}

/// Returns a text field of a JSON object, or an empty text if the object has no such field.
pub fn text<'a>(object: &'a Value, field: &str) -> &'a str {
    object
        .get(field)
        .and_then(Value::as_str)
        .unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn output_and_status_are_taken() {
        let mut command = Command::new("sh");
        command.args(["-c", "echo out; echo err >&2; exit 3"]);
        let output = run(command, Duration::from_secs(20)).unwrap();
        assert_eq!(
            (output.code, output.stdout.as_str(), output.stderr.as_str()),
            (3, "out\n", "err\n")
        );
        assert!(
            output
                .success()
                .unwrap_err()
                .to_string()
                .contains("exit status 3: out\nerr")
        );
    }

    #[test]
    fn input_is_given() {
        let output = run_with(
            Command::new("cat"),
            "in\n".to_owned(),
            Duration::from_secs(20),
        )
        .unwrap();
        assert_eq!(output.success().unwrap(), "in\n");
    }

    #[test]
    fn a_command_that_hangs_is_killed() {
        let mut command = Command::new("sleep");
        command.arg("100");
        let output = run(command, Duration::from_millis(50)).unwrap();
        assert_eq!(output.code, -1);
        assert!(output.stderr.contains("killed after"));
    }

    #[test]
    fn json_is_read_line_by_line() {
        let lines = parse_lines("{\"ID\":\"a\"}\n\n{\"ID\":\"b\"}\n").unwrap();
        assert_eq!(
            lines
                .iter()
                .map(|line| text(line, "ID"))
                .collect::<Vec<_>>(),
            ["a", "b"]
        );
        assert!(parse_lines("no").is_err());
    }
}
