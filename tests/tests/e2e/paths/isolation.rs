//! What does not get through on the kernel's paths, and what can be read on the wire.

use std::net::Ipv4Addr;

use anyhow::{Context, Result, ensure};
use shoal_tests::capture::Capture;
use shoal_tests::lab::Lab;
use shoal_tests::wait::wait_until;

use super::{Network, PATHS, arrives, socket, with_cluster};
use crate::WAIT;
use crate::containers::leftovers::{output, router};
use crate::networks::reach;

#[test]
#[ignore = "needs root"]
fn tasks_reach_their_own_networks_alone_on_each_path() -> Result<()> {
    PATHS.into_iter().try_for_each(|path| {
        with_cluster(
            2,
            |_| {},
            |lab| {
                reach::create(lab, path.flags())?;
                lab.nodes()
                    .try_for_each(|node| path.wait_for(node, 1).map(drop))?;
                reach::check_matrix(lab)
            },
        )
    })
}

/// Guards against CVE-2023-28840, CVE-2023-28841 and CVE-2023-28842: an encrypted network sends or accepts plain VXLAN.
#[test]
#[ignore = "needs root"]
fn a_node_sends_only_from_its_own_addresses_and_only_while_it_is_a_member() -> Result<()> {
    with_cluster(
        3,
        |_| {},
        |lab| {
            let networks = Network::both(lab, &[])?;
            for path in PATHS {
                lab.nodes()
                    .try_for_each(|node| path.wait_for(node, 2).map(drop))?;
            }
            let texts = [
                "a text in the encrypted network",
                "a text in the plain network",
            ];
            let capture = Capture::start(lab, &texts)?;
            for (network, text) in networks.iter().zip(texts) {
                ensure!(passes(network, text)?, "{text} was lost");
            }
            let hits = capture.stop()?.hits;
            ensure!(
                hits[0] == 0 && hits[1] > 0,
                "readable on the wire: {hits:?}"
            );

            // From here on the second node does not follow the rules, and never learns that it is removed.
            lab.node(2).kill_daemon()?;
            for network in &networks {
                for (owner, is_allowed) in [(2, false), (0, false), (1, true)] {
                    let source = network.tasks[owner].address;
                    rewrite_source(lab, network, source)?;
                    ensure!(
                        passes(network, "text")? == is_allowed,
                        "{:?} from {source}",
                        network.path
                    );
                }
            }
            refuses_encrypted_network_in_vxlan(lab, &networks[0], &networks[1])?;

            lab.node(1).shoal().ok(&["node", "rm", "--force", "n2"])?;
            for network in &networks {
                println!(
                    "{:?} was closed after {:.1?}",
                    network.path,
                    network.path.wait_for(lab.node(1), 1)?
                );
                ensure!(
                    !passes(network, "text")?,
                    "a removed node gets through by {:?}",
                    network.path
                );
            }
            Ok(())
        },
    )
}

/// Returns whether a datagram from the second node's task reaches that of the first.
fn passes(network: &Network, text: &str) -> Result<bool> {
    let [server, client] = network.ends();
    arrives(
        &socket(client, client.address)?,
        &socket(server, server.address)?,
        text.as_bytes(),
    )
}

/// Lets the second node's router change the source address of a network's datagrams.
fn rewrite_source(lab: &Lab, network: &Network, source: Ipv4Addr) -> Result<()> {
    let rule = format!(
        "oifname {} meta l4proto udp ip saddr set {source}",
        network.device()
    );
    let chain = format!("chain out {{ type filter hook postrouting priority 200; {rule}; }}");
    let rules = format!("table ip test {{}}\ndelete table ip test\ntable ip test {{\n{chain}\n}}");
    output(&router(lab.node(2))?, &["nft", &rules]).map(drop)
}

fn refuses_encrypted_network_in_vxlan(
    lab: &Lab,
    encrypted: &Network,
    plain: &Network,
) -> Result<()> {
    let router = router(lab.node(2))?;
    output(&router, &["nft", "delete table ip test"])?;
    let route = output(
        &router,
        &["ip", "route", "get", &plain.tasks[0].address.to_string()],
    )?;
    let gateway = route.split_whitespace().nth(2).context("no gateway")?;
    let server = encrypted.tasks[0].address.to_string();
    let change = |verb| {
        output(
            &router,
            &[
                "ip",
                "route",
                verb,
                &server,
                "via",
                gateway,
                "dev",
                plain.device(),
                "onlink",
            ],
        )
    };
    change("prepend")?;
    ensure!(
        !passes(encrypted, "text")?,
        "an encrypted network accepts plain VXLAN"
    );
    change("delete")?;
    wait_until("WireGuard still works", WAIT, || passes(encrypted, "text")).map(drop)
}
