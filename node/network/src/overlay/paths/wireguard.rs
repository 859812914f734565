//! The WireGuard device. Its private key is generated here and stored only in the device, never on disk.
//!
//! A peer's allowed addresses are its node's shares, so the device drops what a node sends from any other address.

use std::collections::BTreeMap;
use std::io;

use async_trait::async_trait;
use rtnetlink::LinkWireguard;
use shoal_protocol::network::overlay_path::{PathKey, PathKind};
use x25519_dalek::{PublicKey, StaticSecret};

use super::device::{Device, FoundPeer, Peer, Site, interface, random_secret};
use crate::kernel::link_index;
use crate::overlay::router::Block;

mod netlink;
mod settings;
mod userspace;

use netlink::Netlink;
use settings::{Change, Configure};
use userspace::Userspace;

/// Interval of the keepalives that keep a NAT mapping open while no daemon sends probes. Source: wg(8).
const KEEPALIVE_SECONDS: u16 = 25;

/// Maximum number of blocks in one change, as a netlink attribute must be smaller than 64 KiB.
const BLOCKS_MAX: usize = 512;

pub(super) struct WireGuard {
    api: Box<dyn Configure>,
    public_key: PathKey,
}

impl WireGuard {
    /// Opens the device. If there is none, uses the operator's userspace device, or else creates one.
    pub(super) async fn open(site: &Site<'_>, port: u16) -> io::Result<Self> {
        let name = interface(PathKind::WireGuard);
        let userspace = Userspace::find(site.node).await;
        if link_index(site.router.handle(), name).await?.is_none() {
            match link_index(&site.host.handle, &userspace::interface(site.node)).await? {
                Some(index) if userspace.is_some() => {
                    tracing::debug!("moving the userspace WireGuard device into the router");
                    site.host.move_to_router(index, name).await?;
                }
                Some(_) | None => site.create(LinkWireguard::new(name).build()).await?,
            }
        }

        let mut api: Box<dyn Configure> = match userspace {
            Some(userspace) => Box::new(userspace),
            None => Box::new(Netlink::open(name)?),
        };

        let found = api.get().await?;
        if found.port != port {
            api.set(Change::Port(port)).await?;
        }

        let public_key = match found.private_key {
            Some(key) => public_key(key),
            None => set_new_key(api.as_mut()).await?,
        };
        Ok(Self { api, public_key })
    }
}

#[async_trait(?Send)]
impl Device for WireGuard {
    fn key(&self) -> PathKey {
        self.public_key
    }

    async fn replace_key(&mut self) -> io::Result<PathKey> {
        self.public_key = set_new_key(self.api.as_mut()).await?;
        Ok(self.public_key)
    }

    async fn peers(&mut self) -> io::Result<Vec<FoundPeer>> {
        Ok(self.api.get().await?.peers)
    }

    async fn set_peers(&mut self, wanted: &[Peer], earlier: &[Peer]) -> io::Result<()> {
        let found = self.peers().await?;
        let unused = PathKey(random_secret()?);

        // A rejected change must not block the changes for other peers.
        let mut result = Ok(());
        for change in changes(&found, wanted, earlier, unused) {
            match self.api.set(change).await {
                Err(error) if error.kind() == io::ErrorKind::TimedOut => return Err(error),
                other => result = result.and(other),
            }
        }
        result
    }
}

async fn set_new_key(api: &mut dyn Configure) -> io::Result<PathKey> {
    let key = random_secret()?;
    api.set(Change::PrivateKey(key)).await?;
    Ok(public_key(key))
}

fn public_key(private_key: [u8; 32]) -> PathKey {
    PathKey(PublicKey::from(&StaticSecret::from(private_key)).to_bytes())
}

