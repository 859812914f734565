//! Tests of single views as tables, then of networks of views.

mod network;
mod paths;
mod spokes;

use super::*;
use network::Network;

fn id(number: u128) -> NodeId {
    NodeId(number)
}

#[test]
#[cfg_attr(not(feature = "long"), ignore = "slow without optimisation")]
fn loss_and_pauses_alone_never_lead_to_a_verdict() {
    let mut suspicions = 0;
    for seed in 0..20 {
        let mut network = Network::new(seed, 3 + u128::from(seed % 3));
        network.loss_percent = 5;
        for second in 2..602 {
            network.run_until(second * 1000);
            if second % 5 == 0 {
                let size = 3 + u128::from(seed % 3);
                // For even seeds all daemons pause at once, for odd ones they pause one after another.
                for node in (1..=size)
                    .filter(|&node| seed % 2 == 0 || node == u128::from(second / 5) % size + 1)
                {
                    network.pause(id(node), 300);
                }
            }
        }
        assert_eq!(
            network.count(Health::Failed),
            0,
            "seed {seed}: {:?}",
            network.log
        );
        suspicions += network.count(Health::Suspect);
    }
    println!("{suspicions} suspicions");
    assert!(
        suspicions > 0,
        "the network was never bad enough to test anything"
    );
}

#[test]
fn a_killed_node_fails_within_half_a_second() {
    for seed in 0..50 {
        let mut network = Network::new(seed, 5);
        network.run_until(5000 + seed * 7);
        let killed_at = network.now;
        network.kill(id(3));
        network.run_until(killed_at + 3000);
        let verdicts = network.verdicts(id(3), killed_at);
        assert_eq!(verdicts.len(), 4, "seed {seed}: {:?}", network.log);
        assert!(
            verdicts.values().all(|&after| after <= 500),
            "seed {seed}: {verdicts:?}"
        );
    }
}

#[test]
fn a_node_whose_cable_is_cut_fails_in_time_and_is_alive_when_it_is_heard_again() {
    let mut slowest = 0;
    for (seed, size) in (0..50).flat_map(|seed| [(seed, 3), (seed, 5), (seed, 8)]) {
        let mut network = Network::new(seed, size);
        network.run_until(5000 + seed * 13);
        let cut_at = network.now;
        network.cut(id(2), true);
        network.run_until(cut_at + 4000);
        let verdicts = network.verdicts(id(2), cut_at);
        assert_eq!(
            u128::try_from(verdicts.len()).unwrap(),
            size - 1,
            "seed {seed}: {:?}",
            network.log
        );
        slowest = slowest.max(verdicts.values().copied().max().unwrap());
        network.cut(id(2), false);
        network.run_until(cut_at + 8000);
        for other in (1..=size).filter(|&other| other != 2) {
            assert_eq!(
                network.health(id(other), id(2)),
                Health::Alive,
                "seed {seed}"
            );
            assert_eq!(
                network.health(id(2), id(other)),
                Health::Alive,
                "seed {seed}"
            );
        }
    }
    println!("slowest verdict {slowest} ms");
    assert!(slowest <= 1900, "{slowest} ms");
}

#[test]
fn an_isolated_node_delays_declaring_all_others_failed() {
    let mut network = Network::new(1, 5);
    network.run_until(5000);
    let cut_at = network.now;
    network.cut(id(2), true);
    network.run_until(cut_at + 10_000);
    for other in [1, 3, 4, 5] {
        let after = network.verdicts(id(other), cut_at)[&id(2)];
        assert!((3000..6000).contains(&after), "{after}");
    }
}

#[test]
fn two_nodes_judge_each_other_by_their_own_probes() {
    let mut network = Network::new(3, 2);
    network.run_until(5000);
    network.kill(id(2));
    network.run_until(6000);
    assert_eq!(network.health(id(1), id(2)), Health::Failed);
}

/// Returns the view of node 1 with nodes 2, 3 and 4, all connected and heard.
fn view(now: u64) -> View {
    let mut view = View::new(id(1), Time(now));
    view.handle_event(Event::Members((1..=4).map(id).collect()), Time(now));
    for node in 2..=4 {
        view.handle_event(Event::Connected { node: id(node) }, Time(now));
    }
    drain(&mut view);
    view
}

fn drain(view: &mut View) -> Vec<Action> {
    std::iter::from_fn(|| view.poll_action()).collect()
}

/// Ticks until `until`, hearing all nodes except `silent`.
fn tick(view: &mut View, from: u64, until: u64, silent: u128) {
    for now in (from..=until).step_by(100) {
        for node in (2..=4).filter(|&node| node != silent) {
            view.handle_event(Event::FrameReceived { node: id(node) }, Time(now));
        }
        view.handle_event(Event::Tick, Time(now));
    }
}

