//! Regression tests for writes: minimal schedules of faults that once broke a guarantee.

use std::assert_matches;
use std::collections::BTreeMap;
use std::time::Duration;

use shoal_protocol::ServiceId;
use shoal_protocol::credentials::token::Role;
use shoal_protocol::peer::lease::LeaseId;
use shoal_protocol::write::{CredentialsChange, Write, WriteError};
use shoal_sim::{self as sim, Options, Scenario, Sim};

use crate::suite::run_one;

fn spec(name: &str, replicas: u64, port: u16) -> String {
    sim::spec(name, replicas, port).to_string()
}

fn create(id: u128, name: &str, port: u16) -> Write {
    sim::create(id, name, 1, port)
}

fn submit(sim: &mut Sim, at: usize, write: Write) -> Result<u64, WriteError> {
    sim.submit(at, write).map(|written| written.index)
}

fn settle(sim: &mut Sim, wanted: &BTreeMap<ServiceId, u64>) {
    assert!(
        sim.run_until(Duration::from_secs(90), |sim| sim
            .why_unsettled(wanted)
            .is_none()),
        "{:?}",
        sim.why_unsettled(wanted)
    );
}

/// A removal that was given up must not happen ten minutes later because a daemon is restarted.
#[test]
fn a_removal_that_was_given_up_stays_undone() {
    for seed in 0..5 {
        let mut sim = Sim::new(Options::new(seed, 3));
        let web = ServiceId(7);
        submit(&mut sim, 0, create(7, "web", 0)).expect("created");
        let wanted = BTreeMap::from([(web, 1)]);
        settle(&mut sim, &wanted);
        let holder = sim
            .holder_of(LeaseId::CATALOG)
            .expect("a manager orders writes");
        sim.cut(holder);
        let refusal = submit(&mut sim, holder, Write::RemoveService { id: web })
            .expect_err("there is no quorum");
        assert_matches!(refusal, WriteError::InDoubt(_), "{refusal}");
        sim.heal(holder);
        settle(&mut sim, &wanted);
        sim.run_for(Duration::from_secs(600));
        assert!(
            sim.why_unsettled(&wanted).is_none(),
            "seed {seed}: ten minutes later all is as it was"
        );
        sim.crash_daemon(holder);
        sim.start(holder);
        sim.run_for(Duration::from_secs(30));
        let is_there = |at: usize| {
            sim.hosts()[at]
                .control()
                .is_some_and(|control| control.store().service(web).is_some())
        };
        assert!(
            (0..3).all(is_there),
            "seed {seed}: a restart carried out the removal that was given up ten minutes ago"
        );
    }
}

/// The same for the removal of a node.
#[test]
fn a_removal_of_a_node_that_was_given_up_stays_undone() {
    let mut sim = Sim::new(Options::new(1, 4));
    let worker = sim.hosts()[3].id;
    let holder = sim
        .holder_of(LeaseId::CATALOG)
        .expect("a manager orders writes");
    sim.cut(holder);
    let refusal = submit(
        &mut sim,
        holder,
        Write::RemoveNode {
            id: worker,
            force: true,
        },
    )
    .expect_err("there is no quorum");
    assert_matches!(refusal, WriteError::InDoubt(_), "{refusal}");
    sim.heal(holder);
    sim.run_for(Duration::from_secs(600));
    assert!(sim.hosts()[3].is_running());
    sim.crash_daemon(holder);
    sim.start(holder);
    sim.run_for(Duration::from_secs(30));
    assert!(
        sim.hosts()[3].is_running(),
        "a restart carried out the removal that was given up ten minutes ago"
    );
}

