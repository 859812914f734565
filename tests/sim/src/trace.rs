//! Prints a run for people to read: the log messages of the decisions, each with the simulated time and the node.

use std::fmt;
use std::io::{self, Write};
use std::sync::Once;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use parking_lot::Mutex;
use shoal_protocol::NodeId;
use tracing_subscriber::EnvFilter;
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::time::FormatTime;

/// Simulated milliseconds of the current event.
static NOW: AtomicU64 = AtomicU64::new(0);

/// Index of the node that handles the current event.
static NODE: AtomicUsize = AtomicUsize::new(0);

/// Identifiers of the nodes, which are printed as `n0`, `n1` and so on.
static NAMES: Mutex<Vec<String>> = Mutex::new(Vec::new());

/// Prints what simulated nodes log from now on, as far as `filter` lets it through; it has the syntax of `RUST_LOG`.
/// Only one simulation at a time can be printed.
///
/// # Errors
/// Fails if the filter is invalid.
pub fn enable(filter: &str) -> anyhow::Result<()> {
    let lines = tracing_subscriber::fmt()
        .with_env_filter(EnvFilter::try_new(filter)?)
        .with_timer(SimulatedTimer);
    lines
        .with_level(false)
        .with_target(false)
        .with_ansi(false)
        .with_writer(|| NodeNamingWriter)
        .init();
    Ok(())
}

/// Environment variable that prints every simulation, in tests as well. Its value is the filter for [`enable`].
const VARIABLE: &str = "SHOAL_SIM_LOG";

/// Calls [`enable`] if the environment asks for it.
pub(super) fn enable_from_env() {
    static ONCE: Once = Once::new();
    if let Ok(filter) = std::env::var(VARIABLE) {
        ONCE.call_once(|| enable(&filter).expect("SHOAL_SIM_LOG is a filter such as debug"));
    }
}

/// Sets the time and the node for the messages that follow.
pub(super) fn at(ms: u64, node: usize) {
    NOW.store(ms, Ordering::Relaxed);
    NODE.store(node, Ordering::Relaxed);
}

/// Sets the names of the nodes of a new simulation.
pub(super) fn name(nodes: impl Iterator<Item = NodeId>) {
    *NAMES.lock() = nodes.map(|node| node.to_string()).collect();
}

struct SimulatedTimer;

impl FormatTime for SimulatedTimer {
    fn format_time(&self, line: &mut Writer<'_>) -> fmt::Result {
        let ms = NOW.load(Ordering::Relaxed);
        let node = NODE.load(Ordering::Relaxed);
        write!(line, "{:>4}.{:03} n{node}", ms / 1000, ms % 1000)
    }
}

struct NodeNamingWriter;

impl Write for NodeNamingWriter {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let mut text = String::from_utf8_lossy(line).into_owned();
        for (at, name) in NAMES.lock().iter().enumerate() {
            text = text.replace(name.as_str(), &format!("n{at}"));
        }
        io::stdout().write_all(text.as_bytes())?;
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        io::stdout().flush()
    }
}
