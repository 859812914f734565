//! Tests of a term: what a new holder does before it takes requests, and what happens to requests after that.

use shoal_protocol::peer::catalog::RequestNumber;
use shoal_protocol::peer::message::{AppendError, PeerMessage};
use shoal_protocol::value::NodeStatus;
use shoal_protocol::{ObjectId, ServiceId};

use super::*;
use crate::core::event::Action;
use crate::core::testing::{ME, boot};

const OTHERS: [NodeId; 2] = [NodeId(2), NodeId(3)];

/// The holder of a term with three voters, and its copy of the replicated state.
struct Holder {
    proposer: Proposer,
    replica: Replica,
    outbox: Outbox,
}

impl Holder {
    fn new() -> Self {
        let mut proposer = Proposer::new(ME);
        let members = vec![ME, OTHERS[0], OTHERS[1]];
        proposer.set_voters(&VoterSet {
            version: 2,
            members,
            previous: vec![ME],
        });
        proposer.begin_term(5);
        Self {
            proposer,
            replica: Replica::new(&boot(NodeStatus::default())),
            outbox: Outbox::default(),
        }
    }

    fn take_over(&mut self) -> bool {
        let granters = [ME, OTHERS[0], OTHERS[1]];
        self.proposer.take_over(
            &granters,
            &self.replica,
            &mut SyncSessions::default(),
            &mut self.outbox,
            Time(0),
        )
    }

    /// Returns the proposal that is sent to the voters at this time, which have not answered yet.
    fn proposed(&mut self, at: u64) -> Proposal {
        let (voters, append) = self
            .proposer
            .due(Time(at))
            .expect("a proposal is in flight");
        assert_eq!((voters.len(), append.voters), (3, 2));
        append.proposal
    }

    /// Delivers the voters' acknowledgements of a proposal. Returns what is decided after the second answer.
    fn store(&mut self, proposal: &Proposal) -> Decided {
        let answer = || Appended {
            voters: 2,
            ballot: proposal.ballot,
            result: Ok(()),
        };
        self.proposer.handle_appended(ME, answer());
        assert_eq!(
            self.proposer.take_decided(),
            None,
            "one of three is no majority"
        );
        self.proposer.handle_appended(OTHERS[0], answer());
        let decided = self.proposer.take_decided().expect("two of three have it");
        let Proposal {
            after, at, records, ..
        } = decided.proposal.clone();
        self.replica.apply(after, at, records, &mut self.outbox);
        decided
    }

    /// Decides the claim of the lease, so that the holder accepts requests.
    fn began() -> Self {
        let mut holder = Self::new();
        holder.take_over();
        holder
            .proposer
            .handle_report(OTHERS[0], 1, &HistoryReport::default());
        assert!(holder.take_over());
        let claim = holder.proposed(0);
        assert!(holder.store(&claim).is_claim);
        holder
    }

    fn propose_write(&mut self) -> Option<Dequeued> {
        self.proposer
            .propose_write(&self.replica, |_| false, |_| false, WallTime(0))
    }
}

fn origin(number: u64) -> Origin {
    let request = RequestNumber {
        incarnation: 1,
        number,
        waits_from: 1,
    };
    Origin {
        node: OTHERS[0],
        via: OTHERS[0],
        request,
        epoch: 5,
    }
}

