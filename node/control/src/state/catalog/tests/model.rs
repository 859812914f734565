//! Explores every order of proposals, takeovers, crashes and anti-entropy over the real code of the voters and holders.
//!
//! The model has no clocks: a holder may believe for ever that it has its lease. Messages are delayed, repeated,
//! reordered or lost.

use std::collections::{BTreeMap, BTreeSet};

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use shoal_protocol::peer::catalog::{Ballot, HistoryReport, Position, Proposal};
use shoal_protocol::{NodeId, Stamp};
use stateright::{Checker, Model, Property};

use crate::state::catalog::{History, Takeover, TakeoverStep};

const VOTERS: usize = 3;

/// Rules that the model can leave out, to show that its checks notice it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum BrokenRule {
    Nothing,
    /// A proposal counts as decided once a single voter has it.
    AppliedAtOnce,
    /// A voter stores a proposal even if it lacks earlier writes.
    NoPredecessor,
    /// A voter accepts proposals of a holder that was replaced.
    NoFence,
    /// A voter forgets its proposal when it restarts.
    ForgetfulVoter,
    /// A new holder does not ask for the proposals of earlier holders.
    NothingFinished,
    /// A new holder takes requests without a first write of its own.
    NoWriteOfItsOwn,
    /// A request is refused as soon as another proposal replaces it, before that one is decided.
    RefusedTooEarly,
    /// A holder may replace a proposal of an earlier holder, like its own ones.
    InheritedReplaced,
    /// A recovered cluster continues in the old lineage, in which other voters may still write.
    NoLineage,
    /// A majority starts a new lineage while its voters still store writes of the old one.
    NotAlone,
}

#[derive(Debug, Clone, Copy)]
struct Catalog {
    broken: BrokenRule,
    epochs: u64,
    requests: u8,
    recoveries: usize,
    /// True if a live majority may also start a new lineage.
    outlives: bool,
}

/// The reason for a proposal.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Purpose {
    Finish,
    Begin,
    Request(u8),
    Refuse(u8),
}

