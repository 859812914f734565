//! `shoal exec`: `docker exec` for the tasks of all nodes. Source: docker/cli, `cli/command/container/exec.go`.

use std::io::{self, IsTerminal};
use std::os::fd::AsFd;
use std::path::PathBuf;
use std::time::Duration;

use serde_json::{Value, json};
use shoal_protocol::engine::Task;
use tokio::fs::File;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::sleep;

use crate::client::{Client, escape};
use crate::detach_keys::{DetachKeys, Watch};
use crate::error::CliError;
use crate::multiplex::{Pieces, Stream};
use crate::spec;
use crate::terminal::{self, RawTerminal, signalled};

/// Number of bytes that are read at once.
const BUFFER_BYTES: usize = 32 * 1024;
/// Number of attempts to set the size of a new terminal, because an engine may answer before the program has started.
const RESIZE_ATTEMPTS: u32 = 10;
/// Time between two attempts.
const RESIZE_PAUSE: Duration = Duration::from_millis(20);

/// Flags of `exec`.
#[derive(Debug, clap::Args)]
pub(crate) struct ExecArgs {
    /// Detached mode: run command in the background
    #[arg(short, long)]
    detach: bool,
    /// Override the key sequence for detaching from the command [default: ctrl-p,ctrl-q]
    #[arg(long, value_name = "KEYS")]
    detach_keys: Option<DetachKeys>,
    /// Set environment variables
    #[arg(short, long, value_name = "NAME=VALUE")]
    env: Vec<String>,
    /// Read in a file of environment variables
    #[arg(long, value_name = "FILE")]
    env_file: Vec<PathBuf>,
    /// Keep STDIN open even if not attached
    #[arg(short, long)]
    interactive: bool,
    /// Give extended privileges to the command
    #[arg(long)]
    privileged: bool,
    /// Allocate a pseudo-TTY
    #[arg(short, long)]
    tty: bool,
    /// Username or UID (format: "<name|uid>[:<group|gid>]")
    #[arg(short, long, default_value = "", hide_default_value = true, value_name = "USER")]
    user: String,
    /// Working directory inside the container
    #[arg(short, long, default_value = "", hide_default_value = true, value_name = "DIR")]
    workdir: String,
    /// Task name (SERVICE.SLOT) or ID, container ID, or name of a service with one task
    #[arg(value_name = "TASK")]
    task: String,
    /// Command to run, with its arguments
    #[arg(required = true, trailing_var_arg = true, allow_hyphen_values = true, value_name = "COMMAND")]
    command: Vec<String>,
}

/// Runs a program in a task's container and ends with its exit status.
pub(crate) async fn run(client: &Client, args: ExecArgs) -> Result<(), CliError> {
    let mut env = Vec::new();
    for file in &args.env_file {
        env.extend(spec::env_from_file(file)?);
    }
    env.extend(spec::env_from_flags(&args.env)?);
    let task: Task = client.get(&format!("/tasks/{}", escape(&args.task))).await?;
    let typed = args.interactive && !args.detach;
    if typed && args.tty && !io::stdin().is_terminal() {
        return Err(CliError::Failed("the input device is not a TTY".to_owned()));
    }
    let size = if args.tty { terminal::size() } else { None };
    let program = json!({
        "AttachStdin": typed,
        "AttachStdout": !args.detach,
        "AttachStderr": !args.detach,
        "Tty": args.tty,
        "ConsoleSize": size,
        "Privileged": args.privileged,
        "User": args.user,
        "WorkingDir": args.workdir,
        "Env": env,
        "Cmd": args.command,
    });
    let path = format!("/tasks/{}/exec", escape(&task.id));
    let created: Value = client.post(&path, &program).await?;
    let id = created["Id"].as_str().ok_or_else(|| CliError::Failed("the daemon's answer has no ID".to_owned()))?;
    let exec = Exec { client, path: format!("{path}/{}", escape(id)), tty: args.tty };
    let start = json!({"Detach": args.detach, "Tty": args.tty, "ConsoleSize": size});
    if args.detach {
        return client.post::<_, Value>(&format!("{}/start", exec.path), &start).await.map(drop);
    }
    exec.attach(&start, typed.then(|| args.detach_keys.unwrap_or_default())).await?;
    exec.status().await
}

