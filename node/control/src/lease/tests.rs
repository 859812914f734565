//! Tests of the leases: tables for the parts; simulated clusters and a model for the whole.

mod cluster;
mod model;
mod quorum;
mod simulation;

use std::assert_matches;
use std::collections::BTreeSet;

use shoal_protocol::peer::lease::Grant;

use super::*;
use rank::{preferred_holder, rank};

fn id(number: u128) -> NodeId {
    NodeId(number)
}

fn start(node: u128, incarnation: u64) -> Holder {
    Holder {
        node: id(node),
        incarnation,
    }
}

#[test]
fn a_voter_grants_renews_and_refuses() {
    let granted = |is_new_epoch| (true, is_new_epoch, 0);
    let refused = |remaining_ms| (false, false, remaining_ms);
    // Node 1 got epoch 5 at time 1000, in its second start.
    for (name, asker, epoch, now, want) in [
        ("the holder renews", start(1, 2), 5, 2000, granted(false)),
        (
            "the holder renews late, nobody came between",
            start(1, 2),
            5,
            9000,
            granted(false),
        ),
        (
            "another waits for the end",
            start(2, 1),
            6,
            2000,
            refused(2000),
        ),
        (
            "another gets it at the end",
            start(2, 1),
            6,
            4000,
            granted(true),
        ),
        (
            "but under no epoch that was used",
            start(2, 1),
            5,
            4000,
            refused(0),
        ),
        (
            "the holder's next start need not wait",
            start(1, 3),
            6,
            2000,
            granted(true),
        ),
        ("but takes a new epoch", start(1, 3), 5, 2000, refused(0)),
        (
            "the holder's last start is dead",
            start(1, 1),
            6,
            9000,
            refused(0),
        ),
        (
            "the holder may start again",
            start(1, 2),
            6,
            2000,
            granted(true),
        ),
    ] {
        let mut slot = GrantState::default();
        assert_eq!(
            slot.vote(start(1, 2), 5, Time(1000)),
            Vote::Granted { is_new_epoch: true }
        );
        let got = match slot.vote(asker, epoch, Time(now)) {
            Vote::Granted { is_new_epoch } => (true, is_new_epoch, 0),
            Vote::Refused { remaining, .. } => (false, false, as_millis(remaining)),
        };
        assert_eq!(got, want, "{name}");
    }
}

#[test]
fn a_voter_accepts_releases() {
    for (name, asker, epoch, used, want_epoch, want_remaining_ms) in [
        (
            "used: free, but the epoch stays",
            start(2, 1),
            6,
            true,
            6,
            0,
        ),
        (
            "never used: as if never granted",
            start(2, 1),
            6,
            false,
            5,
            0,
        ),
        ("not the holder's", start(1, 2), 6, true, 6, 3000),
        ("not that grant", start(2, 1), 5, true, 6, 3000),
        ("not that start", start(2, 2), 6, false, 6, 3000),
    ] {
        let mut slot = GrantState::default();
        slot.vote(start(1, 2), 5, Time(1000));
        slot.vote(start(2, 1), 6, Time(4000));
        slot.release(asker, epoch, used);
        assert_eq!(slot.epoch(), want_epoch, "{name}");
        assert_eq!(
            as_millis(slot.remaining(Time(4000))),
            want_remaining_ms,
            "{name}"
        );
    }
    let mut restarted = GrantState::restarted(
        Granted {
            epoch: 6,
            holder: start(2, 1),
        },
        true,
        Time(0),
    );
    restarted.release(start(2, 1), 6, false);
    assert_eq!(
        restarted.epoch(),
        6,
        "what stood before was forgotten in the restart, so the epoch stays"
    );
}

