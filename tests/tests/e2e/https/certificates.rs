//! Certificates from an ACME directory, from the private CA and from secrets, and where their keys rest.

use std::fs;
use std::os::unix::fs::PermissionsExt;

use anyhow::{Context, Result, ensure};
use serde_json::json;
use shoal_tests::http;
use shoal_tests::lab::{IMAGE, Node};
use shoal_tests::wait::wait_until;

use super::pebble::{Pebble, with_pebble};
use super::site::Site;
use crate::WAIT;

#[test]
#[ignore = "needs root and pebble"]
fn retry_after_is_obeyed_through_restarts_and_a_change_of_holder() -> Result<()> {
    with_pebble(3, json!({}), |ca| {
        let lab = ca.site.lab;
        fs::write(ca.site.file("refuse"), "rateLimited 25")?;
        ca.deploy("")?;
        ca.wait_problem("the CA refused: rateLimited")?;
        lab.nodes().try_for_each(Node::kill_daemon)?;
        lab.nodes().skip(1).try_for_each(Node::start)?;
        ca.wait_served("")?;
        let (kinds, times) = ca.orders();
        ensure!(
            kinds == ["refused", "new"] && times[1] - times[0] >= 25.0,
            "{kinds:?} at {times:?}"
        );
        Ok(())
    })
}

#[test]
#[ignore = "needs root and pebble"]
fn a_websocket_outlives_a_renewal_with_a_node_down_and_a_refusal_keeps_the_certificate()
-> Result<()> {
    with_pebble(3, json!({"certificateValidityPeriod": 60}), |ca| {
        let lab = ca.site.lab;
        let site = Site {
            node: 3,
            ..Site::deploy(lab, "www", "websocket", "--constraint node.hostname==n2")?
        };
        let mut socket = site.spawn(site.python("websocket"))?;
        socket.expect_echo("with the private CA")?;
        ca.shoal("service update -d --http-add www.test:8000,tls=auto www")?;
        let first = ca.wait_served("")?;
        lab.node(1).crash()?;
        let second = ca.wait_served(&first)?;
        socket.expect_echo("after the renewal")?;
        fs::write(site.file("refuse"), "caa")?;
        ca.shoal("route renew www.test")?;
        ca.wait_problem("allow this CA in the domain's CAA record")?;
        ensure!(
            ca.wait_served("")? == second,
            "the refusal changed the certificate"
        );
        let (kinds, times) = ca.orders();
        ensure!(
            kinds == ["new", "new", "refused"] && times[1] - times[0] >= 38.0,
            "{kinds:?} at {times:?}"
        );
        Ok(())
    })
}

#[test]
#[ignore = "needs root and pebble"]
fn a_certificate_is_renewed_in_the_window_that_the_ca_suggests() -> Result<()> {
    with_pebble(3, json!({}), |ca| {
        fs::write(ca.site.file("ari"), "")?;
        ca.deploy("")?;
        wait_until("the window of the second certificate is read", WAIT, || {
            Ok(fs::read_to_string(ca.site.file("requests.log"))?
                .matches("GET /ari/")
                .count()
                >= 2)
        })?;
        ca.wait_served("")?;
        ensure!(ca.orders().0 == ["new", "replacement"], "{:?}", ca.orders());
        Ok(())
    })
}