/// A client's `create` is refused, so it creates the service through another manager. Later all machines restart.
#[test]
fn a_name_and_a_port_belong_to_one_service_after_a_power_loss() {
    let mut broken = Vec::new();
    for seed in 0..20 {
        let mut sim = Sim::new(Options::new(seed, 3));
        sim.run_for(Duration::from_secs(120)); // enough time for the leases to return to their usual holders
        let holder = sim
            .holder_of(LeaseId::CATALOG)
            .expect("a manager orders writes");
        sim.cut(holder);
        submit(&mut sim, holder, create(7, "web", 8080)).expect_err("there is no quorum");
        let other = (0..3).find(|at| *at != holder).expect("three");
        submit(&mut sim, other, create(8, "web", 8080)).expect("created by the others");
        sim.heal(holder);
        settle(&mut sim, &BTreeMap::from([(ServiceId(8), 1)]));
        (0..3).for_each(|at| sim.crash_machine(at));
        (0..3).for_each(|at| sim.start(at));
        sim.run_for(Duration::from_secs(120));
        let control = sim.hosts()[0].control().expect("it runs");
        let services: Vec<_> = control
            .store()
            .services()
            .map(|(id, object, spec)| (id, spec.name.clone(), object.ports.clone()))
            .collect();
        if services.len() != 1 {
            broken.push((seed, services));
        }
    }
    assert!(
        broken.is_empty(),
        "{} of 20 clusters have two services of one name and port: {:#?}",
        broken.len(),
        broken[0]
    );
}

/// Two clients read the same version and add one replica each.
#[test]
fn two_clients_cannot_both_win() {
    let mut sim = Sim::new(Options::new(1, 3));
    let version = submit(&mut sim, 0, create(7, "web", 0)).expect("created");
    let update = Write::UpdateService {
        id: ServiceId(7),
        version,
        spec: spec("web", 2, 0),
        rollback: false,
        credentials: CredentialsChange::Keep,
    };
    let first = submit(&mut sim, 0, update.clone());
    let second = submit(&mut sim, 1, update);
    assert!(
        first.is_ok() && second.is_err(),
        "both have won with one version: {first:?} {second:?}"
    );
}

/// The only voter of two managers is removed through the other one.
#[test]
fn a_cluster_survives_the_removal_of_its_voter() {
    let mut sim = Sim::new(Options::new(1, 2));
    sim.run_for(Duration::from_secs(120));
    let is_voter = |at: &usize| {
        sim.hosts()[*at]
            .control()
            .is_some_and(|control| control.leases().voters().contains(sim.hosts()[*at].id))
    };
    let voter = (0..2).find(is_voter).expect("there is one");
    let id = sim.hosts()[voter].id;
    let removed = submit(&mut sim, 1 - voter, Write::RemoveNode { id, force: true });
    sim.run_for(Duration::from_secs(120));
    let created = submit(&mut sim, 1 - voter, create(7, "web", 0));
    assert!(
        created.is_ok(),
        "the removal was {removed:?}, and now: {created:?}"
    );
}

/// The voter of two managers is demoted. It takes about three seconds until the other one orders writes. Meanwhile,
/// clients request to promote the first one again and to demote the other one.
#[test]
fn changes_of_roles_leave_somebody_who_can_order_writes() {
    let mut stuck = Vec::new();
    for seed in 0..20 {
        let mut sim = Sim::new(Options::new(seed, 2));
        let change = |sim: &mut Sim, at: usize, node: usize, role: Role| {
            assert!(sim.run_until(Duration::from_secs(60), |sim| {
                sim.why_unsettled(&BTreeMap::new()).is_none()
            }));
            let is_done = (0..30).any(|_| {
                let request = sim.set_role(at, node, role).expect("it is listed");
                sim.run_until(Duration::from_secs(1), |sim| {
                    sim.response(request).is_some_and(Result::is_ok)
                })
            });
            assert!(is_done, "{node} does not become a {role}");
        };
        let is_voter = |at: &usize| {
            sim.hosts()[*at]
                .control()
                .is_some_and(|control| control.leases().voters().contains(sim.hosts()[*at].id))
        };
        let voter = (0..2).find(is_voter).expect("there is one");
        let other = 1 - voter;
        change(&mut sim, voter, other, Role::Worker);
        change(&mut sim, voter, other, Role::Manager);
        change(&mut sim, voter, voter, Role::Worker);
        assert!(sim.run_until(Duration::from_secs(10), |sim| sim.managers() == [other]));
        let requests = [
            sim.set_role(other, voter, Role::Manager),
            sim.set_role(other, other, Role::Worker),
        ];
        sim.run_for(Duration::from_secs(120));
        let answers = requests.map(|request| {
            sim.response(request.expect("listed"))
                .map(|result| result.clone().map_err(|error| error.to_string()))
        });
        let managers = sim.managers();
        let request = sim.request(managers[0], create(7, "web", 0));
        sim.run_for(Duration::from_secs(30));
        if !matches!(sim.response(request), Some(Ok(_))) {
            stuck.push((answers, managers, sim.response(request).cloned()));
        }
    }
    assert!(
        stuck.is_empty(),
        "{} of 20 clusters take no writes two minutes later: {:?}",
        stuck.len(),
        stuck[0]
    );
}

