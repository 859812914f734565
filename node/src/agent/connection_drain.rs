//! Connection draining for overlay networks: waits for a task's inbound connections to close before it is stopped. They
//! bypass the daemon, so they are read from the kernel's socket table for the container.

use std::collections::BTreeSet;
use std::time::Duration;

use shoal_control::task::PreStop;
use tokio::time::{Instant, sleep};

const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// States of a socket. Source: Linux, `include/net/tcp_states.h`.
const ESTABLISHED: &str = "01";
const SYN_RECV: &str = "03";
/// The client has finished sending, and may be waiting for the response.
const CLOSE_WAIT: &str = "08";
pub(super) const LISTEN: &str = "0A";

/// A row of the kernel's TCP socket table. The port and the state are in hexadecimal.
struct Socket<'a> {
    port: &'a str,
    state: &'a str,
    /// True if both ends have the same IP address.
    is_local: bool,
}

/// Gives all nodes time to learn that the task is stopping, then waits for its remaining connections.
pub(super) async fn wait(pre_stop: PreStop) {
    let deadline = Instant::now() + pre_stop.drain;
    sleep(pre_stop.delay).await;
    let Some(pid) = pre_stop.pid else { return };
    while Instant::now() < deadline && has_clients(&read_socket_tables(pid).await) {
        sleep(POLL_INTERVAL).await;
    }
}

/// Reads the TCP socket tables of a process's network namespace. A table is empty if the process has exited or its
/// address family is disabled.
pub(super) async fn read_socket_tables(pid: u32) -> String {
    read_socket_table(pid, "tcp").await + &read_socket_table(pid, "tcp6").await
}

async fn read_socket_table(pid: u32, name: &str) -> String {
    tokio::fs::read_to_string(format!("/proc/{pid}/net/{name}"))
        .await
        .unwrap_or_default()
}

/// Returns true if another container is connected to a port on which this one listens.
fn has_clients(tables: &str) -> bool {
    let listen_ports: BTreeSet<&str> = sockets(tables)
        .filter(|socket| socket.state == LISTEN)
        .map(|socket| socket.port)
        .collect();

    sockets(tables).any(|socket| {
        matches!(socket.state, ESTABLISHED | SYN_RECV | CLOSE_WAIT)
            && listen_ports.contains(socket.port)
            && !socket.is_local
    })
}

/// Parses the rows of socket tables. Source: proc_net(5).
fn sockets(tables: &str) -> impl Iterator<Item = Socket<'_>> {
    tables.lines().filter_map(|line| {
        let mut fields = line.split_whitespace().skip(1);
        let (local, port) = fields.next()?.split_once(':')?;
        let (remote, _) = fields.next()?.split_once(':')?;
        Some(Socket {
            port,
            state: fields.next()?,
            is_local: local == remote,
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_accepted_connections_of_others_count() {
        let listens =
            "  sl  local_address rem_address   st\n   0: 00000000:0050 00000000:0000 0A 0\n";
        for (name, line, want) in [
            ("a client", "1: 0201000A:0050 0301000A:C000 01 0", true),
            (
                "one that has finished sending",
                "1: 0201000A:0050 0301000A:C000 08 0",
                true,
            ),
            (
                "one that has its answer",
                "1: 0201000A:0050 0301000A:C000 06 0",
                false,
            ),
            (
                "its connection to a database",
                "1: 0201000A:C000 0401000A:1538 01 0",
                false,
            ),
            (
                "its health check",
                "1: 0100007F:0050 0100007F:C000 01 0",
                false,
            ),
            ("none", "", false),
        ] {
            assert_eq!(has_clients(&format!("{listens}{line}")), want, "{name}");
        }
    }
}
