//! Random sequences of events, after which the desired tasks have to run.

use super::*;

#[derive(Debug, Clone)]
enum Step {
    Fail(u128),
    Return(u128),
    Availability(u128, Availability),
    Scale(u32),
    Image(bool),
    StartFirst(bool),
    End(usize, TaskState),
    Agents,
    Pass(u64),
    NewHolder,
}

fn any_step() -> impl Strategy<Value = Step> {
    let availability = prop_oneof![
        Just(Availability::Active),
        Just(Availability::Pause),
        Just(Availability::Drain)
    ];
    let end = prop_oneof![
        Just(TaskState::Complete),
        Just(TaskState::Failed),
        Just(TaskState::Rejected)
    ];
    prop_oneof![
        2 => (1u128..5).prop_map(Step::Fail),
        2 => (1u128..5).prop_map(Step::Return),
        1 => (1u128..5, availability).prop_map(|(node, availability)| Step::Availability(node, availability)),
        2 => (0u32..7).prop_map(Step::Scale),
        1 => any::<bool>().prop_map(Step::Image),
        1 => any::<bool>().prop_map(Step::StartFirst),
        2 => (0usize..7, end).prop_map(|(task, state)| Step::End(task, state)),
        4 => Just(Step::Agents),
        2 => (1u64..7000).prop_map(Step::Pass),
        1 => Just(Step::NewHolder),
    ]
}

proptest! {
    /// A slot whose task waits for a lost node never gets a second task, whatever fails and whichever holder plans.
    #[test]
    #[cfg_attr(not(feature = "long"), ignore = "slow without optimisation")]
    fn no_slot_runs_twice_with_the_wait_policy(steps in proptest::collection::vec(any_step(), 0..60)) {
        let mut world = World::new(4, &node_loss::with_label(1, "a", "shoal.on-node-loss", "wait"));
        for step in steps {
            match step {
                Step::Fail(node) => world.set_failed(node, true),
                Step::Return(node) => world.set_failed(node, false),
                Step::Availability(node, availability) => world.set_availability(node, availability),
                Step::Scale(count) => world.set(&node_loss::with_label(count, "a", "shoal.on-node-loss", "wait")),
                Step::Image(_) => world.set(&node_loss::with_label(2, "b", "shoal.on-node-loss", "wait")),
                Step::StartFirst(_) | Step::End(..) => {}
                Step::Agents => world.agents(),
                Step::Pass(millis) => world.pass(Duration::from_millis(millis)),
                Step::NewHolder => world.memory = Observations::default(),
            }
            world.plan();
            prop_assert!(replacement::at_once(&world) <= 1, "{:?}", world.slots);
        }
    }

    /// With stop-first order, no planned change makes a slot run twice, even if nodes are slow to act.
    #[test]
    #[cfg_attr(not(feature = "long"), ignore = "slow without optimisation")]
    fn with_stop_first_no_slot_runs_twice_unless_a_node_fails(
        steps in proptest::collection::vec(any_step(), 0..60),
    ) {
        let mut replicas = 3;
        let mut image = "a";
        let mut world = World::new(4, &spec(replicas, image, ""));
        for step in steps {
            match step {
                Step::Fail(_) => world.is_slow = true,
                Step::Return(_) => world.is_slow = false,
                Step::Availability(node, availability) => world.set_availability(node, availability),
                Step::Scale(count) => replicas = count,
                Step::Image(new) => image = if new { "b" } else { "a" },
                Step::StartFirst(_) | Step::End(..) => {}
                Step::Agents => world.agents(),
                Step::Pass(millis) => world.pass(Duration::from_millis(millis)),
                Step::NewHolder => world.memory = Observations::default(),
            }
            let spec = spec(replicas, image, "");
            if world.desired.as_ref().unwrap().spec != ServiceSpec::read(&spec).unwrap() {
                world.set(&spec);
            }
            world.plan();
            prop_assert!(replacement::at_once(&world) <= 1, "{:?}", world.slots);
        }
    }

    /// After any sequence of events a plan that was applied leaves nothing to do, and once events stop the desired
    /// tasks run.
    #[test]
    #[cfg_attr(not(feature = "long"), ignore = "slow without optimisation")]
    fn plans_are_idempotent_and_converge(steps in proptest::collection::vec(any_step(), 0..60), global: bool) {
        converges(steps, global)?;
    }
}

