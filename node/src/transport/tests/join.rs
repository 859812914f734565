//! Tests of joining with a token and of renewing certificates.

use std::assert_matches;

use shoal_protocol::spec::Availability;

use super::*;

/// Answers join requests and renewals as a manager's runtime would, until `count` are answered.
async fn decide(cluster: &TestCluster, manager: &mut TestNode, count: usize) {
    for _ in 0..count {
        let peers = vec![(manager.id, manager.address())];
        manager
            .expect("a request", |event| match event {
                TransportEvent::Join { request, reply } => {
                    assert_eq!(request.node, NodeId::from_public_key(&request.public_key));
                    assert!(request.source.is_loopback());
                    assert_eq!(request.level, Level::CURRENT);
                    let decision = match cluster.secrets.role_of(&request.secret) {
                        None => Err(JoinRefusal::InvalidToken),
                        Some(role) => {
                            let public_key = &request.public_key;
                            let granted = RoleGrant::first(role);
                            let certificate = cluster
                                .secrets
                                .issue(&cluster.root, public_key, granted, VALID)
                                .unwrap();
                            let manager_key =
                                (role == Role::Manager).then(|| cluster.manager_key.clone());
                            let root_pem = cluster.root.pem().to_owned();
                            let membership = Membership {
                                root_pem,
                                certificate,
                                granted,
                                manager_key,
                                lock: None,
                            };
                            Ok(JoinReply {
                                membership,
                                peers: peers.clone(),
                            })
                        }
                    };
                    reply.send(decision).unwrap();
                    Some(())
                }
                TransportEvent::Renew {
                    public_key, reply, ..
                } => {
                    let certificate = cluster
                        .secrets
                        .issue(
                            &cluster.root,
                            &public_key,
                            RoleGrant::first(Role::Worker),
                            VALID,
                        )
                        .unwrap();
                    reply
                        .send(Ok(Renewed {
                            certificate,
                            manager_key: None,
                            lock: None,
                        }))
                        .unwrap();
                    Some(())
                }
                _ => None,
            })
            .await;
    }
}

