//! What has to hold when nobody watches: one writer, warnings before a loss, and promotions that give way.

use super::*;

const ON_WORKERS: [&str; 1] = ["node.role==worker"];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Daemon {
    Running,
    Paused,
    Killed,
    Restarted,
}

impl Run {
    /// Lets time pass, and fails if two nodes write at once.
    fn advance_with_one_writer(&mut self, seconds: u64, context: &str) {
        for _ in 0..seconds * 4 {
            self.tick();
            assert!(self.writers().len() <= 1, "two writers: {context}");
        }
    }

    fn tasks(&self, host: usize) -> Vec<shoal_protocol::TaskId> {
        self.sim.hosts()[host].running().collect()
    }
}

#[test]
fn a_primary_that_is_cut_off_stops_before_its_standby_begins() {
    let daemons = [
        Daemon::Running,
        Daemon::Paused,
        Daemon::Killed,
        Daemon::Restarted,
    ];
    for (seed, daemon) in (0..8).zip(daemons.into_iter().cycle()) {
        let mut run = if seed < 4 {
            Run::new(seed, 3, create("promote", &[]))
        } else {
            Run::new(seed, 5, create("promote", &ON_WORKERS))
        };
        let (_, [primary, standby]) = run.record();
        let context = format!("{daemon:?}, seed {seed}");

        run.sim.set_clock_rates();
        run.sim.cut(primary);
        match daemon {
            Daemon::Running => {}
            Daemon::Paused => run.sim.pause(primary),
            Daemon::Killed | Daemon::Restarted => run.sim.crash_daemon(primary),
        }
        run.advance_with_one_writer(8, &context);
        if daemon == Daemon::Restarted {
            run.sim.start(primary);
        }
        run.advance_with_one_writer(50, &context);
        assert_eq!(run.writers(), [standby], "{context}");

        run.sim.end_faults();
        run.advance_with_one_writer(20, &context);
        run.settle();
    }
}

#[test]
fn a_promotion_by_hand_waits_for_the_lease_too() {
    let mut run = Run::new(1, 5, create("promote", &ON_WORKERS));
    let (_, [primary, standby]) = run.record();
    run.sim.cut(primary);
    run.promote(0, true);
    run.advance_with_one_writer(30, "by hand");
    assert_eq!(run.writers(), [standby]);
}

#[test]
fn the_loss_of_the_managers_or_of_the_standby_alone_stops_no_database() {
    let mut run = Run::new(1, 5, create("promote", &ON_WORKERS));
    let (_, [primary, standby]) = run.record();
    let tasks = run.tasks(primary);

    for lost in [vec![0, 1, 2], vec![standby]] {
        lost.iter().for_each(|host| run.sim.crash_machine(*host));
        run.advance(60);
        run.sim.crash_daemon(primary);
        run.advance(2);
        run.sim.start(primary);
        run.advance(60);
        assert_eq!(run.tasks(primary), tasks, "without {lost:?}");

        run.sim.end_faults();
        run.settle();
    }
}

#[test]
fn a_database_that_waits_for_its_node_continues_when_that_is_cut_off() {
    let mut run = Run::new(1, 5, create("wait", &ON_WORKERS));
    let (_, [primary, _]) = run.record();
    run.sim.cut(primary);
    run.advance(90);
    assert_eq!(run.writers(), [primary]);
}

#[test]
fn what_prevents_a_promotion_is_a_warning_before_the_loss() {
    let damage = VolumeCheck {
        damage: "./file differs".to_owned(),
        ..VolumeCheck::default()
    };
    let obstacle = VolumeCheck {
        obstacle: "could not start db".to_owned(),
        ..VolumeCheck::default()
    };
    for (check, want) in [
        (damage, "is damaged: ./file differs"),
        (obstacle, "could not start db"),
    ] {
        let mut run = Run::new(1, 5, create("promote", &ON_WORKERS));
        let (_, [primary, standby]) = run.record();
        run.sim
            .storage_mut(standby)
            .checks
            .insert("db".to_owned(), check);
        run.advance(5);
        assert!(run.problems().contains(want), "{}", run.problems());

        run.sim.crash_machine(primary);
        run.advance(60);
        assert_eq!(run.record().1, [primary, standby], "{want}");
    }
}

#[test]
fn a_primary_that_the_quorum_needs_is_a_warning() {
    let mut run = Run::new(1, 3, create("promote", &[]));
    let (_, pair) = run.record();
    run.sim
        .crash_machine((0..3).find(|host| !pair.contains(host)).unwrap());
    run.advance(30);
    assert!(
        run.problems().contains("no quorum without node"),
        "{}",
        run.problems()
    );
}

#[test]
fn a_promotion_whose_task_never_ran_gives_way_to_the_returning_volume() {
    let mut run = Run::new(1, 5, create("promote", &ON_WORKERS));
    let (_, [primary, standby]) = run.record();
    run.sim.storage_mut(standby).refuses_tasks = true;
    run.sim.cut(primary);
    run.advance(60);
    assert_eq!(
        (run.record().1, run.writers()),
        ([standby, primary], vec![])
    );

    run.sim.end_faults();
    run.settle();
    assert_eq!(run.writers(), [primary]);
    assert_eq!(
        run.sim.storage_mut(primary).volumes["db"].rows.len() as u64,
        run.rows
    );
}