#[test]
fn a_node_of_another_version_is_judged_only_once_it_has_been_silent_for_long() {
    let mut view = view(0);
    let node = id(4);
    view.handle_event(Event::Disconnected { node }, Time(0));
    for now in (0..60_000).step_by(1000) {
        view.handle_event(Event::Incompatible { node }, Time(now));
        tick(&mut view, now, now + 900, 4);
        assert_eq!(view.health(node), Health::Incompatible, "{now}");
    }
    let quiet = 59_000 + RESTART_MAX.as_millis() as u64;
    tick(&mut view, 60_000, quiet, 4);
    assert_eq!(
        view.health(node),
        Health::Incompatible,
        "it may be away to be upgraded"
    );
    tick(&mut view, quiet + 100, quiet + 100, 4);
    assert_eq!(view.health(node), Health::Suspect);
    let probe = drain(&mut view)
        .into_iter()
        .find_map(|action| match action {
            Action::Probe { request, .. } => Some(request),
            _ => None,
        });
    view.handle_event(
        Event::ProbeResult {
            node,
            request: probe.unwrap(),
            outcome: ProbeOutcome::Answered,
        },
        Time(quiet + 200),
    );
    assert_eq!(
        view.health(node),
        Health::Incompatible,
        "an answer alone does not make it work with this node"
    );
    view.handle_event(Event::Connected { node }, Time(quiet + 300));
    assert_eq!(view.health(node), Health::Alive);
}

#[test]
fn a_broken_connection_is_probed_at_once_through_two_others() {
    let mut view = view(1000);
    view.handle_event(Event::Disconnected { node: id(3) }, Time(1050));
    assert_eq!(
        drain(&mut view),
        [
            Action::Health {
                node: id(3),
                health: Health::Suspect
            },
            Action::Probe {
                node: id(3),
                request: 1,
                timeout: PROBE_TIMEOUT
            },
            Action::IndirectProbe {
                via: id(2),
                node: id(3),
                request: 1
            },
            Action::IndirectProbe {
                via: id(4),
                node: id(3),
                request: 1
            },
        ]
    );
}

#[test]
fn a_node_fails_only_if_no_probe_reaches_it() {
    use Health::{Alive, Failed, Suspect};
    for (name, own, two, four, want) in [
        (
            "nobody reaches it",
            Some(false),
            Some(false),
            Some(false),
            Failed,
        ),
        (
            "one helper says nothing",
            Some(false),
            Some(false),
            None,
            Failed,
        ),
        ("both helpers say nothing", Some(false), None, None, Suspect),
        (
            "a helper reaches it",
            Some(false),
            Some(false),
            Some(true),
            Suspect,
        ),
        (
            "this node reaches it",
            Some(true),
            Some(false),
            Some(false),
            Alive,
        ),
        (
            "this node's own probe takes too long",
            None,
            Some(false),
            Some(false),
            Failed,
        ),
    ] {
        let mut view = view(1000);
        view.handle_event(Event::Disconnected { node: id(3) }, Time(1050));
        for (by, alive) in [(2, two), (4, four)] {
            if let Some(alive) = alive {
                view.handle_event(
                    Event::IndirectProbeResult {
                        by: id(by),
                        node: id(3),
                        request: 1,
                        alive,
                    },
                    Time(1060),
                );
            }
        }
        if let Some(alive) = own {
            let outcome = if alive {
                ProbeOutcome::Answered
            } else {
                ProbeOutcome::Silent
            };
            view.handle_event(
                Event::ProbeResult {
                    node: id(3),
                    request: 1,
                    outcome,
                },
                Time(1060),
            );
        }
        tick(&mut view, 1100, 1800, 3);
        assert_eq!(view.health(id(3)), want, "{name}");
    }
}

#[test]
fn a_node_with_late_ticks_declares_no_failures() {
    let mut view = view(1000);
    tick(&mut view, 1100, 2000, 0);
    assert!(view.is_locally_healthy(Time(2000)));
    view.handle_event(Event::Disconnected { node: id(3) }, Time(2050));
    view.handle_event(Event::Tick, Time(2900));
    assert!(!view.is_locally_healthy(Time(2900)));
    for by in [2, 4] {
        view.handle_event(
            Event::IndirectProbeResult {
                by: id(by),
                node: id(3),
                request: 1,
                alive: false,
            },
            Time(2900),
        );
    }
    view.handle_event(
        Event::ProbeResult {
            node: id(3),
            request: 1,
            outcome: ProbeOutcome::Silent,
        },
        Time(2900),
    );
    tick(&mut view, 3000, 3900, 3);
    assert_eq!(
        view.health(id(3)),
        Health::Suspect,
        "old answers do not count"
    );
    tick(&mut view, 4000, 4000, 3);
    assert!(view.is_locally_healthy(Time(4000)));
    assert!(
        drain(&mut view)
            .iter()
            .any(|action| matches!(action, Action::Probe { request: 2, .. }))
    );
}