/// Returns the changes that turn the peers that were found into the wanted ones.
///
/// Replacing a peer's list of addresses would leave it empty for a moment. Instead, the addresses that it loses are
/// moved to a dummy peer with the key `unused`, which is then removed.
fn changes(found: &[FoundPeer], wanted: &[Peer], earlier: &[Peer], unused: PathKey) -> Vec<Change> {
    let mut found: BTreeMap<PathKey, &FoundPeer> =
        found.iter().map(|peer| (peer.key, peer)).collect();
    let earlier: BTreeMap<PathKey, _> = earlier
        .iter()
        .map(|peer| (peer.path.key, peer.path))
        .collect();

    let mut lost = Vec::new();
    let mut updates = Vec::new();
    for Peer { path, blocks } in wanted {
        let empty = FoundPeer::new(path.key);
        let found = found.remove(&path.key).unwrap_or(&empty);
        let earlier = earlier.get(&path.key);

        let is_moved =
            earlier.is_some_and(|old| (old.endpoint, old.attempt) != (path.endpoint, path.attempt));
        let needs_endpoint = is_moved || found.endpoint.is_none();
        if needs_endpoint || earlier.is_none_or(|earlier| earlier.is_up != path.is_up) {
            // A keepalive would start the handshake before the other node has this one's key.
            let keepalive_seconds = if path.is_up { KEEPALIVE_SECONDS } else { 0 };
            updates.push(Change::Peer {
                key: path.key,
                endpoint: needs_endpoint.then_some(path.endpoint),
                keepalive_seconds,
            });
        }

        let added: Vec<Block> = blocks.difference(&found.blocks).copied().collect();
        updates.extend(allow(path.key, &added));
        lost.extend(found.blocks.difference(blocks).copied());
    }

    let mut changes: Vec<Change> = allow(unused, &lost).collect();
    changes.extend(found.into_keys().map(Change::Remove));
    if !lost.is_empty() {
        changes.push(Change::Remove(unused));
    }
    changes.extend(updates);
    changes
}

fn allow(key: PathKey, blocks: &[Block]) -> impl Iterator<Item = Change> {
    blocks
        .chunks(BLOCKS_MAX)
        .map(move |blocks| Change::Allow(key, blocks.to_vec()))
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use shoal_control::network::overlay::paths::PathConfig;
    use shoal_protocol::NodeId;

    use super::*;

    const KEY: PathKey = PathKey([1; 32]);
    const UNUSED: PathKey = PathKey([9; 32]);

    #[test]
    fn only_what_differs_is_changed_and_a_learnt_endpoint_stays() {
        let block = |last: u8| -> Block { ([10, 0, 1, last].into(), 30) };
        let endpoint = SocketAddr::from(([192, 0, 2, 1], 2378));
        let peer = |attempt, lasts: [u8; 2]| {
            let kind = PathKind::WireGuard;
            let path = PathConfig {
                node: NodeId(1),
                kind,
                key: KEY,
                endpoint,
                attempt,
                mtu: 1420,
                is_up: true,
            };
            vec![Peer {
                path,
                blocks: lasts.map(block).into(),
            }]
        };
        let learnt = Some(SocketAddr::from(([192, 0, 2, 9], 40_000)));
        let found = [FoundPeer {
            key: KEY,
            endpoint: learnt,
            blocks: [4, 8].map(block).into(),
        }];
        let set = |endpoint| Change::Peer {
            key: KEY,
            endpoint,
            keepalive_seconds: KEEPALIVE_SECONDS,
        };
        let exchange = vec![
            Change::Allow(UNUSED, vec![block(8)]),
            Change::Remove(UNUSED),
            Change::Allow(KEY, vec![block(12)]),
        ];
        for (name, wanted, earlier, want) in [
            ("a resync", peer(0, [4, 8]), peer(0, [4, 8]), vec![]),
            ("a restart", peer(0, [4, 8]), vec![], vec![set(None)]),
            (
                "another attempt",
                peer(1, [4, 8]),
                peer(0, [4, 8]),
                vec![set(Some(endpoint))],
            ),
            ("another share", peer(0, [4, 12]), peer(0, [4, 8]), exchange),
            (
                "removed while no daemon ran",
                vec![],
                vec![],
                vec![Change::Remove(KEY)],
            ),
        ] {
            assert_eq!(changes(&found, &wanted, &earlier, UNUSED), want, "{name}");
        }
    }
}
