//! `shoald exec <directory>`: runs a user's program in a container, with the same restrictions as the container's own
//! program.
//!
//! The daemon sends the request on standard input, which is a socket. It gets back the process ID and its own ends of
//! the program's streams, or an error. Then this process waits for the program's end, and ends with the same exit code.
//! It reads and writes no stream, which could delay that: a container cannot end before its processes have been waited
//! for.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::io::{self, Read};
use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::process::ExitCode;

use rustix::fs::{fchown, makedev};
use rustix::process::{Pid, Uid};
use shoal_control::task::life::shorten;

use super::error::SuperviseError;
use super::nsenter::{Entry, enter};
use super::rootfs::{Root, User};
use super::stdio::{pipe_for, pty};
use super::{ERROR_BYTES_MAX, reap, runtime_spec, stand_alone};
use crate::driver::exec::{Answer, Program};
use crate::embedded::bundle::{Bundle, BundleDir};
use crate::embedded::process::fd_passing;

/// The hidden subcommand of `shoald`.
pub const SUBCOMMAND: &str = "exec";

/// Runs the subcommand. Must be called before any other thread is started.
pub fn main(mut arguments: impl Iterator<Item = String>) -> ExitCode {
    let (Some(directory), None) = (arguments.next(), arguments.next()) else {
        eprintln!("usage: shoald {SUBCOMMAND} DIRECTORY");
        return ExitCode::from(2);
    };
    let begun = begin(&BundleDir(PathBuf::from(directory)));
    // If the daemon has died meanwhile, the program runs all the same.
    let _ = match &begun {
        Ok((pid, ends)) => answer(&Answer::Runs { pid: pid.as_raw_nonzero().get().unsigned_abs() }, ends),
        Err(error) => {
            let text = shorten(&error.to_string(), ERROR_BYTES_MAX as usize);
            answer(&Answer::Failed { invalid: matches!(error, SuperviseError::Invalid(_)), error: text }, &[])
        }
    };
    let Ok((pid, ends)) = begun else { return ExitCode::FAILURE };
    drop(ends); // or the program's input would not end when the daemon closes it
    let code = reap(pid).ok().and_then(|code| u8::try_from(code).ok());
    ExitCode::from(code.unwrap_or(u8::MAX))
}

fn answer(answer: &Answer, ends: &[OwnedFd]) -> io::Result<()> {
    fd_passing::send(io::stdin(), &serde_json::to_vec(answer)?, ends)
}

/// Starts the program. Returns its process ID and the daemon's ends of its streams.
fn begin(directory: &BundleDir) -> Result<(Pid, Vec<OwnedFd>), SuperviseError> {
    stand_alone()?;
    let io = |what: &'static str| move |error: io::Error| SuperviseError::io(what, error);
    let mut wanted = Vec::new();
    io::stdin().read_to_end(&mut wanted).map_err(io("failed to read the request"))?;
    let wanted: Program =
        serde_json::from_slice(&wanted).map_err(|error| io("failed to read the request")(error.into()))?;
    let bundle = directory.bundle().map_err(io("failed to read the container"))?;
    let state = directory.state().map_err(io("failed to read the container"))?;
    let ended = || SuperviseError::Failed("the container has ended".to_owned());
    let first = state.ok_or_else(ended)?.container;
    let container = first.open().map_err(io("failed to look at the container"))?.ok_or_else(ended)?;
    let root = Root::of_process(first.pid).map_err(io("failed to open the container's root"))?;
    let (entry, ends) = prepare(directory, &bundle, &root, &wanted)?;
    drop(root);
    match enter(&bundle, &container, entry) {
        Ok(pid) => Ok((pid, ends)),
        Err(SuperviseError::Invalid(reason)) => Err(refused(reason)),
        Err(error) => Err(error),
    }
}

