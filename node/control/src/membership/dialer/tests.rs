//! Tests of one dialer, then of a cluster whose machines are short of CPU time.

mod overload;

use super::*;

const SECOND: Duration = Duration::from_secs(1);

fn peers(node: u128, ports: &[u16]) -> BTreeMap<NodeId, Vec<SocketAddr>> {
    [(
        NodeId(node),
        ports.iter().map(|port| address(*port)).collect(),
    )]
    .into()
}

fn address(port: u16) -> SocketAddr {
    ([127, 0, 0, 1], port).into()
}

/// Returns the dialer of node 1, which has one peer, 2, with these ports.
fn dialer(ports: &[u16]) -> Dialer {
    let mut dialer = Dialer::new(NodeId(1), 7);
    dialer.set_members(peers(2, ports), |_| false, Time(0));
    dialer
}

/// Begins the next attempt when it is due, and returns the time and the port.
fn next(dialer: &mut Dialer, now: Time) -> (Time, u16) {
    let due = dialer.next_due().expect("an attempt is due").max(now);
    let begun = dialer.take_due(due, |_| false);
    assert_eq!(begun.len(), 1, "{begun:?}");
    (due, begun[0].1.port())
}

#[test]
fn an_unreachable_member_is_retried_for_ever_at_all_addresses() {
    // An attempt retransmits its SYN after a second, so only the rest of the interval passes without a packet.
    for (takes, between_max) in [
        (Duration::ZERO, SECOND),
        (DIAL_TIMEOUT, DIAL_TIMEOUT + SECOND / 2),
    ] {
        let mut dialer = dialer(&[10, 11]);
        let mut last = Time(0);
        for attempt in 0..50 {
            let (now, port) = next(&mut dialer, last);
            assert_eq!(port, 10 + attempt % 2);
            assert!(
                now.since(last) <= between_max,
                "{takes:?}, attempt {attempt}: {:?}",
                now.since(last)
            );
            dialer.on_attempt_ended(NodeId(2), address(port), Outcome::Failed, now + takes);
            last = now;
        }
    }
}

#[test]
fn a_slow_attempt_is_not_restarted() {
    let mut dialer = dialer(&[10]);
    next(&mut dialer, Time(0));
    assert_eq!(dialer.next_due(), None);
    assert_eq!(dialer.take_due(Time(0) + HANDSHAKE_TIMEOUT, |_| false), []);
    dialer.on_attempt_ended(
        NodeId(2),
        address(10),
        Outcome::Failed,
        Time(0) + HANDSHAKE_TIMEOUT,
    );
    assert!(dialer.next_due().is_some());
}

#[test]
fn a_new_address_is_tried_at_once() {
    let mut dialer = dialer(&[10]);
    next(&mut dialer, Time(0));
    dialer.set_members(peers(2, &[10, 20]), |_| false, Time(5));
    assert_eq!(
        next(&mut dialer, Time(5)),
        (Time(5), 20),
        "although the other attempt is under way"
    );
    dialer.on_attempt_ended(NodeId(2), address(10), Outcome::Failed, Time(6));
    assert_eq!(
        dialer.next_due(),
        None,
        "the end of the former attempt says nothing"
    );
    assert!(
        dialer.on_discovered(address(20), Time(7)),
        "it is being dialled there"
    );
    assert_eq!(dialer.next_due(), None);
    assert!(dialer.on_discovered(address(10), Time(8)));
    assert_eq!(next(&mut dialer, Time(8)), (Time(8), 10));
    assert!(
        !dialer.on_discovered(address(30), Time(9)),
        "nobody is known there"
    );
}

#[test]
fn linked_members_and_those_about_to_link_are_not_dialled() {
    let mut dialer = Dialer::new(NodeId(5), 7);
    dialer.set_members(peers(5, &[10]), |_| false, Time(0));
    assert_eq!(dialer.next_due(), None, "the node itself");
    dialer.set_members(peers(2, &[10]), |_| false, Time(0));
    assert_eq!(
        dialer.next_due(),
        Some(Time(0) + HEAD_START),
        "the lower identifier dials first"
    );
    dialer.linked(NodeId(2));
    assert_eq!(dialer.next_due(), None);
    assert!(
        !dialer.on_discovered(address(10), Time(0)),
        "another node may be there by now"
    );
    dialer.unlinked(NodeId(2), Time(1000));
    let due = dialer.next_due().unwrap();
    assert!(due.since(Time(1000)) < HEAD_START * 2);
    assert_eq!(dialer.take_due(due, |node| node == NodeId(2)), []);
    assert_eq!(
        next(&mut dialer, due),
        (due + HEAD_START, 10),
        "nothing came of it"
    );
}

#[test]
fn a_node_that_refuses_is_dialled_rarely_until_certificates_change() {
    let mut dialer = dialer(&[10]);
    let mut now = Time(0);
    let mut attempts = 0;
    while now < Time(0) + SECOND * 60 {
        (now, _) = next(&mut dialer, now);
        dialer.on_attempt_ended(NodeId(2), address(10), Outcome::Refused, now);
        attempts += 1;
    }
    assert!((12..=20).contains(&attempts), "{attempts} in a minute");
    dialer.reset_backoff(now);
    assert_eq!(next(&mut dialer, now).0, now);
}

