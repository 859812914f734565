use tokio::net::UdpSocket;

use super::*;

/// Time after which a client sends a datagram again, as UDP clients do.
const RESEND: Duration = Duration::from_millis(100);

/// A task that answers each datagram with its name and the datagram.
pub(super) struct EchoDatagrams {
    pub(super) address: SocketAddr,
    server: JoinHandle<()>,
}

impl EchoDatagrams {
    async fn start(name: u8) -> Self {
        Self::start_at(LOCALHOST, name).await
    }

    pub(super) async fn start_at(address: IpAddr, name: u8) -> Self {
        let socket = UdpSocket::bind((address, reserve_port())).await.unwrap();
        let address = socket.local_addr().unwrap();
        let server = tokio::spawn(async move {
            let mut buffer = vec![0; 1 << 16];
            loop {
                let (bytes, from) = socket.recv_from(&mut buffer[1..]).await.unwrap();
                buffer[0] = name;
                // The longest datagram loses one byte to the name, as an answer may not be longer than a datagram.
                let _ = socket
                    .send_to(
                        &buffer[..(bytes + 1).min(datagrams::DATAGRAM_BYTES_MAX)],
                        from,
                    )
                    .await;
            }
        });
        Self { address, server }
    }

    async fn kill(self) {
        self.server.abort();
        let _ = self.server.await;
    }
}

/// A client whose socket receives answers of the published port only.
pub(super) async fn client(port: u16) -> UdpSocket {
    let socket = UdpSocket::bind((LOCALHOST, 0)).await.unwrap();
    socket.connect((LOCALHOST, port)).await.unwrap();
    socket
}

/// Sends a datagram until it is echoed, and returns the name of the task that answered.
pub(super) async fn exchange(client: &UdpSocket, datagram: &[u8]) -> u8 {
    let mut buffer = vec![0; 1 << 16];
    let deadline = Instant::now() + TIMEOUT;
    while Instant::now() < deadline {
        // While the port is not open yet, sending fails.
        let _ = client.send(datagram).await;
        while let Ok(Ok(bytes)) = timeout(RESEND, client.recv(&mut buffer)).await {
            // An earlier datagram that was sent twice is also answered twice.
            if buffer[1..bytes] == datagram[..datagram.len().min(datagrams::DATAGRAM_BYTES_MAX - 1)]
            {
                return buffer[0];
            }
        }
    }
    panic!("the datagram was not echoed");
}

fn table(port: u16, backends: &[(u128, NodeId, SocketAddr)]) -> RouteTable {
    BTreeMap::from([(PublishedPort::udp(port), route(backends))])
}

/// Returns two nodes. The far one has the port in its table but cannot open it, as both share the loopback address.
pub(super) async fn pair(
    port: u16,
    backends: &[(u128, NodeId, SocketAddr)],
) -> (IngressHandle, IngressHandle) {
    let (near, far) = two_nodes();
    near.apply(table(port, backends), BTreeMap::new());
    // The port is open once this test can no longer bind it.
    wait_for("port open", || async {
        UdpSocket::bind((LOCALHOST, port)).await.is_err()
    })
    .await;
    far.apply(table(port, backends), BTreeMap::new());
    (near, far)
}

#[tokio::test]
async fn clients_are_spread_and_each_keeps_its_task() {
    let a = EchoDatagrams::start(b'a').await;
    let b = EchoDatagrams::start(b'b').await;
    let port = reserve_port();
    let (near, far) = pair(port, &[(1, HERE, a.address), (2, THERE, b.address)]).await;
    let mut names = std::collections::BTreeSet::new();
    // The clients are kept, so that no later one gets the port of an earlier one and continues its flow.
    let mut clients = Vec::new();
    for _ in 0..40 {
        let client = client(port).await;
        let name = exchange(&client, b"first").await;
        for datagram in [&b"second"[..], b""] {
            assert_eq!(exchange(&client, datagram).await, name);
        }
        names.insert(name);
        clients.push(client);
    }
    assert_eq!(names, (*b"ab").into());
    let counted = near.metrics();
    assert_eq!(counted.all.accepted.get(), 40);
    assert_eq!(counted.all.open.get(), 40);
    assert_eq!(
        counted.all.connected_local.get() + counted.all.connected_remote.get(),
        40
    );
    assert_eq!(
        far.metrics().tunnels_served.get(),
        counted.all.connected_remote.get()
    );
}