fn converges(steps: Vec<Step>, global: bool) -> Result<(), TestCaseError> {
    let mut replicas = 3;
    let mut image = "a";
    let mut order = "stop-first";
    let text = |replicas: u32, image: &str, order: &str| {
        let mode = if global {
            r#""Global":{}"#.to_owned()
        } else {
            format!(r#""Replicated":{{"Replicas":{replicas}}}"#)
        };
        format!(
            r#"{{"Name":"web","TaskTemplate":{{"ContainerSpec":{{"Image":"{image}"}},"Resources":{{"Reservations":{{"MemoryBytes":300000000}}}}}},"Mode":{{{mode}}},"UpdateConfig":{{"Parallelism":1,"FailureAction":"continue","Order":"{order}"}}}}"#
        )
    };
    let mut world = World::new(4, &text(replicas, image, order));
    for step in steps {
        match step {
            Step::Fail(node) => world.set_failed(node, true),
            Step::Return(node) => world.set_failed(node, false),
            Step::Availability(node, availability) => world.set_availability(node, availability),
            Step::Scale(count) => replicas = count,
            Step::Image(new) => image = if new { "b" } else { "a" },
            Step::StartFirst(first) => order = if first { "start-first" } else { "stop-first" },
            Step::End(position, state) => {
                let task = world
                    .current()
                    .get(position)
                    .and_then(|(_, task)| Some((task.node?, task.id)));
                if let Some(key) = task
                    && world
                        .reports
                        .get(&key)
                        .is_some_and(|old| !old.state.is_terminal())
                {
                    world.reports.insert(key, report(state, ""));
                }
            }
            Step::Agents => world.agents(),
            Step::Pass(millis) => world.pass(Duration::from_millis(millis)),
            Step::NewHolder => world.memory = Observations::default(),
        }
        let spec = text(replicas, image, order);
        if world.desired.as_ref().unwrap().spec != ServiceSpec::read(&spec).unwrap() {
            world.set(&spec);
        }
        world.plan();
        // At most one task that serves, one on a lost node, and one that waits for a node.
        prop_assert!(
            world.slots.values().all(|slot| slot.current().count() <= 3),
            "{:?}",
            world.slots
        );
        for node in world.cluster.nodes.values() {
            prop_assert!(node.usage.memory_bytes <= node.memory_bytes);
        }
    }
    for node in 1..5 {
        world.set_failed(node, false);
        world.set_availability(node, Availability::Active);
    }
    world.settle_and_wait(60);
    let want = if global { 4 } else { replicas as usize };
    prop_assert_eq!(world.current().len(), want, "{:?}", world.slots);
    let running = world
        .reports
        .values()
        .filter(|report| report.state == TaskState::Running)
        .count();
    prop_assert_eq!(running, want, "{:?}", world.slots);
    prop_assert!(world.images().iter().all(|used| used == image));
    prop_assert!(
        world
            .progress
            .is_none_or(|progress| progress.state == UpdateState::Completed)
    );
    prop_assert!(world.slots.values().all(|slot| slot.tasks.len() <= 6));
    Ok(())
}

#[test]
fn a_service_scaled_to_zero_during_node_loss_scales_up_again() {
    use Step::{Agents, Fail, Scale, StartFirst};
    let drain = Step::Availability(2, Availability::Drain);
    let steps = vec![
        Fail(1),
        Agents,
        drain,
        Fail(3),
        Scale(2),
        Agents,
        StartFirst(true),
        Scale(0),
        Scale(2),
    ];
    converges(steps, false).unwrap();
}

#[test]
fn a_successor_takes_the_place_of_one_running_task_only() {
    use Step::{Agents, Fail, Image, Scale, StartFirst};
    let two_run = [
        Fail(1),
        Scale(2),
        Fail(3),
        StartFirst(true),
        Agents,
        Image(true),
        Scale(3),
        Fail(4),
        Agents,
    ];
    converges(
        [&two_run[..], &[StartFirst(false), Image(false)]].concat(),
        false,
    )
    .unwrap();
}

#[test]
fn a_successor_takes_the_place_of_a_task_that_still_ends_on_a_returned_node() {
    use Step::{Agents, Fail, Return, StartFirst};
    let drain = |node| Step::Availability(node, Availability::Drain);
    converges(
        vec![
            drain(2),
            Agents,
            Fail(3),
            Agents,
            drain(4),
            drain(1),
            StartFirst(true),
            Return(3),
        ],
        false,
    )
    .unwrap();
}

#[test]
fn a_successor_that_is_cancelled_in_its_first_plan_frees_no_memory_of_its_predecessor() {
    use Step::{Agents, End, Fail, Image, Return, Scale, StartFirst};
    let update = [
        Image(true),
        Fail(1),
        Scale(6),
        Fail(2),
        StartFirst(true),
        Agents,
        Image(false),
    ];
    let loss = [
        End(2, TaskState::Complete),
        Agents,
        Fail(4),
        Scale(4),
        Return(4),
    ];
    converges(
        [
            &update[..],
            &loss,
            &[StartFirst(false), Image(true), Fail(4)],
        ]
        .concat(),
        false,
    )
    .unwrap();
}
