//! Tests of the metrics of each task behind a published port.

use prometheus_client::encoding::text;
use prometheus_client::registry::Registry;

use super::*;
use crate::ingress::metrics::{BACKENDS_MAX, OpenConnection};

fn text_of(ingress: &IngressHandle) -> String {
    let mut registry = Registry::default();
    registry.register_collector(Box::new(ingress.metrics()));
    let mut text = String::new();
    text::encode(&mut text, &registry).unwrap();
    text
}

/// Returns the values of one metric for the tasks of a port, by the task's identifier.
fn of_tasks(
    ingress: &IngressHandle,
    family: &str,
    published: PublishedPort,
) -> BTreeMap<String, u64> {
    let number = published.number;
    let protocol = published.transport.name();
    let start = format!(
        "shoal_ingress_backend_{family}{{port=\"{number}\",protocol=\"{protocol}\",name=\"web.1\",task=\""
    );
    let text = text_of(ingress);
    let lines = text
        .lines()
        .filter_map(|line| line.strip_prefix(&start)?.split_once("\"} "));
    lines
        .map(|(task, value)| (task.to_owned(), value.parse().unwrap()))
        .collect()
}

fn count(ingress: &IngressHandle, family: &str, port: u16, task: u128) -> Option<u64> {
    of_tasks(ingress, family, tcp(port))
        .get(&TaskId(task).to_string())
        .copied()
}

#[tokio::test]
async fn a_port_counts_its_connections_and_bytes() {
    let task = EchoTask::start(b'a').await;
    let port = reserve_port();
    let ingress = ingress();
    ingress.apply(
        BTreeMap::new(),
        BTreeMap::from([(tcp(port), task.address.into())]),
    );
    let (mut client, _) = connect_when_open(port).await;
    client.write_all(b"ping").await.unwrap();
    client.shutdown().await.unwrap();
    let mut answer = Vec::new();
    client.read_to_end(&mut answer).await.unwrap();
    assert_eq!(answer, b"pingbye");
    let wanted = [
        ("connections_total", "", 1),
        ("connected_total", ",node=\"this\"", 1),
        ("received_bytes_total", "", 4),
        ("sent_bytes_total", "", 8),
        ("given_up_total", "", 0),
        ("open", "", 0),
    ];
    let is_counted = |text: &str| {
        wanted.iter().all(|(family, label, count)| {
            let line = format!(
                "shoal_ingress_{family}{{port=\"{port}\",protocol=\"tcp\"{label}}} {count}"
            );
            text.lines().any(|other| other == line)
        })
    };
    // The end of the connection is noticed shortly after its last byte.
    wait_for("the connection to be counted", || async {
        is_counted(&text_of(&ingress))
    })
    .await;
}

#[tokio::test]
async fn connections_are_counted_for_the_task_that_took_them() {
    let a = EchoTask::start(b'a').await;
    let b = EchoTask::start(b'b').await;
    let port = reserve_port();
    let (near, far) = two_nodes();
    let backends = [(1, HERE, a.address), (2, THERE, b.address)];
    publish(&near, port, &backends).await;
    far.apply(
        BTreeMap::from([(tcp(port), route(&backends))]),
        BTreeMap::new(),
    );
    let mut kept = Vec::new();
    let mut names = std::collections::BTreeSet::new();
    while names.len() < 2 || kept.len() < 20 {
        let (stream, name) = connect(port).await.unwrap();
        kept.push(stream);
        names.insert(name);
    }
    wait_for("the probe of the port to end", || async {
        near.metrics().all.open.get() == kept.len() as u64
    })
    .await;
    let open = of_tasks(&near, "open", tcp(port));
    let reached = of_tasks(&near, "connections_total", tcp(port));
    assert_eq!(
        (open.len(), open.values().sum::<u64>()),
        (2, kept.len() as u64)
    );
    let all = near.metrics().all.clone();
    assert_eq!(
        reached.values().sum::<u64>(),
        all.connected_local.get() + all.connected_remote.get()
    );
    assert_eq!(
        count(&near, "connections_total", port, 2),
        Some(all.connected_remote.get())
    );
    drop(kept);
    wait_for("connections to end", || async {
        of_tasks(&near, "open", tcp(port))
            .values()
            .all(|open| *open == 0)
    })
    .await;
    assert_eq!(
        of_tasks(&near, "connections_total", tcp(port)),
        reached,
        "what was counted stays"
    );
}

