//! Connection tracking for UDP: groups datagrams into flows, expires idle flows, and evicts one when the table is full.
//!
//! UDP has no connections, so a flow consists of all datagrams between one client and one published port until both
//! sides are idle. One [`Flows`] serves a node. The caller chooses the backend, and [`Flows`] keeps the caller's
//! handle to it for each flow; the caller has to close every handle that is returned or dropped here. This module knows
//! nothing of sockets.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use shoal_protocol::{TaskId, Time};
use shoal_quota::{Limits, Quota};

use crate::network::connections::{CLIENT_SHARE, client_key};
use crate::network::load_balancer::Balancer;
use crate::network::routes::Route;

/// Upper bound on the flows of a node. At this limit a new flow evicts one of a client that has more than 1/8 of them,
/// its own client first, or else of any client. Among these, the oldest flow without a response from its backend is
/// evicted, or else the oldest one. So flows with forged client addresses, to which no backend responds, only evict
/// each other. The limit is lower than the number of streams on a link to another node, which leaves some for TCP
/// connections.
pub const FLOWS_MAX: usize = 1024;

/// Idle timeout of a flow whose backend has never responded. Source: Linux, `nf_conntrack_udp_timeout`.
pub const UNANSWERED_IDLE_MAX: Duration = Duration::from_secs(30);

/// Idle timeout of a flow whose backend has responded. Datagrams in either direction reset it. Sources: Linux,
/// `nf_conntrack_udp_timeout_stream`; RFC 4787, REQ-5, which asks for at least this.
pub const ANSWERED_IDLE_MAX: Duration = Duration::from_secs(120);

/// The key that identifies a client's flow to a published port.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct FlowKey {
    /// Number of the published port.
    pub port: u16,
    /// Address and port of the client.
    pub client: SocketAddr,
    /// Address of this node to which the client sends, and from which it expects responses; `None` if the node has
    /// only one.
    pub local: Option<IpAddr>,
}

/// The ID of a flow. It distinguishes a flow from earlier and later ones with the same key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FlowId(u64);

/// The flows of a node. `T` is the caller's handle to a backend.
#[derive(Debug)]
pub struct Flows<T> {
    flows: BTreeMap<FlowKey, Flow<T>>,
    /// Flows in eviction order: those without a response first, then by the time of their last datagram.
    order: BTreeSet<(bool, Time, FlowKey)>,
    client_quota: Quota<IpAddr>,
    max: usize,
    next: u64,
}

#[derive(Debug)]
struct Flow<T> {
    id: FlowId,
    task: TaskId,
    used: Time,
    answered: bool,
    upstream: T,
}

impl<T> Flow<T> {
    fn is_expired(&self, now: Time) -> bool {
        let idle_max = if self.answered {
            ANSWERED_IDLE_MAX
        } else {
            UNANSWERED_IDLE_MAX
        };
        self.used + idle_max <= now
    }
}

/// The meaning of a datagram from a backend.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Answer {
    /// The first response of the flow.
    First,
    /// A later response of the flow.
    Subsequent,
    /// The flow has ended, so the response should be dropped.
    Late,
}

/// Returns whether a flow stays with `task`. It moves when the task is no longer behind the port, or when another
/// connection or flow to the task failed recently.
///
/// Flows stay on suspect nodes. Moving a flow breaks stateful protocols, and a suspect node is soon either alive again
/// or declared down.
pub fn keeps_backend(task: TaskId, route: &Route, balancer: &Balancer, now: Time) -> bool {
    route.backends.contains_key(&task) && !balancer.is_ejected(task, now)
}

impl<T> Flows<T> {
    /// Returns a table for at most `max` flows; 0 counts as 1.
    pub fn new(max: usize) -> Self {
        let max = max.max(1);
        let client_quota = Quota::new(Limits::new(max, (max / CLIENT_SHARE).max(1)));
        Self {
            flows: BTreeMap::new(),
            order: BTreeSet::new(),
            client_quota,
            max,
            next: 0,
        }
    }

    /// Returns the number of flows.
    pub fn len(&self) -> usize {
        self.flows.len()
    }

