//! Pending write requests of this node's users, with their retries and timeouts.
//!
//! A manager that cannot reach the holder goes through another manager. If the holder dies during a write, the manager
//! retries with its successor until [`REQUEST_TIMEOUT`], then responds that the write may still take effect.

use std::collections::BTreeMap;
use std::time::Duration;

use shoal_protocol::docker_api::KnownError;
use shoal_protocol::peer::catalog::RequestNumber;
use shoal_protocol::peer::message::PeerMessage;
use shoal_protocol::write::{Write, WriteError, Written};
use shoal_protocol::{NodeId, Time};
use tracing::debug;

use super::origin::Origin;
use crate::core::event::{Action, RequestId};
use crate::core::membership::nodes::Nodes;
use crate::core::membership::roles::Roles;
use crate::core::outbox::Outbox;
use crate::faults::{Fault, Faults};
use crate::membership::view::Health;
use crate::state::store::Store;

mod forwarding;

/// Upper bound on the pending writes. Further ones are refused with [`WriteError::Busy`], whose message names both limits.
const WAITING_MAX: usize = 1024;

/// Upper bound on the bytes of the pending writes. Further ones are refused likewise.
const WAITING_BYTES_MAX: usize = 32 << 20;

/// Time after which a write without a response is sent again. It keeps its number, so it is executed only once.
const RESEND_AFTER: Duration = Duration::from_secs(2);

/// Backoff before a returned write is sent to the same holder again. This node may need some time to learn of the next
/// holder.
const RETURNED_BACKOFF: Duration = Duration::from_millis(100);

/// Time after which a write fails if no holder has responded.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);

/// Time without a quorum after which writes are refused instead of queued. A deployment survives a stall of the
/// managers that is a few seconds shorter than this.
const NO_QUORUM_AFTER: Duration = Duration::from_secs(15);

/// The writes of this node's users, and of the node itself.
#[derive(Debug)]
pub(crate) struct Requests {
    me: NodeId,
    incarnation: u64,
    last: u64,
    waiting: BTreeMap<u64, PendingWrite>,
    /// The time since which this node has been unable to reach a majority of the voters.
    quorum_lost: Option<Time>,
    /// Number of writes that were returned by managers that do not hold the lease. It selects the manager to try next.
    returned_by_others: usize,
    faults: Faults,
}

#[derive(Debug)]
struct PendingWrite {
    /// The request ID that the shells assigned; `None` for a write of the node itself.
    request: Option<RequestId>,
    write: Write,
    since: Time,
    sent: Option<Attempt>,
    /// The last attempt that was returned.
    returned: Option<Attempt>,
    /// True if a former holder may have executed the write or left it to its successor.
    is_in_doubt: bool,
}

impl PendingWrite {
    /// Returns whether a holder may have started to execute the write.
    fn may_have_started(&self) -> bool {
        self.is_in_doubt || self.sent.is_some()
    }

    /// Returns whether the write has to be sent to `holder` through `via` now: it is neither in flight on that route,
    /// nor backing off from that holder.
    fn is_due(&self, holder: (NodeId, u64), via: NodeId, now: Time) -> bool {
        let is_in_flight = self.sent.is_some_and(|sent| {
            (sent.holder, sent.via) == (holder, via) && now.since(sent.at) < RESEND_AFTER
        });
        let is_backing_off = self.returned.is_some_and(|returned| {
            returned.holder == holder && now.since(returned.at) < RETURNED_BACKOFF
        });
        !is_in_flight && !is_backing_off
    }

    /// Returns whether to give up on the write. After a lasting loss of the quorum, a write that no holder can have
    /// started fails before its timeout, because its refusal is certain.
    fn is_expired(&self, is_quorum_lost: bool, now: Time) -> bool {
        now.since(self.since) >= REQUEST_TIMEOUT || (is_quorum_lost && !self.may_have_started())
    }
}