#[tokio::test]
async fn a_task_that_fails_is_counted_apart_from_one_that_does_not() {
    let a = EchoTask::start(b'a').await;
    let b = EchoTask::start(b'b').await;
    let port = reserve_port();
    let ingress = ingress();
    publish(
        &ingress,
        port,
        &[(1, HERE, a.address), (2, HERE, b.address)],
    )
    .await;
    a.kill().await;
    wait_for("the dead task to be tried", || async {
        connect(port).await.unwrap();
        count(&ingress, "attempts_failed_total", port, 1) > Some(0)
    })
    .await;
    assert!(count(&ingress, "ejections_total", port, 1) >= Some(1));
    for family in ["attempts_failed_total", "ejections_total"] {
        assert_eq!(count(&ingress, family, port, 2), Some(0), "{family}");
    }
    let all = ingress.metrics().all.clone();
    assert_eq!(
        count(&ingress, "attempts_failed_total", port, 1),
        Some(all.attempts_failed.get())
    );
}

#[tokio::test]
async fn a_task_that_left_is_shown_until_its_last_connection_ends() {
    let a = EchoTask::start(b'a').await;
    let b = EchoTask::start(b'b').await;
    let port = reserve_port();
    let ingress = ingress();
    publish(&ingress, port, &[(1, HERE, a.address)]).await;
    let (old, _) = connect(port).await.unwrap();
    publish(&ingress, port, &[(2, HERE, b.address)]).await;
    wait_for("the other task", || async {
        count(&ingress, "open", port, 2).is_some()
    })
    .await;
    assert!(count(&ingress, "open", port, 1) >= Some(1));
    drop(old);
    wait_for("the old task to vanish", || async {
        count(&ingress, "open", port, 1).is_none()
    })
    .await;
    assert_eq!(count(&ingress, "connections_total", port, 1), None);
}

#[tokio::test]
async fn flows_are_counted_for_the_task_that_has_them() {
    let task = tokio::net::UdpSocket::bind((LOCALHOST, 0)).await.unwrap();
    let port = reserve_port();
    let published = PublishedPort::udp(port);
    let ingress = ingress();
    let table = |backends: &[_]| BTreeMap::from([(published, route(backends))]);
    ingress.apply(
        table(&[(1, HERE, task.local_addr().unwrap())]),
        BTreeMap::new(),
    );
    let client = tokio::net::UdpSocket::bind((LOCALHOST, 0)).await.unwrap();
    client.connect((LOCALHOST, port)).await.unwrap();
    let want = BTreeMap::from([(TaskId(1).to_string(), 1)]);
    wait_for("a flow", || async {
        // While the port is not open yet, connecting fails.
        let _ = client.send(b"hello").await;
        of_tasks(&ingress, "open", published) == want
    })
    .await;
    assert_eq!(of_tasks(&ingress, "connections_total", published), want);
    ingress.apply(BTreeMap::new(), BTreeMap::new());
    wait_for("the port to close", || async {
        of_tasks(&ingress, "open", published).is_empty()
    })
    .await;
}

#[test]
fn tasks_beyond_the_bound_are_counted_together() {
    let metrics = Arc::new(IngressMetrics::default());
    let address = SocketAddr::new(LOCALHOST, 1);
    let tasks: Vec<_> = (1..=600).map(|task| (task, HERE, address)).collect();
    let first = metrics.port(tcp(80));
    let second = metrics.port(tcp(81));
    for port in [&first, &second] {
        for counts in port.backends(&route(&tasks).backends).values() {
            drop(OpenConnection::new(counts.clone()));
        }
    }
    let shown = || {
        let mut registry = Registry::default();
        registry.register_collector(Box::new(metrics.clone()));
        let mut text = String::new();
        text::encode(&mut text, &registry).unwrap();
        text
    };
    let text = shown();
    let family = "shoal_ingress_backend_connections_total";
    assert_eq!(
        text.matches(&format!("{family}{{")).count(),
        BACKENDS_MAX + 1
    );
    let others =
        format!("{family}{{port=\"81\",protocol=\"tcp\",name=\"other\",task=\"other\"}} 176");
    assert!(text.contains(&others), "{others}");
    // A task gets counters of its own as soon as there is room, and is not counted as `other` for ever.
    first.backends(&BTreeMap::new());
    let counts = second.backends(&route(&tasks).backends);
    drop(OpenConnection::new(counts[&TaskId(600)].clone()));
    let own = format!(
        "{family}{{port=\"81\",protocol=\"tcp\",name=\"web.1\",task=\"{}\"}} 1\n",
        TaskId(600)
    );
    assert!(shown().contains(&own));
}
