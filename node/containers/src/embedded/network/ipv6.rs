//! IPv6 forwarding on the host, by the same rules as in [`super::nat`]. It begins with the first container that has
//! IPv6, so other machines keep their settings.

use std::{fs, io};

use shoal_network::kernel::nft;

use super::Network;
use super::forward_chain::{Chain, Forwarding, engine_rules, shared_rules};
use super::nat::{Rules, listing};

const SETTINGS: &str = "/proc/sys/net/ipv6/conf";

/// The state of IPv6 forwarding.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Ipv6Forwarding {
    is_wanted: bool,
    /// `None` until it is set up.
    mode: Option<Forwarding>,
}

impl Network {
    /// Lets containers reach other hosts by IPv6. After a failure, the repair of the rules tries again.
    pub(crate) async fn enable_ipv6_egress(&self) {
        let rules = self.rules.lock().await;
        let was_wanted = std::mem::replace(&mut self.ipv6.lock().is_wanted, true);
        if was_wanted || !matches!(*rules, Rules::Set(_)) {
            return;
        }

        if let Err(error) = self.forward_ipv6().await {
            tracing::warn!(%error, "failed to turn on IPv6 forwarding; retrying");
        }
    }

    /// Completes the shared chain, and only then turns on forwarding. The node's own rules must be set and locked.
    pub(super) async fn forward_ipv6(&self) -> io::Result<()> {
        let state = *self.ipv6.lock();
        if !state.is_wanted {
            return Ok(());
        }

        let is_forwarding = is_forwarding()?;
        let chain = Chain::read(&listing(nft("list chain ip6 filter FORWARD\n").await)?);
        let mode = Forwarding::detect(is_forwarding, state.mode, &chain);

        let bridges = self.other_bridges().await?;
        let mut rules = shared_rules(&chain, is_forwarding, mode, &bridges);
        if mode == Forwarding::ContainersOnly && !bridges.is_empty() {
            let engine_table = listing(nft("list table ip6 docker-bridges\n").await)?;
            rules += &engine_rules(&chain, &engine_table, &bridges);
        }
        if !rules.is_empty() {
            nft(&rules.replace(" ip filter ", " ip6 filter ")).await?;
        }

        if !is_forwarding {
            tracing::info!("turning on IPv6 forwarding for containers");
            keep_router_advertisements()?;
            fs::write(format!("{SETTINGS}/all/forwarding"), "1")?;
        }
        self.ipv6.lock().mode = Some(mode);
        Ok(())
    }
}

fn is_forwarding() -> io::Result<bool> {
    Ok(fs::read_to_string(format!("{SETTINGS}/all/forwarding"))?.trim() != "0")
}

/// Makes this machine accept router advertisements even when it forwards IPv6, which would otherwise cost it its default
/// route. Source: Linux, `Documentation/networking/ip-sysctl.rst`, `accept_ra`.
pub(crate) fn keep_router_advertisements() -> io::Result<()> {
    if is_forwarding()? {
        return Ok(()); // the operator enabled forwarding, and so has decided on `accept_ra` too
    }

    for entry in fs::read_dir(SETTINGS)? {
        let interface = entry?;
        // Change only existing interfaces. Future ones may belong to containers, whose advertisements must be ignored.
        let name = interface.file_name();
        if name == "all" || name == "default" {
            continue;
        }

        // The read fails if the interface has been removed in the meantime.
        let setting = interface.path().join("accept_ra");
        if fs::read_to_string(&setting).is_ok_and(|value| value.trim() == "1") {
            fs::write(&setting, "2")?;
        }
    }
    Ok(())
}
