//! The ssh logins of this process. Every remote command runs in a session started by [`start_session`].
//!
//! A command logs in to each machine once, since a login may ask for a password or the touch of a security key, and
//! firewalls rate-limit logins. It logs in again only if the server accepts no more sessions (`MaxSessions`), or the
//! login is lost or retired.

use std::fs::Permissions;
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use tokio::process::{Child, Command};
use tokio::sync::Mutex;

use super::session::{Session, wait};
use crate::client::remote::{RUN_FIRST_LINE, Remote};

/// Timeout for logging in, beyond the user's `ConnectTimeout`. The user may have to type a passphrase meanwhile.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(120);
/// Timeout for a step within a login.
pub(super) const SESSION_TIMEOUT: Duration = Duration::from_secs(120);
/// Upper bound on the length of the temporary directory's path. macOS limits a socket's path to 104 bytes, and `ssh`
/// appends 17 to ours.
const TMPDIR_BYTES_MAX: usize = 64;

/// Closes the login and removes the directory `$1` at the end of its input, which is when this process exits for any
/// reason.
const CLEANUP_SCRIPT: &str =
    r#"cat; cd "$1" && ssh -F /dev/null -S control -O exit host; rm -rf "$1""#;

/// Locked while logging in, so that sessions that are waiting for a login share it.
static LOGINS: Mutex<Vec<Login>> = Mutex::const_new(Vec::new());

/// Runs a line on a machine, as [`Session::start`] does. `connect_timeout` applies unless the user has configured one.
pub(crate) async fn start_session(
    remote: &Remote,
    connect_timeout: Duration,
    line: &str,
) -> io::Result<(Session, String)> {
    let mut tried = Vec::new();
    let mut logins = loop {
        let logins = LOGINS.lock().await;
        let untried = logins
            .iter()
            .rfind(|login| login.serves(remote) && !tried.contains(&login.directory));
        let Some(directory) = untried.map(|login| login.directory.clone()) else {
            break logins;
        };
        drop(logins);

        match start_in(&directory, remote, line).await {
            Err(error) if error.kind() != io::ErrorKind::TimedOut => tried.push(directory),
            result => return result,
        }
    };

    // A login may be lost while the command has the terminal, or retries in a loop.
    let is_quiet = logins
        .iter()
        .any(|login| login.machine == remote.authority() && login.is_lost());
    let login = Login::open(remote, connect_timeout, is_quiet).await?;
    let started = start_in(&login.directory, remote, line).await?;
    logins.retain(|other| other.machine != login.machine || !other.is_lost());
    logins.push(login);
    Ok(started)
}

/// Makes the next session on a machine log in again. Running sessions continue.
pub(super) async fn retire(remote: &Remote) {
    for login in LOGINS.lock().await.iter_mut() {
        if login.serves(remote) {
            login.is_retired = true;
        }
    }
}

/// A login to a machine. It is closed when this value is dropped or the process exits.
struct Login {
    /// `[USER@]HOST[:PORT]`.
    machine: String,
    /// Holds the control socket. Other users have no access to it.
    directory: PathBuf,
    is_retired: bool,
    _cleanup: Child,
}

impl Login {
    /// Logs in. Unless `is_quiet`, `ssh` prints its own errors and prompts.
    ///
    /// The user's own master connection is not reused, as it may predate the user's membership in the socket's group.
    async fn open(remote: &Remote, connect_timeout: Duration, is_quiet: bool) -> io::Result<Self> {
        let config = remote.config().await;
        let (directory, cleanup) = private_directory()?;

        let control = control_path(&directory);
        let timeouts = config.missing_timeouts(connect_timeout);
        let mut options = vec!["-fN", "-oControlMaster=yes", "-oControlPersist=2h"];
        options.extend(["-S", &control]);
        options.extend(timeouts.iter().map(String::as_str));
        let mut stderr = Stdio::inherit();
        if is_quiet {
            options.push("-oBatchMode=yes");
            stderr = Stdio::piped();
        }

        let mut ssh = remote.ssh(&options);
        ssh.stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(stderr);
        let ssh = ssh.spawn();
        let ssh = ssh.map_err(|error| io::Error::other(format!("failed to run ssh: {error}")))?;
        let limit = LOGIN_TIMEOUT + config.connect_timeout.unwrap_or_default();
        with_timeout(limit, wait(ssh)).await?;

        Ok(Self {
            machine: remote.authority(),
            directory,
            is_retired: false,
            _cleanup: cleanup,
        })
    }

    fn serves(&self, remote: &Remote) -> bool {
        self.machine == remote.authority() && !self.is_retired && !self.is_lost()
    }

    fn is_lost(&self) -> bool {
        !self.directory.join("control").exists()
    }
}

/// Starts a session in the login that owns `directory`.
async fn start_in(directory: &Path, remote: &Remote, line: &str) -> io::Result<(Session, String)> {
    // If the session is refused, `ssh` falls back to a connection of its own. The proxy command makes that fail.
    let control = control_path(directory);
    let mut ssh = remote.ssh(&["-oControlMaster=no", "-oProxyCommand=false", "-S", &control]);
    // Ctrl-C must not reach the session, as a command may have requests to send after it.
    ssh.arg(RUN_FIRST_LINE)
        .process_group(0)
        .stderr(Stdio::piped());
    with_timeout(SESSION_TIMEOUT, Session::start(ssh, line)).await
}

fn control_path(directory: &Path) -> String {
    format!("{}/control", directory.display()).replace('%', "%%")
}

/// Creates the directory of a login, and the process that cleans up after it.
fn private_directory() -> io::Result<(PathBuf, Child)> {
    let mut parent = std::env::temp_dir();
    if parent.as_os_str().len() > TMPDIR_BYTES_MAX {
        parent = PathBuf::from("/tmp");
    }
    let directory = tempfile::Builder::new()
        .prefix("shoal-")
        .permissions(Permissions::from_mode(0o700))
        .tempdir_in(parent)?;

    let cleanup = Command::new("sh")
        .args(["-c", CLEANUP_SCRIPT, "sh"])
        .arg(directory.path())
        .process_group(0)
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()?;
    Ok((directory.keep(), cleanup))
}

pub(super) async fn with_timeout<T>(
    limit: Duration,
    step: impl Future<Output = io::Result<T>>,
) -> io::Result<T> {
    match tokio::time::timeout(limit, step).await {
        Ok(result) => result,
        Err(_) => Err(io::Error::new(
            io::ErrorKind::TimedOut,
            format!("ssh timed out after {} s", limit.as_secs()),
        )),
    }
}
