//! Keeps the round trips to other nodes, by which ports and routes prefer near backends.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use shoal_protocol::NodeId;
use shoal_proxy::Proxy;

use super::Shared;

const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

/// The number of samples of which the least counts. A busy machine or a full link makes single ones too long.
const SAMPLES_KEPT: usize = 5;

/// Samples the links at an interval. Never returns.
pub(super) async fn run(shared: Arc<Shared>, proxy: Proxy) {
    let mut history = History::default();
    loop {
        tokio::time::sleep(SAMPLE_INTERVAL).await;

        let distances = history.record(shared.tunnels.round_trips());
        proxy.set_distances(|node| distances.get(&NodeId(node)).copied().unwrap_or_default());
        *shared.distances.write() = distances;
    }
}

#[derive(Default)]
struct History(BTreeMap<NodeId, VecDeque<Duration>>);

impl History {
    /// Adds a sample of each link, forgets the links that have ended, and returns the distances.
    fn record(&mut self, samples: BTreeMap<NodeId, Duration>) -> BTreeMap<NodeId, Duration> {
        self.0.retain(|node, _| samples.contains_key(node));

        let mut distances = BTreeMap::new();
        for (node, sample) in samples {
            let recent = self.0.entry(node).or_default();
            recent.truncate(SAMPLES_KEPT - 1);
            recent.push_front(sample);
            distances.insert(node, recent.iter().copied().fold(sample, Duration::min));
        }
        distances
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_is_distant_only_after_several_long_round_trips() {
        let mut history = History::default();
        let distances = [1, 90, 80, 100, 100, 100, 2].map(|millis| {
            let samples = [(NodeId(1), Duration::from_millis(millis))];
            history.record(samples.into())[&NodeId(1)].as_millis()
        });
        assert_eq!(distances, [1, 1, 1, 1, 1, 80, 2]);
        assert!(history.record(BTreeMap::new()).is_empty());
    }
}
