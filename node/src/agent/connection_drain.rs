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
/// The client has finished sending, and may wait for its answer.
const CLOSE_WAIT: &str = "08";
pub(super) const LISTEN: &str = "0A";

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
    let read = async |name: &str| {
        tokio::fs::read_to_string(format!("/proc/{pid}/net/{name}"))
            .await
            .unwrap_or_default()
    };
    read("tcp").await + &read("tcp6").await
}

/// Returns true if another container is connected to a port on which this one listens. Source: proc_net(5).
fn has_clients(tables: &str) -> bool {
    let sockets = || {
        tables.lines().filter_map(|line| {
            let mut fields = line.split_whitespace().skip(1);
            let (local, port) = fields.next()?.split_once(':')?;
            let (remote, _) = fields.next()?.split_once(':')?;
            Some((port, fields.next()?, local == remote))
        })
    };
    let listen_ports: BTreeSet<&str> = sockets()
        .filter(|(_, state, _)| *state == LISTEN)
        .map(|(port, ..)| port)
        .collect();
    sockets().any(|(port, state, is_local)| {
        matches!(state, ESTABLISHED | SYN_RECV | CLOSE_WAIT)
            && listen_ports.contains(port)
            && !is_local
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
