//! Tests with peers that violate the protocol.

use std::assert_matches;

use super::*;
use crate::transport::SecretError;
use crate::transport::protocols::{self, CONTROL, HELLO, JOIN};
use crate::transport::swarm::Behaviour;
use crate::transport::wire::{
    self, Hello, HelloReply, Introduction, JoinResponse, JoinStep, Purpose,
};
use futures::StreamExt;
use libp2p::StreamProtocol;
use libp2p::swarm::dial_opts::DialOpts;
use shoal_control::core::AccessError;
use shoal_protocol::peer::message::PeerMessage;
use shoal_protocol::spec::Availability;
use shoal_protocol::{ObjectId, TaskId};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use zeroize::Zeroizing;

/// A libp2p node with the right transport, whose behaviour each test defines.
pub(super) struct Intruder {
    swarm: libp2p::Swarm<Behaviour>,
    connection: libp2p::swarm::ConnectionId,
    peer: libp2p::PeerId,
    is_closed: bool,
}

impl Intruder {
    pub(super) async fn connect(key: &NodeKey, to: SocketAddr) -> Self {
        let mut swarm = swarm::build_swarm(key, Default::default(), Default::default()).unwrap();
        let address = format!("/ip4/{}/tcp/{}", to.ip(), to.port())
            .parse()
            .unwrap();
        swarm
            .dial(
                DialOpts::unknown_peer_id()
                    .address(address)
                    .allocate_new_port()
                    .build(),
            )
            .unwrap();
        let connected = async {
            loop {
                let event = swarm.select_next_some().await;
                if let libp2p::swarm::SwarmEvent::ConnectionEstablished {
                    connection_id,
                    peer_id,
                    ..
                } = event
                {
                    return (connection_id, peer_id);
                }
            }
        };
        let (connection, peer) = tokio::time::timeout(DEADLINE, connected).await.unwrap();
        Self {
            swarm,
            connection,
            peer,
            is_closed: false,
        }
    }

    /// Runs `work` on a stream of a protocol while the connection is driven.
    pub(super) async fn on_stream<T>(
        &mut self,
        protocol: StreamProtocol,
        work: impl AsyncFnOnce(PeerStream) -> T,
    ) -> T {
        let (reply, stream) = oneshot::channel();
        self.swarm
            .behaviour_mut()
            .streams
            .open(self.peer, self.connection, vec![protocol], reply);
        let work = async {
            let (stream, _) = stream.await.unwrap().unwrap();
            work(PeerStream::new(stream)).await
        };
        let drive = async {
            loop {
                self.is_closed |= is_end(&self.swarm.select_next_some().await);
            }
        };
        tokio::select! {
            done = tokio::time::timeout(DEADLINE, work) => done.expect("in time"),
            () = drive => unreachable!(),
        }
    }

    /// Waits until the other side has closed the connection.
    pub(super) async fn expect_end(mut self) {
        let closed = async {
            while !self.is_closed {
                self.is_closed = is_end(&self.swarm.select_next_some().await);
            }
        };
        tokio::time::timeout(DEADLINE, closed)
            .await
            .expect("thrown out in time");
    }
}

fn is_end<T>(event: &libp2p::swarm::SwarmEvent<T>) -> bool {
    matches!(event, libp2p::swarm::SwarmEvent::ConnectionClosed { .. })
}

