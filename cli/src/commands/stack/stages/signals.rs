//! The signals that interrupt a command. SIGHUP is not handled, since `nohup` may have set it to be ignored.

use std::pin::pin;

use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::error::CliError;

/// Receives SIGINT and SIGTERM from its creation on, so none is lost between two stages.
pub(crate) struct Signals {
    interrupt: Signal,
    terminate: Signal,
    /// A signal that has arrived during work which had to finish.
    deferred: Option<CliError>,
}

impl Signals {
    pub(crate) fn listen() -> Result<Self, CliError> {
        let listen = |kind| {
            signal(kind)
                .map_err(|error| CliError::Failed(format!("failed to listen for signals: {error}")))
        };
        Ok(Self {
            interrupt: listen(SignalKind::interrupt())?,
            terminate: listen(SignalKind::terminate())?,
            deferred: None,
        })
    }

    /// Waits for a signal, and returns the error with which the command exits.
    pub(crate) async fn next(&mut self) -> CliError {
        if let Some(signal) = self.deferred.take() {
            return signal;
        }

        let signal = tokio::select! {
            _ = self.interrupt.recv() => SignalKind::interrupt(),
            _ = self.terminate.recv() => SignalKind::terminate(),
        };
        // Shells use this exit status for a process that was killed by a signal.
        CliError::Exited(128 + signal.as_raw_value() as u8)
    }

    /// Runs work that a signal cancels.
    pub(crate) async fn interrupt<T>(
        &mut self,
        work: impl Future<Output = Result<T, CliError>>,
    ) -> Result<T, CliError> {
        tokio::select! {
            biased;
            signal = self.next() => Err(signal),
            result = work => result,
        }
    }

    /// Runs work that only a second signal cancels. The first one is kept for [`Self::next`].
    pub(crate) async fn defer<T>(
        &mut self,
        work: impl Future<Output = Result<T, CliError>>,
    ) -> Result<T, CliError> {
        let mut work = pin!(work);
        let first = tokio::select! {
            result = &mut work => return result,
            signal = self.next() => signal,
        };

        let result = self.interrupt(work).await;
        self.deferred = Some(first);
        result
    }
}
