//! Verdicts on paths that are far, lossy or behind NAT.

use std::assert_matches;

use super::*;
use ProbeOutcome::{Refused, Silent};

const NODE: NodeId = NodeId(3);

/// The path to [`NODE`].
#[derive(Clone, Copy)]
struct Conditions {
    round_trip_ms: u64,
    ping_ms: u64,
    is_dialable: bool,
    is_relayed: bool,
}

const LAN: Conditions = Conditions {
    round_trip_ms: 1,
    ping_ms: 1,
    is_dialable: true,
    is_relayed: false,
};
const BUSY: Conditions = Conditions { ping_ms: 12, ..LAN };
const FAR: Conditions = Conditions {
    round_trip_ms: 30,
    ping_ms: 30,
    ..LAN
};
const NAT: Conditions = Conditions {
    is_dialable: false,
    ..LAN
};
const RELAYED: Conditions = Conditions {
    is_relayed: true,
    ..NAT
};

struct Judge {
    view: View,
    now: u64,
    measurements: usize,
}

impl Judge {
    /// Returns a judge that was dialled by the node ten seconds ago.
    fn new(path: Conditions) -> Self {
        let mut judge = Self {
            view: view(0),
            now: 0,
            measurements: 0,
        };
        judge.measure(path, false);
        judge.hear(path, 10_000);
        judge
    }

    fn handle(&mut self, event: Event) {
        self.view.handle_event(event, Time(self.now));
    }

    fn measure(&mut self, path: Conditions, is_outbound: bool) {
        let sample = PathSample {
            round_trip: Duration::from_millis(path.round_trip_ms),
            is_outbound,
            is_relayed: path.is_relayed,
        };
        self.handle(Event::PathMeasured { node: NODE, sample });
    }

    fn step(&mut self, silent: u128) -> Vec<Action> {
        self.now += 100;
        tick(&mut self.view, self.now, self.now, silent);
        drain(&mut self.view)
    }

    fn hear(&mut self, path: Conditions, for_ms: u64) {
        for _ in 0..for_ms / 100 {
            let actions = self.step(0);
            if actions.contains(&Action::MeasurePath { node: NODE }) {
                self.measurements += 1;
                if path.is_dialable {
                    self.measure(path, true);
                }
            }
            if actions.contains(&Action::Ping { node: NODE }) {
                self.view
                    .handle_event(Event::Pong { node: NODE }, Time(self.now + path.ping_ms));
            }
        }
    }

    /// Lets all probes fail at once, and returns the whole seconds until the node has failed.
    fn verdict(&mut self, outcome: ProbeOutcome, within_ms: u64) -> Option<u64> {
        (1..=within_ms / 100).find_map(|step| {
            for action in self.step(NODE.0) {
                if let Action::Probe { node, request, .. } = action {
                    self.handle(Event::ProbeResult {
                        node,
                        request,
                        outcome,
                    });
                } else if let Action::IndirectProbe { via, node, request } = action {
                    self.handle(Event::IndirectProbeResult {
                        by: via,
                        node,
                        request,
                        alive: false,
                    });
                }
            }
            (self.view.health(NODE) == Health::Failed).then_some(step / 10)
        })
    }
}

#[test]
fn silence_is_judged_by_the_path_and_a_closed_socket_at_once() {
    for (name, path, heartbeat_s, outcome, want_s) in [
        ("silent on a LAN", LAN, 0, Silent, 1),
        ("slow daemons make no path far", BUSY, 0, Silent, 1),
        ("silent and far", FAR, 0, Silent, 15),
        ("silent behind NAT", NAT, 0, Silent, 15),
        ("closed on a LAN", LAN, 0, Refused, 0),
        ("closed and far", FAR, 0, Refused, 0),
        (
            "closed behind NAT, and no new connection",
            NAT,
            0,
            Refused,
            2,
        ),
        ("closed by a relay", RELAYED, 0, Refused, 15),
        ("Swarm's default was chosen", LAN, 5, Silent, 15),
        ("a long heartbeat on a LAN", LAN, 10, Silent, 30),
        ("a short heartbeat and far", FAR, 1, Silent, 3),
        ("closed despite a long heartbeat", FAR, 10, Refused, 0),
    ] {
        let mut judge = Judge::new(path);
        judge.handle(Event::Heartbeat(Duration::from_secs(heartbeat_s)));
        if outcome == Refused {
            judge.handle(Event::Disconnected { node: NODE });
        }
        assert_eq!(judge.verdict(outcome, 60_000), Some(want_s), "{name}");
    }
}