pub(super) fn hello(certificate: Vec<u8>) -> Hello {
    let introduction = Introduction {
        certificate,
        incarnation: 1,
        advertise: ([127, 0, 0, 1], 1).into(),
    };
    Hello {
        purpose: Purpose::Link,
        introduction,
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn raw_connections_are_dropped_and_cost_little() {
    let cluster = TestCluster::new();
    let mut a = cluster.node(Role::Manager).await;
    let mut b = cluster.node(Role::Manager).await;
    let mut clients = Vec::new();
    for count in 0..200 {
        let mut client = TcpStream::connect(a.address()).await.unwrap();
        let _ = match count % 3 {
            0 => client.write_all(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n").await,
            1 => client.write_all(&[0xff; 4096]).await,
            _ => Ok(()), // Sends nothing and waits.
        };
        clients.push(client);
    }
    for mut client in clients {
        let mut buffer = Vec::new();
        let read = tokio::time::timeout(DEADLINE, client.read_to_end(&mut buffer)).await;
        assert!(read.is_ok(), "a raw connection was kept");
    }
    link(&mut b, &mut a).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_a_certificate_no_protocol_does_anything() {
    let cluster = TestCluster::new();
    let mut a = cluster.node(Role::Manager).await;
    let mut intruder = Intruder::connect(&NodeKey::generate(), a.address()).await;
    for protocol in [
        CONTROL[0].0.clone(),
        protocols::TUNNEL,
        protocols::DATAGRAMS,
        protocols::PACKETS,
        protocols::API,
        protocols::RENEW,
        protocols::SECRET,
    ] {
        let answer = intruder
            .on_stream(protocol, async |mut stream| {
                let frame = codec::encode(&PeerMessage::Ping {
                    digest: 0,
                    clock: NOW,
                })
                .unwrap();
                let _ = stream.write_all(&wire::length(&frame)).await;
                let _ = stream.write_all(&frame).await;
                let _ = stream.flush().await;
                let mut answer = Vec::new();
                let _ = stream.read_to_end(&mut answer).await;
                answer
            })
            .await;
        // The name of the protocol is confirmed before the stream is dropped, but no data of the cluster is sent.
        assert!(answer.is_empty(), "{answer:?}");
    }
    intruder.expect_end().await;
    assert!(a.events.try_recv().is_err(), "an event was caused");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bad_hellos_are_refused_with_the_reason() {
    let cluster = TestCluster::new();
    let mut a = cluster.node(Role::Manager).await;
    let key = NodeKey::generate();
    let stolen = cluster
        .membership_at(&NodeKey::generate(), Role::Manager, NOW)
        .certificate;
    for (certificate, want) in [
        (vec![1, 2, 3], "malformed"),
        (stolen, "another node"),
        (vec![0; 9000], "malformed"),
    ] {
        let mut intruder = Intruder::connect(&key, a.address()).await;
        let reply = intruder
            .on_stream(HELLO, async |mut stream| {
                wire::write(&mut stream, &hello(certificate)).await.unwrap();
                wire::read::<HelloReply>(&mut stream).await.unwrap()
            })
            .await;
        let HelloReply::Refused(reason, _) = reply else {
            panic!("admitted")
        };
        assert!(reason.to_string().contains(want), "{reason}");
        intruder.expect_end().await;
    }
    assert!(a.events.try_recv().is_err(), "an event was caused");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn oversized_frames_end_the_connection() {
    let cluster = TestCluster::new();
    let mut a = cluster.node(Role::Manager).await;
    for protocol in [HELLO, JOIN[0].0.clone()] {
        let mut intruder = Intruder::connect(&NodeKey::generate(), a.address()).await;
        let answer = intruder
            .on_stream(protocol, async |mut stream| {
                let _ = stream.write_all(&u32::MAX.to_be_bytes()).await;
                let _ = stream.flush().await;
                let mut answer = Vec::new();
                let _ = stream.read_to_end(&mut answer).await;
                answer
            })
            .await;
        assert!(answer.is_empty(), "{answer:?}");
        intruder.expect_end().await;
    }
    assert!(a.events.try_recv().is_err(), "an event was caused");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_join_secret_before_the_root_request_is_rejected() {
    let cluster = TestCluster::new();
    let mut a = cluster.node(Role::Manager).await;
    let mut intruder = Intruder::connect(&NodeKey::generate(), a.address()).await;
    let secret = cluster.token(Role::Manager).secret;
    let answer = intruder
        .on_stream(JOIN[0].0.clone(), async |mut stream| {
            let ask = JoinStep::Admit {
                secret,
                advertise: ([127, 0, 0, 1], 1).into(),
                availability: Availability::Active,
            };
            wire::write(&mut stream, &ask).await.unwrap();
            wire::read::<JoinResponse>(&mut stream).await
        })
        .await;
    assert!(answer.is_err(), "{answer:?}");
    assert!(a.events.try_recv().is_err(), "an event was caused");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_that_breaks_the_protocol_is_cut_off() {
    let cluster = TestCluster::new();
    let mut a = cluster.node(Role::Manager).await;
    for bytes in [
        u32::MAX.to_be_bytes().to_vec(),
        vec![0, 0, 0, 3, 1, 255, 255],
        vec![0, 0, 0, 2, 99, 0],
    ] {
        let key = NodeKey::generate();
        let certificate = cluster.membership_at(&key, Role::Worker, NOW).certificate;
        let mut intruder = Intruder::connect(&key, a.address()).await;
        let reply = intruder
            .on_stream(HELLO, async |mut stream| {
                wire::write(&mut stream, &hello(certificate)).await.unwrap();
                wire::read::<HelloReply>(&mut stream).await.unwrap()
            })
            .await;
        assert_matches!(reply, HelloReply::Welcome(_), "{reply:?}");
        intruder
            .on_stream(CONTROL[0].0.clone(), async |mut stream| {
                let _ = stream.write_all(&bytes).await;
                let _ = stream.flush().await;
                let _ = stream.read_to_end(&mut Vec::new()).await;
            })
            .await;
        a.expect_up(key.node_id()).await;
        a.expect_down(key.node_id()).await;
        intruder.expect_end().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_secret_request_names_its_node_and_gets_the_managers_reply() {
    let cluster = TestCluster::new();
    let mut manager = cluster.node(Role::Manager).await;
    let mut worker = cluster.node(Role::Worker).await;
    link(&mut worker, &mut manager).await;
    let id = worker.id;
    let asked_node = manager.id;
    let task = TaskId(3);
    let secret = SecretKind::Secret(ObjectId(4));
    let large = vec![7; shoal_protocol::object::DATA_BYTES_LIMIT - 1];
    for (given, want) in [
        (Ok(Zeroizing::new(large.clone())), Ok(large)),
        (
            Err(AccessError::NotYet("later".to_owned())),
            Err(AccessError::NotYet("later".to_owned())),
        ),
        (
            Err(AccessError::Refused("no".to_owned())),
            Err(AccessError::Refused("no".to_owned())),
        ),
    ] {
        let deciding = manager.expect("a question", |event| match event {
            TransportEvent::Secret {
                from,
                task,
                what,
                reply,
            } => Some(((from, task, what), reply)),
            _ => None,
        });
        let deciding = async {
            let (asked, reply) = deciding.await;
            assert_eq!(asked, (id, task, secret));
            reply.send(given).unwrap();
        };
        let (got, ()) = tokio::join!(worker.handle.secret(asked_node, task, secret), deciding);
        match (got, want) {
            (Ok(got), Ok(want)) => assert_eq!(*got, want),
            (Err(SecretError::Withheld(got)), Err(want)) => assert_eq!(got, want),
            (got, want) => panic!("{got:?} is not {want:?}"),
        }
    }
    let asked_of_worker = manager.handle.secret(worker.id, task, secret).await;
    assert_matches!(
        asked_of_worker,
        Err(SecretError::Withheld(AccessError::NotYet(_))),
        "{asked_of_worker:?}"
    );
    let stranger = worker.handle.secret(NodeId(99), task, secret).await;
    assert_matches!(stranger, Err(SecretError::Unreachable(_)), "{stranger:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_asks_for_many_secrets_keeps_no_other_waiting() {
    let cluster = TestCluster::new();
    let mut manager = cluster.node(Role::Manager).await;
    let mut greedy = cluster.node(Role::Worker).await;
    let mut other = cluster.node(Role::Worker).await;
    link(&mut greedy, &mut manager).await;
    link(&mut other, &mut manager).await;
    let asked = manager.id;
    let task = TaskId(3);
    let secret = SecretKind::Secret(ObjectId(4));
    for _ in 0..30 {
        let handle = greedy.handle.clone();
        tokio::spawn(async move { handle.secret(asked, task, secret).await });
    }
    // The manager does not decide about these. The first of them shows that they have arrived.
    let mut undecided = Vec::new();
    let question = |event: TransportEvent| match event {
        TransportEvent::Secret { from, reply, .. } => Some((from, reply)),
        _ => None,
    };
    undecided.push(manager.expect("a question", question).await);
    let deciding = async {
        loop {
            match manager.expect("a question of another node", question).await {
                (from, reply) if from == other.id => {
                    return reply.send(Ok(Zeroizing::new(vec![7]))).unwrap();
                }
                of_greedy => undecided.push(of_greedy),
            }
        }
    };
    let begun = Instant::now();
    let (got, ()) = tokio::join!(other.handle.secret(asked, task, secret), deciding);
    assert_eq!(*got.unwrap(), [7]);
    assert!(
        begun.elapsed() < Duration::from_secs(1) || undecided.len() <= 2,
        "{:?}",
        begun.elapsed()
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_opens_all_the_streams_it_can_leaves_room_for_others() {
    let cluster = TestCluster::new();
    let mut manager = cluster.node(Role::Manager).await;
    let mut greedy = cluster.node(Role::Worker).await;
    let mut other = cluster.node(Role::Worker).await;
    link(&mut greedy, &mut manager).await;
    link(&mut other, &mut manager).await;
    // The manager reads no events meanwhile, so the streams wait for it.
    let mut held = Vec::new();
    while held.len() < crate::transport::link::STREAMS.per_source {
        let Ok(mut stream) = greedy.handle.open_tunnel(manager.id).await else {
            break;
        };
        let _ = stream.write_u8(0).await; // the manager may have dropped it
        held.push(stream);
    }
    assert!(
        held.len() > event_loop::OUTBOX.per_source,
        "only {} streams were opened",
        held.len()
    );
    let mut stream = other.handle.open_api(manager.id).await.unwrap();
    stream.write_u8(7).await.unwrap();
    let mut accepted = manager
        .expect("the other node's stream", |event| match event {
            TransportEvent::Api { from, stream } if from == other.id => Some(stream),
            _ => None,
        })
        .await;
    assert_eq!(accepted.read_u8().await.unwrap(), 7);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unadmitted_connections_do_not_keep_others_out() {
    let cluster = TestCluster::new();
    let a = cluster.node(Role::Manager).await;
    let mut strangers = Vec::new();
    for _ in 0..40 {
        strangers.push(Intruder::connect(&NodeKey::generate(), a.address()).await);
    }
    // The newest connection completes its handshake, although all others stay silent for seconds.
    let mut newest = strangers.pop().unwrap();
    let reply = newest
        .on_stream(HELLO, async |mut stream| {
            wire::write(&mut stream, &hello(vec![1, 2, 3]))
                .await
                .unwrap();
            wire::read::<HelloReply>(&mut stream).await
        })
        .await;
    assert_matches!(reply, Ok(HelloReply::Refused(..)), "{reply:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_the_linked_process_gets_a_bypass() {
    let cluster = TestCluster::new();
    let mut a = cluster.node(Role::Manager).await;
    let mut b = cluster.node(Role::Manager).await;
    link(&mut a, &mut b).await;
    let incarnations = (a.handle.shared.incarnation, b.handle.shared.incarnation);
    for (key, incarnations) in [
        (NodeKey::generate(), incarnations),
        (a.key.clone(), (0, incarnations.1)),
    ] {
        let ask = async |mut stream: PeerStream| {
            wire::write(&mut stream, &incarnations).await?;
            stream.read_u8().await
        };
        assert!(
            Intruder::connect(&key, b.address())
                .await
                .on_stream(protocols::LEASES, ask)
                .await
                .is_err()
        );
        assert!(!b.handle.shared.link(a.id).unwrap().bypass.is_open());
    }
}
