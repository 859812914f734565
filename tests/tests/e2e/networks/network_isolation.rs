//! The guarantees of a network in addition to names: which tasks and machines reach each other, what is visible on the
//! wire, and that the network has other addresses than the nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4, TcpStream};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use rustix::net::sockopt::{Timeout, set_socket_timeout};
use rustix::net::{AddressFamily, SocketType, bind, connect, socket};
use shoal_tests::lab::{IMAGE, Lab};
use shoal_tests::wait::wait_until;
use shoal_tests::{dns, http};

use crate::containers::leftovers::output;
use crate::intrusion_checks::{MARKER, check_wire, listen};
use crate::networks::overlay::{Place, wait_found};
use crate::{CREATE, PUBLISHED, WAIT, check, formed};

/// Time after which a connection that must not succeed counts as blocked.
const BLOCKED_AFTER: Duration = Duration::from_secs(2);

/// An address of the network that no task has.
const FORGED: Ipv4Addr = Ipv4Addr::new(10, 79, 0, 99);

/// Number of repetitions of a text on the wire, because a text that is split over two frames is not found.
const REPEATS: usize = 50;

fn check_isolation(lab: &Lab) -> Result<()> {
    let shoal = lab.node(1).shoal();
    let create = [
        "network",
        "create",
        "-d",
        "overlay",
        "--opt",
        "com.docker.network.driver.mtu=1300",
        "same",
        "--subnet",
    ];
    let warning = shoal
        .run(&[&create[..], &["10.78.0.0/24"]].concat())?
        .stderr;
    ensure!(
        warning.contains("overlaps with 10.78.0.0/24, which the machine of node n"),
        "{warning}"
    );
    shoal.ok(&["network", "rm", "same"])?;

    shoal.ok(&[&create[..], &["10.79.0.0/24"]].concat())?;
    shoal.ok(&["network", "create", "-d", "overlay", "--internal", "inner"])?;
    shoal.ok(&["network", "create", "-d", "overlay", "outer"])?;

    let create = |name: &str, rest: &[&str]| {
        shoal.ok(&[&CREATE[..], &["--name", name], rest, &[IMAGE]].concat())
    };
    let ports = format!("{PUBLISHED}:80");
    create(
        "http",
        &[
            "--mode",
            "global",
            "--network",
            "name=same,alias=shop",
            "-p",
            &ports,
        ],
    )?;
    create(
        "each",
        &[
            "--mode",
            "global",
            "--network",
            "same",
            "--endpoint-mode",
            "dnsrr",
        ],
    )?;
    create(
        "shut",
        &["--constraint", "node.hostname==n1", "--network", "inner"],
    )?;
    create(
        "open",
        &["--constraint", "node.hostname==n1", "--network", "outer"],
    )?;
    let http = wait_found(lab, "http", 2)?;
    let each = wait_found(lab, "each", 2)?;
    let shut = wait_found(lab, "shut", 1)?;
    let open = wait_found(lab, "open", 1)?;

    http.values()
        .try_for_each(|place| place.check_names(&http, &each))?;
    http.values()
        .try_for_each(|place| place.check_source_address(&http))?;
    http.values()
        .try_for_each(|place| place.check_mtu("1300"))?;

    let other = SocketAddr::new(lab.node(2).address(), 2377);
    let reaches = |places: &BTreeMap<String, Place>, limit| {
        let namespace = places.values().next().map(|place| place.namespace.clone());
        http::in_namespace(namespace.as_deref(), || {
            Ok(TcpStream::connect_timeout(&other, limit).is_ok())
        })
    };
    ensure!(
        reaches(&open, WAIT)?,
        "a task does not reach other machines"
    );
    ensure!(
        !reaches(&shut, BLOCKED_AFTER)?,
        "a task of an internal network reaches other machines"
    );

    let places: Vec<&Place> = http.values().collect();
    check_spoofing_is_blocked(places[0], places[1].address)?;
    check_spoofing_is_blocked(places[1], places[0].address)?;

    let capture = listen(lab)?;
    for _ in 0..REPEATS {
        places[0].request(places[1].address, &format!("/bytes?n=1&{MARKER}"))?;
    }
    check_wire(lab, capture, &[1])
}

impl Place {
    fn request(&self, address: Ipv4Addr, path: &str) -> Result<http::Answer> {
        http::in_namespace(Some(&self.namespace), || {
            http::get(SocketAddr::new(address.into(), 80), path, WAIT)
        })
    }