/// One attempt to send a write: the holder and its epoch, the next hop, and the time.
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
    pub(crate) fn new(me: NodeId, incarnation: u64, faults: Faults) -> Self {
        Self {
            me,
            incarnation,
            last: 0,
            waiting: BTreeMap::new(),
            quorum_lost: None,
            returned_by_others: 0,
            faults,
        }
    }

    /// Sets a higher incarnation after a disk rollback, because the current request numbers were used before.
    pub(crate) fn set_incarnation(&mut self, incarnation: u64) {
        self.incarnation = incarnation;
        for waiting in self.waiting.values_mut() {
            // The response to an attempt under the old number will be ignored, but that attempt may succeed.
            waiting.is_in_doubt |= waiting.sent.take().is_some();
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

    /// Adds a write of the node itself, unless the same write is already pending. The node repeats it until it sees the
    /// change, so nothing waits for the response.
    pub(crate) fn add_internal(&mut self, write: Write, now: Time) {
        let is_duplicate = self
            .waiting
            .values()
            .any(|waiting| waiting.request.is_none() && waiting.write == write);
        if !is_duplicate && self.waiting.len() < WAITING_MAX {
            self.insert(None, write, now);
        }
    }

    /// Returns whether any pending write matches `is_of_kind`.
    pub(crate) fn has_waiting(&self, is_of_kind: impl Fn(&Write) -> bool) -> bool {
        self.waiting
            .values()
            .any(|waiting| is_of_kind(&waiting.write))
    }

    fn insert(&mut self, request: Option<RequestId>, write: Write, now: Time) {
        self.last += 1;
        let waiting = PendingWrite {
            request,
            write,
            since: now,
            sent: None,
            returned: None,
            is_in_doubt: false,
        };
        self.waiting.insert(self.last, waiting);
    }

    /// Returns the next hop for writes to `holder`, which is another node. That is the holder itself, or another
    /// manager while the holder does not respond to this node.
    fn next_hop(&self, holder: NodeId, nodes: &Nodes, roles: Roles<'_>) -> Option<NodeId> {
        let is_connected = nodes.is_connected(holder);
        if is_connected && nodes.health(holder) == Health::Alive {
            return Some(holder);
        }

        let others: Vec<NodeId> = nodes
            .connected()
            .keys()
            .copied()
            .filter(|&node| {
                node != holder && roles.is_manager(node) && nodes.health(node) == Health::Alive
            })
            .collect();
        if others.is_empty() {
            return is_connected.then_some(holder);
        }
        Some(others[self.returned_by_others % others.len()])
    }

    /// Returns the writes to send to `holder` now, and marks them as sent. `via` is the next hop, usually the holder
    /// itself.
    fn take_due(
        &mut self,
        holder: (NodeId, u64),
        via: NodeId,
        now: Time,
    ) -> Vec<(RequestNumber, Write)> {
        let incarnation = self.incarnation;
        // The holder may forget its responses to all requests below the oldest one that is still pending.
        let waits_from = self.waiting.keys().next().copied().unwrap_or(self.last);

        let mut due = Vec::new();
        for (&number, waiting) in &mut self.waiting {
            if !waiting.is_due(holder, via, now) {
                continue;
            }

            // If a write was sent twice, one copy may have been started although the other one is returned.
            waiting.is_in_doubt |= waiting.sent.is_some();
            waiting.sent = Some(Attempt {
                holder,
                via,
                at: now,
            });

            let request = RequestNumber {
                incarnation,
                number,
                waits_from,
            };
            due.push((request, waiting.write.clone()));
        }
        due
    }

    /// Responds to a request that this node received as the holder of the catalog lease. A `result` of `None` means
    /// that the request was not started, so its manager will send it again.
    pub(crate) fn respond(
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
            self.handle_response(node, epoch, request, result, outbox);
        } else {
            let reply = PeerMessage::WriteReply {
                node,
                request,
                epoch,
                result,
            };
            outbox.send(via, reply);
        }
    }

    /// Handles the response to a write of this node. `from` and `epoch` are the next hop and the epoch of the attempt.
    fn handle_response(
        &mut self,
        from: NodeId,
        epoch: u64,
        request: RequestNumber,
        result: Option<Result<Written, WriteError>>,
        outbox: &mut Outbox,
    ) {
        match result {
            None => self.mark_returned(from, epoch, request),
            Some(result) => {
                if let Some(request) = self.complete(from, epoch, request) {
                    outbox.push(Action::Reply { request, result });
                }
            }
        }
    }

    /// Removes a write if the response belongs to its last attempt. Returns the user's request ID, if it has one.
    ///
    /// A denial under an earlier epoch does not count. The write was sent again since then, and may have been executed.
    fn complete(&mut self, from: NodeId, epoch: u64, request: RequestNumber) -> Option<RequestId> {
        let sent = self.find(request)?.sent?;
        if !sent.is_to(from, epoch) {
            return None;
        }
        self.waiting.remove(&request.number)?.request
    }

    /// Records that the next hop returned a write without starting it. The write will be sent again.
    fn mark_returned(&mut self, from: NodeId, epoch: u64, request: RequestNumber) {
        let Some(waiting) = self.find(request) else {
            return;
        };
        let Some(sent) = waiting.sent.take_if(|sent| sent.is_to(from, epoch)) else {
            return;
        };

        waiting.returned = Some(sent);
        self.returned_by_others += usize::from(sent.holder.0 != from);
    }

    /// Records that this node started a write as the holder and then lost the lease.
    fn mark_in_doubt(&mut self, request: RequestNumber) {
        if let Some(waiting) = self.find(request) {
            waiting.sent = None;
            waiting.is_in_doubt = true;
        }
    }

    /// Returns the pending write with this number, unless the number is from an earlier start of the daemon.
    fn find(&mut self, request: RequestNumber) -> Option<&mut PendingWrite> {
        if request.incarnation != self.incarnation {
            return None;
        }
        self.waiting.get_mut(&request.number)
    }

    /// Records whether this node reaches a majority of the voters.
    pub(crate) fn set_quorum(&mut self, has_quorum: bool, now: Time) {
        self.quorum_lost = if has_quorum {
            None
        } else {
            self.quorum_lost.or(Some(now))
        };
    }

    /// Returns whether the quorum has been lost for so long that writes are refused instead of queued.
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

        let unreachable = holder
            .filter(|holder| *holder != self.me && nodes.health(*holder) != Health::Alive)
            .map(|holder| store.hostname_or_id(holder));
        for (request, error) in self.take_expired(unreachable.as_deref(), now) {
            debug!(request, %error, "write timed out");
            outbox.push(Action::Reply {
                request,
                result: Err(error),
            });
        }
    }

    /// Removes the writes that have timed out, and returns the errors for users. `unreachable` is the name of the
    /// holder if this node cannot reach it.
    fn take_expired(
        &mut self,
        unreachable: Option<&str>,
        now: Time,
    ) -> Vec<(RequestId, WriteError)> {
        let is_quorum_lost = self.are_refused(now);
        let expired: Vec<_> = self
            .waiting
            .extract_if(.., |_, waiting| waiting.is_expired(is_quorum_lost, now))
            .collect();

        let mut errors = Vec::new();
        for (_, waiting) in expired {
            if let Some(request) = waiting.request {
                errors.push((request, self.timeout_error(&waiting, unreachable)));
            }
        }
        errors
    }

    /// Returns the error for a write that has timed out.
    fn timeout_error(&self, waiting: &PendingWrite, unreachable: Option<&str>) -> WriteError {
        let cause = if self.quorum_lost.is_some() {
            "failed to reach a majority of the voters; existing tasks keep running".to_owned()
        } else if let Some(holder) = unreachable {
            format!("failed to reach {holder}, which orders writes, through any manager")
        } else {
            "no manager that may order writes has responded".to_owned()
        };

        // A write is reported as refused only if that is certain. If a holder has started it, a majority may have
        // stored it.
        let remedy = "run 'shoal status' to see which nodes are missing";
        if waiting.may_have_started() && !self.faults.has(Fault::RefuseStartedWrites) {
            WriteError::InDoubt(format!(
                "{cause}; the write may still take effect; {remedy}"
            ))
        } else {
            WriteError::NoQuorum(format!("{cause}; {}; {remedy}", KnownError::WriteRefused))
        }
    }
}