    /// Returns whether there are no flows.
    pub fn is_empty(&self) -> bool {
        self.flows.is_empty()
    }

    /// Processes a datagram from a client and returns the ID and the handle of its flow. Returns `None` if the client
    /// has no flow, or if the flow does not stay with its backend, in which case it ends here.
    pub fn sent(
        &mut self,
        key: &FlowKey,
        stays: impl FnOnce(TaskId) -> bool,
        now: Time,
    ) -> Option<(FlowId, &T)> {
        let task = self.flows.get(key)?.task;
        if !stays(task) {
            self.remove(key);
            return None;
        }

        let flow = self.flows.get_mut(key)?;
        touch(&mut self.order, key, flow, now, flow.answered);
        Some((flow.id, &flow.upstream))
    }

    /// Starts a flow to `task`. `upstream` creates the handle; it gets the flow's ID, which later reports on the flow
    /// need. Returns the flows that ended: the client's previous one, and the one that was evicted.
    pub fn begin(
        &mut self,
        key: FlowKey,
        task: TaskId,
        now: Time,
        upstream: impl FnOnce(FlowId) -> T,
    ) -> Ended<T> {
        let id = FlowId(self.next);
        self.next += 1;
        let client = client_key(key.client.ip());

        let before = self.remove(&key);
        let evicted = if self.flows.len() < self.max {
            None
        } else {
            self.eviction_candidate(client)
                .and_then(|flow| self.remove(&flow))
        };

        // A client may exceed its share while there is room. The share only decides whose flow is evicted.
        self.client_quota.force_acquire(&client, 1);
        self.order.insert((false, now, key));
        self.flows.insert(
            key,
            Flow {
                id,
                task,
                used: now,
                answered: false,
                upstream: upstream(id),
            },
        );
        Ended { before, evicted }
    }

    /// Processes a datagram from a flow's backend.
    pub fn answered(&mut self, key: &FlowKey, id: FlowId, now: Time) -> Answer {
        let Some(flow) = self.flows.get_mut(key).filter(|flow| flow.id == id) else {
            return Answer::Late;
        };

        let answer = if flow.answered {
            Answer::Subsequent
        } else {
            Answer::First
        };
        touch(&mut self.order, key, flow, now, true);
        answer
    }

    /// Ends a flow and returns its handle; `None` if it has already ended.
    pub fn end(&mut self, key: &FlowKey, id: FlowId) -> Option<T> {
        if self.flows.get(key)?.id != id {
            return None;
        }
        self.remove(key)
    }

    /// Ends all flows of a port, because the port was closed.
    pub fn end_port(&mut self, port: u16) -> Vec<T> {
        let keys: Vec<FlowKey> = self
            .flows
            .keys()
            .filter(|key| key.port == port)
            .copied()
            .collect();
        keys.iter().filter_map(|key| self.remove(key)).collect()
    }

    /// Ends the flows that have been idle for too long.
    pub fn expire(&mut self, now: Time) -> Vec<T> {
        let keys: Vec<FlowKey> = self
            .flows
            .iter()
            .filter(|(_, flow)| flow.is_expired(now))
            .map(|(key, _)| *key)
            .collect();
        keys.iter().filter_map(|key| self.remove(key)).collect()
    }

    /// Returns the flow to evict for a new flow of a client.
    fn eviction_candidate(&self, client: IpAddr) -> Option<FlowKey> {
        let over_share = if self.client_quota.exceeds(&client, 1) {
            Some(client)
        } else {
            self.client_quota.source_over_share().copied()
        };

        let mut keys = self.order.iter().map(|(.., key)| *key);
        match over_share {
            Some(client) => keys.find(|key| client_key(key.client.ip()) == client),
            None => keys.next(),
        }
    }

    fn remove(&mut self, key: &FlowKey) -> Option<T> {
        let flow = self.flows.remove(key)?;
        self.client_quota.release(&client_key(key.client.ip()), 1);
        self.order.remove(&(flow.answered, flow.used, *key));
        Some(flow.upstream)
    }
}

