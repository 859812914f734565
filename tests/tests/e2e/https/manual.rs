//! The stacks of docs/https.md, with this machine's programs in place of their images.

use std::fs;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use shoal_tests::lab::{IMAGE, repository};
use shoal_tests::wait::wait_until;

use super::site::{Running, Site};
use crate::WAIT;

/// The address of the switch.
const SERVER: &str = "10.78.0.254";
const KEY: &str = "dGhlIGtleSBvZiBhIHRlc3QsIDMyIGJ5dGVzIGxvbmc=";

/// Returns the first Compose file below a heading.
pub(super) fn stack(heading: &str) -> Result<String> {
    let page = fs::read_to_string(repository().join("docs/https.md"))?;
    let (_, section) = page
        .split_once(&format!("# {heading}\n"))
        .context("no such heading")?;
    let (_, block) = section.split_once("```yaml\n").context("no Compose file")?;
    Ok(block
        .split_once("```")
        .context("it has no end")?
        .0
        .to_owned())
}

/// Returns a service of a Compose file whose containers have this machine's programs.
pub(super) fn with_programs() -> Value {
    let paths = ["/usr", "/lib", "/lib64"]
        .into_iter()
        .filter(|path| Path::new(path).exists());
    let volumes: Vec<_> = paths.map(|path| format!("{path}:{path}:ro")).collect();
    json!({"image": IMAGE, "volumes": volumes, "environment": {"PATH": "/usr/bin", "HOME": "/"}})
}

/// Deploys the job that keeps the records of `shop.test`.
pub(super) fn deploy_dns_job(site: Site<'_>) -> Result<()> {
    fs::write(site.file("tsig.key"), format!("hmac-sha256:shoal:{KEY}\n"))?;
    let file = stack("Keep DNS up to date")?
        .replace("ns1.example.net", SERVER)
        .replace("example.com", "shop.test");
    let local = json!({"services": {"update": with_programs()}}).to_string();
    site.deploy_stack(&[&file, &local], "dns")?
        .success()
        .map(drop)
}

/// Starts Knot DNS with the zone `shop.test`, which takes signed updates.
pub(super) fn start_dns_server(site: Site<'_>) -> Result<Running> {
    let directory = site.lab.config.dir.display();
    let config = format!(
        "server:\n listen: {SERVER}@53\n rundir: {directory}\n\
         log:\n - target: stderr\n   any: warning\n\
         database:\n storage: {directory}\n\
         key:\n - id: shoal\n   algorithm: hmac-sha256\n   secret: {KEY}\n\
         acl:\n - id: update\n   key: shoal\n   action: update\n\
         zone:\n - domain: shop.test\n   storage: {directory}\n   acl: update\n"
    );
    fs::write(site.file("knot.conf"), config)?;
    fs::write(
        site.file("shop.test.zone"),
        "@ 60 SOA ns.test. admin.test. 1 60 60 60 60\n@ 60 NS ns.test.\n",
    )?;
    site.spawn(site.command("knotd", "-c knot.conf"))
}

/// Waits until the name has the addresses of exactly these nodes, and returns how long that took.
pub(super) fn wait_records(site: Site<'_>, nodes: &[usize]) -> Result<Duration> {
    let want: Vec<_> = nodes
        .iter()
        .map(|node| site.lab.node(*node).address().to_string())
        .collect();
    wait_until(&format!("DNS has {want:?}"), WAIT, || {
        let answer = site
            .run(site.command("kdig", &format!("@{SERVER} +short shop.test")))?
            .success()?;
        ensure!(answer.lines().eq(&want), "it has {answer}");
        Ok(true)
    })
}
