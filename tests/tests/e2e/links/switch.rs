//! The test cluster's own links and routers do what other tests rely on. No daemon runs.

use std::net::{SocketAddr, UdpSocket};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use shoal_tests::http;
use shoal_tests::lab::{Driver, Layout, Link, Nat, Node};
use shoal_tests::traffic::{Requests, Route};
use shoal_tests::wait::wait_for;

use crate::{WAIT, cluster};

const PORT: u16 = 7000;

/// Time after which a datagram counts as lost.
const SILENCE: Duration = Duration::from_millis(300);

#[test]
#[ignore = "needs root"]
fn a_link_drops_what_it_is_told_to_and_delays_the_rest() -> Result<()> {
    for layout in [Layout::Namespaces, Layout::NamespacesV6] {
        let lab = cluster(3, Driver::Embedded, |config| config.layout = layout)?;
        let one = Host::new(lab.node(1))?;
        let two = Host::new(lab.node(2))?;
        let perfect = Link::default();
        for (link, bytes, passes) in [
            (
                Link {
                    mtu: Some(1280),
                    ..perfect
                },
                1232,
                true,
            ),
            (
                Link {
                    mtu: Some(1280),
                    ..perfect
                },
                1253,
                false,
            ),
            (
                Link {
                    block_udp: true,
                    ..perfect
                },
                1,
                false,
            ),
            (
                Link {
                    block_node: Some(1),
                    ..perfect
                },
                2,
                false,
            ),
            (
                Link {
                    outage: true,
                    ..perfect
                },
                3,
                false,
            ),
            (
                Link {
                    block_node: Some(3),
                    ..perfect
                },
                1400,
                true,
            ),
        ] {
            two.node.set_link(link)?;
            for (from, to) in [(&one, &two), (&two, &one)] {
                let result = if passes {
                    from.reaches(to, bytes).map(drop)
                } else {
                    from.misses(to, bytes)
                };
                result.with_context(|| format!("{layout:?}, {link:?}"))?;
            }
        }
        for (bytes, nodes) in [(10, &[2][..]), (11, &[2, 3])] {
            lab.cut(nodes)?;
            one.misses(&two, bytes)?;
            lab.heal(&[])?;
            one.reaches(&two, bytes)?;
        }
        two.node.set_link(Link {
            block_udp: true,
            ..Link::wan(100, 0.0, 10.0)
        })?;
        let (client, server) = one
            .node
            .namespace()
            .zip(two.node.namespace())
            .context("no namespaces")?;
        let latencies =
            Requests::start(&Route::new(&client, &server, two.node.address())?)?.stop()?;
        ensure!(latencies[0] >= Duration::from_millis(100), "{latencies:?}");
    }
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn routers_let_in_what_their_kind_allows_and_change_their_address() -> Result<()> {
    let lab = cluster(3, Driver::Embedded, |config| {
        config.use_roles();
        config.nat = [(2, Nat::Masquerade), (3, Nat::OneToOne)].into();
    })?;
    let public = Host::new(lab.node(1))?;
    let home = Host::new(lab.node(2))?;
    let cloud = Host::new(lab.node(3))?;
    public.misses(&home, 1)?;
    let first = home.reaches(&public, 2)?;
    ensure!(
        first == home.address() && first.ip() != home.node.local_address(),
        "seen as {first}"
    );
    public.reaches(&home, 3)?;
    public.reaches(&cloud, 4)?;
    cloud.misses(&home, 5)?;

    let changed = home.node.change_address()?;
    ensure!(
        public.send(first, &home, 6)?.is_none(),
        "the old address still works"
    );
    ensure!(changed != first.ip() && home.reaches(&public, 7)?.ip() == changed);
    home.node.set_nat(Nat::OneToOne)?;
    cloud.reaches(&home, 8).map(drop)
}

/// A node with a UDP socket. Datagrams are told apart by their size.
struct Host<'a> {
    node: Node<'a>,
    socket: UdpSocket,
}

impl<'a> Host<'a> {
    fn new(node: Node<'a>) -> Result<Self> {
        let bind = || Ok(UdpSocket::bind((node.local_address(), PORT))?);
        let socket = http::in_namespace(node.namespace().as_deref(), bind)?;
        socket.set_read_timeout(Some(SILENCE))?;
        Ok(Self { node, socket })
    }

    fn address(&self) -> SocketAddr {
        SocketAddr::new(self.node.address(), PORT)
    }

    /// Returns the address at which `to` sees this host.
    fn reaches(&self, to: &Self, bytes: usize) -> Result<SocketAddr> {
        Ok(wait_for(&format!("{bytes} bytes arrive"), WAIT, || {
            self.send(to.address(), to, bytes)
        })?
        .0)
    }

    fn misses(&self, to: &Self, bytes: usize) -> Result<()> {
        ensure!(
            self.send(to.address(), to, bytes)?.is_none(),
            "{bytes} bytes have arrived"
        );
        Ok(())
    }

    fn send(&self, address: SocketAddr, to: &Self, bytes: usize) -> Result<Option<SocketAddr>> {
        self.socket.send_to(&vec![0; bytes], address)?;
        let mut arrived = std::iter::from_fn(|| to.socket.recv_from(&mut [0; 1500]).ok());
        Ok(arrived.find_map(|(length, source)| (length == bytes).then_some(source)))
    }
}