#[test]
fn the_next_voters_leave_a_lease_to_the_node_that_may_still_hold_it() {
    let grant = |epoch, holder, remaining_ms| Grant {
        lease: LeaseId(3),
        epoch,
        holder: id(holder),
        incarnation: 1,
        remaining_ms,
    };
    let nobody = (false, false);
    for (name, reports, want_epoch, want_renewed, want_others_wait) in [
        ("nothing was granted", vec![], 0, nobody, false),
        (
            "one holder",
            vec![grant(5, 1, 900), grant(5, 1, 100)],
            5,
            (true, false),
            true,
        ),
        (
            "one holder, one voter behind",
            vec![grant(5, 1, 900), grant(4, 2, 0)],
            5,
            (true, false),
            true,
        ),
        (
            "all have ended",
            vec![grant(5, 1, 0), grant(4, 2, 0)],
            5,
            (true, false),
            false,
        ),
        (
            "two may hold it, so nobody may continue",
            vec![grant(5, 1, 900), grant(4, 2, 900)],
            5,
            nobody,
            true,
        ),
        (
            "the holder's epoch was passed by an attempt",
            vec![grant(5, 1, 0), grant(4, 2, 900)],
            5,
            nobody,
            true,
        ),
        (
            "two attempts under one epoch",
            vec![grant(5, 1, 900), grant(5, 2, 900)],
            5,
            nobody,
            true,
        ),
        (
            "an attempt outlasts another's lease of its epoch",
            vec![grant(5, 1, 900), grant(5, 2, 0)],
            5,
            nobody,
            true,
        ),
        (
            "one of two that ended may have held it",
            vec![grant(5, 2, 0), grant(5, 1, 0)],
            5,
            nobody,
            false,
        ),
    ] {
        let adopted = || {
            let mut slot = GrantState::default();
            slot.adopt(&reports, Time(1000));
            slot
        };
        let renews = |holder, epoch| {
            adopted().vote(start(holder, 1), epoch, Time(1000))
                == Vote::Granted {
                    is_new_epoch: false,
                }
        };
        assert_eq!(adopted().epoch(), want_epoch, "{name}");
        assert_eq!((renews(1, 5), renews(2, 4)), want_renewed, "{name}");
        let granted = matches!(
            adopted().vote(start(3, 1), 6, Time(1000)),
            Vote::Granted { .. }
        );
        assert_eq!(!granted, want_others_wait, "{name}");
        assert_matches!(
            adopted().vote(start(3, 1), 6, Time(4000)),
            Vote::Granted { .. },
            "{name}"
        );
    }
}

#[test]
fn a_holder_counts_from_the_oldest_of_its_newest_majority() {
    for (name, asked, majority, want) in [
        ("alone", vec![1000], 1, Some(3940)),
        ("no majority", vec![1000], 2, None),
        ("the slowest of two", vec![1000, 2000], 2, Some(3940)),
        (
            "one old grant of three does not matter",
            vec![1000, 2000, 2000],
            2,
            Some(4940),
        ),
        ("five", vec![5, 4, 3, 2, 1], 3, Some(2943)),
    ] {
        let asked = asked
            .into_iter()
            .enumerate()
            .map(|(voter, at)| (id(voter as u128), Time(at)))
            .collect();
        assert_eq!(
            voter::valid_until(&asked, majority),
            want.map(Time),
            "{name}"
        );
    }
}

