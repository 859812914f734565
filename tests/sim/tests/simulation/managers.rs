//! Managers that are promoted, demoted and removed.

use super::*;

fn gives_role(sim: &mut Sim, at: usize, node: usize, role: Role) {
    let request = sim.set_role(at, node, role).expect("it is listed");
    assert!(
        sim.run_until(Duration::from_secs(20), |sim| sim
            .response(request)
            .is_some()),
        "no answer"
    );
    sim.response(request)
        .expect("just seen")
        .as_ref()
        .expect("the role is changed");
}

/// Waits until exactly these nodes act as managers, and `voters` of them are voters.
fn expect_managers(sim: &mut Sim, managers: &[usize], voters: usize) {
    let ids: BTreeSet<NodeId> = managers.iter().map(|at| sim.hosts()[*at].id).collect();
    let is_so = |sim: &Sim| {
        let sets = sim
            .hosts()
            .iter()
            .filter_map(|host| host.control())
            .map(|control| &control.leases().voters().members);
        let vote = sets
            .clone()
            .all(|set| set.len() == voters && set.iter().all(|voter| ids.contains(voter)));
        sim.managers() == managers && vote
    };
    let sets: Vec<_> = sim
        .hosts()
        .iter()
        .filter_map(|host| host.control())
        .map(|control| control.leases().voters().clone())
        .collect();
    assert!(
        sim.run_until(Duration::from_secs(60), is_so),
        "managers are {:?}, {sets:?}",
        sim.managers()
    );
}

#[test]
fn a_promoted_node_votes_and_a_demoted_one_does_not() {
    for seed in 0..20 {
        let mut sim = Sim::new(Options::new(seed, 5));
        let web = service(&mut sim, 0, 7, 4);
        let wanted = BTreeMap::from([(web, 4)]);
        settle(&mut sim, &wanted);
        gives_role(&mut sim, 1, 0, Role::Worker);
        expect_managers(&mut sim, &[1, 2], 1);
        gives_role(&mut sim, 2, 3, Role::Manager);
        expect_managers(&mut sim, &[1, 2, 3], 3);
        sim.run_for(Duration::from_secs(5)); // until the new voters have merged the state of the old ones
        // The new set of voters does not depend on the demoted node: that one and another manager may be lost.
        sim.crash_machine(0);
        sim.crash_machine(1);
        scale(&mut sim, 3, web, 3);
        settle(&mut sim, &BTreeMap::from([(web, 3)]));
    }
}

/// Removes a living manager by force through another one, and checks that the cluster still takes writes.
fn remove_manager(sim: &mut Sim, at: usize, node: usize, (web, replicas): (ServiceId, u64)) {
    let id = sim.hosts()[node].id;
    let request = sim.request(at, Write::RemoveNode { id, force: true });
    assert!(
        sim.run_until(Duration::from_secs(20), |sim| sim
            .response(request)
            .is_some()),
        "no answer"
    );
    sim.response(request)
        .expect("just seen")
        .as_ref()
        .expect("the node is removed");
    scale(sim, at, web, replicas);
    settle(sim, &BTreeMap::from([(web, replicas)]));
    assert!(!sim.hosts()[node].is_running(), "it is told");
}

#[test]
fn a_living_manager_is_removed_without_the_quorum() {
    for seed in 0..20 {
        let mut sim = Sim::new(Options::new(seed, 2));
        let web = service(&mut sim, 0, 7, 2);
        settle(&mut sim, &BTreeMap::from([(web, 2)]));
        let gone = usize::from(seed % 2 == 0);
        remove_manager(&mut sim, 1 - gone, gone, (web, 3));

        let mut sim = Sim::new(Options::new(seed, 4));
        let web = service(&mut sim, 0, 7, 2);
        sim.crash_machine(2);
        sim.run_for(Duration::from_secs(8));
        remove_manager(&mut sim, 1 - gone, gone, (web, 3));
    }
}

