//! The daemon's side against a child that misbehaves.

use std::assert_matches;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::time::Duration;
use std::{io, iter};

use proptest::prelude::*;
use shoal_control::network::http::table::{HttpTable, Upstream};
use shoal_control::network::routes::Backend;
use shoal_protocol::http::HttpRoute;
use shoal_protocol::value::Verdict;
use shoal_protocol::{NodeId, TaskId};
use shoal_proxy::{Budget, Endpoint, Metrics};
use tokio::io::AsyncWriteExt;
use tokio::net::UnixStream;
use tokio::task::JoinHandle;

use super::channel::{encode, read_order};
use super::messages::{Order, Report};
use super::*;
use crate::ingress::tests::{Nodes, config};
use crate::ingress::trunk::Trunk;
use crate::ingress::tunnel::{self, Refusal};
use crate::ingress::{HOST_TASK, Ingress, IngressHandle, TaskFindings, host_route};

const HERE: NodeId = NodeId(1);
const ROUTED: TaskId = TaskId(7);

/// A daemon with one routed task, and the socket of its child.
struct Fixture {
    ingress: IngressHandle,
    child: UnixStream,
    session: JoinHandle<io::Error>,
    endpoint: Endpoint,
    _task: TcpListener,
}

fn listen() -> (TcpListener, SocketAddr) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    (listener, address)
}

impl Fixture {
    async fn start() -> Self {
        let (task, address) = listen();
        let backend = Backend {
            name: "web.1".into(),
            node: HERE,
            address: address.ip(),
            port: address.port(),
            suspect: false,
            is_serving: true,
        };
        let upstream = Upstream {
            backends: [(ROUTED, backend)].into(),
            ..Upstream::default()
        };
        let route = HttpRoute {
            host: "a.test".to_owned(),
            path: String::new(),
            port: address.port(),
            options: Default::default(),
        };

        let ingress = Ingress::spawn(config(HERE, 8), Arc::new(Nodes::default()));
        ingress.apply_http(Arc::new(HttpTable {
            routes: vec![(route, Arc::new(upstream))],
            ..HttpTable::default()
        }));
        let (ours, child) = UnixStream::pair().unwrap();
        let shared = ingress.shared.clone();

        let mut fixture = Self {
            ingress,
            child,
            session: tokio::spawn(async move { session::run(&shared, ours).await }),
            endpoint: Endpoint {
                node: HERE.0,
                task: ROUTED.0,
                address,
            },
            _task: task,
        };
        fixture.send(Report::Ready(BTreeMap::new())).await;
        fixture
    }

    async fn send(&mut self, report: Report) {
        self.child
            .write_all(&encode(&report).unwrap())
            .await
            .unwrap();
    }

    async fn connect(&mut self, id: u64, endpoint: Endpoint) -> Result<OwnedFd, Refusal> {
        self.send(Report::Connect { id, endpoint }).await;
        loop {
            if let (Order::Connected { result, .. }, socket) =
                read_order(&mut self.child.split().0).await.unwrap()
            {
                assert_eq!(result.is_ok(), socket.is_some());
                return result.map(|_| socket.unwrap());
            }
        }
    }
}

#[tokio::test]
async fn a_child_gets_connections_only_to_routed_tasks() {
    let mut fixture = Fixture::start().await;
    let routed = fixture.endpoint;
    let (_database, address) = listen();
    let other_host = SocketAddr::from(([127, 0, 0, 2], routed.address.port()));

    for forged in [
        Endpoint { address, ..routed },
        Endpoint {
            address: other_host,
            ..routed
        },
        Endpoint {
            task: 8,
            address,
            ..routed
        },
        Endpoint { node: 2, ..routed },
    ] {
        assert_eq!(
            fixture.connect(1, forged).await.err(),
            Some(Refusal::NoSuchTask)
        );
    }

    let socket = std::net::TcpStream::from(fixture.connect(1, routed).await.unwrap());
    assert_eq!(socket.peer_addr().unwrap(), routed.address);
    assert_eq!(fixture.ingress.tracker().open(ROUTED), 1);
}

