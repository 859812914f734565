//! A container does not start while another one writes to its data.

use serde_json::json;
use shoal_protocol::spec::data::Sharing;
use shoal_protocol::spec::image_volumes::Owner;

use super::*;

/// Returns a task of the service with this number, whose name is `s` and that number.
fn writer(
    service: u128,
    slot: u32,
    source: &str,
    labels: &[(&str, &str)],
    sharing: Sharing,
) -> Assignment {
    let mut template = template(0);
    let kind = if source.starts_with('/') {
        "bind"
    } else {
        "volume"
    };
    let mount = json!({"Type": kind, "Source": source, "Target": "/data"});
    template.container_spec.mounts = vec![shoal_protocol::json::read_value(mount).unwrap()];

    let labels = labels
        .iter()
        .map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
    Assignment {
        service: ServiceId(service << 120),
        slot: SlotName::Replica(slot),
        template: Ok(Arc::new(template)),
        annotations: Ok(ServiceAnnotations {
            name: format!("s{service}"),
            labels: labels.collect(),
            sharing,
            ..ServiceAnnotations::default()
        }),
        ..wanted(TaskState::Running)
    }
}

/// Answers all calls but those that stop a container. Returns the tasks that were started.
fn start_all(agent: &mut Agent, container: &Running) -> Vec<TaskId> {
    let mut started = Vec::new();
    while let Some(action) = agent.poll_action() {
        let (task, report) = match action {
            AgentAction::Call(task, DriverCall::Prepare(_)) => {
                let container_id = "c".to_owned();
                (task, DriverReport::Prepared { container_id })
            }
            AgentAction::Call(task, DriverCall::Start(_)) => {
                started.push(task);
                (task, DriverReport::Started(container.clone()))
            }
            _ => continue,
        };
        agent.handle_report(task, report, at(1));
    }
    started
}

fn killed() -> DriverReport {
    DriverReport::Exited {
        code: 137,
        error: String::new(),
    }
}

#[test]
fn a_task_waits_for_other_writers_unless_sharing_was_asked_for() {
    use Sharing::{CommonStorage, Everything, Nothing};
    let slot = "db-{{.Task.Slot}}";
    let keeps = [("shoal.image-volumes", "keep")];
    let replaces = [("shoal.replaces", "s1")];
    let plain = |service, source| writer(service, 1, source, &[], Nothing);
    let removed = Assignment {
        desired: TaskState::Remove,
        ..plain(1, "db")
    };

    for (name, first, second, waits) in [
        ("its predecessor", plain(1, "db"), plain(1, "db"), true),
        (
            "a host directory",
            plain(1, "/srv/db"),
            plain(1, "/srv/db"),
            true,
        ),
        ("another volume", plain(1, "db"), plain(1, "other"), false),
        (
            "an image's volume",
            writer(1, 1, "aa", &keeps, Nothing),
            writer(1, 1, "bb", &keeps, Nothing),
            true,
        ),
        (
            "marked as shared",
            plain(1, "db"),
            writer(1, 1, "db", &[], Everything),
            false,
        ),
        (
            "replicas",
            plain(1, "db"),
            writer(1, 1, "db", &[], CommonStorage),
            false,
        ),
        (
            "a slot's own volume",
            plain(1, slot),
            writer(1, 1, slot, &[], CommonStorage),
            true,
        ),
        (
            "another slot",
            plain(1, "db"),
            writer(1, 2, "db", &[], Nothing),
            false,
        ),
        ("another service", plain(1, "db"), plain(2, "db"), false),
        (
            "a replaced service",
            plain(1, "db"),
            writer(2, 1, "db", &replaces, Nothing),
            true,
        ),
        (
            "its replacement",
            writer(2, 1, "db", &replaces, Nothing),
            plain(1, "db"),
            true,
        ),
        ("a removed task", removed, plain(2, "db"), true),
    ] {
        let volume = Owner::of(first.service, "s1", &BTreeMap::new()).volume("/image");
        let container = Running {
            keeps_data: true,
            unnamed_volumes: Some([("/image".to_owned(), volume)].into()),
            ..running(1)
        };
        let mut agent = listed_agent();
        let running_first = Assignment {
            desired: TaskState::Running,
            ..first.clone()
        };
        set(&mut agent, &[(1, running_first)], at(1));
        assert_eq!(start_all(&mut agent, &container), [TaskId(1)], "{name}");

        set(&mut agent, &[(1, first), (2, second)], at(1));
        assert_eq!(
            start_all(&mut agent, &container).is_empty(),
            waits,
            "{name}"
        );
        if waits {
            let (_, report) = agent.statuses().last().unwrap();
            assert_eq!(report.state, TaskState::Ready, "{name}");
            assert!(report.error.starts_with("waiting for its data"), "{name}");

            agent.handle_report(TaskId(1), killed(), at(1));
            assert_eq!(start_all(&mut agent, &container), [TaskId(2)], "{name}");
            assert_eq!(agent.statuses().last().unwrap().1.error, "", "{name}");
        }
    }
}

#[test]
fn of_two_new_writers_only_one_starts() {
    let mut agent = listed_agent();
    let task = writer(1, 1, "db", &[], Sharing::Nothing);
    set(&mut agent, &[(1, task.clone()), (2, task)], at(1));
    assert_eq!(start_all(&mut agent, &running(1)).len(), 1);
}

#[test]
fn a_kill_after_an_expired_lease_is_not_the_programs_failure() {
    let promotes = [("shoal.on-node-loss", "promote")];
    for (labels, expired, state) in [
        (&promotes[..], Some(95), TaskState::Rejected),
        (&promotes[..], Some(5), TaskState::Failed),
        (&promotes[..], None, TaskState::Failed),
        (&[], Some(95), TaskState::Failed),
    ] {
        let mut agent = listed_agent();
        set(
            &mut agent,
            &[(1, writer(1, 1, "db", labels, Sharing::Nothing))],
            at(1),
        );
        start_all(&mut agent, &running(1));
        if let Some(seconds) = expired {
            agent.note_expired_lease(at(seconds).time);
        }

        agent.handle_report(TaskId(1), killed(), at(100));
        let (_, report) = agent.statuses().next().unwrap();
        assert_eq!(report.state, state, "{labels:?} {expired:?}");
        assert_eq!(
            report.error.contains("watchdog"),
            state == TaskState::Rejected
        );
    }
}