#[test]
fn probes_pause_until_the_node_may_declare_failures_again() {
    let probes = |view: &mut View| {
        drain(view)
            .iter()
            .filter(|action| matches!(action, Action::Probe { .. }))
            .count()
    };
    // Nodes 2 and 3 are voters, and both are gone: this node hears no majority.
    let mut alone = view(1000);
    alone.handle_event(Event::Voters([1, 2, 3].map(id).into()), Time(1000));
    for node in 2..=4 {
        alone.handle_event(Event::Disconnected { node: id(node) }, Time(1050));
    }
    for now in (1100..=21_000).step_by(100) {
        alone.handle_event(Event::Tick, Time(now));
    }
    assert!(probes(&mut alone) <= 6, "two rounds for each");
    assert_eq!(alone.health(id(4)), Health::Suspect);
    alone.handle_event(Event::Connected { node: id(2) }, Time(21_050));
    alone.handle_event(Event::Tick, Time(21_100));
    assert_eq!(
        probes(&mut alone),
        2,
        "it hears a majority again, and judges the others"
    );

    // Each tick is late, so this node is short of CPU time.
    let mut late = view(1000);
    for now in (1500..=21_000).step_by(500) {
        late.handle_event(Event::Tick, Time(now));
        for node in 2..=4 {
            late.handle_event(Event::Disconnected { node: id(node) }, Time(now));
        }
    }
    assert_eq!(probes(&mut late), 0);
    assert_eq!(late.health(id(4)), Health::Suspect);
}

#[test]
fn time_in_which_a_node_did_not_listen_is_not_silence() {
    let mut view = view(1000);
    view.handle_event(Event::Tick, Time(5000));
    assert_eq!(view.alive().len(), 4);
    for now in (5100..=5900).step_by(100) {
        view.handle_event(Event::Tick, Time(now));
    }
    assert_eq!(
        view.alive().len(),
        4,
        "it was heard 100 ms before the pause, and 900 ms are not too long"
    );
    view.handle_event(Event::Tick, Time(6000));
    view.handle_event(Event::Tick, Time(6100));
    assert_eq!(view.alive().len(), 1);
}

#[test]
fn a_node_that_announced_its_restart_gets_time() {
    let mut view = view(1000);
    view.handle_event(
        Event::Departure {
            node: id(3),
            restarting: true,
        },
        Time(1100),
    );
    view.handle_event(Event::FrameReceived { node: id(3) }, Time(1110));
    view.handle_event(Event::Disconnected { node: id(3) }, Time(1150));
    tick(&mut view, 1200, 31_000, 3);
    assert_eq!(
        view.health(id(3)),
        Health::Restarting {
            until: Time(31_100)
        }
    );
    let mut back = View {
        peers: view.peers.clone(),
        ..View::new(id(1), Time(31_000))
    };
    back.handle_event(Event::Connected { node: id(3) }, Time(31_050));
    assert_eq!(back.health(id(3)), Health::Alive);
    tick(&mut view, 31_100, 31_100, 3);
    assert_eq!(view.health(id(3)), Health::Suspect);
}

#[test]
fn a_node_that_left_is_not_judged() {
    let mut view = view(1000);
    view.handle_event(
        Event::Departure {
            node: id(3),
            restarting: false,
        },
        Time(1100),
    );
    view.handle_event(Event::Disconnected { node: id(3) }, Time(1150));
    tick(&mut view, 1200, 60_000, 3);
    assert_eq!(view.health(id(3)), Health::Left);
}

#[test]
fn a_listed_node_that_is_never_heard_is_suspected_in_the_end() {
    let mut view = View::new(id(1), Time(1000));
    view.handle_event(Event::Members((1..=2).map(id).collect()), Time(1000));
    tick(&mut view, 1100, 6000, 2);
    assert_eq!(view.health(id(2)), Health::Unknown);
    tick(&mut view, 6100, 6100, 2);
    assert_eq!(view.health(id(2)), Health::Suspect);
}

