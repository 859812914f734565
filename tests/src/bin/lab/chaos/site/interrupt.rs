//! Turns Ctrl-C into an error of the current wait, so that the fault is healed and the cluster is removed.

use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::Result;
use shoal_tests::always;

static IS_INTERRUPTED: AtomicBool = AtomicBool::new(false);

/// Keeps SIGINT, SIGTERM and SIGHUP from ending the process.
pub(super) fn catch_signals() {
    extern "C" fn on_signal(_: libc::c_int) {
        IS_INTERRUPTED.store(true, Ordering::SeqCst);
    }

    for signal in [libc::SIGINT, libc::SIGTERM, libc::SIGHUP] {
        // SAFETY: the handler only stores to an atomic, which is async-signal-safe.
        unsafe { libc::signal(signal, on_signal as *const () as libc::sighandler_t) };
    }
}

/// Fails once one of these signals has arrived.
pub(super) fn check() -> Result<()> {
    always!(!IS_INTERRUPTED.load(Ordering::SeqCst), "interrupted");
    Ok(())
}