/// There are four nodes, three of them managers. The manager that schedules is cut off together with the worker for
/// eight seconds.
#[test]
fn tasks_on_the_side_of_the_quorum_are_not_restarted() {
    for seed in 0..10 {
        let mut sim = Sim::new(Options::new(seed, 4));
        let web = ServiceId(7);
        let write = Write::CreateService {
            id: web,
            spec: spec("web", 8, 0),
            credentials: None,
        };
        submit(&mut sim, 0, write).expect("created");
        let wanted = BTreeMap::from([(web, 8)]);
        settle(&mut sim, &wanted);
        let away = sim
            .holder_of(LeaseId::of_service(web))
            .expect("a manager schedules");
        let here: Vec<usize> = (0..3).filter(|at| *at != away).collect();
        for &at in &here {
            for other in [away, 3] {
                sim.block(at, other);
                sim.block(other, at);
            }
        }
        let before: Vec<_> = here
            .iter()
            .flat_map(|at| sim.hosts()[*at].running().collect::<Vec<_>>())
            .collect();
        sim.run_for(Duration::from_secs(8));
        sim.unblock_all();
        settle(&mut sim, &wanted);
        let after: Vec<_> = here
            .iter()
            .flat_map(|at| sim.hosts()[*at].running().collect::<Vec<_>>())
            .collect();
        let gone = before.iter().filter(|task| !after.contains(task)).count();
        assert_eq!(
            gone,
            0,
            "seed {seed}: of {} healthy tasks on the side of the quorum",
            before.len()
        );
    }
}

/// One of three managers is dead. Another one, alive, is removed by force, so one of three voters is left.
#[test]
fn a_cluster_survives_the_removal_of_a_live_manager_while_another_is_dead() {
    let mut sim = Sim::new(Options::new(1, 3));
    sim.crash_machine(2);
    sim.run_for(Duration::from_secs(10));
    let id = sim.hosts()[1].id;
    let removed = submit(&mut sim, 0, Write::RemoveNode { id, force: true });
    sim.run_for(Duration::from_secs(60));
    let created = submit(&mut sim, 0, create(7, "web", 0));
    assert!(
        created.is_ok(),
        "the removal was {removed:?}, and now: {created:?}"
    );
}