/// A created program.
struct Exec<'a> {
    client: &'a Client,
    /// Path of the program in the daemon's API.
    path: String,
    tty: bool,
}

impl Exec<'_> {
    /// Starts the program and forwards its output until it ends. If there are detach keys, forwards the input as well.
    async fn attach(&self, start: &Value, keys: Option<DetachKeys>) -> Result<(), CliError> {
        let stream = self.client.upgrade(&format!("{}/start", self.path), start).await?;
        let (from, to) = tokio::io::split(stream);
        if !self.tty {
            return tokio::select! {
                output = show(from, false) => output,
                never = pass_on(to, keys.is_some(), None) => never,
            };
        }
        let failed = |error| CliError::Failed(format!("failed to switch the terminal to raw mode: {error}"));
        let (is_typed, watch) = (keys.is_some(), keys.map(Watch::new));
        // Restores the terminal when it is dropped, however this function ends.
        let _raw = if is_typed { Some(RawTerminal::open().map_err(failed)?) } else { None };
        tokio::select! {
            output = show(from, true) => output,
            left = pass_on(to, is_typed, watch) => left,
            ended = signalled() => ended,
            never = self.follow_size() => never,
        }
    }

    /// Sets the size of the program's terminal to that of the user's, now and after each change.
    async fn follow_size(&self) -> Result<(), CliError> {
        let mut changes = signal(SignalKind::window_change()).map_err(no_signals)?;
        let mut attempts = RESIZE_ATTEMPTS;
        loop {
            if let Some((rows, columns)) = terminal::size() {
                let path = format!("{}/resize?h={rows}&w={columns}", self.path);
                while attempts > 0 && self.client.post::<_, Value>(&path, &Value::Null).await.is_err() {
                    attempts -= 1;
                    sleep(RESIZE_PAUSE).await;
                }
            }
            changes.recv().await;
            attempts = 1;
        }
    }

    /// Returns an error with the program's exit status, unless that is 0.
    async fn status(&self) -> Result<(), CliError> {
        let program: Value = self.client.get(&format!("{}/json", self.path)).await?;
        match program["ExitCode"].as_i64() {
            Some(0) => Ok(()),
            // An exit status has only eight bits.
            Some(code) => Err(CliError::Ended((code & 0xff) as u8)),
            None => Err(CliError::Failed("the connection ended before the command did".to_owned())),
        }
    }
}

/// Copies the program's output to the streams of this process until the output ends.
async fn show(mut from: impl AsyncRead + Unpin, is_raw: bool) -> Result<(), CliError> {
    let (mut buffer, mut pieces) = (vec![0; BUFFER_BYTES], Pieces::default());
    loop {
        let count = from.read(&mut buffer).await;
        match count.map_err(|error| CliError::Failed(format!("the output ended early: {error}")))? {
            0 => return pieces.end(),
            count if is_raw => Stream::Stdout.write(&buffer[..count])?,
            count => {
                pieces.feed(&buffer[..count]);
                while let Some((stream, bytes)) = pieces.next()? {
                    stream.write(&bytes)?;
                }
            }
        }
    }
}

/// Forwards standard input to the program if `is_typed` is set. Only returns if the user presses the detach keys.
async fn pass_on(mut to: impl AsyncWrite + Unpin, is_typed: bool, mut watch: Option<Watch>) -> Result<(), CliError> {
    let stdin = io::stdin().as_fd().try_clone_to_owned();
    let stdin = stdin.map_err(|error| CliError::Failed(format!("failed to open standard input: {error}")))?;
    let (mut stdin, mut buffer) = (File::from_std(stdin.into()), vec![0; BUFFER_BYTES]);
    // An input that cannot be read counts as ended. A program that stops reading is no failure either: its output tells
    // when it ends.
    while is_typed && let Ok(count @ 1..) = stdin.read(&mut buffer).await {
        let (bytes, leaves) = match &mut watch {
            Some(watch) => watch.feed(&buffer[..count]),
            None => (buffer[..count].to_vec(), false),
        };
        if to.write_all(&bytes).await.and(to.flush().await).is_err() {
            break;
        }
        if leaves {
            return Err(CliError::Failed("read escape sequence".to_owned()));
        }
    }
    let _ = to.shutdown().await;
    std::future::pending().await
}

fn no_signals(error: io::Error) -> CliError {
    CliError::Failed(format!("failed to listen for signals: {error}"))
}
