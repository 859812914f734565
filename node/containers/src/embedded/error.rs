//! Adds context to errors, and turns them into [`DriverError`]s.

use std::io;

use crate::driver::DriverError;

/// Returns a function for `map_err`. `what` is the message's prefix, such as `failed to remove container`.
pub(super) fn failed<E: Into<Box<dyn std::error::Error + Send + Sync>>>(
    what: &str,
) -> impl FnOnce(E) -> DriverError {
    let what = what.to_owned();
    move |error| DriverError::Failed {
        what,
        source: error.into(),
    }
}

/// Runs I/O on a blocking thread. `what` is the prefix of its error message.
pub(super) async fn blocking<T: Send + 'static>(
    what: &str,
    call: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> Result<T, DriverError> {
    tokio::task::spawn_blocking(call)
        .await
        .map_err(failed(what))?
        .map_err(failed(what))
}
