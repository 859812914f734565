//! Tells somebody who sees a chaos run for the first time what it has done, and which promises the cluster has kept.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use clap::ValueEnum;
use serde_json::json;
use shoal_tests::load::Request;

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(super) enum Format {
    Text,
    Json,
}

/// What a run can check.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Promise {
    Recovery,
    NoLaterFailure,
    SameContainers,
    SurvivorsRespond,
    SurvivorsRestart,
    SurvivorsRunAll,
    SameState,
    GrowingEpochs,
    DurableWrites,
    SiteRecovers,
    NoNeedlessStop,
    NoNeedlessPromotion,
    DiskIsNamed,
    ListsAgree,
}

impl Promise {
    fn text(self) -> &'static str {
        match self {
            Self::Recovery => {
                "after each event, all replicas run and respond through every live node"
            }
            Self::NoLaterFailure => "no request fails that begins after the fault has hit its node",
            Self::SameContainers => "a daemon that restarts keeps its containers",
            Self::SurvivorsRespond => {
                "without a quorum, the service responds through every survivor"
            }
            Self::SurvivorsRestart => "without a quorum, a survivor restarts its killed containers",
            Self::SurvivorsRunAll => {
                "without a quorum, the survivors run the replicas of the lost nodes"
            }
            Self::SameState => "in the end, all nodes have the same state",
            Self::GrowingEpochs => {
                "a manager that takes over never uses an earlier term of office (lease epoch)"
            }
            Self::DurableWrites => {
                "every write to the cluster that was acknowledged is still there"
            }
            Self::SiteRecovers => "the site serves again, without the node if that stays lost",
            Self::NoNeedlessStop => "a stalled or crashed daemon costs no healthy container",
            Self::NoNeedlessPromotion => "a slow disk causes no failover of the database",
            Self::DiskIsNamed => "'shoal status' names a disk that has failed",
            Self::ListsAgree => {
                "'shoal status', the web page and the alerts show the same problems"
            }
        }
    }
}

/// One fault, or its end.
pub(super) struct Event<'a> {
    pub(super) name: &'a str,
    pub(super) description: &'a str,
    /// The nodes that it is about; empty if it is about all.
    pub(super) nodes: BTreeSet<usize>,
    /// The time until the cluster had recovered.
    pub(super) recovery: Duration,
    pub(super) requests: &'a [Request],
}

/// The output of a run, and what it has checked so far.
pub(super) struct Report {
    format: Format,
    start: Instant,
    sent: usize,
    failed: usize,
    /// The promises that were checked, each with its violations.
    promises: BTreeMap<Promise, Vec<String>>,
    /// Why the run has ended early.
    error: Option<String>,
}

impl Report {
    pub(super) fn new(format: Format) -> Self {
        Self {
            format,
            start: Instant::now(),
            sent: 0,
            failed: 0,
            promises: BTreeMap::new(),
            error: None,
        }
    }

    /// Prints a paragraph for people.
    pub(super) fn explain(&self, text: &str) {
        if self.format == Format::Text {
            println!("{text}");
        }
    }

    /// Prints the headings of the events.
    pub(super) fn begin_events(&self) {
        self.explain(&line([
            "TIME",
            "EVENT",
            "NODES",
            "RECOVERY",
            "REQUESTS",
            "FAILED",
            "WHAT HAPPENED",
        ]));
    }

    pub(super) fn event(&mut self, event: &Event<'_>) {
        let sent = event.requests.len();
        let failed = event
            .requests
            .iter()
            .filter(|request| request.result.is_err())
            .count();
        self.sent += sent;
        self.failed += failed;

        let time = self.start.elapsed();
        if self.format == Format::Json {
            let row = json!({
                "t": time.as_millis() as f64 / 1000.0,
                "fault": event.name,
                "node": event.nodes.first(),
                "nodes": event.nodes,
                "converged_ms": event.recovery.as_millis(),
                "requests": sent,
                "failed": failed,
            });
            return println!("{row}");
        }

        let nodes = Vec::from_iter(event.nodes.iter().map(|node| format!("n{node}"))).join(",");
        let seconds = |time: Duration| format!("{:.1} s", time.as_secs_f64());
        println!(
            "{}",
            line([
                &seconds(time),
                event.name,
                if nodes.is_empty() { "all" } else { &nodes },
                &seconds(event.recovery),
                &sent.to_string(),
                &failed.to_string(),
                event.description,
            ])
        );
    }

    /// Records one check of a promise.
    pub(super) fn check(&mut self, promise: Promise, violations: impl IntoIterator<Item = String>) {
        self.promises.entry(promise).or_default().extend(violations);
    }

    /// Records why the run ends early, unless a violation says so already.
    pub(super) fn abort(&mut self, error: &anyhow::Error) {
        let text = format!("{error:#}");
        if !self.violations().contains(&&text) {
            self.error = Some(text);
        }
    }

    pub(super) fn has_passed(&self) -> bool {
        self.violations().is_empty()
    }

    /// Prints the promises and the verdict. Returns true if the cluster has kept all promises.
    pub(super) fn conclude(&self) -> bool {
        let verdict = if self.has_passed() { "pass" } else { "fail" };
        if self.format == Format::Json {
            let held = self
                .promises
                .iter()
                .filter(|(_, violations)| violations.is_empty());
            let held = Vec::from_iter(held.map(|(promise, _)| promise.text()));
            println!(
                "{}",
                json!({"verdict": verdict, "violations": self.violations(), "held": held})
            );
            return self.has_passed();
        }

        if self.sent > 0 {
            println!("\n{} of {} requests failed.", self.failed, self.sent);
        }
        println!("\nPromises:");
        for (promise, violations) in &self.promises {
            let state = if violations.is_empty() {
                "held"
            } else {
                "BROKEN"
            };
            println!("  {state:<6}  {}", promise.text());
            for violation in violations {
                println!("          violation: {violation}");
            }
        }
        if let Some(error) = &self.error {
            println!("The run has ended early: {error}");
        }
        println!("{verdict}");
        self.has_passed()
    }

    fn violations(&self) -> Vec<&String> {
        self.promises
            .values()
            .flatten()
            .chain(&self.error)
            .collect()
    }
}

fn line([time, event, nodes, recovery, sent, failed, description]: [&str; 7]) -> String {
    format!(
        "{time:>7}  {event:<11}  {nodes:<8}  {recovery:>8}  {sent:>8}  {failed:>6}  {description}"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_violation_or_an_early_end_fails_the_run() {
        let mut report = Report::new(Format::Json);
        report.check(Promise::Recovery, None);
        assert!(report.conclude());

        report.check(Promise::Recovery, Some("timed out".to_owned()));
        report.abort(&anyhow::anyhow!("timed out"));
        report.check(Promise::Recovery, None);
        assert_eq!(report.violations(), ["timed out"]);

        let mut report = Report::new(Format::Json);
        report.abort(&anyhow::anyhow!("no manager runs"));
        assert!(!report.conclude());
    }
}
