//! Detects that another process has removed the engine's NAT rules, as `nft flush ruleset` does.
//!
//! The engine then serves ports in host mode through its proxy, which hides the addresses of clients, and containers on
//! its bridge reach no other machines. Only the engine can restore these rules, and it does so when it starts.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use shoal_network::kernel::nft;
use shoal_network::netlink_monitor::NetlinkMonitor;
use tokio::time::sleep;
use tokio_util::task::AbortOnDropHandle;

/// Interval at which the rules are checked even without a change notification.
const CHECK_INTERVAL: Duration = Duration::from_secs(30);

/// Watches the engine's NAT rules until it is dropped.
pub(super) struct EngineNat {
    state: Arc<Mutex<State>>,
    _watcher: AbortOnDropHandle<()>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum State {
    /// The engine may use iptables-legacy, set no rules at all, or run on another machine.
    #[default]
    NeverSeen,
    Present,
    Removed,
}

impl EngineNat {
    /// Starts to watch on the current tokio runtime.
    pub(super) fn watch() -> Self {
        let state = Arc::default();
        let watcher = tokio::spawn(follow_changes(Arc::clone(&state)));
        Self {
            state,
            _watcher: AbortOnDropHandle::new(watcher),
        }
    }

    /// Returns a message for operators while the rules are missing.
    pub(super) fn problem(&self) -> Option<String> {
        (*self.state.lock() == State::Removed).then(|| {
            "another process has removed Docker Engine's firewall rules, so ports in host mode hide their clients and \
             some containers reach no other machines: run 'systemctl restart docker'"
                .to_owned()
        })
    }
}

async fn follow_changes(state: Arc<Mutex<State>>) {
    let mut monitor = NetlinkMonitor::nftables();
    loop {
        match nft("list chains\n").await {
            Ok(chains) => {
                let mut state = state.lock();
                *state = state.after(&chains);
            }
            // This is expected on a machine without nftables.
            Err(error) => tracing::debug!(%error, "failed to check the engine's NAT rules"),
        }

        tokio::select! {
            () = monitor.changed() => {}
            () = sleep(CHECK_INTERVAL) => {}
        }
    }
}

impl State {
    /// Returns the next state, given the output of `list chains`.
    fn after(self, chains: &str) -> Self {
        // The first is the table of the engine's iptables backend, and the second that of its nftables backend.
        let is_present = chains.split("table ").any(|table| {
            (table.starts_with("ip nat ") && table.contains("chain DOCKER "))
                || table.starts_with("ip docker-bridges ")
        });

        match self {
            _ if is_present => Self::Present,
            Self::NeverSeen => Self::NeverSeen,
            Self::Present | Self::Removed => Self::Removed,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_rules_that_were_seen_can_be_missing() {
        let iptables = "table ip nat {\n\tchain DOCKER {\n\t}\n}\n";
        let nftables = "table ip docker-bridges {\n\tchain nat-prerouting-and-output {\n\t}\n}\n";
        let others = "table ip nat {\n\tchain POSTROUTING {\n\t}\n}\ntable ip filter {\n\tchain DOCKER {\n\t}\n}\n";

        let mut state = State::default();
        for (chains, want) in [
            (others, State::NeverSeen),
            (iptables, State::Present),
            ("", State::Removed),
            (others, State::Removed),
            (nftables, State::Present),
        ] {
            state = state.after(chains);
            assert_eq!(state, want, "{chains}");
        }
    }
}
