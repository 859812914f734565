//! Tests that one client or one port cannot exhaust a node's connection limit.

use super::*;

/// The node's connection limit. A client's share of it is one, and a port's is four.
const LIMIT: usize = 8;

#[tokio::test]
async fn a_client_with_all_permits_is_evicted_for_others() {
    let task = EchoTask::start(b'a').await;
    let greedy = reserve_port();
    let other = reserve_port();
    let ingress = Ingress::spawn(config(HERE, LIMIT), Arc::<Nodes>::default());
    let open = route(&[(1, HERE, task.address)]);
    ingress.apply(
        BTreeMap::from([(tcp(greedy), open.clone()), (tcp(other), open)]),
        BTreeMap::new(),
    );
    connect_when_open(other).await;
    connect_when_open(greedy).await;
    let metrics = ingress.metrics();
    wait_for("the probes to end", || async {
        metrics.all.open.get() == 0
    })
    .await;
    let mut held = Vec::new();
    for _ in 0..LIMIT {
        held.push(connect(greedy).await.unwrap().0);
    }
    let later = Instant::now() + Duration::from_millis(2);
    wait_for("the clock to advance", || async { Instant::now() > later }).await;
    echo(&mut held[0], b"still here").await;

    let (mut elsewhere, _) = connect(other).await.expect("another port answers");
    echo(&mut elsewhere, b"hello").await;
    let ended = timeout(TIMEOUT, held[1].read_u8())
        .await
        .unwrap()
        .unwrap_err();
    assert_eq!(
        ended.kind(),
        io::ErrorKind::ConnectionReset,
        "the longest silent one made room"
    );
    echo(&mut held[0], b"still here").await;
    assert_eq!(metrics.connections_evicted.get(), 1);
    wait_for("its place to be free", || async {
        metrics.all.open.get() == LIMIT as u64
    })
    .await;

    let socket = TcpSocket::new_v4().unwrap();
    socket.bind(([127, 0, 0, 9], 0).into()).unwrap();
    let mut stranger = socket
        .connect(SocketAddr::new(LOCALHOST, greedy))
        .await
        .unwrap();
    let name = timeout(TIMEOUT, stranger.read_u8()).await.unwrap();
    assert_eq!(name.expect("another client of the port is answered"), b'a');
}

#[tokio::test]
async fn a_client_with_all_tunnels_to_a_node_makes_room_for_others() {
    let task = EchoTask::start(b'b').await;
    let greedy = reserve_port();
    let other = reserve_port();
    let nodes = Arc::new(Nodes::default());
    // Four connections to the other node are allowed, of which a port's share is two.
    let near = Ingress::spawn(config(HERE, 32), nodes.clone());
    let far = Ingress::spawn(config(THERE, 32), nodes.clone());
    nodes.0.lock().insert(THERE, far.clone());
    let there = route(&[(2, THERE, task.address)]);
    let table = BTreeMap::from([(tcp(greedy), there.clone()), (tcp(other), there)]);
    near.apply(table.clone(), BTreeMap::new());
    for port in [greedy, other] {
        wait_for("port open", || async {
            TcpStream::connect((LOCALHOST, port)).await.is_ok()
        })
        .await;
    }
    far.apply(table, BTreeMap::new());
    wait_for("the probes to end", || async {
        near.metrics().all.open.get() == 0
    })
    .await;
    let mut held = Vec::new();
    for _ in 0..4 {
        held.push(connect(greedy).await.unwrap().0);
    }
    let (mut elsewhere, name) = connect(other).await.expect("another port answers");
    assert_eq!(name, b'b');
    echo(&mut elsewhere, b"hello").await;
    assert_eq!(near.metrics().connections_evicted.get(), 1);
}

#[tokio::test]
async fn a_client_with_many_waiting_connections_leaves_room_for_another() {
    let task = EchoTask::start(b'a').await;
    let port = reserve_port();
    let ingress = Ingress::spawn(config(HERE, LIMIT), Arc::<Nodes>::default());
    publish(&ingress, port, &[(1, HERE, task.address)]).await;
    let count = permit::WAITING.per_source + 20;
    let mut held = Vec::new();
    for _ in 0..LIMIT + count {
        held.extend(TcpStream::connect((LOCALHOST, port)).await);
    }
    wait_for("them to find no place", || async {
        ingress.metrics().paused.get() >= count as u64
    })
    .await;
    assert!(ingress.shared.waiting.used() <= permit::WAITING.per_source);

    let socket = TcpSocket::new_v4().unwrap();
    socket.bind(([127, 0, 0, 9], 0).into()).unwrap();
    let mut other = socket
        .connect(SocketAddr::new(LOCALHOST, port))
        .await
        .unwrap();
    assert_eq!(
        timeout(TIMEOUT, other.read_u8()).await.unwrap().unwrap(),
        b'a'
    );
}
