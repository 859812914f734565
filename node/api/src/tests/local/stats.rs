//! Tests of the resource usage of containers.

use shoal_protocol::docker_api::{
    BlockIo, BlockIoStats, CpuStats, CpuUsage, InterfaceStats, MemoryStats, NodeUsage, PidsStats,
};

use super::FakeInventory;
use crate::tests::*;

/// Returns the statistics of a task's container.
pub(in crate::tests) fn task_stats(task: TaskId) -> ContainerStats {
    let interface = InterfaceStats {
        rx_bytes: 10,
        tx_bytes: 20,
        ..InterfaceStats::default()
    };
    let disk = |op: &str, value| BlockIo {
        op: op.to_owned(),
        value,
        ..BlockIo::default()
    };
    ContainerStats {
        id: task.to_string(),
        read: NOW.to_string(),
        cpu_stats: CpuStats {
            cpu_usage: CpuUsage {
                total_usage: 1_000,
                ..CpuUsage::default()
            },
            online_cpus: Some(2),
            ..CpuStats::default()
        },
        memory_stats: MemoryStats {
            usage: Some(5_000),
            limit: Some(9_000),
            stats: Some([("inactive_file".to_owned(), 1_000)].into()),
            ..MemoryStats::default()
        },
        pids_stats: PidsStats {
            current: Some(3),
            limit: None,
        },
        blkio_stats: BlockIoStats {
            io_service_bytes_recursive: Some(vec![disk("Read", 1), disk("Write", 2)]),
        },
        networks: Some(
            [
                ("eth0".to_owned(), interface),
                ("eth1".to_owned(), interface),
            ]
            .into(),
        ),
        ..ContainerStats::default()
    }
}

#[tokio::test]
async fn containers_are_measured_for_dockers_client() {
    let server = Server::start(FakeBackend {
        inventory: Some(Arc::new(FakeInventory)),
        ..FakeBackend::new()
    });
    let ended = "1".repeat(64);
    let running = "2".repeat(64);
    let once = server
        .get(&format!(
            "/containers/{running}/stats?stream=false&one-shot=true"
        ))
        .await;
    assert_eq!(
        (&once["read"], &once["preread"]),
        (&json!(NOW.to_string()), &json!("0001-01-01T00:00:00Z"))
    );
    assert_eq!(
        (
            &once["cpu_stats"]["online_cpus"],
            &once["precpu_stats"]["online_cpus"]
        ),
        (&json!(2), &Value::Null)
    );
    assert_eq!(
        once["memory_stats"],
        json!({"usage": 5000, "limit": 9000, "stats": {"inactive_file": 1000}})
    );
    assert_eq!(once["pids_stats"], json!({"current": 3}));
    let twice = server
        .get(&format!("/containers/{running}/stats?stream=false"))
        .await;
    assert_eq!(
        twice["precpu_stats"], once["cpu_stats"],
        "there was a look before"
    );
    let nothing = server.get(&format!("/containers/{ended}/stats")).await;
    assert_eq!(
        (&nothing["read"], &nothing["memory_stats"]),
        (&json!("0001-01-01T00:00:00Z"), &json!({}))
    );
    let top = server
        .get(&format!("/containers/{running}/top?ps_args=-o%20pid"))
        .await;
    assert_eq!(
        top,
        json!({"Titles": ["PID", "CMD"], "Processes": [["7", "-o pid"]]})
    );
    let (status, message) = server
        .expect_error(Method::GET, &format!("/containers/{ended}/top"), "")
        .await;
    assert_eq!(
        (status, message),
        (409, format!("Container {ended} is not running"))
    );
}

#[tokio::test]
async fn tasks_are_measured_on_all_nodes() {
    let server = Server::start(FakeBackend::new());
    let nodes: Vec<NodeUsage> = serde_json::from_value(server.get("/shoal/stats").await).unwrap();
    let names: Vec<_> = nodes
        .iter()
        .map(|node| (node.hostname.as_str(), node.tasks[0].name.as_str()))
        .collect();
    assert_eq!(names, [("n1", "web.1"), ("n2", "web.2")]);
    let own = &nodes[0].tasks[0];
    assert_eq!(
        (own.service.as_str(), own.processor_ns, own.time_ns),
        ("web", 1_000, NOW.0)
    );
    assert_eq!(
        (own.memory_bytes, own.memory_limit_bytes, own.processes),
        (Some(4_000), Some(9_000), Some(3))
    );
    assert_eq!((own.received_bytes, own.sent_bytes), (Some(20), Some(40)));
    assert_eq!((own.read_bytes, own.written_bytes), (Some(1), Some(2)));
    let server = Server::start(FakeBackend {
        other_state: NodeState::Down,
        ..FakeBackend::new()
    });
    assert_eq!(
        server.get("/shoal/stats").await[1]["Error"],
        "the node is down"
    );
}
