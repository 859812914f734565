//! What applications need of a route: affinity, a proxy with middlewares behind it, and names that move.

use anyhow::{Result, ensure};
use serde_json::json;
use shoal_tests::lab::IMAGE;
use shoal_tests::wait::wait_until;

use super::changes::on_three_nodes;
use super::manual;
use super::site::{PYTHON, Site};
use crate::WAIT;

#[test]
#[ignore = "needs root"]
fn socket_io_works_with_three_replicas_and_every_ingress_node_honours_the_cookie() -> Result<()> {
    on_three_nodes(|lab| {
        let flags = "--replicas 3 --label shoal.http.8000.sticky=cookie";
        let chat = Site::deploy(lab, "chat", "socketio", flags)?;
        let tasks: usize = chat
            .run(chat.python("socketio"))?
            .success()?
            .trim()
            .parse()?;
        ensure!(tasks > 1, "all sessions went to one task");

        let shop = Site::deploy(lab, "shop", "http", flags)?;
        let first = shop.seen("-c jar", "/")?;
        for node in [1, 2, 3].repeat(5) {
            let next = Site { node, ..shop }.seen("-b jar", "/")?;
            ensure!(
                next["task"] == first["task"],
                "node {node} chose another task"
            );
        }
        Ok(())
    })
}

#[test]
#[ignore = "needs root"]
fn caddy_behind_the_ingress_node_compresses_and_hides_no_bad_release() -> Result<()> {
    on_three_nodes(|lab| {
        let site = Site {
            lab,
            name: "shop",
            node: 1,
        };
        let file = manual::stack("Compression, caching, rewriting and single sign-on")?;
        let deploy = |response: &str| {
            let mut caddy = manual::with_programs();
            caddy["entrypoint"] = "caddy run --config /etc/caddy/Caddyfile".into();
            caddy["deploy"] =
                json!({"labels": {"shoal.http.80": "shop.test", "shoal.http.80.tls": "internal"}});
            let mut web = manual::with_programs();
            let program = format!(
                "import http.server as s\nclass H(s.BaseHTTPRequestHandler):\n def do_GET(h): h.send_error({response})\n\
                 s.HTTPServer(('', 3000), H).serve_forever()"
            );
            web["entrypoint"] = json!([PYTHON, "-c", program]);
            web["stop_signal"] = "SIGKILL".into();
            let local = json!({"services": {"caddy": caddy, "web": web}}).to_string();
            site.deploy_stack(&[&file, &local], "shop")
        };

        deploy("200, explain='text ' * 200")?.success()?;
        site.expect_soon("-k --compressed", "/", "content-encoding: gzip")?;
        let bad = deploy("500")?;
        ensure!(bad.code == 1, "{}", bad.stderr);
        site.expect_soon("-k", "/", "HTTP/2 200")
    })
}

#[test]
#[ignore = "needs root"]
fn two_services_swap_their_names_in_one_deployment_and_in_its_rollback() -> Result<()> {
    on_three_nodes(|lab| {
        let site = Site {
            lab,
            name: "shop",
            node: 1,
        };
        let service = |name| json!({"image": IMAGE, "deploy": {"labels": {"shoal.http.80": name, "shoal.http.80.tls": "off"}}});
        let deploy = |blue, green| {
            let file = json!({"services": {"blue": service(blue), "green": service(green)}});
            site.deploy_stack(&[&file.to_string()], "s")?.success()
        };
        let wait_owners = |want: &str| {
            wait_until(want, WAIT, || {
                Ok(site.shoal("route ls --format {{.Service}}")? == want)
            })
        };

        deploy("a.test", "b.test")?;
        let tasks = site.shoal("stack ps -q s")?;
        deploy("b.test", "a.test")?;
        wait_owners("s_green\ns_blue\n")?;
        site.shoal("stack rollback s")?;
        wait_owners("s_blue\ns_green\n")?;
        ensure!(site.shoal("stack ps -q s")? == tasks, "tasks were replaced");
        Ok(())
    })
}
