//! The entry points of `tests/fuzz` into this package.

use std::sync::LazyLock;

use futures::FutureExt;
use shoal_proxy::Budget;
use tokio::io::{self, AsyncWriteExt};
use tokio::runtime::{Builder, Runtime};
use tokio::task::{JoinSet, yield_now};

use super::proxy_process::channel;
use super::trunk::{self, Channel};
use super::tunnel;

const BUFFER_BYTES: usize = 1 << 20;
/// The other end's bytes arrive in parts of this size, between which the channels run.
const PART_BYTES: usize = 32;

static RUNTIME: LazyLock<Runtime> = LazyLock::new(|| {
    let built = Builder::new_current_thread().enable_time().build();
    built.expect("a runtime without I/O can always be built")
});

/// Serves a trunk whose other end sends `bytes`. Each of its tunnels echoes what it gets.
pub fn serve_trunk(bytes: &[u8]) {
    let (mut near, far) = io::duplex(BUFFER_BYTES);
    let send = async move {
        for part in bytes.chunks(PART_BYTES) {
            let _ = near.write_all(part).await;
            yield_now().await;
        }
    };

    RUNTIME.block_on(async {
        let tunnels = parking_lot::Mutex::new(JoinSet::new());
        let buffers = Budget::new(BUFFER_BYTES, 1).share();
        let serve = trunk::serve(io::join(far, io::sink()), buffers, |channel| {
            tunnels.lock().spawn(echo(channel));
        });
        tokio::join!(send, serve);

        // This hangs if a tunnel outlives its trunk, and repeats the panic of one.
        tunnels.into_inner().join_all().await;
    });
}

async fn echo(mut channel: Channel) {
    if tunnel::read_request(&mut channel).await.is_ok() {
        let (mut reader, mut writer) = io::split(channel);
        let _ = io::copy(&mut reader, &mut writer).await;
    }
}

/// Reads the messages of a proxy's process that sends `bytes`.
pub fn read_reports(mut bytes: &[u8]) {
    while let Some(Ok(report)) = channel::read_report(&mut bytes).now_or_never() {
        assert!(channel::encode(&report).is_ok());
    }
}