#[test]
fn enough_managers_vote() {
    let ids = |numbers: &[u128]| -> Vec<NodeId> { numbers.iter().copied().map(id).collect() };
    for (name, current, alive, listed, lost, want) in [
        ("one", &[1][..], &[1][..], &[1][..], &[][..], &[1][..]),
        ("two have one voter", &[1], &[1, 2], &[1, 2], &[], &[1]),
        ("three", &[2], &[1, 2, 3], &[1, 2, 3], &[], &[1, 2, 3]),
        (
            "a third that is not there yet",
            &[1],
            &[1, 2],
            &[1, 2, 3],
            &[],
            &[1],
        ),
        (
            "four",
            &[1, 2, 4],
            &[1, 2, 3, 4],
            &[1, 2, 3, 4],
            &[],
            &[1, 2, 4],
        ),
        (
            "five",
            &[1, 2, 4],
            &[1, 2, 3, 4, 5],
            &[1, 2, 3, 4, 5],
            &[],
            &[1, 2, 3, 4, 5],
        ),
        (
            "six with one dead",
            &[1, 2, 4],
            &[1, 2, 3, 4, 6],
            &[1, 2, 3, 4, 5, 6],
            &[],
            &[1, 2, 3, 4, 6],
        ),
        (
            "nine",
            &[9],
            &[1, 2, 3, 4, 5, 6, 7, 8, 9],
            &[1, 2, 3, 4, 5, 6, 7, 8, 9],
            &[],
            &[1, 2, 3, 4, 5, 6, 9],
        ),
        (
            "dead voters stay",
            &[1, 2, 3],
            &[3, 4],
            &[1, 2, 3, 4],
            &[],
            &[1, 2, 3],
        ),
        (
            "a removed one is replaced",
            &[1, 2, 3],
            &[1, 2, 4],
            &[1, 2, 4],
            &[],
            &[1, 2, 4],
        ),
        (
            "a removed one is replaced by a dead one rather than by none",
            &[1, 2, 3],
            &[1, 2],
            &[1, 2, 4],
            &[],
            &[1, 2, 4],
        ),
        ("two are left", &[1, 2, 3], &[2], &[1, 2], &[], &[2]),
        (
            "five become four, the living stay",
            &[1, 2, 3, 4, 5],
            &[2, 3, 4],
            &[1, 2, 3, 4],
            &[],
            &[2, 3, 4],
        ),
        ("everyone else is gone", &[1], &[], &[2, 3], &[], &[1]),
        (
            "a lost one is replaced",
            &[1, 2, 3],
            &[2, 3, 4],
            &[1, 2, 3, 4],
            &[1],
            &[2, 3, 4],
        ),
        (
            "one that is back soon is not",
            &[1, 2, 3],
            &[2, 3, 4],
            &[1, 2, 3, 4],
            &[],
            &[1, 2, 3],
        ),
        (
            "nobody can replace it",
            &[1, 2, 3],
            &[2, 3],
            &[1, 2, 3],
            &[1],
            &[1, 2, 3],
        ),
        (
            "five without one",
            &[1, 2, 3, 4, 5],
            &[2, 3, 4, 5],
            &[1, 2, 3, 4, 5],
            &[1],
            &[2, 3, 4],
        ),
        (
            "then without another",
            &[2, 3, 4],
            &[3, 4, 5],
            &[1, 2, 3, 4, 5],
            &[1, 2],
            &[3, 4, 5],
        ),
        (
            "then without a third",
            &[3, 4, 5],
            &[4, 5],
            &[1, 2, 3, 4, 5],
            &[1, 2, 3],
            &[3, 4, 5],
        ),
        (
            "all are back",
            &[3, 4, 5],
            &[1, 2, 3, 4, 5],
            &[1, 2, 3, 4, 5],
            &[],
            &[1, 2, 3, 4, 5],
        ),
        (
            "who recovered the cluster alone",
            &[1],
            &[1],
            &[1, 2, 3],
            &[2, 3],
            &[1],
        ),
        ("nobody is listed", &[1], &[1], &[], &[], &[1]),
    ] {
        let current = VoterSet::first(id(0)).successor(ids(current));
        let [alive, listed, lost] =
            [alive, listed, lost].map(|list| ids(list).into_iter().collect::<BTreeSet<_>>());
        assert_eq!(
            desired_voters(&current, &alive, &listed, &lost),
            ids(want),
            "{name}"
        );
    }
}

#[test]
fn leases_are_spread_over_all_nodes() {
    let nodes: Vec<NodeId> = (1..=3).map(id).collect();
    for &node in &nodes {
        let first = LeaseId::all()
            .filter(|&lease| preferred_holder(lease, nodes.iter().copied()) == Some(node))
            .count();
        assert!((2..=10).contains(&first), "{node} would hold {first}");
    }
    for lease in LeaseId::all() {
        let ranks: BTreeSet<usize> = nodes
            .iter()
            .map(|&node| rank(lease, node, &nodes))
            .collect();
        assert_eq!(ranks, BTreeSet::from([0, 1, 2]));
    }
}

#[test]
fn a_change_that_its_proposer_left_half_done_is_completed() {
    let voters = resume_change(true);
    assert_eq!((voters.version, voters.members), (3, vec![id(1)]));
}

#[test]
fn the_voters_do_not_change_until_a_majority_has_accepted() {
    assert_eq!(resume_change(false).version, 2);
}

/// Lets one of two voters resume a change that the other has begun, and returns the voters ten seconds later.
fn resume_change(other_accepts: bool) -> VoterSet {
    let me = id(1);
    let other = id(2);
    let durable = Durable {
        voters: VoterSet::first(me).successor([me, other]),
        ready: 2,
        ..Leases::bootstrap(me)
    };
    let mut leases = Leases::new(me, durable.clone(), false, Time(0));
    leases.handle_event(Event::Persisted(1), Time(0));
    let next = durable.voters.successor([me]);
    let ballot = shoal_protocol::peer::lease::Ballot {
        round: 1,
        node: other,
    };
    let accept = LeaseMessage::Accept {
        version: 2,
        ballot,
        next,
    };
    leases.handle_event(
        Event::Message {
            from: other,
            message: accept,
        },
        Time(0),
    );
    assert!(!leases.may_append(2, LeaseId::CATALOG, 1), "sealed");

    for now in (0..10_000).step_by(100).map(Time) {
        leases.handle_event(Event::Tick, now);
        while let Some(action) = leases.poll_action() {
            if let Action::Persist { token, .. } = action {
                leases.handle_event(Event::Persisted(token), now);
            } else if let Action::Send { to, message } = action {
                let message = match message {
                    LeaseMessage::Prepare { version, ballot } => LeaseMessage::Promise {
                        version,
                        ballot,
                        accepted: None,
                    },
                    LeaseMessage::Accept {
                        version, ballot, ..
                    } if other_accepts => LeaseMessage::Accepted { version, ballot },
                    _ => continue,
                };
                leases.handle_event(Event::Message { from: to, message }, now);
            }
        }
    }
    leases.voters().clone()
}

