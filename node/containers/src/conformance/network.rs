//! Conformance tests for the node-local networks: `bridge`, `host` and `none`.

use std::collections::BTreeSet;

use anyhow::ensure;
use shoal_protocol::spec::NodeNetwork;

use super::Suite;

impl Suite<'_> {
    pub(super) async fn node_networks(&self) -> anyhow::Result<()> {
        let inside = self.interfaces(NodeNetwork::Bridge).await?;
        let expected = BTreeSet::from(["eth0".to_owned(), "lo".to_owned()]);
        ensure!(inside.is_superset(&expected), "on the bridge: {inside:?}");
        let none = self.interfaces(NodeNetwork::None).await?;
        ensure!(
            none.contains("lo") && !none.contains("eth0"),
            "without a network: {none:?}"
        );
        // Both drivers have a bridge on the host, which no container sees.
        let host = self.interfaces(NodeNetwork::Host).await?;
        ensure!(
            host.difference(&inside).next().is_some(),
            "of the host: {host:?}, in a container: {inside:?}"
        );
        Ok(())
    }

    /// Returns the interfaces that a container in a network sees.
    async fn interfaces(&self, network: NodeNetwork) -> anyhow::Result<BTreeSet<String>> {
        let mut plan = self.plan("cat /proc/net/dev");
        plan.network = network;
        let lines = self.run_to_end(&plan).await?;
        Ok(lines
            .iter()
            .filter_map(|line| line.split_once(':'))
            .map(|(name, _)| name.trim().to_owned())
            .collect())
    }
}
