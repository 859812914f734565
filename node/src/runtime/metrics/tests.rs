use std::collections::BTreeSet;

use shoal_api::Metrics;
use shoal_containers::driver::Capacity;
use shoal_containers::driver::metrics::InstrumentedDriver;
use shoal_containers::fake::FakeDriver;
use shoal_control::lease::Renewals;
use shoal_protocol::WallTime;
use shoal_protocol::docker_api::{PeerLink, TaskUsage};
use shoal_protocol::spec::PublishedPort;

use super::*;

const PEER: NodeId = NodeId(2);

/// All metrics of a daemon.
struct AllMetrics {
    shells: ShellMetrics,
    api: Metrics,
    _dir: tempfile::TempDir,
}

fn all_metrics() -> AllMetrics {
    let dir = tempfile::tempdir().unwrap();
    let (disk, loaded) = crate::disk::open(dir.path()).unwrap();
    let mut registry = Registry::default();
    let shells = ShellMetrics::register(&mut registry, &disk, loaded.incarnation);
    AllMetrics {
        shells,
        api: Metrics::new(registry),
        _dir: dir,
    }
}

impl AllMetrics {
    fn text(&self) -> String {
        self.api.encode().unwrap()
    }

    fn expect(&self, lines: &[&str]) {
        let text = self.text();
        for line in lines {
            assert!(text.lines().any(|have| have == *line), "{line}: {text}");
        }
    }
}

#[test]
fn pings_are_counted_until_they_are_answered() {
    let all = all_metrics();
    let mut notes = all.shells.telemetry();
    let ping = PeerMessage::Ping {
        digest: 1,
        clock: WallTime(1),
    };
    let pong = PeerMessage::Pong { digest: 1 };
    notes.record_sent(PEER, &ping);
    notes.record_sent(PEER, &pong);
    assert_eq!(notes.record_received(PEER, &ping), None);
    assert!(notes.record_received(PEER, &pong).is_some());
    assert_eq!(
        notes.record_received(PEER, &pong),
        None,
        "it answers no ping"
    );
    all.expect(&[
        "shoal_pings_total 1",
        "shoal_pings_unanswered_total 0",
        "shoal_ping_seconds_count 1",
    ]);
    notes.record_sent(PEER, &ping);
    notes.record_sent(PEER, &ping);
    notes.record_sent(NodeId(3), &ping);
    notes.record_disconnect(PEER);
    notes.record_disconnect(PEER);
    all.expect(&[
        "shoal_pings_total 4",
        "shoal_pings_unanswered_total 2",
        "shoal_ping_seconds_count 1",
    ]);
}

#[test]
fn counts_of_the_decisions_are_added_up() {
    let all = all_metrics();
    let notes = all.shells.telemetry();
    let counts = Counts {
        suspicions_refuted: 1,
        digests_equal: 2,
        digests_different: 3,
        repairs_begun: 4,
        repair_records_sent: 5,
        repair_records_received: 6,
        repair_records_new: 7,
        renewals: Renewals {
            asked: 8,
            missed: 9,
        },
        services_planned: 10,
        plan_writes: 11,
    };
    notes.record_event(Counts::default(), Duration::from_millis(1));
    notes.record_event(counts, Duration::from_millis(1));
    notes.record_event(counts, Duration::from_millis(1));
    all.expect(&[
        "shoal_suspicions_refuted_total 2",
        "shoal_digests_compared_total{outcome=\"equal\"} 4",
        "shoal_digests_compared_total{outcome=\"different\"} 6",
        "shoal_repairs_total 8",
        "shoal_repair_records_total{direction=\"sent\"} 10",
        "shoal_repair_records_total{direction=\"received\"} 12",
        "shoal_repair_records_new_total 14",
        "shoal_lease_renewals_total 16",
        "shoal_lease_renewals_missed_total 18",
        "shoal_reconcile_services_total 20",
        "shoal_reconcile_writes_total 22",
        "shoal_reconcile_seconds_count 2",
        "shoal_decision_seconds_count 3",
    ]);
}

