//! `shoald exec <directory>`: runs a user's program in a container, with the same restrictions as the container's own
//! program.
//!
//! The daemon sends the request on standard input, which is a socket. It gets back the process ID and its own ends of
//! the program's streams, or an error. Then this process waits for the program's exit, and exits with the same code. It
//! does no I/O on the streams, which could delay that: a container cannot exit until its processes have been reaped.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::io::{self, Read};
use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::process::ExitCode;

use rustix::fs::{fchown, makedev};
use rustix::process::{Pid, Uid};
use shoal_control::task::lifecycle::ellipsize;

use super::error::{SuperviseError, failed};
use super::nsenter::{ExecSpec, enter};
use super::rootfs::{Root, User};
use super::stdio::{pipe_for, pty};
use super::{isolate_process, reap, runtime_spec};
use crate::driver::ExecFailure;
use crate::driver::exec::{ExecReply, Program};
use crate::embedded::bundle::{Bundle, BundleDir};
use crate::embedded::process::fd_passing;

/// The hidden subcommand of `shoald`.
pub const SUBCOMMAND: &str = "exec";

/// Upper bound on a reported error in bytes.
const ERROR_BYTES_MAX: usize = 4096;

/// Runs the subcommand. Must be called before any other thread is started.
pub fn main(mut arguments: impl Iterator<Item = String>) -> ExitCode {
    let (Some(directory), None) = (arguments.next(), arguments.next()) else {
        eprintln!("usage: shoald {SUBCOMMAND} DIRECTORY");
        return ExitCode::from(2);
    };

    let (pid, streams) = match spawn(&BundleDir(PathBuf::from(directory))) {
        Ok(spawned) => spawned,
        Err(error) => {
            let failure = ExecReply::Failed {
                invalid: error.is_invalid(),
                cause: error.exec_failure(),
                error: ellipsize(&error.to_string(), ERROR_BYTES_MAX),
            };
            let _ = reply(&failure, &[]);
            return ExitCode::FAILURE;
        }
    };

    let started = ExecReply::Started {
        pid: pid.as_raw_nonzero().get().unsigned_abs(),
    };
    // If the daemon has died in the meantime, the program keeps running.
    let _ = reply(&started, &streams);
    drop(streams); // otherwise the program would not see EOF when the daemon closes its input

    let code = reap(pid).ok().and_then(|code| u8::try_from(code).ok());
    ExitCode::from(code.unwrap_or(u8::MAX))
}

fn reply(reply: &ExecReply, streams: &[OwnedFd]) -> io::Result<()> {
    fd_passing::send(io::stdin(), &serde_json::to_vec(reply)?, streams)
}

/// Starts the program. Returns its process ID and the daemon's ends of its streams.
fn spawn(directory: &BundleDir) -> Result<(Pid, Vec<OwnedFd>), SuperviseError> {
    isolate_process()?;

    let what = "failed to read the request";
    let mut request = Vec::new();
    io::stdin()
        .read_to_end(&mut request)
        .map_err(failed(what))?;
    let request: Program = serde_json::from_slice(&request).map_err(failed(what))?;

    let what = "failed to read the container";
    let bundle = directory.bundle().map_err(failed(what))?;
    let state = directory.state().map_err(failed(what))?;
    let init = state.ok_or_else(container_exited)?.container;
    let container = init
        .open()
        .map_err(failed("failed to read the container's state"))?
        .ok_or_else(container_exited)?;

    let root = Root::of_process(init.pid).map_err(failed("failed to open the container's root"))?;
    let (spec, streams) = prepare(directory, &bundle, &root, &request)?;
    drop(root);

    match enter(&bundle, &container, spec) {
        Ok(pid) => Ok((pid, streams)),
        Err(SuperviseError::Invalid(reason)) => Err(exec_failed(None, reason)),
        Err(error) => Err(error),
    }
}

fn container_exited() -> SuperviseError {
    SuperviseError::Failed("the container has exited".to_owned())
}

/// Resolves what depends on the container's files, and opens the program's streams. Also returns the daemon's ends of
/// them.
fn prepare(
    directory: &BundleDir,
    bundle: &Bundle,
    root: &Root,
    request: &Program,
) -> Result<(ExecSpec, Vec<OwnedFd>), SuperviseError> {
    let user = if request.user.is_empty() {
        &bundle.user
    } else {
        &request.user
    };
    let user = root.user(user, &bundle.plan.spec.groups)?;
    let dir = if request.dir.is_empty() {
        &bundle.dir
    } else {
        &request.dir
    };
    check_working_directory(root, dir)?;

    let env = environment(
        &bundle.env,
        &request.env,
        request.terminal.is_some(),
        &user.home,
    );
    let search = env
        .iter()
        .find_map(|variable| variable.strip_prefix("PATH="))
        .unwrap_or_default();
    let name = request
        .args
        .first()
        .ok_or_else(|| exec_failed(None, "no command specified"))?;
    let program = root
        .program(name, dir, search)
        .map_err(|error| exec_failed(error.exec_failure(), error))?;

    let process =
        runtime_spec::exec_process(runtime_spec::process(directory)?, &user, &request.args, dir)
            .map_err(|error| {
                SuperviseError::Failed(format!("failed to build the program's settings: {error}"))
            })?;
    let Streams { inside, outside } = Streams::open(root, request, &user)
        .map_err(failed("failed to open the program's streams"))?;
    let spec = ExecSpec {
        program,
        env,
        process,
        streams: inside,
    };
    Ok((spec, outside))
}

