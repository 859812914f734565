//! Reads complete lists of interfaces, addresses, routes, rules and neighbours from the kernel.

use std::io;
use std::pin::pin;
use std::time::Duration;

use futures::{Stream, StreamExt};
use rtnetlink::packet_route::link::LinkMessage;
use rtnetlink::proto::NetlinkProtoError;
use rtnetlink::{Error, Handle};
use tokio::time::sleep;

/// Maximum number of attempts to read a list that keeps changing.
const ATTEMPTS_MAX: u32 = 30;

/// Delay before the second attempt. Each further delay is longer by as much.
const RETRY_DELAY: Duration = Duration::from_millis(5);

/// Returns all interfaces in the namespace of `handle`.
pub async fn links(handle: &Handle) -> io::Result<Vec<LinkMessage>> {
    dump(|| handle.link().dump().execute())
        .await
        .map_err(io::Error::other)
}

/// Returns the entries of the dump that `request` starts. The kernel interrupts a dump when its list changes, for
/// example because a container starts. The dump is then repeated, as it may lack entries.
pub async fn dump<T, S>(request: impl Fn() -> S) -> Result<Vec<T>, Error>
where
    S: Stream<Item = Result<T, Error>>,
{
    for attempt in 1..ATTEMPTS_MAX {
        match collect(request()).await {
            Err(error) if is_transient(&error) => {
                tracing::debug!(attempt, %error, "repeating a netlink dump");
                sleep(RETRY_DELAY * attempt).await;
            }
            result => return result,
        }
    }
    collect(request()).await
}

/// Skips entries that cannot be decoded, so that an unusual interface of another program does not hide all others.
async fn collect<T>(replies: impl Stream<Item = Result<T, Error>>) -> Result<Vec<T>, Error> {
    let mut replies = pin!(replies);
    let mut entries = Vec::new();

    while let Some(reply) = replies.next().await {
        match reply {
            Ok(entry) => entries.push(entry),
            Err(Error::NetlinkProtoError(error @ NetlinkProtoError::MalformedMessage { .. })) => {
                tracing::debug!(%error, "skipping an entry of a netlink dump");
            }
            Err(error) => return Err(error),
        }
    }
    Ok(entries)
}

fn is_transient(error: &Error) -> bool {
    match error {
        Error::IncompleteDump => true,
        // A socket runs one dump at a time, and the kernel may still be sending the interrupted one.
        Error::NetlinkError(error) => error.code == -libc::EBUSY,
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;
    use std::cell::Cell;

    use futures::stream;
    use rtnetlink::packet_core::ErrorMessage;

    use super::*;

    fn refusal(errno: i32) -> Error {
        Error::NetlinkError(ErrorMessage::new(-errno, Vec::new(), Vec::new()))
    }

    /// Runs a dump whose replies depend on the number of the attempt. Also returns how many attempts it took.
    async fn run(replies: fn(u32) -> Vec<Result<u8, Error>>) -> (Result<Vec<u8>, Error>, u32) {
        let attempts = Cell::new(0);
        let result = dump(|| {
            attempts.update(|count| count + 1);
            stream::iter(replies(attempts.get()))
        })
        .await;
        (result, attempts.get())
    }

    #[tokio::test]
    async fn an_interrupted_dump_is_repeated_and_its_entries_are_discarded() {
        let (entries, attempts) = run(|attempt| match attempt {
            1 => vec![Ok(1), Err(Error::IncompleteDump)],
            2 => vec![Err(refusal(libc::EBUSY))],
            _ => vec![Ok(2), Ok(3)],
        })
        .await;

        assert_eq!((entries.unwrap(), attempts), (vec![2, 3], 3));
    }

    #[tokio::test]
    async fn a_list_that_never_stops_changing_is_an_error() {
        let (entries, attempts) = run(|_| vec![Ok(1), Err(Error::IncompleteDump)]).await;

        assert_matches!(entries, Err(Error::IncompleteDump));
        assert_eq!(attempts, ATTEMPTS_MAX);
    }

    #[tokio::test]
    async fn a_refused_dump_is_not_repeated() {
        let (entries, attempts) = run(|_| vec![Err(refusal(libc::EPERM))]).await;

        assert_matches!(entries, Err(Error::NetlinkError(_)));
        assert_eq!(attempts, 1);
    }
}
