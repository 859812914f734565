//! Tasks that write to a directory which is not on their node's disks, such as NFS.

use super::homes::with_directory;
use super::*;

fn settled(spec: &str) -> World {
    let mut world = World::new(3, spec);
    world.waits_for_data = true;
    world.settle();
    world
}

#[test]
fn the_only_writer_does_not_start_elsewhere_while_it_may_still_run() {
    for (replicas, label, value, moves) in [
        (1, "a", "b", false),
        (1, "shoal.on-node-loss", "reschedule", true),
        (1, "shoal.volumes", "shared", true),
        (2, "a", "b", true),
    ] {
        for availability in [Availability::Active, Availability::Drain] {
            let mut world = settled(&with_directory(replicas, label, value));
            world.set_failed(1, true);
            world.set_availability(1, availability);
            world.settle_and_wait(5);

            let elsewhere = world.current().into_iter().filter(|(_, task)| {
                task.node != Some(NodeId(1)) && task.desired == TaskState::Running
            });
            let want = replicas as usize - usize::from(!moves);
            assert_eq!(
                elsewhere.count(),
                want,
                "{replicas} {label} {availability:?}"
            );
        }
    }
}

#[test]
fn the_only_writer_leaves_a_drained_node_that_is_up() {
    let mut world = settled(&with_directory(1, "a", "b"));
    world.set_availability(1, Availability::Drain);
    world.settle();
    assert_eq!(world.nodes_used(), [2]);
}
