//! A cluster with its own CA and DNS server: Debian's pebble, on the switch of a network without a way out.

use std::fs;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use shoal_tests::lab::{Driver, IMAGE, repository};
use shoal_tests::shoal::text;
use shoal_tests::wait::{wait_for, wait_until};

use super::site::{Running, Site};
use crate::{WAIT, check, cluster};

/// The address of the switch.
const ADDRESS: &str = "10.78.0.254";

/// The CA, and the site `www.test`, which resolves to node 3. Node 1 holds the catalog lease at first.
pub(super) struct Pebble<'a> {
    pub(super) site: Site<'a>,
    /// The CA's processes; without them it is out of reach.
    pub(super) servers: Vec<Running>,
}

/// Runs a test on three nodes. `config` has further settings of pebble.
pub(super) fn with_pebble(
    managers: usize,
    config: Value,
    test: impl FnOnce(&mut Pebble<'_>) -> Result<()>,
) -> Result<()> {
    let lab = cluster(3, Driver::Embedded, |config| {
        config.managers = Some(managers)
    })?;
    let site = Site {
        lab: &lab,
        name: "www",
        node: 3,
    };
    // The test has mounts of its own, which its daemons inherit.
    fs::write(site.file("resolv.conf"), format!("nameserver {ADDRESS}\n"))?;
    rustix::mount::mount_bind(site.file("resolv.conf"), "/etc/resolv.conf")?;
    let unused = "-defaultIPv4= -defaultIPv6= -http01= -https01= -tlsalpn01=";
    let _dns = site.spawn(site.command(
        "pebble-challtestsrv",
        &format!("-dns01 {ADDRESS}:53 {unused}"),
    ))?;
    lab.form()?;
    lab.load_image()?;
    check(
        &lab,
        Pebble::start(site, config).and_then(|mut pebble| test(&mut pebble)),
    )
}

impl<'a> Pebble<'a> {
    fn start(site: Site<'a>, mut config: Value) -> Result<Self> {
        let made = rcgen::generate_simple_self_signed([ADDRESS.to_owned()])?;
        fs::write(site.file("acme.pem"), made.cert.pem())?;
        fs::write(site.file("acme.key"), made.signing_key.serialize_pem())?;
        config["listenAddress"] = format!("{ADDRESS}:14000").into();
        config["managementListenAddress"] = format!("{ADDRESS}:15000").into();
        config["certificate"] = "acme.pem".into();
        config["privateKey"] = "acme.key".into();
        config["httpPort"] = 80.into();
        fs::write(
            site.file("pebble.json"),
            json!({"pebble": config}).to_string(),
        )?;
        let mut server = site.command("sh", "-c");
        server.arg(format!(
            "exec pebble -config pebble.json -dnsserver {ADDRESS}:53 >pebble.log"
        ));
        server.envs([
            ("PEBBLE_VA_NOSLEEP", "1"),
            ("PEBBLE_AUTHZREUSE", "0"),
            ("PEBBLE_WFE_NONCEREJECT", "5"),
        ]);
        let mut faults = site.command("/usr/bin/python3", "");
        faults
            .arg(repository().join("tests/https/acme_faults.py"))
            .arg(ADDRESS);
        faults.stderr(fs::File::create(site.file("requests.log"))?);
        let pebble = Self {
            site,
            servers: vec![site.spawn(server)?, site.spawn(faults)?],
        };
        wait_until("pebble answers", WAIT, || {
            pebble.curl(&format!(
                "-o pebble-root.pem https://{ADDRESS}:15000/roots/0"
            ))?;
            Ok(pebble
                .curl(&format!("https://{ADDRESS}/dir"))?
                .contains("newOrder"))
        })?;
        pebble.resolve(&[&site.address().to_string()])?;
        let root = site.file("acme.pem");
        pebble.shoal(&format!(
            "route config --acme-directory https://{ADDRESS}/dir --acme-root {}",
            root.display()
        ))?;
        Ok(pebble)
    }

    /// Runs `shoal` on the first node that is up.
    pub(super) fn shoal(&self, line: &str) -> Result<String> {
        Site {
            node: self
                .site
                .lab
                .running()
                .next()
                .context("no node is up")?
                .index,
            ..self.site
        }
        .shoal(line)
    }

    /// Creates the site's service on node 3.
    pub(super) fn deploy(&self, options: &str) -> Result<String> {
        self.shoal(&format!(
            "service create -d --name www --constraint node.hostname==n3 --http www.test:80{options} {IMAGE}"
        ))
    }

    /// Replaces the A and AAAA records of the site.
    pub(super) fn resolve(&self, addresses: &[&str]) -> Result<()> {
        let (v6, v4): (Vec<&str>, Vec<&str>) =
            addresses.iter().partition(|address| address.contains(':'));
        for (kind, addresses) in [("aaaa", v6), ("a", v4)] {
            let body = json!({"host": "www.test", "addresses": addresses});
            self.curl(&format!("-d {body} http://{ADDRESS}:8055/clear-{kind}"))?;
            if !addresses.is_empty() {
                self.curl(&format!("-d {body} http://{ADDRESS}:8055/add-{kind}"))?;
            }
        }
        Ok(())
    }

    /// Returns the kind of each order, and its time in seconds.
    pub(super) fn orders(&self) -> (Vec<String>, Vec<f64>) {
        let log = fs::read_to_string(self.site.file("orders")).unwrap_or_default();
        let orders = log.lines().filter_map(|line| line.split_once(' '));
        orders
            .filter_map(|(kind, time)| Some((kind.to_owned(), time.parse::<f64>().ok()?)))
            .unzip()
    }

    /// Waits until all nodes that are up serve one certificate from pebble other than `former`. Returns its serial.
    pub(super) fn wait_served(&self, former: &str) -> Result<String> {
        self.wait_served_by("pebble-root.pem", former)
    }

    pub(super) fn wait_served_by(&self, root: &str, former: &str) -> Result<String> {
        let serial_at = |node| -> Result<String> {
            let output = Site { node, ..self.site }.curl(
                &format!("--cacert {root} -w %{{certs}}"),
                "/.well-known/shoal/health",
            )?;
            let serial = output
                .lines()
                .find_map(|line| line.strip_prefix("Serial Number:"));
            Ok(serial
                .context("curl shows no certificate")?
                .replace(':', ""))
        };
        let served = wait_for("a new certificate is served", WAIT * 2, || {
            let mut serials = self
                .site
                .lab
                .running()
                .map(|node| serial_at(node.index))
                .collect::<Result<Vec<_>>>()?;
            serials.dedup();
            Ok(serials
                .pop()
                .filter(|serial| serials.is_empty() && serial != former))
        });
        Ok(served
            .with_context(|| self.shoal("route ls").unwrap_or_default())?
            .0)
    }

    /// Waits until node 3 shows this problem of the site; with an empty text, until it shows none.
    pub(super) fn wait_problem(&self, expected: &str) -> Result<()> {
        let shown = wait_until(&format!("the problem is '{expected}'"), WAIT, || {
            let routes = self.site.lab.node(3).shoal().json(&["route", "ls"])?;
            let problem = text(routes.first().context("no route")?, "Problem");
            ensure!(
                problem.contains(expected) && problem.is_empty() == expected.is_empty(),
                "it is '{problem}'"
            );
            Ok(true)
        });
        shown.map(drop)
    }

    pub(super) fn is_revoked(&self, serial: &str) -> Result<bool> {
        Ok(self
            .curl(&format!(
                "https://{ADDRESS}:15000/cert-status-by-serial/{serial}"
            ))?
            .contains("Revoked"))
    }

    fn curl(&self, arguments: &str) -> Result<String> {
        self.site
            .run(
                self.site
                    .command("curl", &format!("-qfsS --cacert acme.pem {arguments}")),
            )?
            .success()
    }
}