#[test]
fn leases_and_probes_are_counted_by_outcome() {
    let all = all_metrics();
    let notes = all.shells.telemetry();
    notes.lease_acquired(LeaseId::CATALOG, 4);
    notes.lease_lost(LeaseId::CATALOG, 4, true);
    notes.lease_lost(LeaseId::CATALOG, 5, false);
    notes.lease_lost(LeaseId::CATALOG, 6, false);
    let probed = notes.probe_recorder();
    probed(PEER, true);
    probed(PEER, false);
    probed(PEER, false);
    all.expect(&[
        "shoal_leases_acquired_total 1",
        "shoal_leases_lost_total{reason=\"expired\"} 1",
        "shoal_leases_lost_total{reason=\"given_back\"} 2",
        "shoal_probes_total{outcome=\"answered\"} 1",
        "shoal_probes_total{outcome=\"silent\"} 2",
        "shoal_incarnation 1",
    ]);
}

/// A metric family as a monitor reads it, and as the documentation lists it.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct MetricFamily {
    name: String,
    kind: String,
    labels: BTreeSet<String>,
}

/// Parses the metric families of a text in the OpenMetrics format.
fn families(text: &str) -> BTreeSet<MetricFamily> {
    let mut families = BTreeSet::new();
    for line in text.lines() {
        let Some((name, kind)) = line
            .strip_prefix("# TYPE ")
            .and_then(|line| line.split_once(' '))
        else {
            continue;
        };
        // The others have the names that Docker Engine has chosen.
        if !name.starts_with("shoal_") {
            assert!(
                name.starts_with("engine_daemon_") || name.starts_with("swarm_"),
                "{name}"
            );
            continue;
        }
        let is_sample = |line: &&str| {
            let rest = line.strip_prefix(name);
            rest.is_some_and(|rest| {
                ["{", " ", "_total", "_bucket", "_sum"]
                    .iter()
                    .any(|next| rest.starts_with(next))
            })
        };
        let sample = text
            .lines()
            .find(is_sample)
            .unwrap_or_else(|| panic!("nothing is shown of {name}"));
        let labels = sample
            .split_once('{')
            .map_or("", |(_, rest)| rest.split_once("} ").unwrap().0);
        let labels = labels
            .split(',')
            .filter_map(|label| Some(label.split_once('=')?.0.to_owned()));
        let name = if kind == "counter" {
            format!("{name}_total")
        } else {
            name.to_owned()
        };
        families.insert(MetricFamily {
            name,
            kind: kind.to_owned(),
            labels: labels.filter(|label| label != "le").collect(),
        });
    }
    families
}

/// Reads the table in the documentation. Its first column lists names such as `shoal_ingress_open{port,protocol}`.
fn documented() -> BTreeSet<MetricFamily> {
    let page = include_str!("../../../../docs/metrics.md");
    let (_, below) = page
        .split_once("## All metrics")
        .expect("the page has the table");
    let rows = below.lines().filter_map(|line| line.strip_prefix("| `"));
    let rows = rows.map(|line| line.split_once("` | ").unwrap_or_else(|| panic!("{line}")));
    let rows = rows
        .flat_map(|(metrics, meaning)| metrics.split("`, `").map(move |metric| (metric, meaning)));
    let row = |(metric, meaning): (&str, &str)| {
        let (name, labels) = metric
            .trim_end_matches('}')
            .split_once('{')
            .unwrap_or((metric, ""));
        let labels = labels
            .split(',')
            .filter(|label| !label.is_empty())
            .map(str::to_owned)
            .collect();
        let kind = match meaning {
            _ if name.ends_with("_total") => "counter",
            meaning if meaning.starts_with("histogram: ") => "histogram",
            _ => "gauge",
        };
        MetricFamily {
            name: name.to_owned(),
            kind: kind.to_owned(),
            labels,
        }
    };
    rows.map(row).collect()
}