#[tokio::test]
async fn the_longest_datagram_passes_both_ways() {
    for node in [HERE, THERE] {
        let task = EchoDatagrams::start(b'a').await;
        let port = reserve_port();
        let _nodes = pair(port, &[(1, node, task.address)]).await;
        assert_eq!(
            exchange(&client(port).await, &vec![7; datagrams::DATAGRAM_BYTES_MAX]).await,
            b'a'
        );
    }
}

#[tokio::test]
async fn a_task_that_dies_is_replaced_for_its_flows() {
    for node in [HERE, THERE] {
        let a = EchoDatagrams::start(b'a').await;
        let b = EchoDatagrams::start(b'b').await;
        let port = reserve_port();
        let (near, far) = pair(port, &[(1, node, a.address)]).await;
        let client = client(port).await;
        assert_eq!(exchange(&client, b"hello").await, b'a');
        for handle in [&near, &far] {
            handle.apply(
                table(port, &[(1, node, a.address), (2, node, b.address)]),
                BTreeMap::new(),
            );
        }
        assert_eq!(
            exchange(&client, b"hello").await,
            b'a',
            "another task moves no flow"
        );
        a.kill().await;
        assert_eq!(exchange(&client, b"after").await, b'b');
        assert!(near.metrics().all.ejections.get() >= 1);
        assert_eq!(near.metrics().all.open.get(), 1);
    }
}

#[tokio::test]
async fn a_task_that_left_the_route_gets_no_more() {
    let a = EchoDatagrams::start(b'a').await;
    let b = EchoDatagrams::start(b'b').await;
    let port = reserve_port();
    let ingress = ingress();
    ingress.apply(table(port, &[(1, HERE, a.address)]), BTreeMap::new());
    let client = client(port).await;
    assert_eq!(exchange(&client, b"hello").await, b'a');
    ingress.apply(table(port, &[(2, HERE, b.address)]), BTreeMap::new());
    wait_for("route to move", || async {
        exchange(&client, b"hello").await == b'b'
    })
    .await;
}

#[tokio::test]
async fn a_node_that_does_not_answer_is_passed_over() {
    let task = EchoDatagrams::start(b'a').await;
    let port = reserve_port();
    let ingress = ingress();
    let gone = SocketAddr::new(LOCALHOST, 1);
    ingress.apply(
        table(port, &[(1, NodeId(99), gone), (2, HERE, task.address)]),
        BTreeMap::new(),
    );
    for _ in 0..10 {
        assert_eq!(exchange(&client(port).await, b"hello").await, b'a');
    }
}

#[tokio::test]
async fn without_a_backend_there_is_no_reply_and_no_flow() {
    let port = reserve_port();
    let ingress = ingress();
    ingress.apply(table(port, &[]), BTreeMap::new());
    let client = client(port).await;
    wait_for("datagram counted", || async {
        let _ = client.send(b"hello").await;
        ingress.metrics().all.given_up.get() > 0
    })
    .await;
    let mut buffer = [0; 16];
    while timeout(Duration::ZERO, client.recv(&mut buffer))
        .await
        .is_ok_and(|result| result.is_err())
    {}
    assert!(timeout(RESEND, client.recv(&mut buffer)).await.is_err());
    assert!(ingress.shared.flows().is_empty());
}

#[tokio::test]
async fn the_table_of_flows_is_bounded() {
    let task = EchoDatagrams::start(b'a').await;
    let port = reserve_port();
    let config = IngressConfig {
        flows_max: 4,
        ..config(HERE, CONNECTIONS_MAX)
    };
    let ingress = Ingress::spawn(config, Arc::<Nodes>::default());
    ingress.apply(table(port, &[(1, HERE, task.address)]), BTreeMap::new());
    let mut clients = Vec::new();
    for _ in 0..20 {
        let client = client(port).await;
        assert_eq!(exchange(&client, b"hello").await, b'a');
        clients.push(client);
        assert!(ingress.shared.flows().len() <= 4);
    }
    assert_eq!(ingress.metrics().flows_evicted.get(), 16);
    assert_eq!(ingress.metrics().all.open.get(), 4);
    // A client whose flow was evicted is served again.
    assert_eq!(exchange(&clients[0], b"hello").await, b'a');
}

