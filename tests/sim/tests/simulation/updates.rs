//! Updates and jobs, also while their holder dies.

use super::*;

/// Updates a service with four tasks to `image`. The holder of its shard dies after `until_crash` and comes back 3 s
/// later. Returns the final state of the update and the images that the tasks run.
fn update_without_its_holder(
    seed: u64,
    image: &str,
    until_crash: Duration,
) -> (UpdateState, Vec<String>) {
    let mut sim = Sim::new(Options::new(seed, 5));
    let web = service(&mut sim, 0, 7, 4);
    settle(&mut sim, &BTreeMap::from([(web, 4)]));
    change(&mut sim, 0, web, |spec| {
        spec["TaskTemplate"]["ContainerSpec"]["Image"] = image.into();
        spec["UpdateConfig"] = serde_json::json!({"Parallelism": 1, "Monitor": 500_000_000, "FailureAction": "rollback"});
        spec["RollbackConfig"] = serde_json::json!({"Parallelism": 1, "Monitor": 500_000_000});
    });
    sim.run_for(until_crash);
    let holder = sim.holder_of(LeaseId::of_service(web));
    if let Some(holder) = holder {
        sim.crash_daemon(holder);
        sim.run_for(Duration::from_secs(3));
        sim.start(holder);
    }
    let progress = |sim: &Sim| {
        sim.hosts()[0]
            .control()
            .and_then(|control| control.store().progress(web).cloned())
    };
    let is_over = |sim: &Sim| {
        let ends = [
            UpdateState::Completed,
            UpdateState::Paused,
            UpdateState::RollbackCompleted,
        ];
        progress(sim).is_some_and(|progress| ends.contains(&progress.state))
    };
    assert!(
        sim.run_until(Duration::from_secs(120), is_over),
        "seed {seed}: {:?}",
        progress(&sim)
    );
    settle(&mut sim, &BTreeMap::from([(web, 4)]));
    let control = sim.hosts()[0].control().expect("it runs");
    let image_of = |task: &SlotTask| -> String {
        let template = control.store().template(web, task).expect("it is there");
        let template: serde_json::Value = serde_json::from_str(template).expect("it was JSON");
        template["ContainerSpec"]["Image"]
            .as_str()
            .unwrap_or_default()
            .to_owned()
    };
    let slots = control.store().slots(web);
    let images = slots.flat_map(|(_, slot)| slot.current().map(image_of).collect::<Vec<_>>());
    (progress(&sim).expect("just seen").state, images.collect())
}

#[test]
fn an_update_continues_when_its_holder_dies_at_any_moment() {
    for seed in 0..40 {
        let until_crash = Duration::from_millis(seed * 100);
        let (state, images) = update_without_its_holder(seed, "better", until_crash);
        assert_eq!(
            (state, images),
            (UpdateState::Completed, vec!["better".to_owned(); 4]),
            "seed {seed}"
        );
    }
}

#[test]
fn a_failing_update_is_rolled_back_when_its_holder_dies_at_any_moment() {
    for seed in 0..40 {
        let until_crash = Duration::from_millis(seed * 100);
        let (state, images) = update_without_its_holder(seed, Program::Broken.image(), until_crash);
        assert_eq!(
            (state, images),
            (UpdateState::RollbackCompleted, vec!["fake".to_owned(); 4]),
            "seed {seed}"
        );
    }
}

/// Whatever replaces tasks by plan, those that run are left alone while no node can get the image, also by the next
/// holder.
#[test]
fn nothing_that_runs_is_stopped_for_what_cannot_be_prepared() {
    let image = |image: &'static str| {
        move |sim: &mut Sim, web| {
            change(sim, 0, web, |spec| {
                spec["TaskTemplate"]["ContainerSpec"]["Image"] = image.into()
            })
        }
    };
    let set = |sim: &mut Sim, nodes: std::ops::Range<usize>, availability| {
        for node in nodes {
            sim.change_node(0, node, |spec| spec.availability = availability);
        }
    };
    let drain = |sim: &mut Sim, _: ServiceId| {
        set(sim, 0..5, Availability::Drain);
        sim.run_for(Duration::from_secs(1));
        set(sim, 0..2, Availability::Active);
    };
    let constrain = |sim: &mut Sim, web| {
        let constraints = serde_json::json!(["node.role==worker"]);
        change(sim, 0, web, |spec| {
            spec["TaskTemplate"]["Placement"]["Constraints"] = constraints
        });
    };
    type Change<'a> = (&'a str, &'a dyn Fn(&mut Sim, ServiceId));
    let changes: [Change<'_>; 3] = [
        ("an update", &image("typo")),
        ("a drain", &drain),
        ("a changed constraint", &constrain),
    ];
    for (name, change) in changes {
        for seed in 0..10 {
            let mut sim = Sim::new(Options::new(seed, 5));
            let web = service(&mut sim, 0, 7, 4);
            settle(&mut sim, &BTreeMap::from([(web, 4)]));
            let running = |sim: &Sim| -> BTreeSet<_> {
                sim.hosts().iter().flat_map(|host| host.running()).collect()
            };
            let before = running(&sim);
            sim.missing_images = BTreeSet::from(["fake", "typo"]);
            change(&mut sim, web);
            sim.run_for(Duration::from_millis(seed * 300));
            if let Some(holder) = sim.holder_of(LeaseId::of_service(web)) {
                sim.crash_daemon(holder);
                sim.run_for(Duration::from_millis(500));
                sim.start(holder);
            }
            sim.run_for(Duration::from_secs(30));
            assert_eq!(running(&sim), before, "{name}, seed {seed}");
            sim.missing_images.clear();
            image("fake")(&mut sim, web);
            set(&mut sim, 0..5, Availability::Active);
            settle(&mut sim, &BTreeMap::from([(web, 4)]));
        }
    }
}