/// Fails unless `dir` is the absolute path of a directory in the container.
fn check_working_directory(root: &Root, dir: &str) -> Result<(), SuperviseError> {
    if !dir.starts_with('/') {
        return Err(exec_failed(None, "Cwd must be an absolute path"));
    }

    let found = root
        .directory(dir)
        .map_err(failed("failed to open the working directory"))?;
    if found.is_none() {
        let reason = format!(
            "chdir to cwd (\"{dir}\") set in config.json failed: no such file or directory"
        );
        return Err(exec_failed(Some(ExecFailure::NotFound), reason));
    }
    Ok(())
}

/// Returns an error with Docker's text, which clients match. Source: moby and runc, as captured.
fn exec_failed(cause: Option<ExecFailure>, reason: impl Display) -> SuperviseError {
    let what = "OCI runtime exec failed: exec failed: unable to start container process";
    let message = format!("{what}: {reason}: unknown");
    match cause {
        Some(cause) => SuperviseError::CannotExecute(cause, message),
        None => SuperviseError::Invalid(message),
    }
}

/// The program's standard input, output and error.
struct Streams {
    inside: [OwnedFd; 3],
    /// The daemon's ends, in the order of [`Program`]'s fields. A terminal has only one.
    outside: Vec<OwnedFd>,
}

impl Streams {
    fn open(root: &Root, request: &Program, user: &User) -> io::Result<Self> {
        if let Some(size) = request.terminal {
            let controller = OwnedFd::from(root.device(pty::PTMX, makedev(5, 2))?);
            let terminal = pty::open_peer(&controller)?;
            fchown(&terminal, Some(Uid::from_raw(user.uid)), None)?; // programs also open it by name
            size.apply_to(&controller)?;
            let inside = [terminal.try_clone()?, terminal.try_clone()?, terminal];
            return Ok(Self {
                inside,
                outside: vec![controller],
            });
        }

        let mut outside = Vec::new();
        let stdin = if request.stdin {
            let (reader, writer) = pipe_for(user.uid)?;
            outside.push(writer);
            reader
        } else {
            root.null()?.into()
        };
        let stdout = open_output(root, user, request.stdout, &mut outside)?;
        let stderr = open_output(root, user, request.stderr, &mut outside)?;

        Ok(Self {
            inside: [stdin, stdout, stderr],
            outside,
        })
    }
}

/// Returns the program's end of an output stream. If the stream was requested, that is a pipe whose other end is added
/// to `outside`; otherwise it is `/dev/null`.
fn open_output(
    root: &Root,
    user: &User,
    is_requested: bool,
    outside: &mut Vec<OwnedFd>,
) -> io::Result<OwnedFd> {
    if !is_requested {
        return Ok(root.null()?.into());
    }

    let (reader, writer) = pipe_for(user.uid)?;
    outside.push(reader);
    Ok(writer)
}

/// Returns the program's variables: the container's, `TERM` if it has a terminal, and those of the request, which take
/// precedence. A name without a value removes a variable. Source: moby, `ReplaceOrAppendEnvValues`.
fn environment(
    inherited: &[String],
    request: &[String],
    has_terminal: bool,
    home: &str,
) -> Vec<String> {
    let mut variables = BTreeMap::from([("HOME", home)]);
    if has_terminal {
        variables.insert("TERM", "xterm");
    }
    for variable in inherited.iter().chain(request) {
        match variable.split_once('=') {
            Some((name, value)) => variables.insert(name, value),
            None => variables.remove(variable.as_str()),
        };
    }

    variables
        .into_iter()
        .map(|(name, value)| format!("{name}={value}"))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn variables_of_the_request_override_those_of_the_container() {
        let texts = |texts: &[&str]| {
            texts
                .iter()
                .map(|text| (*text).to_owned())
                .collect::<Vec<_>>()
        };
        let inherited = texts(&["PATH=/bin", "A=1", "B=2"]);
        for (request, has_terminal, want) in [
            (
                &[][..],
                false,
                &["A=1", "B=2", "HOME=/root", "PATH=/bin"][..],
            ),
            (
                &["A=x=y", "B", "C="],
                true,
                &["A=x=y", "C=", "HOME=/root", "PATH=/bin", "TERM=xterm"],
            ),
            (
                &["TERM=vt100", "HOME=/"],
                true,
                &["A=1", "B=2", "HOME=/", "PATH=/bin", "TERM=vt100"],
            ),
        ] {
            assert_eq!(
                environment(&inherited, &texts(request), has_terminal, "/root"),
                want,
                "{request:?}"
            );
        }
    }
}
