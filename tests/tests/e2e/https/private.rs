//! Private routes and error pages, on workers and in a real browser.

use std::fs;

use anyhow::{Result, ensure};
use serde_json::json;
use shoal_tests::browser::Browser;
use shoal_tests::lab::{Driver, IMAGE};
use shoal_tests::shoal::Output;

use super::site::Site;
use crate::{WAIT, check, cluster};

/// A name that browsers resolve to their own machine.
const URL: &str = "http://wiki.localhost/";

/// Runs a test with a site that is visited through a worker.
fn with_worker(test: impl FnOnce(Site<'_>) -> Result<()>) -> Result<()> {
    let lab = cluster(2, Driver::Embedded, |config| config.managers = Some(1))?;
    lab.form()?;
    lab.load_image()?;
    let site = Site {
        lab: &lab,
        name: "wiki",
        node: 2,
    };
    fs::write(site.file("root.pem"), "")?;
    check(&lab, test(site))
}

fn set_password(site: Site<'_>, flags: &str, password: &str) -> Result<()> {
    let htpasswd = site.command("htpasswd", &format!("-cb {flags} users ada {password}"));
    site.run(htpasswd)?.success().map(drop)
}

fn deploy(site: Site<'_>, allowed: &str) -> Result<Output> {
    let labels = json!({"shoal.http.80": "wiki.localhost", "shoal.http.80.tls": "off",
        "shoal.http.80.allow": allowed, "shoal.http.80.users": "team", "shoal.http.80.error-page": "down"});
    let deploy = json!({"labels": labels, "placement": {"constraints": ["node.hostname==n2"]}});
    let stack = json!({"services": {"web": {"image": IMAGE, "deploy": deploy}},
        "secrets": {"team": {"file": "users"}}, "configs": {"down": {"content": "<h1>Zurück in Kürze</h1>"}}});
    Site { node: 1, ..site }.deploy_stack(&[&stack.to_string()], "wiki")
}

#[test]
#[ignore = "needs root and htpasswd"]
fn a_worker_follows_changes_of_a_private_route_and_never_opens_it() -> Result<()> {
    with_worker(|site| {
        set_password(site, "-m", "first")?;
        let refused = deploy(site, "10.78.0.0/24")?;
        ensure!(
            refused.code == 1 && refused.stderr.contains("htpasswd -B"),
            "{}",
            refused.stderr
        );

        set_password(site, "-B", "first")?;
        deploy(site, "192.0.2.1, 2001:db8::/32")?.success()?;
        site.expect_soon("-u ada:first", URL, "403 Forbidden")?;
        deploy(site, "10.78.0.0/24")?.success()?;
        site.expect_soon("-u ada:first", URL, "200 OK")?;
        site.expect("", URL, "401 Unauthorized")?;

        set_password(site, "-B", "second")?;
        deploy(site, "10.78.0.0/24")?.success()?;
        site.expect_soon("-u ada:first", URL, "401 Unauthorized")?;
        site.expect("-u ada:second", URL, "200 OK")?;

        for undo in ["stack rollback wiki", "service rollback -d wiki_web"] {
            Site { node: 1, ..site }.shoal(undo)?;
            Site { node: 1, ..site }.expect("-u ada:first", URL, "401 Unauthorized")?;
        }
        site.expect_soon("-u ada:second", URL, "200 OK")?;

        site.lab.node(1).kill_daemon()?;
        site.lab.node(2).kill_daemon()?;
        site.lab.node(2).start()?;
        site.expect_soon("-u ada:second", URL, "proxy_configuration_error")?;
        site.expect("", URL, "401 Unauthorized")?;
        site.lab.node(1).start()?;
        site.expect_soon("-u ada:second", URL, "200 OK")
    })
}

#[test]
#[ignore = "needs root, htpasswd and chromedriver"]
fn a_browser_logs_in_and_shows_the_error_page() -> Result<()> {
    with_worker(|site| {
        set_password(site, "-B", "sesame")?;
        deploy(site, "127.0.0.1,::1,10.78.0.0/24")?.success()?;
        site.expect_soon("-u ada:sesame", URL, "200 OK")?;

        let directory = tempfile::tempdir()?;
        let browser = Browser::start(site.lab.node(2).namespace().as_deref(), directory.path())?;
        // A browser sends these only in response to the challenge, as if they were typed into its prompt.
        browser.open("http://ada:sesame@wiki.localhost/")?;
        browser.open(URL)?;
        browser.wait("the site is shown", WAIT, |text| {
            !text.is_empty() && !text.contains("401")
        })?;

        Site { node: 1, ..site }.shoal("service scale -d wiki_web=0")?;
        site.expect_soon("-u ada:sesame", URL, "503 Service Unavailable")?;
        browser.open(URL)?;
        let heading = browser.run("return document.querySelector('h1').innerText")?;
        ensure!(heading == "Zurück in Kürze", "{heading}");
        Ok(())
    })
}