#[test]
#[ignore = "needs root and pebble"]
fn a_wildcard_from_a_secret_is_checked_at_deploy_and_replaced_by_editing_its_file() -> Result<()> {
    with_pebble(1, json!({}), |ca| {
        let site = ca.site;
        let openssl = |line: &str| {
            site.run(site.command(
                "openssl",
                &format!("req -x509 -noenc -newkey rsa:2048 {line}"),
            ))?
            .success()
        };
        openssl("-subj /O=Origin -keyout origin.key -out origin.pem")?;
        let labels =
            json!({"shoal.http.80": "www.test,*.www.test", "shoal.http.80.tls": "secret:site"});
        let stack = json!({"services": {"www": {"image": IMAGE, "deploy": {"labels": labels}}},
            "secrets": {"site": {"file": "site.pem"}}});
        fs::write(site.file("stack.yml"), stack.to_string())?;
        // As with Cloudflare's origin certificates, the secret has no chain and no node knows the root.
        let deploy = |names: &str, key: &str| {
            let signed = "-CA origin.pem -CAkey origin.key -addext basicConstraints=CA:FALSE";
            let certificate = openssl(&format!(
                "-subj /O=Site -keyout site.key {signed} -addext subjectAltName={names}"
            ))?;
            fs::write(
                site.file("site.pem"),
                certificate + &fs::read_to_string(site.file(key))?,
            )?;
            ca.shoal(&format!(
                "stack deploy -c {} app",
                site.file("stack.yml").display()
            ))
        };
        let both = "DNS:www.test,DNS:*.www.test";
        deploy(both, "site.key")?;
        let first = ca.wait_served_by("origin.pem", "")?;
        site.expect_soon("--cacert origin.pem", "https://any.www.test", "HTTP/2 200")?;
        refused(
            ca.shoal("secret rm app_site"),
            "in use by the following service: app_www",
        )?;
        refused(
            deploy(both, "origin.key"),
            "the key does not belong to the first certificate",
        )?;
        refused(
            deploy("DNS:www.test", "site.key"),
            "is for [www.test], not for *.www.test",
        )?;
        deploy(both, "site.key")?;
        let second = ca.wait_served_by("origin.pem", &first)?;
        ca.shoal("stack rollback app")?;
        ensure!(
            ca.wait_served_by("origin.pem", &second)? == first,
            "the rollback did not restore the certificate"
        );
        Ok(())
    })
}

#[test]
#[ignore = "needs root and pebble"]
fn the_private_ca_outlives_the_clusters_keys_and_only_ingress_nodes_keep_site_keys() -> Result<()> {
    with_pebble(1, json!({}), |ca| {
        let site = ca.site;
        ca.deploy(",tls=internal")?;
        let root = trust_private_root(ca, "")?;
        let first = ca.wait_served_by("root.pem", "")?;
        ensure!(
            !ca.shoal("swarm ca")?.contains(root.trim()),
            "the private CA has the cluster's root"
        );
        ca.shoal("swarm ca --rotate")?;
        ca.shoal("route renew www.test")?;
        let second = ca.wait_served_by("root.pem", &first)?;
        ca.shoal("route renew --new-root")?;
        trust_private_root(ca, &root)?;
        ca.wait_served_by("root.pem", &second)?;
        let is_closed = |node| {
            Site { node, ..site }.curl("", "http://www.test").is_err()
                && key_mode(ca, node).is_none()
        };
        ca.shoal("node update --label-add shoal.front-door=true n2")?;
        wait_until("only node 2 is an ingress node", WAIT, || {
            Ok(is_closed(1) && is_closed(3))
        })?;
        Site { node: 2, ..site }.expect_soon("", "/", "HTTP/2 200")?;
        ca.shoal("service update -d --http-rm www.test www")?;
        wait_until("the last route takes ports and keys along", WAIT, || {
            Ok(is_closed(2))
        })
        .map(drop)
    })
}

#[test]
#[ignore = "needs root and pebble"]
fn an_external_account_gets_a_certificate_and_revokes_it() -> Result<()> {
    let key = "A".repeat(43);
    with_pebble(
        3,
        json!({"externalAccountBindingRequired": true, "externalAccountMACKeys": {"id": key}}),
        |ca| {
            ca.deploy("")?;
            ca.wait_problem("set --acme-eab-id and --acme-eab-secret")?;
            fs::write(ca.site.file("eab"), format!("{key}\n"))?;
            ca.shoal(&format!(
                "secret create eab {}",
                ca.site.file("eab").display()
            ))?;
            ca.shoal("route config --acme-eab-id id --acme-eab-secret eab")?;
            let first = ca.wait_served("")?;
            ca.shoal("route config --acme-email admin@www.test")?;
            ca.shoal("route renew --revoke www.test")?;
            let second = ca.wait_served(&first)?;
            wait_until("the former certificate is revoked", WAIT, || {
                ca.is_revoked(&first)
            })?;
            ensure!(
                fs::read_to_string(ca.site.file("requests.log"))?.contains("POST /my-account/"),
                "no new contact"
            );
            ca.shoal("route renew --new-account www.test")?;
            ca.wait_served(&second).map(drop)
        },
    )
}

