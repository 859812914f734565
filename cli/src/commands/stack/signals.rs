//! The signals that interrupt a command.

use tokio::signal::unix::{SignalKind, signal};

use crate::error::CliError;

/// Waits for SIGINT or SIGTERM. SIGHUP is not handled, since `nohup` may have set it to be ignored.
pub(super) async fn interrupted() -> CliError {
    let mut listeners = [SignalKind::interrupt(), SignalKind::terminate()].map(signal);
    let [Ok(interrupt), Ok(terminate)] = &mut listeners else {
        return CliError::Failed("failed to listen for signals".to_owned());
    };

    let signal = tokio::select! {
        _ = interrupt.recv() => SignalKind::interrupt(),
        _ = terminate.recv() => SignalKind::terminate(),
    };
    // Shells use this exit status for a process that was killed by a signal.
    CliError::Exited(128 + signal.as_raw_value() as u8)
}