#[test]
fn the_only_voter_can_be_demoted_and_the_last_manager_cannot() {
    for seed in 0..20 {
        let mut sim = Sim::new(Options::new(seed, 2));
        let web = service(&mut sim, 0, 7, 2);
        settle(&mut sim, &BTreeMap::from([(web, 2)]));
        let voter = (0..2).find(|at| {
            let host = &sim.hosts()[*at];
            host.control()
                .is_some_and(|control| control.leases().voters().contains(host.id))
        });
        let voter = voter.expect("there is one");
        let other = 1 - voter;
        gives_role(&mut sim, voter, voter, Role::Worker);
        expect_managers(&mut sim, &[other], 1);
        let request = sim
            .set_role(other, other, Role::Worker)
            .expect("it is listed");
        assert!(
            sim.run_until(Duration::from_secs(20), |sim| sim
                .response(request)
                .is_some()),
            "no answer"
        );
        let refusal = sim
            .response(request)
            .expect("just seen")
            .as_ref()
            .expect_err("the last manager has to stay");
        assert!(refusal.to_string().contains("last manager"), "{refusal}");
        sim.crash_machine(voter);
        scale(&mut sim, other, web, 1);
        settle(&mut sim, &BTreeMap::from([(web, 1)]));
    }
}

/// One of four managers is dead when another one is demoted, which may be the one that orders writes.
#[test]
fn keys_are_replaced_although_a_manager_is_dead() {
    for seed in 0..8 {
        let mut sim = Sim::new(Options::new(seed, 5));
        let request = sim.set_role(0, 3, Role::Manager).expect("it is listed");
        assert!(sim.run_until(Duration::from_secs(20), |sim| {
            sim.response(request).is_some_and(Result::is_ok)
        }));
        sim.run_for(Duration::from_secs(5));
        let dead = seed as usize % 4;
        let demoted = (seed as usize + 1 + seed as usize / 4) % 4;
        let at = (0..4)
            .find(|at| *at != dead && *at != demoted)
            .expect("there are four");
        sim.crash_machine(dead);
        sim.run_for(Duration::from_secs(4));
        sim.set_role(at, demoted, Role::Worker)
            .expect("it is listed");
        let generation = |sim: &Sim, at: usize| sim.hosts()[at].granted.key_generation;
        let others = |sim: &Sim| {
            (0..5)
                .filter(|at| *at != dead)
                .all(|at| generation(sim, at) == 2)
        };
        assert!(
            sim.run_until(Duration::from_secs(30), others),
            "seed {seed}: the keys are the old ones"
        );
        sim.start(dead);
        let is_back = |sim: &Sim| generation(sim, dead) == 2 && sim.hosts()[dead].keys.contains(&2);
        assert!(
            sim.run_until(Duration::from_secs(30), is_back),
            "seed {seed}: the dead manager got no key"
        );
        assert!(sim.violations().is_empty(), "{:?}", sim.violations());
    }
}

/// It knows no root that the present manager has a certificate of.
#[test]
fn a_node_that_was_away_while_all_its_managers_were_demoted_comes_back() {
    for (seed, away) in [(0, 4), (1, 4), (2, 2), (3, 2)] {
        let mut sim = Sim::new(Options::new(seed, 5));
        let web = service(&mut sim, 0, 7, 5);
        let wanted = BTreeMap::from([(web, 5)]);
        settle(&mut sim, &wanted);
        sim.crash_machine(away);
        gives_role(&mut sim, 0, 3, Role::Manager);
        settle(&mut sim, &wanted);
        for demoted in [2, 1, 0] {
            sim.run_for(Duration::from_secs(10)); // until the voters are in place
            gives_role(&mut sim, 3, demoted, Role::Worker);
            settle(&mut sim, &wanted);
        }
        sim.start(away);
        settle(&mut sim, &wanted);
        expect_managers(&mut sim, &[3], 1);
    }
}