#[tokio::test]
async fn a_trunk_reaches_routed_tasks_but_no_published_port() {
    let fixture = Fixture::start().await;
    let (_database, address) = listen();
    let published = crate::ingress::http_routes::tcp(0);
    fixture.ingress.apply(
        [(published, host_route(HERE, None, address))].into(),
        BTreeMap::new(),
    );

    let (near, far) = tokio::io::duplex(1 << 16);
    let ingress = fixture.ingress.clone();
    tokio::spawn(async move { ingress.serve_trunk(far).await });
    let buffers = Budget::new(0, 1).share();
    let (trunk, mut first) = Trunk::start(near, &buffers);

    assert!(
        tunnel::request(&mut first, HOST_TASK, address.port(), None)
            .await
            .is_err()
    );
    let mut second = trunk.open(&buffers).unwrap();
    tunnel::request(&mut second, ROUTED, fixture.endpoint.address.port(), None)
        .await
        .unwrap();
}

fn hostile_findings() -> TaskFindings {
    let text = "\x1b[2J\n".repeat(100);
    TaskFindings {
        failing: (0..10).map(|task| (TaskId(task), text.clone())).collect(),
        verdicts: [(TaskId(8), Verdict::Failed(text))].into(),
    }
}

#[tokio::test]
async fn only_short_and_printable_findings_about_routed_tasks_are_published() {
    let mut fixture = Fixture::start().await;
    let mut findings = fixture.ingress.task_findings();
    fixture.send(Report::Findings(hostile_findings())).await;

    findings.changed().await.unwrap();
    let TaskFindings { failing, verdicts } = findings.borrow().clone();
    assert_eq!((failing.len(), verdicts.len()), (1, 0));
    assert!(failing[&ROUTED].len() < 500 && !failing[&ROUTED].contains(char::is_control));
}

#[tokio::test]
async fn a_child_that_hangs_is_given_up() {
    let fixture = Fixture::start().await;
    assert_eq!(
        fixture.session.await.unwrap().kind(),
        io::ErrorKind::TimedOut
    );
}

/// Sends valid messages in any order, with some bytes replaced, and then exits.
async fn misbehave(kinds: Vec<(u8, u64)>, damage: Vec<(prop::sample::Index, u8)>) {
    let mut fixture = Fixture::start().await;
    let mut bytes = Vec::new();
    for (kind, id) in iter::once((0, 0)).chain(kinds) {
        let report = match kind {
            0 => Report::Connect {
                id,
                endpoint: fixture.endpoint,
            },
            1 => Report::Closed { id },
            2 => Report::Reply {
                id,
                reply: Reply::Metrics(Metrics::default().snapshot()),
            },
            3 => Report::Reply {
                id,
                reply: Reply::Checked(Err("no".to_owned())),
            },
            4 => Report::Findings(hostile_findings()),
            _ => Report::Ready(BTreeMap::new()),
        };
        bytes.extend(encode(&report).unwrap());
    }
    for (index, byte) in damage {
        *index.get_mut(&mut bytes) = byte;
    }

    // The daemon may hang up first.
    let _ = fixture.child.write_all(&bytes).await;
    let _ = fixture.child.shutdown().await;
    let error = fixture.session.await.expect("the daemon panicked");
    assert_matches!(
        error.kind(),
        io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof,
        "{error}"
    );

    let tracker = fixture.ingress.tracker();
    assert_eq!(
        tracker
            .drain(ROUTED, Duration::from_secs(30))
            .await
            .remaining,
        0
    );
}

proptest! {
    #[test]
    fn malformed_messages_end_only_the_child_and_its_connections(
        kinds in prop::collection::vec((0..6u8, 0..4u64), 0..8),
        damage in prop::collection::vec(any::<(prop::sample::Index, u8)>(), 0..6),
    ) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(misbehave(kinds, damage));
    }
}
