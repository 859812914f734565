//! Counts and prints the results of all requests.

use std::collections::BTreeMap;
use std::time::Duration;

use super::endpoints::{ENDPOINTS, Handler};

/// Statuses that mean that an endpoint does not exist or has no such method.
const NOT_THERE: [u16; 2] = [404, 405];

/// Number of requests to endpoints below which a run is too short to reach all of them.
const ENOUGH: u64 = 15 * ENDPOINTS.len() as u64;

/// The results of a run.
#[derive(Debug, Default)]
pub struct Tally {
    /// Number of requests by kind and result.
    pub outcomes: BTreeMap<(&'static str, String), u64>,
    /// Number of answers by endpoint and status. Endpoints are indexes of [`ENDPOINTS`].
    pub endpoints: BTreeMap<usize, BTreeMap<u16, u64>>,
    /// Times after which the daemon closed connections with an incomplete request head.
    pub half_heads: Vec<Duration>,
    /// Duration of the slowest request.
    pub slowest: Duration,
    /// Descriptions of the daemon's faults.
    pub faults: Vec<String>,
}

impl Tally {
    /// Prints all results. `before` and `peak` are the daemon's memory in bytes.
    pub fn report(&self, took: Duration, before: u64, peak: u64) {
        let all: u64 = self.outcomes.values().sum();
        println!(
            "{all} requests in {:.0} s, slowest {} ms",
            took.as_secs_f64(),
            self.slowest.as_millis()
        );
        println!(
            "memory: {} kB at first, {} kB at most",
            before >> 10,
            peak >> 10
        );
        for ((kind, outcome), count) in &self.outcomes {
            println!("  {kind:<12} {outcome:<24} {count}");
        }
        let mut statuses: BTreeMap<u16, u64> = BTreeMap::new();
        println!(
            "{} of {} endpoints, with statuses:",
            self.endpoints.len(),
            ENDPOINTS.len()
        );
        for (place, counts) in &self.endpoints {
            let endpoint = &ENDPOINTS[*place];
            let counts = counts
                .iter()
                .inspect(|(status, count)| *statuses.entry(**status).or_default() += **count);
            let counts: Vec<String> = counts
                .map(|(status, count)| format!("{status}: {count}"))
                .collect();
            println!(
                "  {:<6} {:<30} {}",
                endpoint.method,
                endpoint.path,
                counts.join(", ")
            );
        }
        let statuses: Vec<String> = statuses
            .iter()
            .map(|(status, count)| format!("{status}: {count}"))
            .collect();
        println!("  {:<6} {:<30} {}", "all", "", statuses.join(", "));
        if let (Some(least), Some(most)) =
            (self.half_heads.iter().min(), self.half_heads.iter().max())
        {
            let least = least.as_secs_f64();
            let most = most.as_secs_f64();
            println!(
                "the daemon closed connections with an incomplete head after {least:.1} to {most:.1} s, on {} connections",
                self.half_heads.len()
            );
        }
    }

    /// Returns the endpoints whose only answers were that they do not exist. Empty if the run was too short to tell.
    ///
    /// Endpoints of a Docker Engine are not counted: it answers 404 for objects that it does not have, too.
    pub fn missed(&self) -> Vec<usize> {
        let asked: u64 = self.endpoints.values().flat_map(BTreeMap::values).sum();
        if asked < ENOUGH {
            return Vec::new();
        }
        let is_there = |place: usize| {
            self.endpoints
                .get(&place)
                .is_some_and(|counts| counts.keys().any(|status| !NOT_THERE.contains(status)))
        };
        let own = ENDPOINTS
            .iter()
            .enumerate()
            .filter(|(_, endpoint)| endpoint.handler == Handler::Node);
        own.map(|(place, _)| place)
            .filter(|place| !is_there(*place))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_endpoint_that_is_never_there_is_missed() {
        let mut tally = Tally::default();
        assert!(tally.missed().is_empty(), "nothing was asked yet");
        for place in 0..ENDPOINTS.len() {
            tally
                .endpoints
                .insert(place, BTreeMap::from([(200, 100), (404, 1)]));
        }
        assert!(tally.missed().is_empty());
        let place = |path: &str| {
            ENDPOINTS
                .iter()
                .position(|endpoint| endpoint.path == path)
                .unwrap()
        };
        let info = place("/info");
        tally
            .endpoints
            .insert(info, BTreeMap::from([(404, 100), (405, 3)]));
        tally
            .endpoints
            .insert(place("/shoal/self/{what}"), BTreeMap::from([(404, 100)]));
        tally
            .endpoints
            .insert(place("/session"), BTreeMap::from([(404, 100)]));
        assert_eq!(tally.missed(), [info]);
    }
}
