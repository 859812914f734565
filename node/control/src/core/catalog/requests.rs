//! Pending write requests of this node's users, with their retries and timeouts.
//!
//! A manager that does not reach the holder goes through another manager. If the holder dies during a write, the
//! manager asks its successor until [`REQUEST_TIMEOUT`], then answers that the write may still take effect.

use std::collections::BTreeMap;
use std::time::Duration;

use shoal_protocol::catalog::RequestNumber;
use shoal_protocol::message::PeerMessage;
use shoal_protocol::write::{Write, WriteError, Written};
use shoal_protocol::{NodeId, Time};

use super::origin::Origin;
use crate::core::event::{Action, RequestId};
use crate::core::membership::nodes::Nodes;
use crate::core::membership::roles::Roles;
use crate::core::outbox::Outbox;
use crate::store::Store;
use crate::view::Health;

mod forwarding;

/// Upper bound on the writes that wait. Further ones are refused with [`WriteError::Busy`].
const WAITING_MAX: usize = 1024;

/// Upper bound on the bytes of the writes that wait. Further ones are refused likewise.
const WAITING_BYTES_MAX: usize = 32 << 20;

/// Time after which a write without an answer is sent again. It keeps its number, so it is carried out only once.
const RESEND_AFTER: Duration = Duration::from_secs(2);

/// Backoff before a returned write is sent to the same holder again. This node may need some time to learn of the next
/// holder.
const RETURNED_BACKOFF: Duration = Duration::from_millis(100);

/// Time after which a write fails if no holder answered it.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);

/// Time without a quorum after which writes are refused instead of waiting. A deployment outlasts a stall of the
/// managers that is a few seconds shorter.
const NO_QUORUM_AFTER: Duration = Duration::from_secs(15);

/// The writes of this node's users, and of the node itself.
#[derive(Debug)]
pub(crate) struct Requests {
    me: NodeId,
    incarnation: u64,
    last: u64,
    waiting: BTreeMap<u64, PendingWrite>,
    /// The time since which this node has reached no majority of the voters.
    quorum_lost: Option<Time>,
    /// Number of writes that were returned by managers that do not hold the lease. It selects the manager to try next.
    returned_by_others: usize,
}

#[derive(Debug)]
struct PendingWrite {
    /// The number that the shells gave the write; `None` for a write of the node itself.
    request: Option<RequestId>,
    write: Write,
    since: Time,
    sent: Option<Attempt>,
    /// The last time that the write was sent and then returned.
    returned: Option<Attempt>,
    /// True if a holder that is gone may have carried the write out or left it to its successor.
    is_in_doubt: bool,
}

/// The last time that a write was sent: the holder and its epoch, the node that it was sent to, and the time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Attempt {
    holder: (NodeId, u64),
    via: NodeId,
    at: Time,
}

impl Attempt {
    fn is_to(&self, via: NodeId, epoch: u64) -> bool {
        (self.via, self.holder.1) == (via, epoch)
    }
}

impl Requests {
    /// Starts without requests. Request numbers are unique within one start of the daemon.
    pub(crate) fn new(me: NodeId, incarnation: u64) -> Self {
        Self {
            me,
            incarnation,
            last: 0,
            waiting: BTreeMap::new(),
            quorum_lost: None,
            returned_by_others: 0,
        }
    }

    /// Sets a higher incarnation after a disk rollback, because the current request numbers were used before.
    pub(crate) fn set_incarnation(&mut self, incarnation: u64) {
        self.incarnation = incarnation;
        for waiting in self.waiting.values_mut() {
            waiting.sent = None;
            waiting.returned = None;
        }
    }

    /// Adds a write of a user.
    fn add(&mut self, request: RequestId, write: Write, now: Time) -> Result<(), WriteError> {
        let bytes: usize = self
            .waiting
            .values()
            .map(|waiting| waiting.write.bytes())
            .sum();
        if self.waiting.len() >= WAITING_MAX || bytes + write.bytes() > WAITING_BYTES_MAX {
            return Err(WriteError::Busy);
        }
        self.insert(Some(request), write, now);
        Ok(())
    }

    /// Adds a write of the node itself, unless the same write is waiting already. The node asks again until it sees the
    /// change, so nothing waits for the answer.
    pub(crate) fn add_internal(&mut self, write: Write, now: Time) {
        let is_same = |waiting: &PendingWrite| waiting.request.is_none() && waiting.write == write;
        if !self.waiting.values().any(is_same) && self.waiting.len() < WAITING_MAX {
            self.insert(None, write, now);
        }
    }

