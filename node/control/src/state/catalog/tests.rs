use shoal_protocol::peer::catalog::Ballot;
use shoal_protocol::{NodeId, Stamp};

use super::*;

mod model;

fn at(seq: u64) -> Position {
    Position {
        stamp: Stamp {
            lineage: 0,
            epoch: 1,
            seq,
        },
        index: seq,
    }
}

/// Returns the proposal of write `seq` after write `after`, under a ballot of `epoch`.
fn proposal(epoch: u64, after: u64, seq: u64) -> Proposal {
    Proposal {
        ballot: Ballot { epoch, seq },
        after: at(after),
        at: at(seq),
        records: Vec::new(),
    }
}

/// Returns a voter that has everything up to write 3 and stores the proposal of write 4.
fn voter() -> History {
    History::new(HistoryReport {
        applied: at(3),
        pending: Some(proposal(1, 3, 4)),
    })
}

#[test]
fn a_voter_stores_a_proposal_only_on_top_of_its_predecessor() {
    use AppendError::{Behind, Fenced};
    for (name, proposal, want, applied, pending) in [
        ("sent again", proposal(1, 3, 4), Ok(()), 3, Some(4)),
        (
            "the next one, which shows that the last one was decided",
            proposal(1, 4, 5),
            Ok(()),
            4,
            Some(5),
        ),
        (
            "another one in its place",
            proposal(2, 3, 6),
            Ok(()),
            3,
            Some(6),
        ),
        (
            "an earlier holder's",
            proposal(0, 3, 7),
            Err(Fenced),
            3,
            Some(4),
        ),
        (
            "one of later, whose predecessors are missing",
            proposal(1, 5, 6),
            Err(Behind),
            3,
            Some(4),
        ),
    ] {
        let mut voter = voter();
        assert_eq!(voter.append(proposal).1, want, "{name}");
        let report = voter.report();
        let held = report.pending.as_ref().map(|pending| pending.at);
        assert_eq!(
            (report.applied, held),
            (at(applied), pending.map(at)),
            "{name}"
        );
    }
}

#[test]
fn a_decision_elsewhere_ends_an_undecided_proposal() {
    let mut voter = voter();
    assert!(voter.decided(at(3), at(5)));
    assert_eq!(
        voter.report(),
        &HistoryReport {
            applied: at(5),
            pending: None
        }
    );
    assert!(!voter.decided(at(3), at(5)), "known already");
}

#[test]
fn decided_writes_may_arrive_before_their_predecessors() {
    let mut voter = voter();
    assert!(!voter.decided(at(5), at(6)));
    assert!(!voter.decided(at(6), at(7)));
    assert_eq!(voter.applied(), at(3));
    assert!(voter.caught_up(at(5)));
    assert_eq!(
        voter.report(),
        &HistoryReport {
            applied: at(7),
            pending: None
        }
    );
    assert!(!voter.caught_up(at(6)), "never back");
}

#[test]
fn a_new_holder_finishes_what_may_have_been_decided() {
    let report = |applied, pending| HistoryReport {
        applied: at(applied),
        pending,
    };
    for (name, reports, applied, want) in [
        (
            "too few",
            vec![report(3, None)],
            3,
            TakeoverStep::NeedReports,
        ),
        (
            "nothing is open",
            vec![report(3, None), report(2, None)],
            3,
            TakeoverStep::Finish(None),
        ),
        (
            "somebody knows more",
            vec![report(3, None), report(2, None)],
            2,
            TakeoverStep::CatchUp(NodeId(0)),
        ),
        (
            "the later ballot counts",
            vec![
                report(3, Some(proposal(1, 3, 4))),
                report(3, Some(proposal(2, 3, 5))),
            ],
            3,
            TakeoverStep::Finish(Some(proposal(2, 3, 5))),
        ),
        (
            "what is on top of an older write lost",
            vec![report(3, None), report(2, Some(proposal(2, 2, 5)))],
            3,
            TakeoverStep::Finish(None),
        ),
    ] {
        let mut takeover = Takeover::default();
        for (node, report) in reports.into_iter().enumerate() {
            takeover.add_report(NodeId(node as u128), report);
        }
        assert_eq!(takeover.next(2, at(applied)), want, "{name}");
    }
}

#[test]
fn a_decision_that_arrives_early_is_kept_until_all_before_it_have() {
    let mut history = voter();
    history.decided(at(5), at(6));
    history.decided(at(3), at(4));
    assert_eq!(history.applied(), at(4));

    history.decided(at(4), at(5));
    assert_eq!(history.applied(), at(6));
}