#[test]
fn the_volumes_of_a_stack_on_one_node_share_a_moment_and_a_standby() {
    let mut sim = Sim::new(Options::new(1, 5));
    let names = ["db", "uploads"];
    sim.storage_mut(3)
        .volumes
        .extend(names.map(|name| (name.to_owned(), Volume::default())));
    let pass = |sim: &mut Sim| {
        for _ in 0..120 {
            sim.run_for(TICK);
            sim.step_volumes();
        }
    };
    for (id, name) in (1..).zip(names) {
        pass(&mut sim);
        let mut spec = shoal_sim::spec(name, 1, 0);
        spec["TaskTemplate"]["ContainerSpec"]["Mounts"] =
            json!([{"Type": "volume", "Source": name, "Target": "/data"}]);
        spec["Labels"] = json!({"shoal.standby": "1s", shoal_protocol::spec::LABEL_STACK: "shop"});
        sim.request(
            0,
            Write::CreateService {
                id: ServiceId(id),
                spec: spec.to_string(),
                credentials: None,
            },
        );
    }
    pass(&mut sim);

    let mut copies = sim.hosts().iter().map(|host| &host.storage.copies);
    let copies = copies.find(|copies| !copies.is_empty()).unwrap();
    assert_eq!(copies["db"].0.cycle, copies["uploads"].0.cycle);
}

impl Run {
    /// Returns the seconds until only this host writes.
    fn seconds_until_writer(&mut self, host: usize) -> u64 {
        for seconds in 0..200 {
            if self.writers() == [host] {
                return seconds;
            }
            self.advance_with_one_writer(1, "during a failover");
        }
        panic!("host {host} never took over: {}", self.problems());
    }
}

fn with_patience(patience: &str) -> Write {
    let mut write = create("promote", &[]);
    if let Write::CreateService { spec, .. } = &mut write {
        *spec = spec.replace(r#""2s""#, &format!(r#""{patience}""#));
    }
    write
}

#[test]
fn a_database_whose_disk_hangs_or_fills_fails_over() {
    for (seed, is_full) in [(1, false), (2, true)] {
        let mut run = Run::new(seed, 3, with_patience("30s"));
        let (_, [primary, standby]) = run.record();
        if is_full {
            run.sim.full_disks.insert(primary);
        } else {
            run.sim.hang_disk(primary);
        }
        assert!(run.seconds_until_writer(standby) <= 60);

        run.sim.end_faults();
        run.advance_with_one_writer(30, "after the repair");
        run.settle();
    }
}

#[test]
fn a_database_that_waits_for_a_hung_disk_is_promoted_by_the_command_that_status_gives() {
    let mut run = Run::new(1, 3, create("wait", &[]));
    let (_, [primary, standby]) = run.record();
    run.sim.hang_disk(primary);
    run.advance(90);
    assert_eq!(run.writers(), [primary]);
    assert!(run.problems().contains("run 'shoal volume promote db'"));

    run.promote(standby, false);
    run.advance(15);
    assert!(run.writers().contains(&standby));
}

#[test]
fn a_restart_that_outlasts_the_lease_is_followed_by_the_promotion() {
    let mut run = Run::new(1, 3, with_patience("10s"));
    let (_, [primary, standby]) = run.record();
    run.sim.stop_daemon(primary, false);
    assert!(run.seconds_until_writer(standby) <= 18);
}

#[test]
fn a_database_whose_copy_is_late_is_not_stopped() {
    let mut run = Run::new(1, 3, create("promote", &[]));
    let (_, [primary, standby]) = run.record();
    let third = 3 - primary - standby;
    run.sim.hang_disk(standby);
    run.sim.full_disks.insert(third);
    run.advance(60);

    run.sim.stop_daemon(primary, false);
    run.advance(90);
    assert_eq!(run.writers(), [primary]);
}

#[test]
fn replacing_the_dead_voter_does_not_delay_the_failover() {
    let mut run = Run::new(1, 5, with_patience("35s"));
    let (_, [primary, standby]) = run.record();
    run.sim.crash_machine(primary);
    assert!(run.seconds_until_writer(standby) <= 45);
}

#[test]
fn a_copy_is_promoted_after_a_long_power_failure_of_all() {
    for seed in 0..3 {
        let mut run = Run::new(seed, 3, create("promote", &[]));
        run.advance(5);
        let (_, [primary, standby]) = run.record();

        run.sim.crash_all();
        run.advance(600);
        (0..3)
            .filter(|host| *host != primary)
            .for_each(|host| run.sim.start(host));
        run.advance_with_one_writer(90, "after the power failure");
        assert_eq!(run.writers(), [standby], "seed {seed}");
    }
}