    /// Returns whether a write of some kind waits for its answer.
    pub(crate) fn has_waiting(&self, is_of_kind: impl Fn(&Write) -> bool) -> bool {
        self.waiting
            .values()
            .any(|waiting| is_of_kind(&waiting.write))
    }

    fn insert(&mut self, request: Option<RequestId>, write: Write, now: Time) {
        self.last += 1;
        let sent = None;
        let returned = None;
        let waiting = PendingWrite {
            request,
            write,
            since: now,
            sent,
            returned,
            is_in_doubt: false,
        };
        self.waiting.insert(self.last, waiting);
    }

    /// Returns the node to which writes for another node, the holder of the catalog lease, are sent. That is the holder
    /// itself, or another manager while the holder does not answer this node.
    fn next_hop(&self, holder: NodeId, nodes: &Nodes, roles: Roles<'_>) -> Option<NodeId> {
        let is_alive = |node: NodeId| nodes.health(node) == Health::Alive;
        let direct = nodes.is_connected(holder).then_some(holder);
        if direct.is_some_and(is_alive) {
            return direct;
        }
        let is_eligible =
            |node: &NodeId| *node != holder && roles.is_manager(*node) && is_alive(*node);
        let others: Vec<NodeId> = nodes
            .connected()
            .keys()
            .copied()
            .filter(is_eligible)
            .collect();
        others
            .get(self.returned_by_others % others.len().max(1))
            .copied()
            .or(direct)
    }

    /// Returns the writes to send to `holder` now, and notes that they were sent. `via` is the node to send them to,
    /// usually the holder itself.
    fn take_due(
        &mut self,
        holder: (NodeId, u64),
        via: NodeId,
        now: Time,
    ) -> Vec<(RequestNumber, Write)> {
        let incarnation = self.incarnation;
        let mut due = Vec::new();
        let waits_from = self.waiting.keys().next().copied().unwrap_or(self.last);
        for (&number, waiting) in &mut self.waiting {
            let is_in_flight = |sent: Attempt| {
                (sent.holder, sent.via) == (holder, via) && now.since(sent.at) < RESEND_AFTER
            };
            let is_backing_off =
                |sent: Attempt| sent.holder == holder && now.since(sent.at) < RETURNED_BACKOFF;
            if waiting.sent.is_some_and(is_in_flight)
                || waiting.returned.is_some_and(is_backing_off)
            {
                continue;
            }
            // If a write was sent twice, one copy may have been begun although the other one is returned.
            waiting.is_in_doubt |= waiting.sent.is_some();
            waiting.sent = Some(Attempt {
                holder,
                via,
                at: now,
            });
            due.push((
                RequestNumber {
                    incarnation,
                    number,
                    waits_from,
                },
                waiting.write.clone(),
            ));
        }
        due
    }

    /// Answers a request that this node got as the holder of the catalog lease. Without a result, the request was not
    /// begun, and its manager will send it again.
    pub(crate) fn answer(
        &mut self,
        origin: Origin,
        result: Option<Result<Written, WriteError>>,
        outbox: &mut Outbox,
    ) {
        let Origin {
            node,
            via,
            request,
            epoch,
        } = origin;
        if node == self.me {
            self.handle_answer(node, epoch, request, result, outbox);
        } else {
            outbox.send(
                via,
                PeerMessage::WriteReply {
                    node,
                    request,
                    epoch,
                    result,
                },
            );
        }
    }

    /// Handles the answer to a write of this node. It comes from the node to which the write was sent, with the epoch
    /// for which it was sent.
    fn handle_answer(
        &mut self,
        from: NodeId,
        epoch: u64,
        request: RequestNumber,
        result: Option<Result<Written, WriteError>>,
        outbox: &mut Outbox,
    ) {
        match result {
            None => self.returned(from, epoch, request),
            Some(result) => {
                if let Some(request) = self.answered(from, epoch, request) {
                    outbox.push(Action::Reply { request, result });
                }
            }
        }
    }

    /// Removes a write that was answered by the node to which it was last sent. Returns the user's request, if there is
    /// one.
    ///
    /// A denial under an earlier epoch does not count. The write was sent again since then, and may have been carried
    /// out.
    fn answered(&mut self, from: NodeId, epoch: u64, request: RequestNumber) -> Option<RequestId> {
        self.find(request)?
            .sent
            .filter(|sent| sent.is_to(from, epoch))?;
        self.waiting.remove(&request.number)?.request
    }

    /// Notes that the node to which a write was sent has not begun it. The write will be sent again.
    fn returned(&mut self, from: NodeId, epoch: u64, request: RequestNumber) {
        let Some(waiting) = self.find(request) else {
            return;
        };
        let Some(sent) = waiting.sent.take_if(|sent| sent.is_to(from, epoch)) else {
            return;
        };
        waiting.returned = Some(sent);
        self.returned_by_others += usize::from(sent.holder.0 != from);
    }