/// Two of five managers are cut off, among them the holder. A write that the holder cannot commit becomes visible on
/// the other one of the two under the next index. The majority gives that index to another write, so a compare-and-set
/// by index would confuse the two.
#[test]
fn an_index_means_one_content() {
    let mut lost = 0;
    for seed in 0..10 {
        let mut sim = Sim::new(Options::new(seed, 5));
        for node in [3, 4] {
            let request = sim.set_role(0, node, Role::Manager).expect("it is listed");
            assert!(sim.run_until(Duration::from_secs(20), |sim| {
                sim.response(request).is_some_and(Result::is_ok)
            }));
        }
        let five_vote = |sim: &Sim| {
            sim.hosts().iter().all(|host| {
                host.control()
                    .is_some_and(|control| control.leases().voters().members.len() == 5)
            })
        };
        assert!(sim.run_until(Duration::from_secs(60), five_vote));
        let version = submit(&mut sim, 0, create(7, "web", 0)).expect("created");
        settle(&mut sim, &BTreeMap::from([(ServiceId(7), 1)]));
        sim.run_for(Duration::from_secs(5));
        let update = |version: u64, replicas: u64| Write::UpdateService {
            id: ServiceId(7),
            version,
            spec: spec("web", replicas, 0),
            rollback: false,
            credentials: CredentialsChange::Keep,
        };
        let holder = sim
            .holder_of(LeaseId::CATALOG)
            .expect("a manager orders writes");
        let with = (holder + 1) % 5;
        let others: Vec<usize> = (0..5).filter(|at| ![holder, with].contains(at)).collect();
        for &at in &others {
            for away in [holder, with] {
                sim.block(at, away);
                sim.block(away, at);
            }
        }
        submit(&mut sim, holder, update(version, 2)).expect_err("there is no quorum");
        let read = |sim: &Sim, at: usize| {
            let object = sim.hosts()[at]
                .control()
                .and_then(|control| control.store().service(ServiceId(7)))
                .expect("there");
            (object.index, object.spec.clone())
        };
        let (index, _) = read(&sim, with);
        submit(&mut sim, others[0], update(version, 3)).expect("acknowledged by the three");
        sim.unblock_all();
        sim.run_for(Duration::from_secs(10));
        // A client that has read two replicas writes an update, for instance one more label, with the index that it has
        // read.
        let won = submit(&mut sim, with, update(index, 2));
        sim.run_for(Duration::from_secs(5));
        lost += usize::from(won.is_ok() && read(&sim, others[0]).1 != spec("web", 3, 0));
    }
    assert_eq!(
        lost, 0,
        "of 10 acknowledged updates were overwritten by clients that had never seen them"
    );
}

/// The manager that orders writes and another one cannot reach each other. Both reach the third one.
#[test]
fn one_dead_link_stops_no_writes() {
    for seed in 0..10 {
        let mut sim = Sim::new(Options::new(seed, 3));
        let holder = sim
            .holder_of(LeaseId::CATALOG)
            .expect("a manager orders writes");
        let other = (holder + 1) % 3;
        sim.block(holder, other);
        sim.block(other, holder);
        for id in 1..=4 {
            let asked = sim.now().time;
            let created = submit(&mut sim, other, create(id, &format!("s{id}"), 0));
            assert!(created.is_ok(), "seed {seed}: write {id}: {created:?}");
            assert!(
                sim.now().time.since(asked) < Duration::from_secs(9),
                "seed {seed}: write {id} waited too long"
            );
            let is_there = |sim: &Sim| {
                let control = sim.hosts()[other].control();
                control.is_some_and(|control| control.store().service(ServiceId(id)).is_some())
            };
            assert!(
                sim.run_until(Duration::from_secs(3), is_there),
                "seed {seed}: the node that took the write does not have it"
            );
            sim.run_for(Duration::from_secs(2));
        }
        let troubles = sim.hosts()[other]
            .control()
            .map(|control| control.warnings().join("; "))
            .unwrap_or_default();
        assert!(troubles.contains("failed to reach node"), "{troubles}");
    }
}

/// Two of three disks are full. Writes that need space are refused for good, and writes that free space succeed.
#[test]
fn full_disks_take_what_frees_room_and_nothing_else() {
    for seed in 0..10 {
        let mut sim = Sim::new(Options::new(seed, 3));
        submit(&mut sim, 0, create(1, "filler", 0)).expect("created");
        settle(&mut sim, &BTreeMap::from([(ServiceId(1), 1)]));
        let holder = sim
            .holder_of(LeaseId::CATALOG)
            .expect("a manager orders writes");
        sim.full_disks.extend((0..3).filter(|at| *at != holder));
        let refused = submit(&mut sim, holder, create(2, "new", 0));
        assert_matches!(
            refused,
            Err(WriteError::Storage(_)),
            "seed {seed}: {refused:?}"
        );
        let removed = submit(&mut sim, holder, Write::RemoveService { id: ServiceId(1) });
        assert!(removed.is_ok(), "seed {seed}: {removed:?}");
        sim.full_disks.clear();
        settle(&mut sim, &BTreeMap::new());
    }
}