/// The holder of one epoch.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Default)]
struct Holder {
    /// The index in [`State::sets`] of the voters that granted the lease. It is also the number of their lineage.
    set: usize,
    takeover: Takeover,
    applied: Position,
    seq: u64,
    in_flight: Option<(Purpose, Proposal, BTreeSet<usize>)>,
    is_open: bool,
    is_dead: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct State {
    voters: Vec<(u64, History)>,
    /// The voter sets: all voters at first, and after each recovery a single one.
    sets: Vec<Vec<usize>>,
    /// The index of the set that each voter belongs to.
    follows: Vec<usize>,
    /// The voters that have chosen their successor, with their set. They grant and store nothing more.
    sealed: BTreeSet<(usize, usize)>,
    /// The lineages that a live majority started, each with its parent lineage and the write at which it starts.
    successions: BTreeMap<usize, (usize, Position)>,
    /// Undecided proposals of voters from which the cluster was recovered. They are kept, even if users were told that
    /// they are refused.
    adopted: BTreeSet<Position>,
    holders: Vec<Holder>,
    proposals: Vec<Proposal>,
    decided: BTreeSet<(Position, Position)>,
    /// The predecessor of every position that was ever proposed.
    before: BTreeMap<Position, Position>,
    /// The positions at which requests were proposed.
    places: BTreeMap<Position, u8>,
    done: BTreeSet<u8>,
    refused: BTreeSet<u8>,
    asked: u8,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Step {
    NextEpoch {
        set: usize,
    },
    /// A majority is gone for good, or seems to be, so the cluster is recovered from the state of one voter.
    Recover {
        voter: usize,
    },
    /// A majority is alive although another manager was recovered. It starts a new lineage from the state of one voter.
    Succeed {
        voter: usize,
        with: usize,
    },
    Grant {
        epoch: usize,
        voter: usize,
    },
    Compare {
        epoch: usize,
        voter: usize,
    },
    Propose {
        epoch: usize,
    },
    Replace {
        epoch: usize,
    },
    /// A later holder gets a request again and denies it.
    Deny {
        epoch: usize,
        request: u8,
    },
    Store {
        proposal: usize,
        voter: usize,
    },
    Tell {
        decided: usize,
        voter: usize,
    },
    Repair {
        from: usize,
        to: usize,
    },
    Restart {
        voter: usize,
    },
    Crash {
        epoch: usize,
    },
}

impl State {
    /// Returns whether a position is in the history that ends with `last`.
    fn has(&self, last: Position, place: Position) -> bool {
        let mut at = Some(last);
        while let Some(now) = at {
            if now == place {
                return true;
            }
            at = self.before.get(&now).copied();
        }
        false
    }

    /// Returns the last write of each voter and holder, with its lineage.
    fn ends(&self) -> Vec<(usize, Position)> {
        let voters = self
            .voters
            .iter()
            .zip(&self.follows)
            .map(|((_, history), set)| (*set, history.applied()));
        voters
            .chain(
                self.holders
                    .iter()
                    .map(|holder| (holder.set, holder.applied)),
            )
            .collect()
    }

    fn is_one_history(&self) -> bool {
        let ends = self.ends();
        let agree = |(one, a): &(usize, Position), (other, b): &(usize, Position)| {
            one != other || self.has(*a, *b) || self.has(*b, *a)
        };
        ends.iter().all(|a| ends.iter().all(|b| agree(a, b)))
    }

    /// Returns whether each lineage that a live majority started has all writes that this majority had acknowledged.
    fn keeps_acknowledged_writes(&self) -> bool {
        self.successions.values().all(|(former, base)| {
            let mut acknowledged = self
                .decided
                .iter()
                .filter(|(_, at)| at.stamp.lineage == *former as u64);
            acknowledged.all(|(_, at)| self.has(*base, *at))
        })
    }

    fn is_safe(&self) -> bool {
        self.is_one_history() && !self.is_refused_and_done() && self.keeps_acknowledged_writes()
    }

    fn is_refused_and_done(&self) -> bool {
        let ends = self.ends();
        let is_done = |place: &Position| {
            ends.iter().any(|(_, end)| self.has(*end, *place)) && !self.adopted.contains(place)
        };
        !self.refused.is_disjoint(&self.done)
            || self
                .places
                .iter()
                .any(|(place, request)| self.refused.contains(request) && is_done(place))
    }

    fn propose(&mut self, epoch: usize, purpose: Purpose, found: Option<Proposal>) {
        let holder = &mut self.holders[epoch];
        holder.seq += 1;
        let ballot = Ballot {
            epoch: epoch as u64 + 1,
            seq: holder.seq,
        };
        let after = holder.applied;
        let stamp = Stamp {
            lineage: holder.set as u64,
            epoch: ballot.epoch,
            seq: ballot.seq,
        };
        let at = Position {
            stamp,
            index: after.index + 1,
        };
        let proposal = match found {
            Some(found) => Proposal { ballot, ..found },
            None => Proposal {
                ballot,
                after,
                at,
                records: Vec::new(),
            },
        };
        self.before.insert(proposal.at, proposal.after);
        if let Purpose::Request(request) = purpose {
            self.places.insert(proposal.at, request);
        }
        self.proposals.push(proposal.clone());
        holder.in_flight = Some((purpose, proposal, BTreeSet::new()));
    }

    fn decide(&mut self, epoch: usize) {
        let Some((purpose, proposal, _)) = self.holders[epoch].in_flight.take() else {
            return;
        };
        self.decided.insert((proposal.after, proposal.at));
        let holder = &mut self.holders[epoch];
        holder.applied = proposal.at;
        match purpose {
            Purpose::Finish => {}
            Purpose::Begin => holder.is_open = true,
            Purpose::Request(request) => drop(self.done.insert(request)),
            Purpose::Refuse(request) => drop(self.refused.insert(request)),
        }
    }
}

impl Catalog {
    fn propose(&self, state: &mut State, epoch: usize) -> Option<()> {
        let holder = &state.holders[epoch];
        if holder.is_open {
            if state.asked >= self.requests {
                return None;
            }
            state.asked += 1;
            state.propose(epoch, Purpose::Request(state.asked - 1), None);
        } else {
            match holder
                .takeover
                .next(state.sets[holder.set].len() / 2 + 1, holder.applied)
            {
                TakeoverStep::NeedReports | TakeoverStep::CatchUp(_) => return None,
                TakeoverStep::Finish(Some(found)) => {
                    state.propose(epoch, Purpose::Finish, Some(found))
                }
                TakeoverStep::Finish(None) if self.broken == BrokenRule::NoWriteOfItsOwn => {
                    state.holders[epoch].is_open = true;
                }
                TakeoverStep::Finish(None) => state.propose(epoch, Purpose::Begin, None),
            }
        }
        Some(())
    }

    fn replace(&self, state: &mut State, epoch: usize) -> Option<()> {
        let request = match state.holders[epoch].in_flight.as_ref()? {
            (Purpose::Request(request), ..) => *request,
            (Purpose::Finish, proposal, _) if self.broken == BrokenRule::InheritedReplaced => {
                *state.places.get(&proposal.at)?
            }
            _ => return None,
        };
        if self.broken == BrokenRule::RefusedTooEarly {
            state.refused.insert(request);
        }
        state.propose(epoch, Purpose::Refuse(request), None);
        Some(())
    }

    fn deny(state: &mut State, epoch: usize, request: u8) -> Option<()> {
        let holder = &state.holders[epoch];
        let place = state
            .places
            .iter()
            .find(|(_, other)| **other == request)
            .map(|(place, _)| *place)?;
        let is_known = state.has(holder.applied, place)
            || holder
                .in_flight
                .as_ref()
                .is_some_and(|(_, proposal, _)| proposal.at == place);
        // Requests that were answered in a lost lineage are not sent again.
        let is_lost = place.stamp.lineage != holder.set as u64;
        if !holder.is_open || is_known || is_lost || place.stamp.epoch > epoch as u64 {
            return None;
        }
        state.refused.insert(request);
        Some(())
    }

    fn store(&self, state: &mut State, proposal: usize, voter: usize) -> Option<()> {
        let proposal = state.proposals[proposal].clone();
        let set = state.holders[proposal.ballot.epoch as usize - 1].set;
        if state.follows[voter] != set
            || !state.sets[set].contains(&voter)
            || state.sealed.contains(&(voter, set))
        {
            return None;
        }
        let majority = state.sets[set].len() / 2 + 1;
        let (granted, history) = &mut state.voters[voter];
        if proposal.ballot.epoch < *granted && self.broken != BrokenRule::NoFence {
            return None;
        }
        let mut is_stored = history.append(proposal.clone()).1.is_ok();
        if !is_stored && self.broken == BrokenRule::NoPredecessor {
            let pending = Some(proposal.clone());
            *history = History::new(HistoryReport {
                applied: history.applied(),
                pending,
            });
            is_stored = true;
        }
        if self.broken == BrokenRule::AppliedAtOnce {
            history.decided(proposal.after, proposal.at);
        }
        let epoch = proposal.ballot.epoch as usize - 1;
        let holder = &mut state.holders[epoch];
        let in_flight = holder
            .in_flight
            .as_mut()
            .filter(|(_, other, _)| other.ballot == proposal.ballot);
        if let Some((.., stored)) = in_flight.filter(|_| is_stored) {
            stored.insert(voter);
            if stored.len() >= majority {
                state.decide(epoch);
            }
        }
        Some(())
    }

    fn recover(&self, state: &mut State, voter: usize) {
        let (_, history) = &mut state.voters[voter];
        let HistoryReport { applied, pending } = history.report().clone();
        let last = pending.map_or(applied, |pending| pending.at);
        state.adopted.insert(last);
        let lineage = if self.broken == BrokenRule::NoLineage {
            state.follows[voter]
        } else {
            state.sets.len()
        };
        let base = Position {
            stamp: Stamp {
                lineage: lineage as u64,
                epoch: 99,
                seq: voter as u64,
            },
            index: last.index + 1,
        };
        state.before.insert(base, last);
        *history = History::new(HistoryReport {
            applied: base,
            pending: None,
        });
        if lineage == state.sets.len() {
            state.sets.push(vec![voter]);
        } else {
            state.sets[lineage] = vec![voter];
        }
        state.follows[voter] = lineage;
    }

    /// The voters shrink to one of them, which learns what a majority has stored. Then it begins a new lineage alone.
    fn start_majority_lineage(&self, state: &mut State, voter: usize, with: usize) -> Option<()> {
        let set = state.follows[voter];
        let majority = BTreeSet::from([voter, with]);
        let votes = |voter: &usize| {
            state.follows[*voter] == set
                && state.sets[set].contains(voter)
                && !state.sealed.contains(&(*voter, set))
        };
        if majority.len() < state.sets[set].len() / 2 + 1 || !majority.iter().all(votes) {
            return None;
        }
        let applied = majority
            .iter()
            .map(|voter| state.voters[*voter].1.applied())
            .max()?;
        let mut takeover = Takeover::default();
        for other in &majority {
            takeover.add_report(
                NodeId(*other as u128),
                state.voters[*other].1.report().clone(),
            );
        }
        let history = &mut state.voters[voter].1;
        history.caught_up(applied);
        let TakeoverStep::Finish(candidate) = takeover.next(majority.len(), applied) else {
            return None;
        };
        history.inherit(candidate);
        if self.broken != BrokenRule::NotAlone {
            state
                .sealed
                .extend(majority.into_iter().map(|voter| (voter, set)));
        }
        let lineage = state.sets.len();
        self.recover(state, voter);
        state
            .successions
            .insert(lineage, (set, state.voters[voter].1.applied()));
        Some(())
    }

    /// A node compares its state with another node's, and takes over what is newer, or everything of a later lineage.
    fn repair(state: &mut State, from: usize, to: usize) {
        let theirs = state.follows[from];
        let applied = state.voters[from].1.applied();
        let (_, history) = &mut state.voters[to];
        if theirs > state.follows[to] {
            history.restart();
            state.follows[to] = theirs;
        }
        if theirs == state.follows[to] {
            history.caught_up(applied);
        }
    }
}

impl Model for Catalog {
    type State = State;
    type Action = Step;

    fn init_states(&self) -> Vec<State> {
        vec![State {
            voters: vec![(0, History::default()); VOTERS],
            sets: vec![(0..VOTERS).collect()],
            follows: vec![0; VOTERS],
            sealed: BTreeSet::new(),
            successions: BTreeMap::new(),
            adopted: BTreeSet::new(),
            holders: Vec::new(),
            proposals: Vec::new(),
            decided: BTreeSet::new(),
            before: BTreeMap::new(),
            places: BTreeMap::new(),
            done: BTreeSet::new(),
            refused: BTreeSet::new(),
            asked: 0,
        }]
    }

    fn actions(&self, state: &State, steps: &mut Vec<Step>) {
        if (state.holders.len() as u64) < self.epochs {
            steps.extend((0..state.sets.len()).map(|set| Step::NextEpoch { set }));
        }
        if state.sets.len() <= self.recoveries {
            steps.extend((0..VOTERS).map(|voter| Step::Recover { voter }));
        }
        if self.outlives && state.sets.len() <= self.recoveries {
            let pairs = (0..VOTERS).flat_map(|voter| (0..VOTERS).map(move |with| (voter, with)));
            steps.extend(pairs.map(|(voter, with)| Step::Succeed { voter, with }));
        }
        for (epoch, holder) in state
            .holders
            .iter()
            .enumerate()
            .filter(|(_, holder)| !holder.is_dead)
        {
            for voter in 0..VOTERS {
                steps.extend([Step::Grant { epoch, voter }, Step::Compare { epoch, voter }]);
            }
            steps.push(if holder.in_flight.is_none() {
                Step::Propose { epoch }
            } else {
                Step::Replace { epoch }
            });
            steps.extend((0..state.asked).map(|request| Step::Deny { epoch, request }));
            steps.push(Step::Crash { epoch });
        }
        for voter in 0..VOTERS {
            steps
                .extend((0..state.proposals.len()).map(|proposal| Step::Store { proposal, voter }));
            steps.extend((0..state.decided.len()).map(|decided| Step::Tell { decided, voter }));
            steps.extend(
                (0..VOTERS)
                    .filter(|from| *from != voter)
                    .map(|from| Step::Repair { from, to: voter }),
            );
            steps.push(Step::Restart { voter });
        }
    }

    fn next_state(&self, last: &State, step: Step) -> Option<State> {
        let mut state = last.clone();
        match step {
            Step::NextEpoch { set } => state.holders.push(Holder {
                set,
                ..Holder::default()
            }),
            Step::Recover { voter } => self.recover(&mut state, voter),
            Step::Succeed { voter, with } => {
                self.start_majority_lineage(&mut state, voter, with)?
            }
            Step::Grant { epoch, voter } => {
                let set = state.holders[epoch].set;
                let (granted, history) = &mut state.voters[voter];
                let number = epoch as u64 + 1;
                let votes =
                    state.sets[set].contains(&voter) && !state.sealed.contains(&(voter, set));
                if *granted >= number || state.follows[voter] != set || !votes {
                    return None;
                }
                *granted = number;
                let mut report = history.report().clone();
                report
                    .pending
                    .take_if(|_| self.broken == BrokenRule::NothingFinished);
                state.holders[epoch]
                    .takeover
                    .add_report(NodeId(voter as u128), report);
            }
            Step::Compare { epoch, voter } => {
                let applied = state.voters[voter].1.applied();
                let holder = &mut state.holders[epoch];
                if state.follows[voter] != holder.set {
                    return None;
                }
                holder.applied = holder.applied.max(applied);
            }
            Step::Propose { epoch } => self.propose(&mut state, epoch)?,
            Step::Replace { epoch } => self.replace(&mut state, epoch)?,
            Step::Deny { epoch, request } => Self::deny(&mut state, epoch, request)?,
            Step::Store { proposal, voter } => self.store(&mut state, proposal, voter)?,
            Step::Tell { decided, voter } => {
                let (after, at) = *state.decided.iter().nth(decided)?;
                if at.stamp.lineage != state.follows[voter] as u64 {
                    return None;
                }
                state.voters[voter].1.decided(after, at);
            }
            Step::Repair { from, to } => Self::repair(&mut state, from, to),
            Step::Restart { voter } => {
                let history = &mut state.voters[voter].1;
                let mut report: HistoryReport = history.report().clone();
                report
                    .pending
                    .take_if(|_| self.broken == BrokenRule::ForgetfulVoter);
                *history = History::new(report);
            }
            Step::Crash { epoch } => {
                let Holder { applied, set, .. } = state.holders[epoch];
                state.holders[epoch] = Holder {
                    applied,
                    set,
                    is_dead: true,
                    ..Holder::default()
                };
            }
        }
        (state != *last).then_some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always("one history", |_, state: &State| state.is_one_history()),
            Property::always("what is refused never happens", |_, state: &State| {
                !state.is_refused_and_done()
            }),
            Property::always(
                "a majority that continues keeps its writes",
                |_, state: &State| state.keeps_acknowledged_writes(),
            ),
            Property::sometimes(
                "a later holder carries out a request",
                |_, state: &State| {
                    state.holders.len() > 1 && state.holders[1].is_open && !state.done.is_empty()
                },
            ),
        ]
    }
}

const BROKEN: [BrokenRule; 10] = [
    BrokenRule::AppliedAtOnce,
    BrokenRule::NoPredecessor,
    BrokenRule::NoFence,
    BrokenRule::ForgetfulVoter,
    BrokenRule::NothingFinished,
    BrokenRule::NoWriteOfItsOwn,
    BrokenRule::RefusedTooEarly,
    BrokenRule::InheritedReplaced,
    BrokenRule::NoLineage,
    BrokenRule::NotAlone,
];

#[test]
#[cfg_attr(not(feature = "long"), ignore = "slow without optimisation")]
fn no_interleaving_gives_two_histories_or_carries_out_what_was_refused() {
    let model = Catalog {
        broken: BrokenRule::Nothing,
        epochs: 2,
        requests: 1,
        recoveries: 0,
        outlives: false,
    };
    let checker = model
        .checker()
        .target_state_count(STATES_MAX)
        .spawn_bfs()
        .join();
    println!("{} states", checker.unique_state_count());
    checker.assert_no_discovery("one history");
    checker.assert_no_discovery("what is refused never happens");
    assert!(
        checker
            .discovery("a later holder carries out a request")
            .is_some()
    );
}

/// Any voter may be recovered at any moment, up to two of them, while the others continue. A live majority may also
/// start a new lineage.
#[test]
#[cfg_attr(not(feature = "long"), ignore = "slow without optimisation")]
fn recoveries_never_mix_two_histories() {
    let model = Catalog {
        broken: BrokenRule::Nothing,
        epochs: 2,
        requests: 1,
        recoveries: 2,
        outlives: true,
    };
    let checker = model
        .checker()
        .target_state_count(STATES_MAX)
        .spawn_bfs()
        .join();
    println!("{} states", checker.unique_state_count());
    checker.assert_no_discovery("one history");
    checker.assert_no_discovery("what is refused never happens");
    checker.assert_no_discovery("a majority that continues keeps its writes");
    assert!((0..SAFE_WALKS).all(|seed| !finds_violation(BrokenRule::Nothing, seed)));
}

/// Number of random walks without a broken rule that have to succeed. They go deeper than the search.
const SAFE_WALKS: u64 = 30_000;

/// Upper bound on the explored states, where there are too many to explore all.
const STATES_MAX: usize = 400_000;

#[test]
#[ignore = "searches for minutes"]
fn each_rule_is_needed() {
    for broken in BROKEN {
        assert!(
            (0..WALKS_MAX).any(|seed| finds_violation(broken, seed)),
            "nothing notices {broken:?}"
        );
    }
}

/// Upper bound on the random walks after which a missing rule has to show. Most rules show after some hundred.
const WALKS_MAX: u64 = 200_000;

/// Takes random steps. Returns whether a rule of the history was violated on the way.
fn finds_violation(broken: BrokenRule, seed: u64) -> bool {
    // Some missing rules show only with three holders, others sooner if there are fewer other faults.
    let is_about_lineages = matches!(broken, BrokenRule::NoLineage | BrokenRule::NotAlone);
    let recoveries = if seed.is_multiple_of(3) || is_about_lineages {
        2
    } else {
        0
    };
    let outlives = broken == BrokenRule::NotAlone || seed.is_multiple_of(2);
    let model = Catalog {
        broken,
        epochs: 2 + seed % 2,
        requests: 1 + (seed % 2) as u8,
        recoveries,
        outlives,
    };
    let mut random = StdRng::seed_from_u64(seed);
    let mut state = model.init_states().remove(0);
    let mut steps = Vec::new();
    for _ in 0..120 {
        steps.clear();
        model.actions(&state, &mut steps);
        let Some(next) = model.next_state(&state, steps[random.random_range(0..steps.len())])
        else {
            continue;
        };
        state = next;
        if !state.is_safe() {
            return true;
        }
    }
    false
}