fn create(id: u128, name: &str) -> Write {
    let spec = format!(r#"{{"Name":"{name}","TaskTemplate":{{"ContainerSpec":{{"Image":"x"}}}}}}"#);
    Write::CreateService {
        id: ServiceId(id),
        spec,
        credentials: None,
    }
}

#[test]
fn a_new_holder_finishes_what_may_be_decided_before_it_writes_itself() {
    let mut holder = Holder::new();
    assert!(!holder.take_over(), "it does not know what the others have");
    let asked = std::iter::from_fn(|| holder.outbox.pop()).filter_map(|action| match action {
        Action::Send {
            to,
            message: PeerMessage::ReportRequest { round: 1 },
            ..
        } => Some(to),
        _ => None,
    });
    assert_eq!(asked.collect::<Vec<_>>(), OTHERS);

    let at = Position {
        stamp: Stamp {
            lineage: 0,
            epoch: 4,
            seq: 7,
        },
        index: 9,
    };
    let ballot = Ballot { epoch: 4, seq: 7 };
    let begun = Proposal {
        ballot,
        after: Position::default(),
        at,
        records: Vec::new(),
    };
    holder
        .proposer
        .handle_report(OTHERS[1], 0, &HistoryReport::default());
    assert!(!holder.take_over(), "that report was for an earlier read");
    holder.proposer.handle_report(
        OTHERS[1],
        1,
        &HistoryReport {
            applied: Position::default(),
            pending: Some(begun.clone()),
        },
    );
    assert!(holder.take_over());
    let finished = holder.proposed(0);
    assert_eq!(
        finished,
        Proposal {
            ballot: Ballot { epoch: 5, seq: 1 },
            ..begun
        },
        "in its old place"
    );
    assert!(!holder.store(&finished).is_claim);

    assert!(holder.take_over());
    let claim = holder.proposed(0);
    assert_eq!(
        (claim.after, claim.at.index, claim.records[0].key),
        (at, 10, Key::Claim(LeaseId::CATALOG))
    );
    assert!(holder.store(&claim).is_claim);
}

#[test]
fn each_copy_of_a_request_gets_the_same_answer() {
    let mut holder = Holder::began();
    assert!(holder.proposer.enqueue(origin(1), create(1, "web")));
    assert!(
        holder.proposer.enqueue(origin(1), create(1, "web")),
        "one copy is enough"
    );
    assert!(holder.proposer.enqueue(origin(2), create(2, "web")));
    assert_eq!(holder.propose_write(), Some(Dequeued::Proposed));
    assert_eq!(holder.propose_write(), None, "one after the other");
    let proposal = holder.proposed(0);
    let (to, done) = holder.store(&proposal).response.unwrap();
    assert!(to == origin(1) && done.is_ok(), "{done:?}");

    let Some(Dequeued::Resolved(_, refused)) = holder.propose_write() else {
        panic!("the name is taken")
    };
    assert!(refused.is_err());
    let remove = Write::RemoveService { id: ServiceId(1) };
    for (number, write, want) in [
        (3, remove, None),
        (1, create(1, "web"), Some(done)),
        (2, create(2, "web"), Some(refused)),
    ] {
        holder.proposer.enqueue(origin(number), write);
        match (holder.propose_write(), want) {
            (Some(Dequeued::Proposed), None) => {
                let proposal = holder.proposed(0);
                holder.store(&proposal);
            }
            (taken, want) => assert_eq!(
                taken,
                want.map(|response| Dequeued::Resolved(origin(number), response))
            ),
        }
    }
}

#[test]
fn a_write_without_room_is_refused_once_that_is_certain() {
    let mut holder = Holder::began();
    holder.proposer.enqueue(origin(1), create(1, "web"));
    assert_eq!(holder.propose_write(), Some(Dequeued::Proposed));
    let proposal = holder.proposed(0);
    let full = |ballot| Appended {
        voters: 2,
        ballot,
        result: Err(AppendError::Storage("full".to_owned())),
    };
    holder
        .proposer
        .handle_appended(OTHERS[0], full(proposal.ballot));
    assert!(
        !holder.proposer.abort_if_disks_full(&holder.replica),
        "the two others may have room"
    );
    holder
        .proposer
        .handle_appended(OTHERS[1], full(proposal.ballot));
    assert!(holder.proposer.abort_if_disks_full(&holder.replica));

    let empty = holder.proposed(0);
    assert!(
        empty.records.is_empty() && empty.ballot > proposal.ballot && empty.after == proposal.after
    );
    holder.proposer.handle_appended(
        ME,
        Appended {
            voters: 2,
            ballot: proposal.ballot,
            result: Ok(()),
        },
    );
    let refused = Err(WriteError::Storage("full".to_owned()));
    assert_eq!(
        holder.store(&empty).response,
        Some((origin(1), refused.clone()))
    );
    holder.proposer.enqueue(origin(1), create(1, "web"));
    assert_eq!(
        holder.propose_write(),
        Some(Dequeued::Resolved(origin(1), refused)),
        "also when there is room again"
    );
}

#[test]
fn new_voters_decide_what_the_previous_ones_began() {
    let mut holder = Holder::began();
    let write = Write::RemoveObject {
        kind: shoal_protocol::Kind::Secret,
        id: ObjectId(1),
    };
    holder.proposer.enqueue(origin(1), create(1, "web"));
    holder.proposer.enqueue(origin(2), write);
    holder.propose_write();
    let proposal = holder.proposed(0);
    let stored = |voters| Appended {
        voters,
        ballot: proposal.ballot,
        result: Ok(()),
    };
    holder.proposer.handle_appended(ME, stored(2));
    holder.proposer.set_voters(&VoterSet {
        version: 3,
        members: OTHERS.to_vec(),
        previous: vec![ME],
    });
    holder.proposer.handle_appended(OTHERS[0], stored(2));
    holder.proposer.handle_appended(OTHERS[1], stored(3));
    assert_eq!(
        holder.proposer.take_decided(),
        None,
        "answers under the previous set do not count"
    );
    holder.proposer.handle_appended(OTHERS[0], stored(3));
    assert!(holder.proposer.take_decided().is_some());

    assert_eq!(
        holder.proposer.end_term(),
        (None, vec![origin(2)]),
        "the second request was not begun"
    );
}