#[tokio::test]
async fn both_transports_may_publish_one_number() {
    let stream = EchoTask::start(b's').await;
    let datagrams = EchoDatagrams::start(b'd').await;
    let port = reserve_port();
    let ingress = ingress();
    let table = BTreeMap::from([
        (tcp(port), route(&[(1, HERE, stream.address)])),
        (
            PublishedPort::udp(port),
            route(&[(2, HERE, datagrams.address)]),
        ),
    ]);
    ingress.apply(table, BTreeMap::new());
    assert_eq!(exchange(&client(port).await, b"hello").await, b'd');
    wait_for("port open", || async {
        connect(port).await.is_ok_and(|(_, name)| name == b's')
    })
    .await;
    // A tunnel for one transport does not reach a port of the other.
    for (task, container_port, is_stream) in [
        (1, stream.address.port(), true),
        (2, datagrams.address.port(), false),
    ] {
        for asks_stream in [true, false] {
            let (mut near_end, far_end) = tokio::io::duplex(1024);
            let far = ingress.clone();
            tokio::spawn(async move {
                match asks_stream {
                    true => far.serve_tunnel(far_end, std::future::pending()).await,
                    false => far.serve_datagrams(far_end).await,
                }
            });
            let answer = tunnel::request(&mut near_end, TaskId(task), container_port, None).await;
            assert_eq!(answer.is_ok(), is_stream == asks_stream, "{answer:?}");
        }
    }
}

#[tokio::test]
async fn a_host_port_leads_to_the_local_task() {
    let task = EchoDatagrams::start(b'a').await;
    let port = reserve_port();
    let ingress = ingress();
    ingress.apply(
        BTreeMap::new(),
        BTreeMap::from([(PublishedPort::udp(port), task.address.into())]),
    );
    assert_eq!(exchange(&client(port).await, b"hello").await, b'a');
}

#[tokio::test]
async fn a_taken_port_is_reported_and_a_closed_one_is_free() {
    let task = EchoDatagrams::start(b'a').await;
    let ingress = ingress();
    let squatter = UdpSocket::bind((LOCALHOST, reserve_port())).await.unwrap();
    let port = squatter.local_addr().unwrap().port();
    ingress.apply(table(port, &[(1, HERE, task.address)]), BTreeMap::new());
    let mut errors = ingress.port_errors();
    let reported = timeout(TIMEOUT, errors.wait_for(|errors| !errors.is_empty()))
        .await
        .unwrap()
        .unwrap()
        .clone();
    assert!(
        reported[&PublishedPort::udp(port)].contains("in use"),
        "{reported:?}"
    );
    drop(squatter);
    assert_eq!(exchange(&client(port).await, b"hello").await, b'a');
    assert!(ingress.port_errors().borrow().is_empty());
    ingress.apply(BTreeMap::new(), BTreeMap::new());
    wait_for("port closed", || async {
        UdpSocket::bind((LOCALHOST, port)).await.is_ok()
    })
    .await;
    wait_for("flows to end", || async {
        ingress.shared.flows().is_empty()
    })
    .await;
    assert_eq!(ingress.metrics().all.open.get(), 0);
}

#[tokio::test]
async fn a_client_whose_datagrams_wait_for_a_tunnel_leaves_room_for_another() {
    let task = EchoDatagrams::start(b'a').await;
    let port = reserve_port();
    let flooded = reserve_port();
    let backends = [(1, THERE, task.address)];
    let (near, _far) = pair(port, &backends).await;
    let to_silent_node = table(flooded, &[(2, NodeId(99), SocketAddr::new(LOCALHOST, 1))]);
    near.apply(
        table(port, &backends)
            .into_iter()
            .chain(to_silent_node)
            .collect(),
        BTreeMap::new(),
    );

    let datagram = vec![0; 60_000];
    let deadline = Instant::now() + TIMEOUT;
    while near.metrics().datagrams_dropped.get() == 0 {
        assert!(
            Instant::now() < deadline,
            "the client's share does not fill up"
        );
        let _ = client(flooded).await.send(&datagram).await; // the port may not be open yet
        tokio::task::yield_now().await;
    }
    assert!(near.shared.queued_bytes.used() <= QUEUED_BYTES.per_source);

    let other = UdpSocket::bind("127.0.0.9:0").await.unwrap();
    other.connect((LOCALHOST, port)).await.unwrap();
    other.send(&datagram).await.unwrap();
    let mut answer = [0];
    timeout(TIMEOUT, other.recv(&mut answer))
        .await
        .expect("its only datagram is answered")
        .unwrap();
    assert_eq!(&answer, b"a");
}
