//! Reaches a daemon's socket on another machine through `ssh`, with the user's own keys and settings.
//!
//! Each connection is a session that runs `system dial-stdio`, as with Docker's client, so the server need not allow
//! forwarding.

use std::io;
use std::time::Duration;

use tokio::io::AsyncReadExt;

use super::remote::RUN_FIRST_LINE;
use super::{Remote, Stream};
use crate::error::CliError;

mod login;
mod session;

pub(crate) use login::start_session;
pub(crate) use session::{READY, Session};

/// How long to wait for a session to close after its last output, before continuing anyway.
const END_TIMEOUT: Duration = Duration::from_secs(2);

/// Some servers give a command a shorter `PATH` than a terminal.
const SET_PATH: &str = "PATH=$PATH:/usr/local/bin";

/// Prints nothing unless the user has joined the group `shoal` since logging in. In that case it prints `sg` if `sg`
/// can give a session the group, and `outdated` otherwise.
const CHECK_GROUP: &str = r#"is_member() { id -nG "$@" | tr ' ' '\n' | grep -qx shoal; }; if is_member || ! is_member "$(id -un)"; then :; elif sg shoal -c true >&2; then echo sg; else echo outdated; fi"#;

/// Opens connections to the daemon of a machine.
#[derive(Debug)]
pub(super) struct Dialer {
    remote: Remote,
    connect_timeout: Duration,
    /// The input that makes a session run `system dial-stdio`.
    input: String,
}

impl Dialer {
    /// Determines how to reach the machine's daemon. Logs in unless this process already has.
    pub(super) async fn open(remote: &Remote, connect_timeout: Duration) -> Result<Self, CliError> {
        let input = dial_input(remote, connect_timeout).await;
        Ok(Self {
            remote: remote.clone(),
            connect_timeout,
            input: input.map_err(|error| connect_error(remote, &error))?,
        })
    }

    pub(super) fn remote(&self) -> &Remote {
        &self.remote
    }

    /// Opens a connection to the daemon.
    pub(super) async fn connect(&self) -> Result<Box<dyn Stream>, CliError> {
        let started = start_session(&self.remote, self.connect_timeout, &self.input).await;
        let (session, _) = started.map_err(|error| connect_error(&self.remote, &error))?;
        Ok(Box::new(session))
    }
}

/// Returns the input that makes a session run `system dial-stdio`.
async fn dial_input(remote: &Remote, connect_timeout: Duration) -> io::Result<String> {
    let mut found = examine(remote, connect_timeout).await?;
    if found.group == Group::ByNewLogin {
        login::retire(remote).await;
        found = examine(remote, connect_timeout).await?;
    }

    let Some(program) = found.program else {
        return Err(io::Error::other(
            "the machine has neither shoal nor docker in its PATH; install shoal there",
        ));
    };

    let dial = dial_command(remote, program);
    let line = format!("{SET_PATH}; echo {READY}; exec {dial}");
    if found.group == Group::BySg {
        let shell = quote(RUN_FIRST_LINE);
        return Ok(format!("exec sg shoal -c {shell}\n{line}"));
    }
    Ok(line)
}

/// Looks for a binary that has `system dial-stdio`. `shoal import` reads from machines that only have Docker.
async fn examine(remote: &Remote, connect_timeout: Duration) -> io::Result<Findings> {
    let line = format!(
        "{SET_PATH}; found=$(exec </dev/null 2>/dev/null; {CHECK_GROUP}; \
         if shoal system dial-stdio --help >&2; then echo shoal; elif timeout 10 {} >&2; then echo docker; fi); \
         echo {READY} $found",
        dial_command(remote, "docker")
    );
    let started = start_session(remote, connect_timeout, &line).await;
    let (mut session, found) = started.map_err(|error| {
        io::Error::other(format!(
            "{error}; run '{}' to test the login",
            remote.login_command()
        ))
    })?;

    // Until it closes, the session counts towards the server's MaxSessions.
    let _ = tokio::time::timeout(END_TIMEOUT, session.read_u8()).await;
    Ok(Findings::parse(&found))
}

/// The first line that a session receives. A forced command has to recognize it, from any released client.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum FirstLine {
    /// The start of a request, as a shell has read its line already, or as Docker's client sends none.
    Request,
    /// The line of [`examine`].
    Examine,
    /// The line that runs `system dial-stdio`.
    Dial,
    /// Any other line for a shell.
    Other,
}

impl FirstLine {
    pub(crate) fn parse(line: &str) -> Self {
        match line.strip_prefix(SET_PATH) {
            Some(rest) if rest.starts_with("; found=") => Self::Examine,
            Some(rest) if rest.ends_with(" system dial-stdio\n") => Self::Dial,
            None if line.contains(" HTTP/") || !line.ends_with('\n') => Self::Request,
            Some(_) | None => Self::Other,
        }
    }
}

/// What [`examine`] has found.
#[derive(Debug)]
struct Findings {
    program: Option<&'static str>,
    group: Group,
}

/// How a session gets the group `shoal`. A login keeps the groups that the user had when it began.
#[derive(Debug, PartialEq, Eq)]
enum Group {
    /// The login already has it, or the user is not a member.
    Current,
    BySg,
    ByNewLogin,
}

impl Findings {
    fn parse(text: &str) -> Self {
        let words: Vec<&str> = text.split(' ').collect();
        let group = match words.first() {
            Some(&"sg") => Group::BySg,
            Some(&"outdated") => Group::ByNewLogin,
            _ => Group::Current,
        };
        let program = ["shoal", "docker"]
            .into_iter()
            .find(|name| words.contains(name));
        Self { program, group }
    }
}

fn dial_command(remote: &Remote, program: &str) -> String {
    let host = quote(&format!("unix://{}", remote.socket()));
    format!("{program} -H {host} system dial-stdio")
}

fn quote(word: &str) -> String {
    format!("'{}'", word.replace('\'', r"'\''"))
}

fn connect_error(remote: &Remote, cause: &io::Error) -> CliError {
    CliError::Failed(format!("failed to connect to {remote}: {cause}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_member_of_the_group_logs_in_again_only_if_sg_cannot_help() {
        for (found, want) in [
            ("shoal", false),
            ("", false),
            ("sg shoal", false),
            ("outdated shoal", true),
        ] {
            assert_eq!(
                Findings::parse(found).group == Group::ByNewLogin,
                want,
                "{found}"
            );
        }
    }
}
