//! The proxy's process: what it runs as, and what its death costs.

mod story {
    use std::fs;

    use anyhow::{Context, Result, ensure};
    use rustix::process::{Pid, Signal, kill_process};
    use shoal_tests::lab::Node;
    use shoal_tests::wait::wait_for;

    use crate::WAIT;
    use crate::https::changes::on_three_nodes;
    use crate::https::site::Site;

    /// Returns the ID and the status of a node's proxy.
    fn proxy_of(node: Node<'_>) -> Result<(Pid, String)> {
        let parent = format!("\nPPid:\t{}\n", node.daemon().context("no daemon")?);
        wait_for("the proxy runs", WAIT, || {
            for entry in fs::read_dir("/proc")?.flatten() {
                let status = fs::read_to_string(entry.path().join("status")).unwrap_or_default();
                if status.starts_with("Name:\tshoal-proxy") && status.contains(&parent) {
                    let pid = Pid::from_raw(entry.file_name().to_string_lossy().parse()?);
                    return Ok(pid.map(|pid| (pid, status)));
                }
            }
            Ok(None)
        })
        .map(|(proxy, _)| proxy)
    }

    #[test]
    #[ignore = "needs root"]
    fn a_killed_proxy_costs_only_its_open_connections() -> Result<()> {
        on_three_nodes(|lab| {
            let site = Site::deploy(lab, "shop", "http", "--constraint node.hostname==n1")?;
            site.wait_status("")?;
            let state = || {
                Ok::<_, anyhow::Error>((
                    site.shoal("node ls")?,
                    site.shoal("service ps -q shop")?,
                    Vec::from_iter(lab.nodes().map(Node::daemon)),
                ))
            };
            let before = state()?;

            // This visitor of the third node needs the first one's task, but not its proxy.
            let flags = "--fail --fail-early --rate 20/s -o /dev/null -d order";
            let mut bystander =
                site.spawn(Site { node: 3, ..site }.curl_command(flags, "/#[1-100000]"))?;

            for node in [1, 2, 1, 2] {
                let site = Site { node, ..site };
                let _load = site.spawn(site.curl_command(
                    "--no-show-error -Z --parallel-max 4 -o /dev/null",
                    "/#[1-100000]",
                ))?;
                site.curl("--fail --fail-early", "/[1-20]")?;

                let (pid, status) = proxy_of(lab.node(node))?;
                for line in ["Uid:\t65533", "CapEff:\t0000000000000000", "Seccomp:\t2"] {
                    ensure!(status.contains(line), "no {line} in {status}");
                }
                kill_process(pid, Signal::KILL)?;
                site.curl("--fail -d order", "/")
                    .context("a new visitor was not served")?;
            }

            ensure!(
                bystander.child.try_wait()?.is_none(),
                "another node's visitor failed"
            );
            ensure!(state()? == before);
            ensure!(!site.shoal("status")?.contains("HTTP proxy"));
            Ok(())
        })
    }
}