/// Resolves what depends on the container's files, and opens the program's streams. Also returns the daemon's ends of
/// them.
fn prepare(
    directory: &BundleDir,
    bundle: &Bundle,
    root: &Root,
    wanted: &Program,
) -> Result<(Entry, Vec<OwnedFd>), SuperviseError> {
    let io = |what: &'static str| move |error: io::Error| SuperviseError::io(what, error);
    let user = if wanted.user.is_empty() { &bundle.user } else { &wanted.user };
    let user = root.user(user, &bundle.plan.spec.groups)?;
    let dir = if wanted.dir.is_empty() { &bundle.dir } else { &wanted.dir };
    if !dir.starts_with('/') {
        return Err(refused("Cwd must be an absolute path"));
    }
    if root.directory(dir).map_err(io("failed to look at the working directory"))?.is_none() {
        return Err(refused(format!("chdir to cwd (\"{dir}\") set in config.json failed: no such file or directory")));
    }
    let env = environment(&bundle.env, &wanted.env, wanted.terminal.is_some(), &user.home);
    let search = env.iter().find_map(|variable| variable.strip_prefix("PATH=")).unwrap_or_default();
    let name = wanted.args.first().ok_or_else(|| refused("no command specified"))?;
    let program = root.program(name, dir, search).map_err(refused)?;
    let process = runtime_spec::further_process(runtime_spec::process(directory)?, &user, &wanted.args, dir)
        .map_err(|error| SuperviseError::Failed(format!("failed to build the program's settings: {error}")))?;
    let Streams { inside, outside } =
        Streams::open(root, wanted, &user).map_err(io("failed to open the program's streams"))?;
    Ok((Entry { program, env, process, streams: inside }, outside))
}

/// Returns an error in the engine's words, by which clients and people recognize it. Source: moby and runc, as
/// captured.
fn refused(reason: impl Display) -> SuperviseError {
    let what = "OCI runtime exec failed: exec failed: unable to start container process";
    SuperviseError::Invalid(format!("{what}: {reason}: unknown"))
}

/// The program's standard input, output and error.
struct Streams {
    inside: [OwnedFd; 3],
    /// The daemon's ends, in the order of [`Program`]'s fields. A terminal has only one.
    outside: Vec<OwnedFd>,
}

impl Streams {
    fn open(root: &Root, wanted: &Program, user: &User) -> io::Result<Self> {
        if let Some(size) = wanted.terminal {
            let controller = OwnedFd::from(root.device(pty::SOURCE, makedev(5, 2))?);
            let terminal = pty::terminal_of(&controller)?;
            fchown(&terminal, Some(Uid::from_raw(user.uid)), None)?; // programs also open it by name
            size.give(&controller)?;
            let inside = [terminal.try_clone()?, terminal.try_clone()?, terminal];
            return Ok(Self { inside, outside: vec![controller] });
        }
        let mut outside = Vec::new();
        let mut open = |is_wanted: bool, is_read: bool| -> io::Result<OwnedFd> {
            if !is_wanted {
                return Ok(root.null()?.into());
            }
            let (reader, writer) = pipe_for(user.uid)?;
            let (inside, ours) = if is_read { (reader, writer) } else { (writer, reader) };
            outside.push(ours);
            Ok(inside)
        };
        let inside = [open(wanted.stdin, true)?, open(wanted.stdout, false)?, open(wanted.stderr, false)?];
        Ok(Self { inside, outside })
    }
}

/// Returns the program's variables: the container's, `TERM` if it has a terminal, and those of the request, which take
/// precedence. A name without a value removes a variable. Source: moby, `ReplaceOrAppendEnvValues`.
fn environment(own: &[String], wanted: &[String], has_terminal: bool, home: &str) -> Vec<String> {
    let mut variables = BTreeMap::from([("HOME", home)]);
    if has_terminal {
        variables.insert("TERM", "xterm");
    }
    for variable in own.iter().chain(wanted) {
        match variable.split_once('=') {
            Some((name, value)) => variables.insert(name, value),
            None => variables.remove(variable.as_str()),
        };
    }
    variables.into_iter().map(|(name, value)| format!("{name}={value}")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn variables_of_the_request_override_those_of_the_container() {
        let texts = |texts: &[&str]| texts.iter().map(|text| (*text).to_owned()).collect::<Vec<_>>();
        let own = texts(&["PATH=/bin", "A=1", "B=2"]);
        for (wanted, has_terminal, want) in [
            (&[][..], false, &["A=1", "B=2", "HOME=/root", "PATH=/bin"][..]),
            (&["A=x=y", "B", "C="], true, &["A=x=y", "C=", "HOME=/root", "PATH=/bin", "TERM=xterm"]),
            (&["TERM=vt100", "HOME=/"], true, &["A=1", "B=2", "HOME=/", "PATH=/bin", "TERM=vt100"]),
        ] {
            assert_eq!(environment(&own, &texts(wanted), has_terminal, "/root"), want, "{wanted:?}");
        }
    }
}