#[test]
#[ignore = "needs root and pebble"]
fn https_returns_without_the_ca_after_all_nodes_restart_even_on_a_worker_alone() -> Result<()> {
    with_pebble(1, json!({}), |ca| {
        let lab = ca.site.lab;
        ca.deploy("")?;
        let serial = ca.wait_served("")?;
        ca.shoal("service rm www")?;
        wait_until("the key is gone with its route", WAIT, || {
            Ok(key_mode(ca, 3).is_none())
        })?;
        ca.deploy("")?;
        ca.site
            .expect_soon("--cacert pebble-root.pem", "/", "HTTP/2 200")?;
        wait_until("only root can read the key", WAIT, || {
            Ok(key_mode(ca, 3) == Some(0o600))
        })?;
        ensure!(
            key_mode(ca, 1).is_none(),
            "a manager has a key in the clear"
        );
        ca.servers.clear();
        lab.nodes().try_for_each(Node::stop)?;
        for node in [3, 2, 1] {
            lab.node(node).start()?;
            ensure!(
                ca.wait_served("")? == serial,
                "another certificate after the start of node {node}"
            );
            ca.site
                .expect_soon("--cacert pebble-root.pem", "/", "HTTP/2 200")?;
        }
        lab.nodes().try_for_each(|node| node.crash().map(drop))?;
        lab.nodes().try_for_each(Node::start)?;
        ca.site
            .expect_soon("--cacert pebble-root.pem", "/", "HTTP/2 200")?;
        ca.wait_problem("")?;
        let metrics = get(lab.node(3), "/metrics")?;
        ensure!(
            metrics.contains("shoal_http_certificate_expiry_timestamp_seconds{host=\"www.test\"} "),
            "{metrics}"
        );
        ca.shoal("swarm update --autolock")?;
        wait_until("autolock leaves no key in the clear", WAIT, || {
            Ok(key_mode(ca, 2).or(key_mode(ca, 3)).is_none())
        })?;
        ensure!(
            ca.wait_served("")? == serial && ca.orders().0 == ["new"],
            "{:?}",
            ca.orders()
        );
        Ok(())
    })
}

#[test]
#[ignore = "needs root and pebble"]
fn an_update_of_the_port_keeps_the_certificate_and_reaches_old_and_new_tasks() -> Result<()> {
    with_pebble(1, json!({}), |ca| {
        ca.deploy("")?;
        ca.shoal("service scale www=2")?;
        let serial = ca.wait_served("")?;
        let before = ca.site.lab.node(3).tasks();
        ca.shoal(
            "service update -d --update-delay 1h --env-add PORT=81 --http-add www.test:81 \
             --http-add added.test:81 www",
        )?;
        for is_old in [false, true] {
            wait_until(&format!("a task answers (old: {is_old})"), WAIT, || {
                let answer = ca.site.curl("-f --cacert pebble-root.pem", "/")?;
                Ok(before.keys().any(|task| answer.contains(&task[..12])) == is_old)
            })?;
        }
        ensure!(
            ca.wait_served("")? == serial,
            "the update changed the certificate"
        );
        Ok(())
    })
}

#[test]
#[ignore = "needs root and pebble"]
fn a_dead_node_in_dns_is_named_and_a_renewal_that_has_to_wait_says_so() -> Result<()> {
    with_pebble(3, json!({}), |ca| {
        let lab = ca.site.lab;
        ca.resolve(&[&lab.node(2).address().to_string()])?;
        lab.node(2).crash()?;
        fs::write(ca.site.file("refuse"), "rateLimited 86400")?;
        ca.deploy("")?;
        ca.wait_problem("but node n2 is down")?;

        ca.shoal("route renew www.test")?;
        ca.wait_problem("rateLimited")?;
        let said = lab
            .node(3)
            .shoal()
            .run(&["route", "renew", "www.test"])?
            .stderr;
        ensure!(
            said.contains("is not renewed now: the CA refused: rateLimited"),
            "{said}"
        );
        Ok(())
    })
}

