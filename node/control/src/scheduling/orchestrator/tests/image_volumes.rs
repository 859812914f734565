//! A single replica that keeps a volume of its image, and may be a database or a cache.

use super::*;

/// Returns a world whose task runs on node 2. `labels` continue the JSON object of the service's labels.
pub(super) fn with_image_volume(has_files: bool, labels: &str) -> World {
    let labels = format!(r#""Labels":{{"shoal.image-volumes":"keep"{labels}}},"Name""#);
    let mut world = World::new(2, &spec(1, "a", "").replace(r#""Name""#, &labels));
    world.waits_for_data = true;
    world.keep_image_volume(2, has_files);
    world.settle();
    assert_eq!(world.nodes_used(), [2]);
    world
}

#[test]
fn a_task_with_files_waits_out_a_crash_or_a_reboot() {
    for has_rebooted in [false, true] {
        let mut world = with_image_volume(true, "");
        if has_rebooted {
            world.end(1, TaskState::Failed, "the machine shut down");
        }
        world.set_failed(2, true);
        for seconds in [0, 10, 3600] {
            world.pass(Duration::from_secs(seconds));
            world.settle();
            assert!(!world.nodes_used().contains(&1));
        }

        world.set_failed(2, false);
        world.settle_and_wait(5);
        assert_eq!(world.nodes_used(), [2]);
    }
}

#[test]
fn the_wait_depends_on_the_files_unless_a_label_sets_it() {
    for (has_files, labels, want) in [
        (true, "", None),
        (true, r#","shoal.on-node-loss":"reschedule""#, Some(30)),
        (false, "", Some(0)),
        (true, r#","shoal.patience":"0s""#, Some(0)),
        (false, r#","shoal.patience":"10s""#, Some(10)),
        (true, r#","shoal.on-node-loss":"wait""#, None),
    ] {
        let mut world = with_image_volume(has_files, labels);
        let failed_at = world.now.time;
        world.set_failed(2, true);
        world.settle_and_wait(5);

        let waited = world.now.time.since(failed_at).as_secs();
        let moved_after = (world.nodes_used() == [1]).then_some(waited);
        assert_eq!(moved_after, want, "{has_files} {labels}");
    }
}

#[test]
fn a_drain_moves_a_task_only_if_its_volume_is_empty() {
    for (has_files, is_lost) in [(true, false), (true, true), (false, false), (false, true)] {
        let mut world = with_image_volume(has_files, "");
        world.set_failed(2, is_lost);
        world.set_availability(2, Availability::Drain);
        world.settle_and_wait(5);

        assert_eq!(
            world.nodes_used().contains(&1),
            !has_files,
            "{has_files} {is_lost}"
        );
    }
}
