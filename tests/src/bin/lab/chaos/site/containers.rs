//! Finds the stateless containers that serve, from what the kernel shows, and those that were stopped too early.

use std::fs;

use shoal_tests::lab::process;

/// A socket that listens on port 8000, as a line of `/proc/net/tcp` shows it. Source: proc_net(5).
const LISTENING: &str = ":1F40 00000000:0000 0A";

/// A stateless container that serves.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Container {
    pub(super) pid: i32,
    pub(super) service: String,
    slot: String,
}

/// Returns the processes of all containers of a node.
pub(super) fn processes(node_id: &str) -> Vec<i32> {
    process::of_tasks(node_id).into_values().flatten().collect()
}

/// Returns the workers that run on these nodes, and the web replicas that listen.
pub(super) fn serving(node_ids: &[String]) -> Vec<Container> {
    let pids: Vec<i32> = node_ids.iter().flat_map(|id| processes(id)).collect();
    pids.into_iter().filter_map(inspect).collect()
}

fn inspect(pid: i32) -> Option<Container> {
    let environment = fs::read_to_string(format!("/proc/{pid}/environ")).ok()?;
    let variable = |prefix: &str| {
        let mut variables = environment.split('\0');
        variables.find_map(|variable| variable.strip_prefix(prefix))
    };
    let service = variable("SHOAL_SERVICE_NAME=")?.to_owned();
    let slot = variable("SHOAL_TASK_SLOT=")?.to_owned();

    let is_serving = match service.as_str() {
        "web" => fs::read_to_string(format!("/proc/{pid}/net/tcp"))
            .ok()?
            .contains(LISTENING),
        "worker" => true,
        _ => false,
    };
    is_serving.then_some(Container { pid, service, slot })
}

/// Counts the containers that served `before`, and whose slot nothing serves `after`. The fault has ended `killed`.
pub(super) fn count_stopped(before: &[Container], after: &[Container], killed: &[i32]) -> usize {
    let is_stopped = |old: &&Container| {
        let shares_slot = |new: &Container| new.service == old.service && new.slot == old.slot;
        !killed.contains(&old.pid) && !after.iter().any(shares_slot)
    };
    before.iter().filter(is_stopped).count()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stop_counts_unless_a_successor_serves_or_the_fault_caused_it() {
        let container = |pid, service: &str, slot: &str| Container {
            pid,
            service: service.to_owned(),
            slot: slot.to_owned(),
        };
        let before = [container(1, "web", "1")];

        for (name, after, killed, want) in [
            (
                "it keeps running",
                vec![container(1, "web", "1")],
                vec![],
                0,
            ),
            (
                "its successor serves",
                vec![container(2, "web", "1")],
                vec![],
                0,
            ),
            ("the fault killed it", vec![], vec![1], 0),
            ("nothing serves", vec![], vec![2], 1),
            (
                "another slot serves",
                vec![container(2, "web", "2")],
                vec![],
                1,
            ),
            (
                "another service serves",
                vec![container(2, "worker", "1")],
                vec![],
                1,
            ),
        ] {
            assert_eq!(count_stopped(&before, &after, &killed), want, "{name}");
        }
    }
}
