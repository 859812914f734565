//! The user's terminal while a remote process uses it.

use std::io;

use rustix::stdio::{stdin, stdout};
use rustix::termios::{OptionalActions, Termios, tcgetattr, tcgetwinsize, tcsetattr};
use tokio::signal::unix::{SignalKind, signal};

use crate::error::CliError;

/// A terminal in raw mode: it forwards keys at once and does not echo them. Dropping this value restores the terminal.
pub(crate) struct RawTerminal {
    original: Termios,
}

impl RawTerminal {
    /// Switches the terminal of standard input to raw mode.
    pub(crate) fn open() -> io::Result<Self> {
        let original = tcgetattr(stdin())?;
        let mut raw = original.clone();
        raw.make_raw();
        tcsetattr(stdin(), OptionalActions::Now, &raw)?;
        Ok(Self { original })
    }
}

impl Drop for RawTerminal {
    fn drop(&mut self) {
        // This fails if the terminal is gone, and there is nothing to restore then.
        let _ = tcsetattr(stdin(), OptionalActions::Now, &self.original);
    }
}

/// Returns the rows and columns of the terminal of standard output; `None` if it is not a terminal.
pub(crate) fn size() -> Option<(u16, u16)> {
    tcgetwinsize(stdout())
        .ok()
        .map(|size| (size.ws_row, size.ws_col))
}

/// Waits for a signal that would terminate this process, so that it can clean up first.
pub(crate) async fn signalled() -> Result<(), CliError> {
    let mut listeners = [
        SignalKind::interrupt(),
        SignalKind::terminate(),
        SignalKind::hangup(),
    ]
    .map(signal);
    let [Ok(interrupt), Ok(terminate), Ok(hangup)] = &mut listeners else {
        return Err(CliError::Failed("failed to listen for signals".to_owned()));
    };

    let signal = tokio::select! {
        _ = interrupt.recv() => SignalKind::interrupt(),
        _ = terminate.recv() => SignalKind::terminate(),
        _ = hangup.recv() => SignalKind::hangup(),
    };
    // Shells use this exit status for a process that was killed by a signal.
    Err(CliError::Exited(128 + signal.as_raw_value() as u8))
}
