//! Measures the scheduler alone, on 1,000 nodes. It is the one that this program was built with, whatever the daemons
//! are.

use std::time::Instant;

use shoal_control::scheduler::{Cluster, Node, Request, assign, place, place_many};
use shoal_protocol::spec::{Preference, Spread, TaskTemplate};
use shoal_protocol::{NodeId, ServiceId};

use super::Printer;

const NODES: u128 = 1_000;
const PLACEMENTS: usize = 100_000;

pub(crate) fn placement(printer: &Printer) {
    let mut plain = TaskTemplate::default();
    plain.resources.reservations.memory_bytes = 8 << 20;
    plain.resources.reservations.nano_cpus = 1_000_000;
    plain.placement.constraints = vec![
        "node.role==worker".to_owned(),
        "node.labels.zone!=b".to_owned(),
    ];
    let mut spread = plain.clone();
    spread.placement.preferences = vec![spread_over("zone"), spread_over("rack")];

    for (suffix, template) in [("", &plain), ("-over-zones-and-racks", &spread)] {
        for tasks in [10, 100, 1_000] {
            let name = format!("placement-services-of-{tasks}-tasks{suffix}");
            printer.figure(&name, rate_by_service(template, tasks), "per s", 1, None);
        }
    }

    let rate = rate_by_task(&plain);
    printer.figure("placement-one-task-at-a-time", rate, "per s", 1, None);
}

fn spread_over(label: &str) -> Preference {
    Preference {
        spread: Some(Spread {
            spread_descriptor: format!("node.labels.{label}"),
        }),
    }
}

fn rate_by_service(template: &TaskTemplate, tasks: usize) -> f64 {
    let mut cluster = cluster();

    let start = Instant::now();
    let mut placed = 0;
    for service in 0..PLACEMENTS / tasks {
        let request = Request::new(ServiceId(service as u128), template, &[]);
        let choices = place_many(&request, tasks, &mut cluster);
        placed += choices.iter().filter(|choice| choice.is_ok()).count();
    }
    placed as f64 / start.elapsed().as_secs_f64()
}

fn rate_by_task(template: &TaskTemplate) -> f64 {
    let mut cluster = cluster();
    let request = Request::new(ServiceId(1), template, &[]);

    let start = Instant::now();
    let mut placed = 0.0;
    for _ in 0..PLACEMENTS / 10 {
        if let Ok(node) = place(&request, &cluster) {
            assign(&request, node, &mut cluster);
            placed += 1.0;
        }
    }
    placed / start.elapsed().as_secs_f64()
}

fn cluster() -> Cluster {
    Cluster::new((1..=NODES).map(|id| (NodeId(id), node(id))).collect())
}

fn node(id: u128) -> Node {
    let zone = if id.is_multiple_of(10) { "b" } else { "a" };
    let labels = [
        ("zone".to_owned(), zone.to_owned()),
        ("rack".to_owned(), (id % 30).to_string()),
    ];
    Node {
        hostname: format!("n{id}"),
        nano_cpus: 64_000_000_000,
        memory_bytes: 256 << 30,
        labels: labels.into(),
        ..Node::default()
    }
}