async fn new_node() -> TestNode {
    TestNode::start(NodeKey::generate(), None, 0).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_token_makes_a_node_a_member_with_its_role() {
    let cluster = TestCluster::new();
    let mut manager = cluster.node(Role::Manager).await;
    for role in [Role::Worker, Role::Manager] {
        let mut node = new_node().await;
        // The first seed does not answer.
        let seeds = ["127.0.0.1:1".to_owned(), manager.address().to_string()];
        let token = cluster.token(role);
        let (reply, ()) = tokio::join!(
            node.handle.join(&seeds, &token, Availability::Active),
            decide(&cluster, &mut manager, 1)
        );
        let reply = reply.unwrap();
        assert_eq!(reply.membership.role(), role);
        assert_eq!(
            reply.membership.manager_key.is_some(),
            role == Role::Manager
        );
        assert_eq!(reply.peers, [(manager.id, manager.address())]);
        node.handle.set_membership(Some(reply.membership)).unwrap();
        node.knows(&[&manager]);
        assert_eq!(node.expect_up(manager.id).await.0, Role::Manager);
        assert_eq!(manager.expect_up(node.id).await.0, role);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_worker_names_managers() {
    let cluster = TestCluster::new();
    let mut manager = cluster.node(Role::Manager).await;
    let mut worker = cluster.node(Role::Worker).await;
    let node = new_node().await;
    let seeds = [worker.address().to_string()];
    let token = cluster.token(Role::Worker);
    let error = node
        .handle
        .join(&seeds, &token, Availability::Active)
        .await
        .unwrap_err();
    assert_matches!(
        error,
        JoinError::Refused {
            reason: JoinRefusal::NoManager,
            ..
        },
        "{error:?}"
    );
    link(&mut worker, &mut manager).await;
    let (reply, ()) = tokio::join!(
        node.handle.join(&seeds, &token, Availability::Active),
        decide(&cluster, &mut manager, 1)
    );
    assert_eq!(reply.unwrap().membership.role(), Role::Worker);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_wrong_secret_is_refused_in_swarms_words() {
    let cluster = TestCluster::new();
    let mut manager = cluster.node(Role::Manager).await;
    let node = new_node().await;
    let secret = shoal_protocol::credentials::token::JoinSecret::from_random([7; 16]);
    let token = JoinToken::new(cluster.root.der(), secret);
    let seeds = [manager.address().to_string()];
    let (reply, ()) = tokio::join!(
        node.handle.join(&seeds, &token, Availability::Active),
        decide(&cluster, &mut manager, 1)
    );
    assert_eq!(
        reply.unwrap_err().to_string(),
        "A valid join token is necessary to join this cluster"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_secret_is_not_sent_to_another_cluster() {
    let ours = TestCluster::new();
    let theirs = TestCluster::new();
    let mut manager = theirs.node(Role::Manager).await;
    let node = new_node().await;
    let error = node
        .handle
        .join(
            &[manager.address().to_string()],
            &ours.token(Role::Manager),
            Availability::Active,
        )
        .await
        .unwrap_err();
    assert_matches!(error, JoinError::WrongCluster { .. }, "{error:?}");
    node.handle.shutdown().await;
    assert!(
        manager.events.try_recv().is_err(),
        "the other cluster heard of it"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_secret_is_not_sent_to_a_node_without_a_valid_certificate() {
    let cluster = TestCluster::new();
    // The node presents the right root, but another node's certificate.
    let membership = cluster.membership_at(&NodeKey::generate(), Role::Manager, NOW);
    let mut impostor = TestNode::start(NodeKey::generate(), Some(membership), 0).await;
    let node = new_node().await;
    let seeds = [impostor.address().to_string()];
    let error = node
        .handle
        .join(&seeds, &cluster.token(Role::Worker), Availability::Active)
        .await
        .unwrap_err();
    assert_matches!(error, JoinError::Untrusted { .. }, "{error:?}");
    node.handle.shutdown().await;
    assert!(
        impostor.events.try_recv().is_err(),
        "the impostor got the secret"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_removed_node_may_not_join_again() {
    let cluster = TestCluster::new();
    let manager = cluster.node(Role::Manager).await;
    let node = new_node().await;
    manager.handle.set_banned([node.id].into());
    let seeds = [manager.address().to_string()];
    let error = node
        .handle
        .join(&seeds, &cluster.token(Role::Worker), Availability::Active)
        .await
        .unwrap_err();
    assert_matches!(
        error,
        JoinError::Refused {
            reason: JoinRefusal::Banned,
            ..
        },
        "{error:?}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn useless_seeds_are_named() {
    let cluster = TestCluster::new();
    let node = new_node().await;
    let other = new_node().await;
    let token = cluster.token(Role::Worker);
    assert_matches!(
        node.handle.join(&[], &token, Availability::Active).await,
        Err(JoinError::NoSeeds)
    );
    let seed = "no-such-host.invalid".to_owned();
    assert_matches!(
        node.handle
            .join(&[seed], &token, Availability::Active)
            .await,
        Err(JoinError::Unresolvable { .. })
    );
    let seeds = [other.address().to_string()];
    let error = node
        .handle
        .join(&seeds, &token, Availability::Active)
        .await
        .unwrap_err();
    assert_matches!(
        error,
        JoinError::Refused {
            reason: JoinRefusal::NotInCluster,
            ..
        },
        "{error:?}"
    );
    let closed = std::net::TcpListener::bind("127.0.0.1:0")
        .unwrap()
        .local_addr()
        .unwrap();
    let error = node
        .handle
        .join(&[closed.to_string()], &token, Availability::Active)
        .await
        .unwrap_err();
    assert_matches!(error, JoinError::Unreachable { address, .. } if address == closed,
        "{error:?}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn guessing_tokens_is_slowed_down() {
    let cluster = TestCluster::new();
    let mut manager = cluster.node(Role::Manager).await;
    let node = new_node().await;
    let token = JoinToken::new(
        cluster.root.der(),
        shoal_protocol::credentials::token::JoinSecret::from_random([7; 16]),
    );
    let seeds = [manager.address().to_string()];
    let guess = async {
        let mut last = None;
        for attempt in 0..100 {
            let error = node
                .handle
                .join(&seeds, &token, Availability::Active)
                .await
                .unwrap_err();
            if matches!(
                error,
                JoinError::Refused {
                    reason: JoinRefusal::Busy,
                    ..
                }
            ) {
                return attempt;
            }
            last = Some(error);
        }
        panic!("never slowed down: {last:?}");
    };
    let allowed = tokio::select! {
        allowed = guess => allowed,
        () = decide(&cluster, &mut manager, 1000) => unreachable!(),
    };
    assert!((10..60).contains(&allowed), "{allowed} guesses in a row");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_manager_renews_a_members_certificate() {
    let cluster = TestCluster::new();
    let mut manager = cluster.node(Role::Manager).await;
    let mut worker = cluster.node(Role::Worker).await;
    link(&mut worker, &mut manager).await;
    let (renewed, ()) = tokio::join!(
        worker.handle.renew(manager.id),
        decide(&cluster, &mut manager, 1)
    );
    let certificate = cluster
        .root
        .verify(&renewed.unwrap().certificate, &worker.key.public_key())
        .unwrap();
    assert_eq!(certificate.granted.role, Role::Worker);
    let error = manager.handle.renew(worker.id).await.unwrap_err();
    assert_matches!(error, RenewError::Refused(_), "{error:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_with_an_expired_certificate_rejoins_with_a_token() {
    let cluster = TestCluster::new();
    let mut manager = cluster.node(Role::Manager).await;
    manager.lists(&[]);
    let key = NodeKey::generate();
    let ended = cluster.membership_at(
        &key,
        Role::Worker,
        WallTime(NOW.0 - 91 * 86_400 * 1_000_000_000),
    );
    let mut off_too_long = TestNode::start(key.clone(), Some(ended), 0).await;
    off_too_long.knows(&[&manager]);
    assert_matches!(
        off_too_long.expect_refused().await.0,
        Refusal::Certificate(_)
    );
    off_too_long.handle.shutdown().await;

    let mut node = TestNode::start(key, None, 0).await;
    let seeds = [manager.address().to_string()];
    let token = cluster.token(Role::Worker);
    let (reply, ()) = tokio::join!(
        node.handle.join(&seeds, &token, Availability::Active),
        decide(&cluster, &mut manager, 1)
    );
    node.handle
        .set_membership(Some(reply.unwrap().membership))
        .unwrap();
    node.knows(&[&manager]);
    node.expect_up(manager.id).await;
    assert_eq!(
        manager.expect_up(off_too_long.id).await.0,
        Role::Worker,
        "the same node as before"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn seed_names_are_resolved_again() {
    let cluster = TestCluster::new();
    let mut member = cluster.node(Role::Manager).await;
    let mut lost = cluster.node(Role::Worker).await;
    let seeds = [
        "127.0.0.1:1".to_owned(),
        format!("localhost:{}", member.address().port()),
        lost.address().to_string(),
    ];
    lost.handle.dial_seeds(&seeds).await;
    lost.expect_up(member.id).await;
    member.expect_up(lost.id).await;
}

#[tokio::test]
async fn a_request_is_given_up_while_its_event_waits_behind_others() {
    let (events, _busy) = mpsc::channel(1);
    events
        .send(TransportEvent::Down { node: NodeId(1) })
        .await
        .unwrap();
    let request = |reply| TransportEvent::Renew {
        from: NodeId(2),
        public_key: [0; 32],
        reply,
    };
    let decision = crate::transport::request_decision(&events, Duration::from_millis(1), request);
    let decision = tokio::time::timeout(Duration::from_secs(60), decision).await;
    assert_eq!(decision.expect("there is a limit"), None);
}

/// Returns an address whose first connection is passed on to `to`, coming from `from`.
async fn relay(from: [u8; 4], to: SocketAddr) -> SocketAddr {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        let (mut near, _) = listener.accept().await?;
        let socket = tokio::net::TcpSocket::new_v4()?;
        socket.bind((from, 0).into())?;
        tokio::io::copy_bidirectional(&mut near, &mut socket.connect(to).await?).await
    });
    address
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_address_with_all_the_joins_it_can_have_leaves_room_for_another() {
    let cluster = TestCluster::new();
    let mut manager = cluster.node(Role::Manager).await;
    let seeds = [manager.address().to_string()];
    let token = cluster.token(Role::Worker);
    // The manager never answers these, so they keep their permits.
    let mut undecided = Vec::new();
    for _ in 0..crate::transport::event_loop::JOINS.per_source {
        let node = new_node().await;
        let seeds = seeds.clone();
        let token = token.clone();
        tokio::spawn(async move {
            node.handle
                .join(&seeds, &token, Availability::Active)
                .await
                .map(|_| node.id)
        });
        let request = |event| matches!(event, TransportEvent::Join { .. }).then_some(event);
        undecided.push(manager.expect("a request", request).await);
    }
    let one_more = new_node()
        .await
        .handle
        .join(&seeds, &token, Availability::Active)
        .await;
    assert!(one_more.is_err(), "an address has more than its share");

    let other = new_node().await;
    let seeds = [relay([127, 0, 0, 9], manager.address()).await.to_string()];
    let (reply, ()) = tokio::join!(
        other.handle.join(&seeds, &token, Availability::Active),
        decide(&cluster, &mut manager, 1)
    );
    assert_eq!(reply.unwrap().membership.role(), Role::Worker);
}