/// Runs a job of eight tasks, three at a time, while the holder of its shard dies. If `machine` is true, its containers
/// die with it. Otherwise its daemon is back before the node counts as failed, and its containers keep running. Returns
/// the number of containers that completed.
fn job_without_its_holder(seed: u64, machine: bool) -> usize {
    let mut sim = Sim::new(Options::new(seed, 5));
    let job = ServiceId(7);
    let spec = serde_json::json!({
        "Name": "job",
        "TaskTemplate": {"ContainerSpec": {"Image": Program::Job.image()}, "RestartPolicy": {"Delay": 1_000_000}},
        "Mode": {"ReplicatedJob": {"TotalCompletions": 8, "MaxConcurrent": 3}},
    });
    sim.request(
        0,
        Write::CreateService {
            id: job,
            spec: spec.to_string(),
            credentials: None,
        },
    );
    let go_on = |sim: &mut Sim, millis: u64| {
        for _ in 0..millis / 10 {
            sim.run_for(Duration::from_millis(10));
            let at_work: usize = sim.hosts().iter().map(|host| host.running().count()).sum();
            assert!(at_work <= 3, "seed {seed}: {at_work} at once");
            assert!(sim.completions(job) <= 8, "seed {seed}");
        }
    };
    go_on(&mut sim, 100 + seed * 100);
    if let Some(holder) = sim.holder_of(LeaseId::of_service(job)) {
        sim.crash(holder, machine);
        go_on(&mut sim, if machine { 4_000 } else { 300 });
        sim.start(holder);
    }
    go_on(&mut sim, 20_000);
    settle(&mut sim, &BTreeMap::from([(job, 8)]));
    assert_eq!(sim.completions(job), 8, "seed {seed}");
    sim.hosts()
        .iter()
        .map(|host| host.containers_completed)
        .sum()
}

#[test]
fn a_job_completes_when_its_holders_daemon_dies_at_any_moment() {
    for seed in 0..40 {
        assert_eq!(
            job_without_its_holder(seed, false),
            8,
            "seed {seed}: what is done is not done again"
        );
    }
}

#[test]
fn a_job_completes_when_its_holders_machine_dies_at_any_moment() {
    for seed in 0..40 {
        // If a container ends just before its machine dies, no other node learns of it.
        assert!(job_without_its_holder(seed, true) >= 8, "seed {seed}");
    }
}

/// Updates a service with six tasks, `parallelism` at a time, to an image that crashes after two seconds. Scales it to
/// seven tasks after `until_scaled`. Returns the final state of the update, and the number of tasks that it left alone.
fn crash_in_an_update(
    seed: u64,
    action: &str,
    parallelism: usize,
    until_scaled: Option<Duration>,
) -> (UpdateState, usize) {
    let mut sim = Sim::new(Options::new(seed, 5));
    let web = service(&mut sim, 0, 7, 6);
    settle(&mut sim, &BTreeMap::from([(web, 6)]));
    let running =
        |sim: &Sim| -> BTreeSet<_> { sim.hosts().iter().flat_map(|host| host.running()).collect() };
    let before = running(&sim);
    change(&mut sim, 0, web, |spec| {
        spec["TaskTemplate"]["ContainerSpec"]["Image"] = Program::Crashing.image().into();
        spec["UpdateConfig"] =
            serde_json::json!({"Parallelism": parallelism, "FailureAction": action});
    });
    if let Some(after) = until_scaled {
        sim.run_for(after);
        scale(&mut sim, 0, web, 7);
    }
    let state = |sim: &Sim| Some(sim.hosts()[0].control()?.store().progress(web)?.state);
    let is_over = |sim: &Sim| {
        matches!(
            state(sim),
            Some(UpdateState::Paused | UpdateState::RollbackCompleted | UpdateState::Completed)
        )
    };
    assert!(
        sim.run_until(Duration::from_secs(60), is_over),
        "seed {seed}: {:?}",
        state(&sim)
    );
    if action == "rollback" {
        settle(
            &mut sim,
            &BTreeMap::from([(web, if until_scaled.is_some() { 7 } else { 6 })]),
        );
    }
    sim.run_for(Duration::from_secs(20)); // it stays so
    (
        state(&sim).expect("just seen"),
        before.intersection(&running(&sim)).count(),
    )
}

#[test]
fn an_image_that_crashes_after_two_seconds_costs_one_batch() {
    for (action, end) in [
        ("pause", UpdateState::Paused),
        ("rollback", UpdateState::RollbackCompleted),
    ] {
        for parallelism in [1, 2] {
            for seed in 0..3 {
                let got = crash_in_an_update(seed, action, parallelism, None);
                assert_eq!(
                    got,
                    (end, 6 - parallelism),
                    "seed {seed}, {action}, {parallelism} at a time"
                );
            }
        }
    }
}

#[test]
fn an_update_is_watched_when_the_service_is_scaled_meanwhile() {
    for (action, end) in [
        ("pause", UpdateState::Paused),
        ("rollback", UpdateState::RollbackCompleted),
    ] {
        for seed in 0..6 {
            // The first task of the new version crashes after two seconds at the earliest.
            let until_scaled = Duration::from_millis(seed * 350);
            let got = crash_in_an_update(seed, action, 1, Some(until_scaled));
            assert_eq!(got, (end, 5), "seed {seed}, {action}");
        }
    }
}