/// Wall clocks are only for display. Wrong ones must not change anything.
#[test]
fn clocks_that_jump_by_hours_change_nothing() {
    let mut sim = Sim::new(Options::new(1, 4));
    submit(&mut sim, 0, create(1, "web", 0)).expect("created");
    let wanted = BTreeMap::from([(ServiceId(1), 1)]);
    settle(&mut sim, &wanted);
    let running = |sim: &Sim| -> Vec<_> {
        sim.hosts()
            .iter()
            .flat_map(|host| host.running().collect::<Vec<_>>())
            .collect()
    };
    let before = running(&sim);
    for (at, hours) in [(0, 5), (1, -7), (2, 20_000), (0, -30), (3, 1)] {
        sim.set_time_of_day(at, hours);
        sim.run_for(Duration::from_secs(10));
        let version = sim.hosts()[at]
            .control()
            .and_then(|control| control.store().service(ServiceId(1)))
            .map(|object| object.index);
        let id = ServiceId(1);
        let version = version.expect("it is there");
        let spec = spec("web", 1, 9000 + at as u16);
        let credentials = CredentialsChange::Keep;
        submit(
            &mut sim,
            at % 3,
            Write::UpdateService {
                id,
                version,
                spec,
                rollback: false,
                credentials,
            },
        )
        .expect("updated");
    }
    settle(&mut sim, &wanted);
    assert_eq!(running(&sim).len(), before.len());
}

/// The first daemon had a write in its memory alone. If the second one got the answer that nothing is lacking, it would
/// take the service for one that was removed long ago, and so would everybody who believes it.
#[test]
fn a_restarted_node_gets_no_answer_that_was_meant_for_its_predecessor() {
    for seed in 0..10 {
        let mut sim = Sim::new(Options::new(seed, 3));
        let restarted = 1;
        let paused = 2;
        sim.run_for(Duration::from_secs(5));
        sim.full_disks.insert(restarted);
        submit(&mut sim, 0, create(7, "web", 0)).expect("created");
        sim.run_for(Duration::from_secs(1));
        sim.pause(paused);
        sim.reset(restarted, paused); // a new link begins with a comparison
        sim.run_for(Duration::from_millis(600));
        sim.crash_daemon(restarted);
        sim.full_disks.clear();
        sim.block(0, restarted);
        sim.start(restarted);
        sim.run_for(Duration::from_millis(20));
        sim.resume(paused);
        sim.run_for(Duration::from_secs(1));
        sim.end_faults();
        settle(&mut sim, &BTreeMap::from([(ServiceId(7), 1)]));
    }
}

/// Seeds of the rival clients, with all faults, that once broke a guarantee or never ended.
#[test]
fn seeds_that_were_broken_hold() {
    for (seed, what) in [
        (
            67,
            "a returned write was sent again at once, without an end",
        ),
        (
            399,
            "a write that was refused for want of room was done when another copy of it came",
        ),
        (
            1239,
            "after a power failure a node believed a manager that was as far behind, and started a replaced task",
        ),
        (
            5065,
            "a full disk did not note where a task had gone: after a power failure the one that was replaced started",
        ),
        (
            647,
            "the voters changed while a node compared its records with them, and it never started a task again",
        ),
        (
            2763,
            "a denied write was done when another copy of it came by way of a third manager",
        ),
        (
            5289,
            "two of three voters had full disks, and no write came that would have taken their slots along",
        ),
        (
            2900,
            "a disk had new voters and not their record: after a restart the keys were never replaced",
        ),
        (
            3781,
            "all managers that a worker knew were demoted while it was away, and it believed nobody",
        ),
        (
            1078,
            "the late refusal of a holder was taken for the answer to a write that was sent again and done",
        ),
    ] {
        println!("seed {seed}: {what}");
        run_one(Scenario::Rivals, Scenario::Rivals.options(seed));
    }
}
