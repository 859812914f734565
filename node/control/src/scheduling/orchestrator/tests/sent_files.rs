//! Tasks that mount files of a project without `:ro`.

use super::*;

/// Returns a world whose replicas share a volume of sent files on node 1.
fn with_sent_files(replicas: u32, is_written: bool) -> World {
    let mut world = World::new(3, &with_mount(replicas, "a"));
    (world.keeps_data, world.waits_for_data) = (true, true);
    world.settle();
    assert!(world.nodes_used().iter().all(|node| *node == 1));

    let node = world.cluster.nodes.get_mut(&NodeId(1)).unwrap();
    if is_written {
        node.volumes.insert("conf".to_owned(), None);
    } else {
        node.volumes.remove("conf");
        node.unwritten_volumes.insert("conf".to_owned());
    }
    world.settle();
    world
}

fn with_mount(replicas: u32, image: &str) -> String {
    let mounts = r#""Mounts":[{"Type":"volume","Source":"conf","Target":"/conf","VolumeOptions":{"Labels":{"shoal.stack.files":"a"}}}],"Image""#;
    node_loss::with_label(replicas, image, "shoal.volumes", "shared").replace(r#""Image""#, mounts)
}

#[test]
fn sent_files_tie_tasks_to_their_node_only_once_they_are_written() {
    for (replicas, is_written) in [(1, false), (1, true), (3, false), (3, true)] {
        for is_lost in [false, true] {
            let mut world = with_sent_files(replicas, is_written);
            if is_lost {
                world.set_failed(1, true);
            } else {
                world.set_availability(1, Availability::Drain);
            }
            world.settle_and_wait(5);

            let nodes = BTreeSet::from_iter(world.nodes_used());
            let want = if is_written { 1 } else { 2 };
            assert_eq!(nodes, [want].into(), "{replicas} {is_written} {is_lost}");
        }
    }
}

#[test]
fn a_successor_does_not_start_without_what_a_drained_task_wrote_while_it_stopped() {
    for is_of_image in [false, true] {
        let (mut world, old) = if is_of_image {
            (super::image_volumes::with_image_volume(false, ""), 2)
        } else {
            (with_sent_files(1, false), 1)
        };
        world.set_availability(old, Availability::Drain);
        world.settle();

        if is_of_image {
            world.keep_image_volume(old, true);
        } else {
            let node = world.cluster.nodes.get_mut(&NodeId(old)).unwrap();
            node.unwritten_volumes.clear();
            node.volumes.insert("conf".to_owned(), None);
        }
        world.settle_and_wait(5);
        assert_eq!(world.told_to_run.len(), 1, "{is_of_image}");

        world.set_availability(old, Availability::Active);
        world.settle_and_wait(5);
        assert_eq!(world.nodes_used(), [old], "{is_of_image}");
    }
}

#[test]
fn an_update_stays_with_files_that_may_have_just_been_written() {
    let mut world = with_sent_files(1, false);
    world.set(&with_mount(1, "b"));
    world.settle_and_wait(5);
    assert_eq!(
        (world.images(), world.nodes_used()),
        (vec!["b".to_owned()], vec![1])
    );
}