#[test]
#[cfg_attr(not(feature = "long"), ignore = "slow without optimisation")]
fn failed_attempts_are_rate_limited_across_members() {
    let everybody = |count: u128| {
        (2..count + 2)
            .flat_map(|node| peers(node, &[10]))
            .collect::<BTreeMap<_, _>>()
    };
    let attempts = |members| {
        let mut dialer = Dialer::new(NodeId(1), 7);
        dialer.set_members(everybody(members), |_| false, Time(0));
        let mut now = Time(0);
        let mut attempts = BTreeMap::new();
        while let Some(due) = dialer
            .next_due()
            .filter(|due| *due < Time(0) + SECOND * 120)
        {
            now = now.max(due);
            for (node, to) in dialer.take_due(now, |_| false) {
                *attempts.entry(node).or_insert(0) += 1;
                dialer.on_attempt_ended(node, to, Outcome::Failed, now);
            }
        }
        attempts
    };
    let few = attempts(10);
    let many = attempts(1000);
    assert!(few.values().all(|count| *count > 120), "{few:?}");
    let all: u32 = many.values().sum();
    assert!((2400..2600).contains(&all), "{all} in two minutes");
    assert!(
        many.len() == 1000 && many.values().all(|count| *count <= 4),
        "each has its turn"
    );
}

#[test]
fn successful_attempts_are_not_rate_limited() {
    let mut dialer = Dialer::new(NodeId(1), 7);
    dialer.set_members(
        (2..1002).flat_map(|node| peers(node, &[10])).collect(),
        |_| false,
        Time(0),
    );
    let mut linked = 0;
    while let begun @ [_, ..] = dialer.take_due(Time(1), |_| false).as_slice() {
        assert!(begun.len() <= IN_FLIGHT_MAX);
        for (node, to) in begun {
            dialer.on_attempt_ended(*node, *to, Outcome::Admitted, Time(1));
            dialer.linked(*node);
            linked += 1;
        }
    }
    assert_eq!(linked, 1000);
}

#[test]
fn an_on_demand_member_is_dialled_once_for_each_request() {
    let mut dialer = Dialer::new(NodeId(3), 1);
    let far = NodeId(2);
    dialer.set_on_demand([far].into());
    dialer.set_members(peers(2, &[10]), |_| false, Time(0));
    assert_eq!(dialer.next_due(), None);
    assert!(dialer.request_dial(far, Time(5)) && !dialer.request_dial(NodeId(9), Time(5)));
    let [(_, address)] = dialer.take_due(Time(5), |_| false)[..] else {
        panic!("it is dialled at once")
    };
    dialer.on_attempt_ended(far, address, Outcome::Failed, Time(6));
    assert_eq!(dialer.next_due(), None);
    dialer.request_dial(far, Time(7));
    assert!(dialer.next_due() > Some(Time(7)), "after a pause");
    dialer.linked(far);
    dialer.unlinked(far, Time(8));
    assert_eq!(dialer.next_due(), None);
    dialer.set_on_demand(BTreeSet::new());
    assert!(dialer.next_due().is_some(), "it is a neighbour now");
}

#[test]
fn a_relayed_member_is_dialled_slowly_until_its_link_is_direct() {
    for on_demand in [BTreeSet::new(), [NodeId(2)].into()] {
        let mut dialer = dialer(&[10]);
        dialer.set_on_demand(on_demand);
        dialer.relayed(NodeId(2));
        let mut now = Time(0);
        for _ in 0..12 {
            now = next(&mut dialer, now).0;
            dialer.on_attempt_ended(NodeId(2), address(10), Outcome::Failed, now);
        }
        assert_eq!(
            dialer.next_due().unwrap().since(now).as_secs(),
            RELAYED_BACKOFF_MAX.as_secs()
        );
        dialer.linked(NodeId(2));
        assert_eq!(dialer.next_due(), None);
    }
}

#[test]
fn relays_are_tried_by_rank_and_then_the_managers() {
    let node = NodeId(2);
    let mut dialer = dialer(&[10]);
    assert_eq!(dialer.relay_for(node, |_| true), None);
    let ranked = [(node, [5, 4, 3].map(NodeId).to_vec())].into();
    dialer.set_relays(Relays {
        ranked,
        managers: [2, 3, 6].map(NodeId).to_vec(),
    });
    for want in [5, 3, 6, 5] {
        assert_eq!(
            dialer.relay_for(node, |relay| relay != NodeId(4)),
            Some(NodeId(want))
        );
        dialer.on_relay_failed(node);
    }
}

#[test]
fn a_lost_link_is_dialled_first_where_it_worked() {
    let mut dialer = dialer(&[10, 11]);
    let (now, port) = next(&mut dialer, Time(0));
    dialer.on_attempt_ended(NodeId(2), address(port), Outcome::Admitted, now);
    dialer.linked(NodeId(2));
    dialer.unlinked(NodeId(2), now);
    assert_eq!(next(&mut dialer, now).1, port);
}