#[test]
fn pings_keep_their_interval_when_a_node_becomes_idle() {
    for stirred in (5000..5500).step_by(50).map(Time) {
        let mut view = view(0);
        let mut pinged = Vec::new();
        for until in [stirred, Time(12_000)] {
            while let Some(now) = view.poll_timeout().filter(|now| *now < until) {
                tick(&mut view, now.0, now.0, 0);
                pinged.extend(
                    drain(&mut view)
                        .contains(&Action::Ping { node: id(2) })
                        .then_some(now),
                );
            }
            view.handle_event(Event::Activity, until);
        }
        let longest = pinged
            .windows(2)
            .map(|pair| pair[1].since(pair[0]))
            .max()
            .unwrap();
        assert!(
            longest <= PING_EVERY + TICK_EVERY / 2,
            "{stirred:?}: {pinged:?}"
        );
    }
}

#[test]
fn an_idle_connection_is_pinged_from_one_end() {
    let mut network = Network::new(1, 2);
    network.run_until(11_000);
    let per_second = network.frames / 10;
    assert!(
        (4..=5).contains(&per_second),
        "{per_second} frames a second"
    );
}

#[test]
fn in_a_large_cluster_three_are_watched_closely() {
    let mut view = View::new(id(100), Time(0));
    view.handle_event(Event::Members((90..120).map(id).collect()), Time(0));
    for node in (90..120).filter(|&node| node != 100) {
        view.handle_event(Event::Connected { node: id(node) }, Time(0));
    }
    for now in (100..=1200).step_by(100) {
        view.handle_event(Event::Tick, Time(now));
    }
    let suspects = view
        .peers
        .iter()
        .filter(|(_, peer)| peer.health == Health::Suspect);
    assert_eq!(
        suspects.map(|(&node, _)| node).collect::<Vec<_>>(),
        [101, 102, 103].map(id)
    );
}

#[test]
fn only_watchers_can_report_silence_and_false_reports_count_once() {
    let mut view = View::new(id(1), Time(0));
    view.handle_event(Event::Members((1..30).map(id).collect()), Time(0));
    for node in [10, 19, 20].map(id) {
        view.handle_event(Event::Connected { node }, Time(0));
    }
    let mut probed = Vec::new();
    for now in (100..=4000).step_by(100).map(Time) {
        view.handle_event(Event::Tick, now);
        let by = if now < Time(1000) { id(10) } else { id(19) };
        view.handle_event(Event::Silent { by, node: id(20) }, now);
        while let Some(action) = view.poll_action() {
            match action {
                Action::Ping { node } => view.handle_event(Event::FrameReceived { node }, now),
                Action::Probe { node, request, .. } if node == id(20) => {
                    probed.push(now);
                    view.handle_event(
                        Event::ProbeResult {
                            node,
                            request,
                            outcome: ProbeOutcome::Answered,
                        },
                        now,
                    );
                }
                _ => {}
            }
        }
    }
    assert_eq!(probed, [Time(1000)]);
}

#[test]
fn a_peer_that_is_never_silent_is_pinged_all_the_same() {
    let mut view = View::new(id(1), Time(0));
    view.handle_event(Event::Members((1..30).map(id).collect()), Time(0));
    view.handle_event(Event::Connected { node: id(20) }, Time(0));
    let mut pings = 0;
    for now in (100..=10_000).step_by(100) {
        view.handle_event(Event::FrameReceived { node: id(20) }, Time(now));
        view.handle_event(Event::Tick, Time(now));
        while let Some(action) = view.poll_action() {
            pings += usize::from(matches!(action, Action::Ping { node } if node == id(20)));
        }
    }
    assert!((3..=5).contains(&pings), "{pings} pings in ten seconds");
}

#[test]
fn both_ends_of_a_new_connection_ping_at_once_and_again_now_and_then() {
    // The node with the greater ID leaves the other pings to its peer.
    let mut view = View::new(id(9), Time(0));
    view.handle_event(
        Event::Members([id(1), id(9)].into_iter().collect()),
        Time(0),
    );
    let mut pinged = Vec::new();
    for now in (100..=62_000).step_by(100) {
        if [100, 40_000].contains(&now) {
            view.handle_event(Event::Connected { node: id(1) }, Time(now));
        }
        view.handle_event(Event::FrameReceived { node: id(1) }, Time(now));
        view.handle_event(Event::Tick, Time(now));
        while let Some(action) = view.poll_action() {
            pinged.extend(matches!(action, Action::Ping { .. }).then_some(now));
        }
    }
    assert_eq!(pinged, [100, 29_700, 40_000]);
}

