//! The view of a worker in a star.

use super::*;

/// Returns the view of worker 10 of 40 nodes, whose manager is node 1. It has a link to its neighbour 11, not to 20.
fn spoke() -> View {
    let mut view = View::new(id(10), Time(0));
    let topology = Topology::new((1..=40).map(id).collect(), 32, |node| node == id(1));
    view.handle_event(Event::Members(topology), Time(0));
    [1, 11]
        .into_iter()
        .for_each(|node| view.handle_event(Event::Connected { node: id(node) }, Time(0)));
    view
}

fn report(view: &mut View, absent: &[(u128, Absence)]) {
    view.handle_event(
        Event::Reported(
            absent
                .iter()
                .map(|(node, absence)| (id(*node), *absence))
                .collect(),
        ),
        Time(10),
    );
}

#[test]
fn an_unlinked_node_has_the_health_that_the_manager_reports() {
    let mut view = spoke();
    assert_eq!(view.health(id(20)), Health::Unknown);
    for (absent, want) in [
        (&[][..], Health::Alive),
        (&[(20, Absence::Failed)], Health::Failed),
        (&[(20, Absence::Unknown)], Health::Failed), // a manager that has just started
        (&[], Health::Alive),
    ] {
        report(&mut view, absent);
        assert_eq!(view.health(id(20)), want, "{absent:?}");
    }
    view.handle_event(Event::Connected { node: id(20) }, Time(20));
    view.handle_event(Event::Disconnected { node: id(20) }, Time(30));
    assert_eq!(
        view.health(id(20)),
        Health::Alive,
        "a link that served a client has ended"
    );
}

#[test]
fn a_spoke_reports_a_neighbour_and_leaves_the_verdict_to_the_manager() {
    let mut view = spoke();
    report(&mut view, &[]);
    while view.poll_action().is_some() {}
    view.handle_event(Event::Disconnected { node: id(11) }, Time(10));
    let actions: Vec<Action> = std::iter::from_fn(|| view.poll_action()).collect();
    let suspected = Action::Health {
        node: id(11),
        health: Health::Suspect,
    };
    assert_eq!(actions, [suspected, Action::ReportSilent { node: id(11) }]);
    report(&mut view, &[(11, Absence::Failed)]);
    assert_eq!(view.health(id(11)), Health::Failed);
    report(&mut view, &[]);
    assert_eq!(
        view.health(id(11)),
        Health::Suspect,
        "the manager reaches it, this node does not yet"
    );
}