    /// Notes that this node began a write as the holder and then lost the lease.
    fn mark_in_doubt(&mut self, request: RequestNumber) {
        if let Some(waiting) = self.find(request) {
            waiting.sent = None;
            waiting.is_in_doubt = true;
        }
    }

    /// Returns the waiting write with this number, unless an earlier start of the daemon gave the number.
    fn find(&mut self, request: RequestNumber) -> Option<&mut PendingWrite> {
        self.waiting
            .get_mut(&request.number)
            .filter(|_| request.incarnation == self.incarnation)
    }

    /// Notes whether this node reaches a majority of the voters.
    pub(crate) fn set_quorum(&mut self, has_quorum: bool, now: Time) {
        self.quorum_lost = if has_quorum {
            None
        } else {
            self.quorum_lost.or(Some(now))
        };
    }

    /// Returns whether the quorum has been lost for so long that writes are refused instead of waiting.
    pub(crate) fn are_refused(&self, now: Time) -> bool {
        self.quorum_lost
            .is_some_and(|since| now.since(since) >= NO_QUORUM_AFTER)
    }

    /// Fails the writes that timed out. `holder` is the last known holder of the catalog lease.
    pub(crate) fn expire(
        &mut self,
        holder: Option<NodeId>,
        store: &Store,
        nodes: &Nodes,
        now: Time,
        outbox: &mut Outbox,
    ) {
        if self.waiting.is_empty() {
            return;
        }
        let unreachable =
            holder.filter(|holder| *holder != self.me && nodes.health(*holder) != Health::Alive);
        let unreachable = unreachable.map(|holder| store.hostname_or_id(holder));
        for (request, error) in self.expired(unreachable.as_deref(), now) {
            outbox.push(Action::Reply {
                request,
                result: Err(error),
            });
        }
    }

    /// Removes the writes that waited too long, and returns the errors for users. `unreachable` is the name of the
    /// holder if this node cannot reach it.
    fn expired(&mut self, unreachable: Option<&str>, now: Time) -> Vec<(RequestId, WriteError)> {
        let is_quorum_lost = self.are_refused(now);
        let is_expired = |waiting: &PendingWrite| {
            let was_begun = waiting.is_in_doubt || waiting.sent.is_some();
            now.since(waiting.since) >= REQUEST_TIMEOUT || is_quorum_lost && !was_begun
        };
        let expired: Vec<u64> = self
            .waiting
            .iter()
            .filter(|(_, waiting)| is_expired(waiting))
            .map(|(&number, _)| number)
            .collect();
        let expired = expired
            .into_iter()
            .filter_map(|number| self.waiting.remove(&number));
        let answer = |waiting: PendingWrite| {
            let cause = match unreachable {
                _ if self.quorum_lost.is_some() => {
                    "a majority of the voters cannot be reached; running tasks go on".to_owned()
                }
                Some(holder) => {
                    format!("failed to reach {holder}, which orders writes, through any manager")
                }
                None => "no manager that may order writes has answered".to_owned(),
            };
            // A write is reported as refused only if that is certain. If a holder has begun it, a majority may have
            // stored it.
            let outcome = if waiting.is_in_doubt || waiting.sent.is_some() {
                "the write may still take effect"
            } else {
                "writes are refused until that changes, and this one will not happen"
            };
            Some((
                waiting.request?,
                WriteError::NoQuorum(format!("{cause}; {outcome}")),
            ))
        };
        expired.filter_map(answer).collect()
    }
}

#[cfg(test)]
mod tests {
    use shoal_protocol::ServiceId;
    use shoal_protocol::lease::VoterSet;
    use shoal_protocol::token::{Role, RoleGrant};

    use super::*;
    use crate::view;

    const A: (NodeId, u64) = (NodeId(1), 1);
    const B: (NodeId, u64) = (NodeId(2), 2);
    const FIRST: RequestNumber = RequestNumber {
        incarnation: 1,
        number: 1,
        waits_from: 1,
    };

    fn with_request() -> Requests {
        let mut requests = Requests::new(NodeId(9), 1);
        requests
            .add(7, Write::RemoveService { id: ServiceId(1) }, Time(0))
            .unwrap();
        requests
    }