#[test]
fn a_router_that_has_always_refused_proves_nothing() {
    assert_eq!(Judge::new(NAT).verdict(Refused, 60_000), Some(15));
}

#[test]
fn a_node_that_is_never_dialled_keeps_a_silent_link_until_its_verdict() {
    let seconds = |judge: &Judge| judge.view.link_timeout(NODE, Time(judge.now)).as_secs();
    assert_eq!([LAN, NAT].map(|path| seconds(&Judge::new(path))), [1, 15]);
    let mut judge = Judge {
        view: view(0),
        now: 0,
        measurements: 0,
    };
    judge.measure(LAN, true);
    judge.hear(LAN, 10_000);
    assert_eq!(seconds(&judge), 15);
    assert_eq!(judge.verdict(Silent, 60_000), Some(1));
    assert_eq!(seconds(&judge), 1);
}

#[test]
fn a_path_that_changes_is_measured_again() {
    for (before, after, for_ms, want_s) in [
        (LAN, FAR, 1200, 15),
        (BUSY, FAR, 1200, 15),
        (FAR, LAN, 1200, 1),
        (FAR, BUSY, 1200, 1),
        (NAT, LAN, 10_000, 1),
    ] {
        let mut judge = Judge::new(before);
        judge.hear(after, for_ms);
        assert_eq!(judge.verdict(Silent, 60_000), Some(want_s));
    }
}

#[test]
fn measurements_that_find_nothing_new_become_rare() {
    for (path, most) in [(LAN, 1), (FAR, 1), (BUSY, 10), (NAT, 10)] {
        let mut judge = Judge::new(path);
        judge.hear(path, 600_000);
        assert!(
            (1..=most).contains(&judge.measurements),
            "{}",
            judge.measurements
        );
    }
}

#[test]
fn a_lan_that_stalls_often_is_lossy_for_a_while() {
    for (stalls, steady_ms, want_s) in [(2, 0, 1), (3, 0, 15), (3, 120_000, 1)] {
        let mut judge = Judge::new(LAN);
        for _ in 0..stalls {
            assert_eq!(judge.verdict(Silent, 1300), None);
            judge.hear(LAN, 5000);
        }
        judge.hear(LAN, steady_ms);
        assert_eq!(
            judge.verdict(Silent, 60_000),
            Some(want_s),
            "{stalls} stalls, {steady_ms} ms ago"
        );
    }
}

#[test]
fn a_socket_that_closes_ends_the_grace_period() {
    let mut judge = Judge::new(FAR);
    assert_eq!(judge.verdict(Silent, 5000), None);
    judge.handle(Event::Disconnected { node: NODE });
    assert_eq!(judge.verdict(Refused, 5000), Some(0));
}

#[test]
fn any_data_is_a_sign_of_life_until_a_node_departs() {
    let mut judge = Judge::new(LAN);
    for _ in 0..10 {
        assert_eq!(judge.verdict(Silent, 1000), None);
        judge.handle(Event::DataReceived { node: NODE });
    }
    judge.handle(Event::Departure {
        node: NODE,
        restarting: true,
    });
    assert_eq!(judge.verdict(Silent, 5000), None);
    judge.handle(Event::DataReceived { node: NODE });
    assert_matches!(judge.view.health(NODE), Health::Restarting { .. });
}

#[test]
fn probes_allow_for_the_round_trip_and_a_lost_syn() {
    for (round_trip_ms, want_ms) in [(1, 600), (30, 1120), (300, 2200), (60_000, 9000)] {
        let judge = Judge::new(Conditions {
            round_trip_ms,
            ..FAR
        });
        assert_eq!(
            judge.view.probe_timeout(NODE, Time(judge.now)),
            Duration::from_millis(want_ms)
        );
    }
}
