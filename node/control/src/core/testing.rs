//! Test fixtures: the only manager of a new cluster, and a fake disk.

use std::collections::{BTreeMap, BTreeSet};

use shoal_protocol::credentials::token::{Role, RoleGrant};
use shoal_protocol::spec::Availability;
use shoal_protocol::value::{ClusterObject, NodeStatus};
use shoal_protocol::write::{WriteError, Written};
use shoal_protocol::{ClusterId, Key, NodeId, Now, Time, WallTime};

use super::boot::Boot;
use super::event::{Action, Event, PersistBatch, RequestId};
use super::{Control, bootstrap};
use crate::faults::Faults;
use crate::network::routes::EnginePorts;

/// The node whose decisions are tested.
pub(super) const ME: NodeId = NodeId(1);

/// Returns the only manager of a new cluster, just started.
pub(super) fn single_manager(status: NodeStatus) -> Control {
    Control::new(boot(status), at(0))
}

/// Returns the state with which the only manager of a new cluster starts.
pub(super) fn boot(status: NodeStatus) -> Boot {
    let cluster = ClusterObject::first(ClusterId(1), ME, String::new(), Vec::new(), WallTime(0));
    let (records, leases) =
        bootstrap::first_records(ME, Availability::Active, cluster, WallTime(0)).unwrap();
    Boot {
        me: ME,
        cluster: ClusterId(1),
        granted: RoleGrant::first(Role::Manager),
        incarnation: 1,
        records,
        leases: Some(leases),
        catalog: None,
        lost_changes: None,
        restarted: false,
        voter_timeout: std::time::Duration::from_secs(30),
        mesh_limit: crate::membership::topology::MESH_LIMIT_DEFAULT,
        status,
        engine_ports: EnginePorts::All,
        addresses: BTreeMap::new(),
        seed: 1,
        faults: Faults::default(),
    }
}

/// Returns the moment `ms` milliseconds after the start.
pub(super) fn at(ms: u64) -> Now {
    Now {
        time: Time(ms),
        wall: WallTime(0),
    }
}

/// A disk that may refuse records, but never leases.
#[derive(Default)]
pub(super) struct Disk {
    pub(super) is_full: bool,
    pub(super) keys: BTreeSet<Key>,
}

impl Disk {
    pub(super) fn write(&mut self, token: u64, batch: PersistBatch) -> Event {
        if self.is_full && batch.space.is_refused_when_full(!batch.records.is_empty()) {
            return Event::PersistFailed {
                token,
                error: "full".to_owned(),
            };
        }
        self.keys
            .extend(batch.records.iter().map(|record| record.key));
        Event::Persisted { token }
    }
}

/// Lets `ms` milliseconds pass. Returns the answers to users, and all other actions except writes to the disk.
pub(super) fn run_with_actions(
    control: &mut Control,
    disk: &mut Disk,
    from: u64,
    ms: u64,
) -> (Answers, Vec<Action>) {
    let mut answers = Vec::new();
    let mut others = Vec::new();
    for time in from..from + ms {
        control.handle_event(Event::Tick, at(time));
        while let Some(action) = control.poll_action() {
            match action {
                Action::Persist { token, batch } => {
                    let event = disk.write(token, *batch);
                    control.handle_event(event, at(time));
                }
                Action::Reply { request, result } => answers.push((request, result)),
                other => others.push(other),
            }
        }
    }
    (answers, others)
}

/// Lets `ms` milliseconds pass. Returns the answers to users.
pub(super) fn run(control: &mut Control, disk: &mut Disk, from: u64, ms: u64) -> Answers {
    run_with_actions(control, disk, from, ms).0
}

/// Answers to users' writes.
pub(super) type Answers = Vec<(RequestId, Result<Written, WriteError>)>;
