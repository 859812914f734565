//! Tests of which nodes get a link.

use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_banned_node_is_cut_off_and_told_by_whom() {
    let cluster = TestCluster::new();
    let mut a = cluster.node(Role::Manager).await;
    let mut b = cluster.node(Role::Worker).await;
    link(&mut a, &mut b).await;
    b.knows(&[&a]);
    a.handle.set_banned([b.id].into());
    a.expect_down(b.id).await;
    b.expect_down(a.id).await;
    assert_eq!(
        b.expect_refused().await,
        (Refusal::Banned, Some((a.id, Role::Manager)))
    );
    assert!(a.handle.peers().is_empty());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_expired_certificate_admits_only_listed_members() {
    let cluster = TestCluster::new();
    let mut a = cluster.node(Role::Manager).await;
    let key = NodeKey::generate();
    a.lists(&[]);
    let old = WallTime(NOW.0 - 91 * 86_400 * 1_000_000_000);
    let expired = cluster.membership_at(&key, Role::Manager, old);
    let mut b = TestNode::start(key, Some(expired), 0).await;
    b.knows(&[&a]);
    let (reason, by) = b.expect_refused().await;
    assert!(reason.to_string().contains("expired"), "{reason}");
    assert_eq!(by, Some((a.id, Role::Manager)));

    // A node refuses an expired certificate also if it dialled itself.
    a.knows(&[&b]);
    assert_ne!(
        a.handle.probe(b.id, b.address(), DEADLINE).await,
        ProbeOutcome::Answered
    );
    assert!(a.handle.peers().is_empty());

    // With a new certificate the node is admitted, without a restart.
    b.handle
        .set_membership(Some(cluster.membership_at(&b.key, Role::Manager, NOW)))
        .unwrap();
    b.expect_up(a.id).await;
    a.expect_up(b.id).await;

    // The clock by which the certificate expired may have been wrong, so a member needs none.
    let key = NodeKey::generate();
    let expired = cluster.membership_at(&key, Role::Worker, old);
    let mut member = TestNode::start(key, Some(expired), 0).await;
    a.lists(&[b.id, member.id]);
    member.knows(&[&a]);
    member.expect_up(a.id).await;
    a.expect_up(member.id).await;
}

static CLOCK: AtomicU64 = AtomicU64::new(NOW.0);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_link_of_a_node_that_is_not_listed_ends_with_its_certificate() {
    let cluster = TestCluster::new();
    let key = NodeKey::generate();
    let membership = cluster.membership_at(&key, Role::Manager, NOW);
    let clock = || WallTime(CLOCK.load(Ordering::SeqCst));
    let mut a = TestNode::start_with_clock(key, Some(membership.clone()), 0, clock).await;
    let mut b = cluster.node(Role::Worker).await;
    link(&mut a, &mut b).await;
    a.lists(&[]);
    CLOCK.store(NOW.0 + 91 * 86_400 * 1_000_000_000, Ordering::SeqCst);
    a.handle.set_membership(Some(membership)).unwrap();
    a.expect_down(b.id).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_of_two_clusters_do_not_link() {
    let ours = TestCluster::new();
    let theirs = TestCluster::new();
    let mut a = ours.node(Role::Manager).await;
    let b = theirs.node(Role::Manager).await;
    a.knows(&[&b]);
    let (reason, by) = a.expect_refused().await;
    assert!(reason.to_string().contains("another cluster"), "{reason}");
    assert_eq!(by, None, "a stranger's word counts for nothing");
    assert_ne!(
        a.handle.probe(b.id, b.address(), DEADLINE).await,
        ProbeOutcome::Answered
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_leaves_its_cluster_has_no_links() {
    let cluster = TestCluster::new();
    let mut a = cluster.node(Role::Manager).await;
    let mut b = cluster.node(Role::Worker).await;
    link(&mut a, &mut b).await;
    b.handle.set_membership(None).unwrap();
    b.expect_down(a.id).await;
    a.expect_down(b.id).await;
    assert_eq!(a.expect_refused().await.0, Refusal::NotInCluster);
}