/// The flows that ended because a new one started.
#[derive(Debug, PartialEq, Eq)]
pub struct Ended<T> {
    /// Handle of the client's previous flow.
    pub before: Option<T>,
    /// Handle of the evicted flow.
    pub evicted: Option<T>,
}

/// Records a datagram of a flow, and updates the flow's place in the eviction order.
fn touch<T>(
    order: &mut BTreeSet<(bool, Time, FlowKey)>,
    key: &FlowKey,
    flow: &mut Flow<T>,
    now: Time,
    answered: bool,
) {
    order.remove(&(flow.answered, flow.used, *key));
    flow.used = flow.used.max(now);
    flow.answered = answered;
    order.insert((flow.answered, flow.used, *key));
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use shoal_protocol::{NodeId, ServiceId};

    use super::*;
    use crate::network::routes::Backend;

    fn key(client: u16) -> FlowKey {
        FlowKey {
            port: 53,
            client: SocketAddr::from(([10, 0, 0, 1], client)),
            local: None,
        }
    }

    fn at(seconds: u64) -> Time {
        Time(seconds * 1000)
    }

    fn begin(flows: &mut Flows<u16>, client: u16, now: Time) -> (FlowId, Ended<u16>) {
        let mut id = None;
        let ended = flows.begin(key(client), TaskId(client.into()), now, |new| {
            id = Some(new);
            client
        });
        (id.unwrap(), ended)
    }

    #[test]
    fn a_flow_ends_after_silence_of_both_sides() {
        for (name, sent, answered, ends) in [
            ("one datagram", None, None, 30),
            ("a client that continues", Some(20), None, 50),
            ("an answer", None, Some(5), 125),
            ("both", Some(100), Some(5), 220),
        ] {
            let mut flows = Flows::new(8);
            let (id, _) = begin(&mut flows, 1, at(0));
            if let Some(seconds) = answered {
                assert_eq!(
                    flows.answered(&key(1), id, at(seconds)),
                    Answer::First,
                    "{name}"
                );
                assert_eq!(
                    flows.answered(&key(1), id, at(seconds)),
                    Answer::Subsequent,
                    "{name}"
                );
            }
            if let Some(seconds) = sent {
                assert_eq!(
                    flows.sent(&key(1), |_| true, at(seconds)),
                    Some((id, &1)),
                    "{name}"
                );
            }
            assert_eq!(
                flows.expire(Time(ends * 1000 - 1)),
                [] as [u16; 0],
                "{name}"
            );
            assert_eq!(flows.expire(at(ends)), [1], "{name}");
            assert_eq!(
                flows.answered(&key(1), id, at(ends)),
                Answer::Late,
                "{name}"
            );
        }
    }

    #[test]
    fn the_oldest_unanswered_flow_is_evicted_first() {
        let mut flows = Flows::new(3);
        let (served, _) = begin(&mut flows, 1, at(0));
        begin(&mut flows, 2, at(1));
        begin(&mut flows, 3, at(2));
        flows.answered(&key(1), served, at(2));
        flows.sent(&key(2), |_| true, at(3));
        assert_eq!(begin(&mut flows, 4, at(4)).1.evicted, Some(3));
        assert_eq!(begin(&mut flows, 5, at(5)).1.evicted, Some(2));
        let (again, ended) = begin(&mut flows, 5, at(6));
        assert_eq!(
            ended,
            Ended {
                before: Some(5),
                evicted: None
            },
            "a client's next flow replaces its own"
        );
        flows.answered(&key(5), again, at(6));
        assert_eq!(begin(&mut flows, 6, at(7)).1.evicted, Some(4));
        assert_eq!(flows.sent(&key(1), |_| true, at(8)), Some((served, &1)));
    }

    #[test]
    fn a_client_with_all_flows_is_evicted_for_others() {
        let mut flows = Flows::new(16);
        let over_share = IpAddr::from([10, 0, 0, 1]);
        let other = IpAddr::from([10, 0, 0, 2]);
        let mut begin = |client: IpAddr, port: u16, now: Time| {
            let key = FlowKey {
                client: SocketAddr::new(client, port),
                ..key(0)
            };
            let mut id = None;
            let ended = flows.begin(key, TaskId(1), now, |new| {
                id = Some(new);
                client
            });
            flows.answered(&key, id.unwrap(), now);
            ended.evicted
        };
        for port in 0..16 {
            assert_eq!(begin(over_share, port, at(9)), None);
        }
        assert_eq!(
            [begin(other, 1, at(1)), begin(other, 2, at(1))],
            [Some(over_share); 2]
        );
        for port in 20..90 {
            assert_eq!(
                begin(over_share, port, at(10)),
                Some(over_share),
                "the other one's are older, but few"
            );
        }
    }

    #[test]
    fn a_report_on_an_earlier_flow_does_not_end_a_later_one() {
        let mut flows = Flows::new(8);
        let (old, _) = begin(&mut flows, 1, at(0));
        let (new, _) = begin(&mut flows, 1, at(0));
        assert_eq!(flows.answered(&key(1), old, at(1)), Answer::Late);
        assert_eq!(flows.end(&key(1), old), None);
        assert_eq!(flows.end(&key(1), new), Some(1));
        assert!(flows.is_empty());
    }

    #[test]
    fn closing_a_port_ends_its_flows() {
        let mut flows = Flows::new(8);
        begin(&mut flows, 1, at(0));
        flows.begin(FlowKey { port: 54, ..key(1) }, TaskId(1), at(0), |_| 9);
        assert_eq!(flows.end_port(53), [1]);
        assert_eq!(flows.len(), 1);
    }

    #[test]
    fn a_flow_leaves_a_failed_or_removed_backend() {
        let name = "dns.1".into();
        let backend = Backend {
            name,
            node: NodeId(1),
            address: [10, 0, 0, 9].into(),
            port: 53,
            suspect: true,
            is_serving: true,
        };
        let route = Route {
            service: ServiceId(1),
            settings: Default::default(),
            backends: BTreeMap::from([(TaskId(1), backend)]),
            expects_backends: false,
        };
        let mut balancer = Balancer::default();
        assert!(
            keeps_backend(TaskId(1), &route, &balancer, at(0)),
            "suspicion alone moves nothing"
        );
        assert!(!keeps_backend(TaskId(2), &route, &balancer, at(0)));
        balancer.failed(TaskId(1), at(0));
        assert!(!keeps_backend(TaskId(1), &route, &balancer, at(0)));
        let mut flows = Flows::new(8);
        begin(&mut flows, 1, at(0));
        assert_eq!(
            flows.sent(
                &key(1),
                |task| keeps_backend(task, &route, &balancer, at(0)),
                at(0)
            ),
            None
        );
        assert!(flows.is_empty());
    }

    proptest! {
        #[test]
        fn the_table_keeps_its_bound_and_its_order(
            max in 1usize..5,
            steps in prop::collection::vec((0u8..5, 0u16..8, 0u64..40), 0..80),
        ) {
            let mut flows = Flows::new(max);
            let mut now = at(0);
            let mut ids = BTreeMap::new();
            for (step, client, seconds) in steps {
                match step {
                    0 => { ids.insert(client, begin(&mut flows, client, now).0); }
                    1 => { flows.sent(&key(client), |_| client % 2 == 0, now); }
                    2 => { ids.get(&client).map(|id| flows.answered(&key(client), *id, now)); }
                    3 => { ids.get(&client).map(|id| flows.end(&key(client), *id)); }
                    _ => { now = now + Duration::from_secs(seconds); flows.expire(now); }
                }
                prop_assert!(flows.len() <= max);
                prop_assert_eq!(flows.len(), flows.client_quota.total());
                let listed: BTreeSet<_> =
                    flows.flows.iter().map(|(key, flow)| (flow.answered, flow.used, *key)).collect();
                prop_assert_eq!(&listed, &flows.order);
            }
            flows.expire(now + ANSWERED_IDLE_MAX);
            prop_assert!(flows.is_empty());
        }
    }
}