#[test]
fn a_disk_that_fails_delays_promises_but_not_renewals() {
    let me = id(1);
    let mut leases = Leases::new(me, Leases::bootstrap(me), false, Time(0));
    let candidates = Event::Candidates {
        eligible: vec![me],
        settled: vec![],
    };
    leases.handle_event(candidates, Time(0));
    let mut is_full = false;
    let mut epochs = BTreeSet::new();
    for now in (0..20_000).step_by(50) {
        is_full = (5000..10_000).contains(&now) || is_full && now < 10_000;
        leases.handle_event(Event::Tick, Time(now));
        while let Some(action) = leases.poll_action() {
            match action {
                Action::Persist { token, .. } if is_full => {
                    leases.handle_event(Event::PersistFailed(token), Time(now))
                }
                Action::Persist { token, .. } => {
                    leases.handle_event(Event::Persisted(token), Time(now))
                }
                Action::Acquired { epoch, .. } => drop(epochs.insert(epoch)),
                Action::Lost { lease, .. } => panic!("lost {lease} at {now}"),
                Action::Send { .. } | Action::VotersChanged(_) | Action::CatchUp { .. } => {}
            }
        }
        // Another node asks for a lease that it cannot get and for one that does not exist.
        if now == 6000 {
            let ask = |lease| LeaseRequest { lease, epoch: 9 };
            let asks = vec![ask(LeaseId(1)), ask(LeaseId(200))];
            let message = LeaseMessage::Request {
                voters: 1,
                round: 1,
                incarnation: 1,
                asks,
                releases: Vec::new(),
            };
            leases.handle_event(
                Event::Message {
                    from: id(2),
                    message,
                },
                Time(now),
            );
        }
    }
    assert_eq!(epochs, BTreeSet::from([1]));
    assert!(LeaseId::all().all(|lease| leases.held(lease, Time(20_000)).is_some()));
}

#[test]
fn a_promise_is_not_repeated_before_it_is_on_disk() {
    let me = id(1);
    let other = id(2);
    let mut leases = Leases::new(me, Leases::bootstrap(me), false, Time(0));
    leases.handle_event(Event::Persisted(1), Time(0));
    let granted = |leases: &mut Leases| {
        let actions: Vec<Action> = std::iter::from_fn(|| leases.poll_action()).collect();
        actions.iter().any(|action| {
            matches!(action, Action::Send { message: LeaseMessage::Answers { answers, .. }, .. } if !answers.is_empty())
        })
    };
    for round in 1..=2 {
        let asks = vec![LeaseRequest {
            lease: LeaseId(4),
            epoch: 1,
        }];
        let message = LeaseMessage::Request {
            voters: 1,
            round,
            incarnation: 1,
            asks,
            releases: Vec::new(),
        };
        leases.handle_event(
            Event::Message {
                from: other,
                message,
            },
            Time(10 * round),
        );
        assert!(!granted(&mut leases), "round {round}");
    }
    leases.handle_event(Event::Persisted(2), Time(30));
    assert!(granted(&mut leases));
}