#[cfg(test)]
mod tests {
    use shoal_protocol::ServiceId;
    use shoal_protocol::credentials::token::{Role, RoleGrant};
    use shoal_protocol::peer::lease::VoterSet;

    use super::*;
    use crate::membership::view;

    const A: (NodeId, u64) = (NodeId(1), 1);
    const B: (NodeId, u64) = (NodeId(2), 2);
    const FIRST: RequestNumber = RequestNumber {
        incarnation: 1,
        number: 1,
        waits_from: 1,
    };

    fn with_request() -> Requests {
        let mut requests = Requests::new(NodeId(9), 1, Faults::default());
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
        requests.mark_returned(A.0, A.1, FIRST);
        assert!(
            requests.take_due(B, B.0, Time(2_400)).is_empty(),
            "somebody else returned it"
        );
        requests.mark_returned(B.0, B.1, FIRST);
        assert_eq!(
            requests.take_due(B, B.0, Time(2_400)).len(),
            1,
            "it was returned"
        );
        assert_eq!(
            requests.complete(A.0, A.1, FIRST),
            None,
            "that node was asked no more"
        );
        let earlier = RequestNumber {
            incarnation: 0,
            ..FIRST
        };
        assert_eq!(
            requests.complete(B.0, B.1, earlier),
            None,
            "the daemon was started again since"
        );
        assert_eq!(
            requests.complete(B.0, B.1 - 1, FIRST),
            None,
            "it was denied under an earlier epoch, and sent again since"
        );
        assert_eq!(requests.complete(B.0, B.1, FIRST), Some(7));
        assert_eq!(requests.complete(B.0, B.1, FIRST), None);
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
        requests.mark_returned(NodeId(3), A.1, FIRST);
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
            let expired = requests.take_expired(None, Time(now));
            assert_eq!(!expired.is_empty(), refused, "{name}");
        }
    }

    #[test]
    fn only_a_write_that_no_holder_started_is_reported_as_refused() {
        let outcome = |prepare: &dyn Fn(&mut Requests)| {
            let mut requests = with_request();
            requests.set_quorum(false, Time(0));
            prepare(&mut requests);
            let expired = requests.take_expired(None, Time(20_000));
            let (_, error) = &expired[0];
            let text = error.to_string();
            (
                matches!(error, WriteError::NoQuorum(_)) && text.contains("will not happen"),
                matches!(error, WriteError::InDoubt(_)) && text.contains("may still take effect"),
            )
        };
        assert_eq!(outcome(&|_| {}), (true, false));
        assert_eq!(
            outcome(&|requests| drop(requests.take_due(A, A.0, Time(0)))),
            (false, true)
        );
        let returned = |requests: &mut Requests| {
            requests.take_due(A, A.0, Time(0));
            requests.mark_returned(A.0, A.1, FIRST);
        };
        assert_eq!(outcome(&returned), (true, false));
        let replaced = |requests: &mut Requests| {
            requests.take_due(A, A.0, Time(0));
            requests.take_due(B, B.0, Time(1));
            requests.mark_returned(B.0, B.1, FIRST);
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
        let renumbered = |requests: &mut Requests| {
            requests.take_due(A, A.0, Time(0));
            requests.set_incarnation(2);
        };
        assert_eq!(outcome(&renumbered), (false, true));
    }
}