#[test]
#[ignore = "needs root and pebble"]
fn the_first_certificate_comes_through_a_cdn_that_forces_https() -> Result<()> {
    const CDN: &str = "10.78.0.253";
    with_pebble(1, json!({}), |ca| {
        let site = ca.site;
        let config = format!(
            "global\n maxconn 20\ndefaults\n mode http\n timeout connect 1m\n timeout client 1m\n timeout server 1m\n\
             listen cdn\n bind {CDN}:80\n bind {CDN}:443 ssl crt acme.pem\n redirect prefix https://www.test unless {{ ssl_fc }}\n \
             retries 0\n server n3 {}:443 ssl verify none source {CDN}\n",
            site.address()
        );
        fs::write(site.file("haproxy.cfg"), config)?;
        fs::copy(site.file("acme.key"), site.file("acme.pem.key"))?;
        site.run(site.command("ip", &format!("address add {CDN}/32 dev br0")))?
            .success()?;
        let _cdn = site.spawn(site.command("haproxy", "-db -f haproxy.cfg"))?;

        ca.resolve(&[CDN])?;
        ca.deploy("")?;
        ca.wait_problem("if that is your CDN")?;
        ca.shoal(&format!("route config --trusted-proxies {CDN}/32"))?;
        ca.wait_served("").map(drop)
    })
}

/// Waits for a root of the private CA other than `former`, and makes it that of the clients.
fn trust_private_root(ca: &Pebble<'_>, former: &str) -> Result<String> {
    wait_until("the private CA has a new root", WAIT, || {
        Ok(ca.shoal("route ca")? != former)
    })?;
    let root = ca.shoal("route ca")?;
    fs::write(ca.site.file("root.pem"), &root)?;
    Ok(root)
}

/// Returns the permissions of the site's key on a node's disk; `None` if it is not there.
fn key_mode(ca: &Pebble<'_>, node: usize) -> Option<u32> {
    Some(
        fs::metadata(ca.site.lab.node(node).data_dir().join("site-keys/www.test"))
            .ok()?
            .permissions()
            .mode()
            & 0o777,
    )
}

fn get(node: Node<'_>, path: &str) -> Result<String> {
    Ok(
        String::from_utf8_lossy(&http::unix(&node.socket(), "GET", path, "", WAIT)?.body)
            .into_owned(),
    )
}

fn refused(result: Result<String>, expected: &str) -> Result<()> {
    let error = format!(
        "{:#}",
        result
            .err()
            .with_context(|| format!("accepted, although {expected}"))?
    );
    ensure!(error.contains(expected), "{error}");
    Ok(())
}

mod story {
    use super::*;

    #[test]
    #[ignore = "needs root and pebble"]
    fn a_wrong_record_or_a_closed_port_is_named_and_the_route_repairs_itself() -> Result<()> {
        with_pebble(3, json!({}), |ca| {
            let node = ca.site.lab.node(3);
            let address = node.address().to_string();
            let nft = |line| {
                http::in_namespace(node.namespace().as_deref(), || {
                    shoal_tests::shoal::run(ca.site.command("nft", line), WAIT)?.success()
                })
            };
            nft(
                "table inet closed { chain input { type filter hook input priority 0; tcp dport 80 reject; }; }",
            )?;
            ca.resolve(&[])?;
            ca.deploy("")?;
            ca.wait_problem("www.test does not resolve")?;
            ca.resolve(&[&address])?;
            ca.wait_problem("but port 80 of node n3 fails")?;
            ca.resolve(&[&address, "fd00:4e::fe"])?;
            nft("delete table inet closed")?;
            let stale = "www.test resolves to fd00:4e::fe, which is not a node of this cluster; correct its AAAA record";
            ca.wait_problem(stale)?;
            let status = node.shoal().run(&["status"])?;
            for output in [
                &status.stdout,
                &node.shoal().run(&["service", "ps", "www"])?.stderr,
                &get(node, "/")?,
            ] {
                ensure!(output.contains(stale) && status.code == 1, "{output}");
            }
            ca.resolve(&[&address])?;
            ca.wait_served("")?;
            ca.wait_problem("")?;
            ensure!(
                ca.site.curl("-k", "https://unknown.test").is_err(),
                "an unknown name has a certificate"
            );
            ensure!(ca.orders().0 == ["new"], "{:?}", ca.orders());
            Ok(())
        })
    }
}