#[test]
fn no_message_makes_a_node_panic() {
    use shoal_protocol::peer::lease::Ballot;
    let me = id(1);
    let other = id(2);
    let max = u64::MAX;
    let lease = LeaseId(255);
    let ballot = Ballot {
        round: max,
        node: other,
    };
    for version in [0, 1, 2, u128::from(max), 1 << 64 | 1, u128::MAX] {
        let set = VoterSet {
            version,
            members: vec![other, me, other],
            previous: vec![me; 9],
        };
        let next = VoterSet {
            version,
            ..VoterSet::first(me).successor([me, other])
        };
        let grant = Grant {
            lease,
            epoch: max,
            holder: other,
            incarnation: max,
            remaining_ms: max,
        };
        let ask = LeaseRequest {
            lease: LeaseId(0),
            epoch: max,
        };
        let refused = Answer::Refused {
            ask,
            epoch: max,
            holder: other,
            remaining_ms: max,
        };
        let ending = ExpiringLease {
            lease: LeaseId(1),
            epoch: max,
            remaining_ms: max,
        };
        let release = Release {
            lease,
            epoch: max,
            used: false,
        };
        let mut leases = Leases::new(me, Leases::bootstrap(me), false, Time(0));
        leases.handle_event(
            Event::Candidates {
                eligible: vec![me, other],
                settled: vec![other],
            },
            Time(0),
        );
        for (count, message) in [
            LeaseMessage::Request {
                voters: version,
                round: max,
                incarnation: max,
                asks: vec![ask; 99],
                releases: vec![release; 99],
            },
            LeaseMessage::Answers {
                voters: version,
                round: 1,
                ready: true,
                answers: vec![refused; 99],
                ending: vec![ending; 99],
            },
            LeaseMessage::Handover { lease, epoch: max },
            LeaseMessage::Handover {
                lease: LeaseId(2),
                epoch: max,
            },
            LeaseMessage::StaleVoters {
                current: set.clone(),
            },
            LeaseMessage::Prepare { version, ballot },
            LeaseMessage::Promise {
                version,
                ballot,
                accepted: Some((ballot, set.clone())),
            },
            LeaseMessage::Accept {
                version,
                ballot,
                next: set.clone(),
            },
            LeaseMessage::Accepted { version, ballot },
            LeaseMessage::Outbid { version, ballot },
            LeaseMessage::GrantsRequest { version },
            LeaseMessage::Grants {
                version,
                is_complete: false,
                grants: vec![grant; 99],
            },
            LeaseMessage::Decided(set),
            LeaseMessage::Decided(next),
            LeaseMessage::Grants {
                version,
                is_complete: true,
                grants: vec![grant; 99],
            },
            LeaseMessage::Grants {
                version: 1,
                is_complete: true,
                grants: vec![grant; 99],
            },
        ]
        .into_iter()
        .enumerate()
        {
            let now = Time(count as u64 * 500);
            leases.handle_event(
                Event::Message {
                    from: other,
                    message,
                },
                now,
            );
            leases.handle_event(Event::ProposeVoters(vec![me; 20]), now);
            leases.handle_event(Event::Persisted(count as u64), now);
            leases.handle_event(Event::Tick, now);
            while leases.poll_action().is_some() {}
        }
    }
}

#[test]
fn a_holder_counts_the_renewals_that_no_majority_granted() {
    let members: Vec<NodeId> = vec![id(1), id(2)];
    let durable = Durable {
        voters: VoterSet {
            version: 1,
            ..VoterSet::first(id(1))
        },
        ready: 1,
        ..Durable::default()
    };
    let durable = Durable {
        voters: VoterSet {
            members,
            ..durable.voters.clone()
        },
        ..durable
    };
    let mut nodes = [1, 2].map(|node| Leases::new(id(node), durable.clone(), false, Time(0)));
    nodes[0].handle_event(
        Event::Candidates {
            eligible: vec![id(1)],
            settled: vec![],
        },
        Time(0),
    );
    let mut lost = BTreeSet::new();
    for now in (0..12_000).step_by(50) {
        let is_cut_off = now >= 8_000;
        for at in 0..2 {
            nodes[at].handle_event(Event::Tick, Time(now));
            while let Some(action) = nodes[at].poll_action() {
                match action {
                    Action::Persist { token, .. } => {
                        nodes[at].handle_event(Event::Persisted(token), Time(now))
                    }
                    Action::Send { message, .. } if !is_cut_off => {
                        let from = id(at as u128 + 1);
                        nodes[1 - at].handle_event(Event::Message { from, message }, Time(now));
                    }
                    Action::Lost {
                        lease,
                        epoch: 1,
                        expired: true,
                    } => drop(lost.insert(lease)),
                    Action::Lost { .. } => panic!("{action:?}"),
                    Action::Send { .. }
                    | Action::Acquired { .. }
                    | Action::VotersChanged(_)
                    | Action::CatchUp { .. } => {}
                }
            }
        }
        if now == 7_950 {
            let renewals = nodes[0].take_renewals();
            assert!(
                renewals.asked >= 17 * 5 && renewals.missed == 0,
                "{renewals:?}"
            );
        }
    }
    let renewals = nodes[0].take_renewals();
    assert!((17..=34).contains(&renewals.missed), "{renewals:?}");
    assert_eq!(lost.len(), 17);
    assert_eq!(nodes[1].take_renewals(), Renewals::default());
}