    /// Checks the size of packets that the user chose for the network.
    fn check_mtu(&self, mtu: &str) -> Result<()> {
        let link = output(&self.namespace, &["ip", "link", "show", "eth0"])?;
        ensure!(link.contains(&format!(" mtu {mtu} ")), "not {mtu}: {link}");
        Ok(())
    }

    /// Checks aliases, names of services without a virtual address, and names of tasks in both directions.
    fn check_names(
        &self,
        http: &BTreeMap<String, Place>,
        each: &BTreeMap<String, Place>,
    ) -> Result<()> {
        let addresses = |of: &BTreeMap<String, Place>| {
            Some(
                of.values()
                    .map(|place| place.address)
                    .collect::<BTreeSet<_>>(),
            )
        };
        ensure!(
            self.resolve("shop")? == self.resolve("http")?,
            "the alias means something else"
        );
        ensure!(
            self.resolve("tasks.shop")? == addresses(http),
            "the alias means other tasks"
        );
        ensure!(
            self.resolve("each")? == addresses(each),
            "a service without a virtual address is not found"
        );

        for (task, place) in http {
            let name =
                http::in_namespace(Some(&self.namespace), || dns::name_of(place.address, WAIT))?;
            let name = name.with_context(|| format!("{} has no name", place.address))?;
            ensure!(
                name.starts_with("http.") && name.ends_with(&format!("{task}.same")),
                "{task} is called {name}"
            );
            ensure!(
                self.resolve(&name)? == Some(BTreeSet::from([place.address])),
                "{name} is not found"
            );
        }
        Ok(())
    }

    /// Checks that tasks see their client's address, whether they are called by their own address or by that of their
    /// service.
    fn check_source_address(&self, tasks: &BTreeMap<String, Place>) -> Result<()> {
        for place in tasks.values() {
            let seen = self.source_seen_by(place.address)?;
            ensure!(
                seen == self.address.to_string(),
                "{} is seen as {seen}",
                self.address
            );
        }

        let shared = self.virtual_address("http")?;
        // One of the two tasks is the client itself. It sees its router's address in place of its own.
        let mut seen = BTreeSet::new();
        wait_until("both tasks answered at the virtual address", WAIT, || {
            seen.insert(self.source_seen_by(shared)?);
            Ok(seen.len() == 2)
        })?;
        ensure!(
            seen.contains(&self.address.to_string()),
            "{} is seen as {seen:?}",
            self.address
        );
        Ok(())
    }

    /// Returns the source address that the task at `address` sees in a request from this container.
    fn source_seen_by(&self, address: Ipv4Addr) -> Result<String> {
        let seen = self
            .request(address, "/client")?
            .fields()
            .remove("Client")
            .context("no client")?;
        Ok(seen
            .rsplit_once(':')
            .unwrap_or_default()
            .0
            .trim_matches(['[', ']'])
            .trim_start_matches("::ffff:")
            .to_owned())
    }
}

/// Checks that packets with a forged source address are dropped.
fn check_spoofing_is_blocked(place: &Place, to: Ipv4Addr) -> Result<()> {
    http::in_namespace(Some(&place.namespace), || {
        let added = Command::new("ip")
            .args(["addr", "add", &format!("{FORGED}/32"), "dev", "eth0"])
            .status()?;
        ensure!(added.success(), "no second address");

        ensure!(
            can_connect(place.address, to, WAIT)?,
            "{to} does not answer {}",
            place.address
        );
        ensure!(
            !can_connect(FORGED, to, BLOCKED_AFTER)?,
            "{to} answers an address that its asker does not have"
        );
        Ok(())
    })
}

fn can_connect(from: Ipv4Addr, to: Ipv4Addr, limit: Duration) -> Result<bool> {
    let socket = socket(AddressFamily::INET, SocketType::STREAM, None)?;
    set_socket_timeout(&socket, Timeout::Send, Some(limit))?;
    bind(&socket, &SocketAddrV4::new(from, 0))?;
    Ok(connect(&socket, &SocketAddrV4::new(to, 80)).is_ok())
}

mod central {
    use super::*;

    #[test]
    #[ignore = "needs root"]
    fn a_network_keeps_others_out() -> Result<()> {
        let cluster = formed(2)?;
        check(&cluster, check_isolation(&cluster))
    }
}
