//! Drives one node's decisions by hand: events and the time go in, actions come out. Needs no thread, clock or disk.
//!
//! Run with `cargo run --example one_node`.

use std::collections::BTreeMap;
use std::time::Duration;

use shoal_control::core::{Action, Boot, Control, Event, bootstrap};
use shoal_control::faults::Faults;
use shoal_control::network::routes::EnginePorts;
use shoal_control::task::{DriverCall, DriverReport, Running};
use shoal_protocol::credentials::token::{Role, RoleGrant};
use shoal_protocol::spec::Availability;
use shoal_protocol::value::{ClusterObject, NodeStatus};
use shoal_protocol::write::Write;
use shoal_protocol::{ClusterId, NodeId, Now, ServiceId, Time, WallTime};

fn main() {
    let spec =
        r#"{"Name": "web", "TaskTemplate": {"ContainerSpec": {"Image": "nginx"}}}"#.to_owned();
    let write = Write::CreateService {
        id: ServiceId(7),
        spec,
        credentials: None,
    };

    let mut control = Control::new(first_manager(), at(0));
    control.handle_event(Event::ContainersFound(Vec::new()), at(0)); // the driver has no containers yet
    control.handle_event(Event::Request { request: 1, write }, at(0)); // waits until the node may order writes

    for ms in (0..1_000).step_by(100) {
        control.handle_event(Event::Tick, at(ms));
        while let Some(action) = control.poll_action() {
            println!("{ms:>5} ms  {}", summarize(&action));

            // In the daemon, a shell performs each action. Here every action succeeds at once.
            let done = match action {
                Action::Persist { token, .. } => Event::Persisted { token },
                Action::Driver {
                    task,
                    call: DriverCall::Prepare(_),
                } => Event::Driver {
                    task,
                    report: DriverReport::Prepared {
                        container_id: "c1".to_owned(),
                    },
                },
                Action::Driver {
                    task,
                    call: DriverCall::Start(_),
                } => Event::Driver {
                    task,
                    report: DriverReport::Started(running()),
                },
                _ => continue,
            };
            control.handle_event(done, at(ms));
        }
    }
}

fn at(ms: u64) -> Now {
    Now {
        time: Time(ms),
        wall: WallTime(0),
    }
}

/// Returns the truncated debug output of an action, or only the keys of a batch.
fn summarize(action: &Action) -> String {
    let text = match action {
        Action::Persist { batch, .. } => {
            let keys: Vec<_> = batch.records.iter().map(|record| record.key).collect();
            format!("Persist {keys:?}")
        }
        other => format!("{other:?}"),
    };
    text.chars().take(110).collect()
}

fn running() -> Running {
    Running {
        container_id: "c1".to_owned(),
        pid: 1,
        address: None,
        started: WallTime(0),
        health: None,
        keeps_data: false,
        unnamed_volumes: None,
    }
}

/// Returns the state with which the first manager of a new cluster starts.
fn first_manager() -> Boot {
    let me = NodeId(1);
    let cluster = ClusterObject::first(ClusterId(1), me, String::new(), Vec::new(), WallTime(0));
    let (records, leases) =
        bootstrap::first_records(me, Availability::Active, cluster, WallTime(0))
            .expect("small records can be encoded");

    Boot {
        me,
        cluster: ClusterId(1),
        granted: RoleGrant::first(Role::Manager),
        incarnation: 1,
        records,
        leases: Some(leases),
        catalog: None,
        lost_changes: None,
        restarted: false,
        voter_timeout: Duration::from_secs(30),
        mesh_limit: shoal_control::membership::topology::MESH_LIMIT_DEFAULT,
        status: NodeStatus::default(),
        engine_ports: EnginePorts::All,
        addresses: BTreeMap::new(),
        seed: 1,
        faults: Faults::default(),
    }
}