#[test]
fn only_suspicions_that_prove_wrong_count_as_refuted() {
    let mut view = view(1000);
    assert_eq!(view.take_refuted(), 0, "nobody was suspected");
    view.handle_event(Event::Disconnected { node: id(3) }, Time(1050));
    assert_eq!(view.take_refuted(), 0);
    view.handle_event(
        Event::ProbeResult {
            node: id(3),
            request: 1,
            outcome: ProbeOutcome::Answered,
        },
        Time(1100),
    );
    assert_eq!((view.take_refuted(), view.take_refuted()), (1, 0));
    view.handle_event(
        Event::Departure {
            node: id(2),
            restarting: true,
        },
        Time(1200),
    );
    view.handle_event(Event::Connected { node: id(2) }, Time(5000));
    assert_eq!(view.take_refuted(), 0, "it said that it would be back");
}

#[test]
fn many_slightly_late_ticks_are_an_overload() {
    let mut view = view(0);
    let mut now = 0;
    let mut ticks = |every: u64, until: u64| {
        while now < until {
            now += every;
            // A link comes and goes, as links of starved nodes do.
            view.handle_event(Event::Connected { node: id(2) }, Time(now));
            view.handle_event(Event::Disconnected { node: id(2) }, Time(now));
            view.handle_event(Event::Tick, Time(now));
        }
        view.is_locally_healthy(Time(now))
    };
    assert!(ticks(110, 10_000), "less than a tenth of the time");
    assert!(!ticks(140, 20_000), "40 ms each time");
    assert!(
        !ticks(100, 23_000),
        "it takes a while until others have had their time, too"
    );
    assert!(ticks(100, 26_000));
}

/// Runs a view of a cluster for a minute, with every tick 40 ms late. Node 2 dies after 20 s. Returns how many seconds
/// later it has failed. `is_heard` says which of the others is heard at which millisecond.
fn verdict_of_a_busy_node(nodes: u128, is_heard: impl Fn(u128, u64) -> bool) -> Option<u64> {
    let mut view = View::new(id(1), Time(0));
    view.handle_event(Event::Members((1..=nodes).map(id).collect()), Time(0));
    (2..=nodes).for_each(|node| view.handle_event(Event::Connected { node: id(node) }, Time(0)));
    (140..60_000).step_by(140).find_map(|now| {
        for node in (2..=nodes).filter(|node| now < 20_000 || (*node != 2 && is_heard(*node, now)))
        {
            view.handle_event(Event::FrameReceived { node: id(node) }, Time(now));
        }
        view.handle_event(Event::Tick, Time(now));
        for action in drain(&mut view) {
            let answer = match action {
                Action::Probe { node, request, .. } => Event::ProbeResult {
                    node,
                    request,
                    outcome: ProbeOutcome::Silent,
                },
                Action::IndirectProbe { via, node, request } => Event::IndirectProbeResult {
                    by: via,
                    node,
                    request,
                    alive: false,
                },
                Action::Ping { .. }
                | Action::MeasurePath { .. }
                | Action::ReportSilent { .. }
                | Action::Health { .. } => continue,
            };
            view.handle_event(answer, Time(now));
        }
        (view.health(id(2)) == Health::Failed).then(|| (now - 20_000) / 1000)
    })
}

#[test]
fn a_busy_node_with_stable_links_still_declares_failures() {
    assert_eq!(verdict_of_a_busy_node(5, |_, _| true), Some(11));
    assert_eq!(
        verdict_of_a_busy_node(5, |node, now| node != 3 || now % 6000 < 3000),
        None,
        "another one comes and goes"
    );
    assert_eq!(
        verdict_of_a_busy_node(5, |node, _| node == 5),
        None,
        "most are silent"
    );
    assert!(
        verdict_of_a_busy_node(2, |_, _| true).is_some_and(|seconds| seconds >= 10),
        "its only peer"
    );
}

#[test]
fn probes_cost_little_however_many_nodes_are_suspect() {
    let mut view = View::new(id(1), Time(0));
    view.handle_event(Event::Members((1..=200).map(id).collect()), Time(0));
    for node in 2..=200 {
        view.handle_event(Event::Connected { node: id(node) }, Time(0));
    }
    for node in 2..=90 {
        view.handle_event(Event::Disconnected { node: id(node) }, Time(0));
    }
    let mut probed = 0;
    for now in (100..=60_000).step_by(100) {
        for node in 91..=200 {
            view.handle_event(Event::FrameReceived { node: id(node) }, Time(now));
        }
        view.handle_event(Event::Tick, Time(now));
        // Nobody has time to answer.
        probed += drain(&mut view)
            .iter()
            .filter(|action| matches!(action, Action::Probe { .. }))
            .count();
    }
    assert!((90..=130).contains(&probed), "{probed}");
}