    #[test]
    fn a_write_follows_the_holder() {
        let mut requests = with_request();
        assert_eq!(requests.take_due(A, A.0, Time(0)).len(), 1);
        assert!(
            requests.take_due(A, A.0, Time(100)).is_empty(),
            "it is under way"
        );
        assert_eq!(
            requests.take_due(B, B.0, Time(200)).len(),
            1,
            "the holder changed"
        );
        assert_eq!(
            requests.take_due(B, B.0, Time(2_300)).len(),
            1,
            "no answer came"
        );
        requests.returned(A.0, A.1, FIRST);
        assert!(
            requests.take_due(B, B.0, Time(2_400)).is_empty(),
            "somebody else returned it"
        );
        requests.returned(B.0, B.1, FIRST);
        assert_eq!(
            requests.take_due(B, B.0, Time(2_400)).len(),
            1,
            "it was returned"
        );
        assert_eq!(
            requests.answered(A.0, A.1, FIRST),
            None,
            "that node was asked no more"
        );
        let earlier = RequestNumber {
            incarnation: 0,
            ..FIRST
        };
        assert_eq!(
            requests.answered(B.0, B.1, earlier),
            None,
            "the daemon was started again since"
        );
        assert_eq!(
            requests.answered(B.0, B.1 - 1, FIRST),
            None,
            "it was denied under an earlier epoch, and sent again since"
        );
        assert_eq!(requests.answered(B.0, B.1, FIRST), Some(7));
        assert_eq!(requests.answered(B.0, B.1, FIRST), None);
    }

    #[test]
    fn other_managers_pass_writes_on_while_the_holder_does_not_answer() {
        let store = Store::new();
        let voters = VoterSet::default();
        let manager = RoleGrant::first(Role::Manager);
        let mut nodes = Nodes::new(NodeId(9), manager, BTreeMap::new(), Time(0));
        nodes.handle_view_event(view::Event::Members((1..=4).map(NodeId).collect()), Time(0));
        let next_hop = |requests: &Requests, nodes: &Nodes| {
            requests
                .next_hop(A.0, nodes, Roles::new(&store, nodes, &voters))
                .map(|node| node.0)
        };
        let mut requests = with_request();
        assert_eq!(next_hop(&requests, &nodes), None, "nobody is connected");
        for (node, role) in [(2, Role::Worker), (3, Role::Manager), (4, Role::Manager)] {
            nodes.connect(NodeId(node), RoleGrant::first(role), Time(0));
        }
        assert_eq!(next_hop(&requests, &nodes), Some(3));
        requests.take_due(A, NodeId(3), Time(0));
        requests.returned(NodeId(3), A.1, FIRST);
        assert_eq!(
            next_hop(&requests, &nodes),
            Some(4),
            "the first one returned it"
        );
        nodes.connect(A.0, manager, Time(0));
        assert_eq!(next_hop(&requests, &nodes), Some(1));
    }

    #[test]
    fn a_write_expires_after_its_timeout_or_a_lasting_loss_of_quorum() {
        for (name, lost, now, refused) in [
            ("a holder is being replaced", None, 4_000, false),
            ("nobody answers", None, 20_000, true),
            ("the managers have stalled", Some(12_000), 12_000, false),
            ("the quorum is gone for good", Some(16_000), 16_000, true),
        ] {
            let mut requests = with_request();
            lost.into_iter()
                .for_each(|ms| requests.set_quorum(false, Time(now - ms)));
            let expired = requests.expired(None, Time(now));
            assert_eq!(!expired.is_empty(), refused, "{name}");
        }
    }

    #[test]
    fn only_a_write_that_no_holder_started_is_reported_as_refused() {
        let outcome = |prepare: &dyn Fn(&mut Requests)| {
            let mut requests = with_request();
            requests.set_quorum(false, Time(0));
            prepare(&mut requests);
            let expired = requests.expired(None, Time(20_000));
            let text = expired[0].1.to_string();
            (
                text.contains("writes are refused"),
                text.contains("may still take effect"),
            )
        };
        assert_eq!(outcome(&|_| {}), (true, false));
        assert_eq!(
            outcome(&|requests| drop(requests.take_due(A, A.0, Time(0)))),
            (false, true)
        );
        let returned = |requests: &mut Requests| {
            requests.take_due(A, A.0, Time(0));
            requests.returned(A.0, A.1, FIRST);
        };
        assert_eq!(outcome(&returned), (true, false));
        let replaced = |requests: &mut Requests| {
            requests.take_due(A, A.0, Time(0));
            requests.take_due(B, B.0, Time(1));
            requests.returned(B.0, B.1, FIRST);
        };
        assert_eq!(
            outcome(&replaced),
            (false, true),
            "the first one may have begun"
        );
        let own = |requests: &mut Requests| {
            requests.take_due(A, A.0, Time(0));
            requests.mark_in_doubt(FIRST);
        };
        assert_eq!(outcome(&own), (false, true));
    }
}