/// Creates one series of each family whose labels are not known in advance.
async fn one_of_each(all: &AllMetrics) {
    let driver = std::sync::Arc::new(FakeDriver::new(
        "n1",
        Capacity {
            nano_cpus: 1,
            memory_bytes: 1,
        },
    ));
    InstrumentedDriver::wrap(driver, all.shells.driver.clone())
        .list()
        .await
        .unwrap();
    all.shells
        .health
        .record(PEER, shoal_control::membership::view::Health::Suspect);
    let link = PeerLink {
        round_trip_ms: Some(1.0),
        loss: Some(0.0),
        packet_bytes_max: Some(1280),
        ..PeerLink::default()
    };
    all.shells.links.set(vec![link]);
    crate::ingress::metrics::touch(&all.shells.ingress, PublishedPort::tcp(80));
    all.api.set_routes(&[shoal_protocol::http::RouteStatus {
        not_after: Some(1),
        ..Default::default()
    }]);
    all.api.set_services(&[shoal_api::snapshot::ServiceHealth {
        runs: Some(Default::default()),
        ..Default::default()
    }]);
    all.api.record_task(TaskUsage {
        memory_bytes: Some(1),
        ..TaskUsage::default()
    });
    all.api.record_standbys(vec![Default::default()]);
    all.api.count_request(
        &axum::http::Method::GET,
        axum::http::StatusCode::OK,
        Duration::ZERO,
    );
}

#[tokio::test]
async fn the_documentation_lists_what_is_shown() {
    let all = all_metrics();
    one_of_each(&all).await;
    let shown = families(&all.text());
    let documented = documented();
    let missing: Vec<_> = shown.difference(&documented).collect();
    let untrue: Vec<_> = documented.difference(&shown).collect();
    assert!(
        missing.is_empty() && untrue.is_empty(),
        "docs/metrics.md lacks {missing:#?} and has {untrue:#?}"
    );
}

/// Checks the rules of `promtool check metrics`. Source: prometheus.io/docs/practices/naming.
#[tokio::test]
async fn names_follow_the_conventions() {
    let all = all_metrics();
    one_of_each(&all).await;
    let text = all.text();
    for MetricFamily { name, kind, labels } in families(&text) {
        let base = name.trim_suffix("_total");
        let help = text
            .lines()
            .find_map(|line| line.strip_prefix(&format!("# HELP {base} ")));
        assert!(
            help.is_some_and(|help| !help.trim_matches(['.', ' ']).is_empty()),
            "{name} has no help"
        );
        assert!(
            name.chars().all(|c| c.is_ascii_lowercase() || c == '_'),
            "{name}"
        );
        assert_eq!(
            name.ends_with("_total"),
            kind == "counter",
            "{name} is a {kind}"
        );
        assert!(
            ["_count", "_sum", "_bucket", "_info"]
                .iter()
                .all(|end| !base.ends_with(end)),
            "{name}"
        );
        for kind in ["counter", "gauge", "histogram"] {
            assert!(
                !name.contains(kind),
                "{name}: the type is no part of a name"
            );
        }
        for unit in [
            "milliseconds",
            "_ms",
            "_micros",
            "minutes",
            "_kb",
            "percent",
        ] {
            assert!(
                !name.contains(unit),
                "{name}: seconds and bytes are the units"
            );
        }
        for unit in ["seconds", "bytes"] {
            assert!(
                !base.contains(unit) || base.ends_with(unit),
                "{name}: the unit comes last"
            );
        }
        assert!(
            kind != "histogram" || base.ends_with("_seconds") || base.ends_with("_bytes"),
            "{name} has no unit"
        );
        assert!(
            labels
                .iter()
                .all(|label| !["job", "instance", "le", "quantile"].contains(&label.as_str())),
            "{name}"
        );
    }
    assert!(text.ends_with("# EOF\n"));
    let types = text.lines().filter(|line| line.starts_with("# TYPE "));
    let names: Vec<&str> = types.map(|line| line.split(' ').nth(2).unwrap()).collect();
    assert_eq!(
        names.iter().collect::<BTreeSet<_>>().len(),
        names.len(),
        "a family is shown twice"
    );
}
