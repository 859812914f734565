//! What is left to the client: it locks the stack, submits a release, and reads what the cluster has stored about it.

use serde_json::json;
use shoal_control::core::RequestId;
use shoal_control::state::store::Store;
use shoal_protocol::docker_api::{ServiceState, ServiceStates};
use shoal_protocol::labels::table::{LOCK_PHASE, LOCKED_BY};
use shoal_protocol::stack::{PHASE_PLANNING, StackRecord};
use shoal_protocol::write::Write;
use shoal_protocol::{Kind, ObjectId, Time};
use shoal_release::{Plan, StoredPlan, Submission};

use super::stack::{STACK, Service};
use crate::{Sim, TIMEOUT};

/// The name of the stack's lock.
const LOCK: &str = "shop.deploy-lock";

/// A `shoal stack deploy` or `shoal stack rollback`.
#[derive(Debug)]
pub(super) struct Client {
    id: u64,
    plan: StoredPlan,
    peer: usize,
    /// Its last request, and the time at which that was sent.
    request: Option<(RequestId, Time)>,
    is_submitted: bool,
}

impl Client {
    pub(super) fn new(id: u64, peer: usize, plan: Plan) -> Self {
        Self {
            id,
            plan: StoredPlan {
                plan,
                ..StoredPlan::default()
            },
            peer,
            request: None,
            is_submitted: false,
        }
    }

    /// Returns the record of the stack once it has this release. Until then, takes the next step to submit it.
    pub(super) fn step(&mut self, sim: &mut Sim) -> Option<StackRecord> {
        if !observe(sim, self.peer).is_some_and(|states| states.has_quorum) {
            self.peer = (self.peer + 1) % sim.len();
            return None;
        }

        let store = sim.hosts[self.peer].store();
        if let Some(record) = store
            .stack(STACK)
            .filter(|record| record.current.id == self.id)
        {
            self.is_submitted = true;
            return Some(record.clone());
        }
        let is_waiting = self.request.is_some_and(|(request, sent)| {
            sim.response(request).is_none() && sim.now.since(sent) < TIMEOUT
        });
        if self.is_submitted || is_waiting {
            return None;
        }

        let write = match lock(store) {
            None => create_lock(sim.now),
            Some(lock) => {
                let submission = Submission {
                    id: self.id,
                    revision: self.id,
                    ..Submission::default()
                };
                Write::Stack {
                    name: STACK.to_owned(),
                    change: Box::new(submission.into_change(&self.plan, lock)),
                }
            }
        };
        self.request = Some((sim.request(self.peer, write), sim.now));
        None
    }
}

/// Returns the write by which a client locks the stack to plan a release.
pub(super) fn create_lock(now: Time) -> Write {
    let labels = json!({LOCKED_BY.name: "a client", LOCK_PHASE.name: PHASE_PLANNING});
    Write::CreateObject {
        kind: Kind::Config,
        id: ObjectId(u128::from(now.0) << 64),
        spec: json!({"Name": LOCK, "Labels": labels}).to_string(),
        data: vec![0],
        key_generation: 0,
    }
}

fn lock(store: &Store) -> Option<ObjectId> {
    let mut configs = store.objects(Kind::Config);
    configs
        .find(|(_, head, _)| head.name == LOCK)
        .map(|(id, ..)| id)
}

/// Returns the state of the stack as a peer shows it; `None` if that does not respond.
pub(super) fn observe(sim: &Sim, peer: usize) -> Option<ServiceStates> {
    let host = Some(&sim.hosts[peer]).filter(|host| host.is_responsive())?;
    let now = host.clock(sim.now()).time;
    Some(host.control()?.service_states(|_, _| true, now))
}

pub(super) fn find(states: &ServiceStates, service: Service) -> Option<&ServiceState> {
    let mut services = states.services.iter();
    services.find(|state| state.spec.name == service.name())
}
