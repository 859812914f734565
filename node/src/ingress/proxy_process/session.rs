//! The daemon's side of the conversation with one proxy process. A message that no correct child sends ends it.

use std::collections::BTreeMap;
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use shoal_protocol::NodeId;
use tokio::io::{AsyncRead, BufReader};
use tokio::net::UnixStream;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};

use super::broker::Broker;
use super::channel::{read_report, violation, write_order};
use super::link::Link;
use super::messages::{Order, PING_INTERVAL, Query, Report};
use super::{Desired, Pending};
use crate::ingress::Shared;
use crate::ingress::listener::BACKLOG;

/// Upper bound on the orders that wait to be written. Further senders wait.
const ORDERS_MAX: usize = 256;
/// Number of ping intervals for which a child may be silent. A stall of the whole machine uses up only one.
const SILENT_INTERVALS_MAX: u32 = 5;

/// Serves a child until it fails, and returns the cause.
pub(super) async fn run(shared: &Arc<Shared>, mut socket: UnixStream) -> io::Error {
    let (orders, mut queued) = mpsc::channel(ORDERS_MAX);
    let link = Arc::new(Link {
        orders,
        queries: Pending::new(),
    });
    let (reader, mut writer) = socket.split();

    let write = async {
        while let Some((order, attached)) = queued.recv().await {
            write_order(&mut writer, &order, attached).await?;
        }
        Ok(())
    };
    let Err(error) = tokio::try_join!(
        read_reports(shared, &link, BufReader::new(reader)),
        follow_desired(shared, &link),
        ping(shared, &link),
        write
    );

    shared.proxy.link.send_replace(None);
    error
}

async fn read_reports(
    shared: &Arc<Shared>,
    link: &Arc<Link>,
    mut reader: impl AsyncRead + Unpin,
) -> io::Result<!> {
    let Report::Ready(missing) = read_report(&mut reader).await? else {
        return Err(violation("it did not begin by reporting its confinement"));
    };
    let notes = Vec::from_iter(missing.iter().map(|(layer, cause)| layer.note(cause)));
    for note in &notes {
        tracing::warn!("{note}");
    }
    shared.proxy.health.lock().notes = notes;
    shared.proxy.link.send_replace(Some(link.clone()));

    let mut broker = Broker::new(shared.clone(), link.clone());
    loop {
        match read_report(&mut reader).await? {
            Report::Ready(_) => return Err(violation("it reported its confinement twice")),
            Report::Findings(findings) => shared
                .reported_findings
                .send_modify(|last| *last = findings),
            Report::Reply { id, reply } => link.queries.lock().complete(id, reply),
            Report::Connect { id, endpoint } => broker.connect(id, endpoint).await?,
            Report::Closed { id } => broker.close(id),
        }
        // Buffered messages never yield by themselves, and this thread also forwards published ports.
        tokio::task::coop::consume_budget().await;
    }
}

/// Sends the desired state, and then each change of it.
async fn follow_desired(shared: &Shared, link: &Link) -> io::Result<!> {
    let mut changes = shared.proxy.desired.subscribe();
    let mut sent = Desired::default();
    loop {
        let desired = changes.borrow_and_update().clone();
        if desired.is_shutting_down && !sent.is_shutting_down {
            link.send(Order::AnnounceShutdown, None).await;
        }
        if !Arc::ptr_eq(&desired.table, &sent.table) {
            send_table(link, &sent, &desired).await;
        }
        // These come last, so that the first visitor finds its route.
        send_listeners(link, &sent, &desired).await?;

        sent = desired;
        changes.changed().await.map_err(io::Error::other)?;
    }
}

async fn send_table(link: &Link, sent: &Desired, desired: &Desired) {
    for (host, bundle) in differences(&sent.certificates, &desired.certificates) {
        let pem = bundle.map(|bundle| bundle.to_pem().to_string());
        link.send(Order::Key { host, pem }, None).await;
    }
    for (id, hashes) in differences(&sent.files.users, &desired.files.users) {
        let hashes = hashes.map(|hashes| BTreeMap::clone(hashes));
        link.send(Order::Users { id, hashes }, None).await;
    }
    for (id, page) in differences(&sent.files.error_pages, &desired.files.error_pages) {
        let page = page.map(|page| page.to_vec());
        link.send(Order::ErrorPage { id, page }, None).await;
    }

    let table = Arc::unwrap_or_clone(desired.table.clone());
    link.send(Order::Table(Box::new(table)), None).await;
}

async fn send_listeners(link: &Link, sent: &Desired, desired: &Desired) -> io::Result<()> {
    for (port, listener) in differences(&sent.listeners, &desired.listeners) {
        let Some(listener) = listener else {
            link.send(Order::Close { port }, None).await;
            continue;
        };
        // An earlier child may have shut the socket down.
        rustix::net::listen(listener, BACKLOG.cast_signed())?;
        link.send(Order::Listen { port }, Some(listener.try_clone()?.into()))
            .await;
    }
    Ok(())
}

/// Returns the keys whose values were added, replaced or removed, each with its new value.
fn differences<'a, K: Ord + Clone, V>(
    old: &BTreeMap<K, Arc<V>>,
    new: &'a BTreeMap<K, Arc<V>>,
) -> BTreeMap<K, Option<&'a Arc<V>>> {
    let keys = old.keys().chain(new.keys());
    keys.filter(|key| old.get(key).map(Arc::as_ptr) != new.get(key).map(Arc::as_ptr))
        .map(|key| (key.clone(), new.get(key)))
        .collect()
}

/// Fails once the child stops responding. Distances change all the time, so they are sent at the same pace.
async fn ping(shared: &Shared, link: &Link) -> io::Result<!> {
    let mut sent: BTreeMap<NodeId, Duration> = BTreeMap::new();
    loop {
        let distances = shared.distances.read().clone();
        let has_changed = std::mem::replace(&mut sent, distances.clone()) != distances;
        let mut pong = pin!(async {
            if has_changed {
                link.send(Order::Distances(distances), None).await;
            }
            link.ask(Query::Ping).await
        });

        let mut silent = 0;
        while timeout(PING_INTERVAL, &mut pong).await.is_err() {
            silent += 1;
            if silent == SILENT_INTERVALS_MAX {
                return Err(io::Error::new(
                    io::ErrorKind::TimedOut,
                    "it did not respond",
                ));
            }
        }
        sleep(PING_INTERVAL).await;
    }
}
