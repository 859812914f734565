//! A release that a client hands to the cluster.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use shoal_protocol::stack::{PART_BYTES_MAX, Request, RouteStatuses};
use shoal_protocol::write::stack::{StackChange, Submit};
use shoal_protocol::{ServiceId, Time};

use crate::part;
use crate::plan::{Member, Plan, StoredPlan};
use crate::release::Release;

/// Upper bound on the services of a plan. The record has a few lines of state for each.
pub const SERVICES_MAX: usize = 500;

/// The body of `POST /shoal/stacks/{name}/releases`. The response is that of a service's creation.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct Submission {
    /// The version of the stack's record from which the plan was made.
    pub version: u64,
    /// The command.
    pub request: Request,
    /// The plan. Its networks, secrets, configs and volumes exist already.
    pub plan: Plan,
    /// What a rollback restores from now on; `None` leaves that as it is.
    pub rollback: Option<Vec<Member>>,
    /// True if a later release that fails has to return to those specs, until this one has a good result.
    pub is_unproven: bool,
    /// The routes that worked before the release.
    pub routes: RouteStatuses,
    /// A value of the header `X-Registry-Auth` for each service that gets a login.
    pub logins: BTreeMap<String, String>,
    /// The names of the services whose tag has to be resolved again.
    pub new_images: BTreeSet<String>,
}

/// A plan exceeds a limit. Nothing was submitted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum TooLarge {
    /// It has this many services.
    #[error("this release has {0} services, and the limit is {SERVICES_MAX}; split the stack")]
    Services(usize),
    /// It has this many bytes after compression.
    #[error(
        "the specs of this release have {} KiB after compression, and the limit is {} KiB; move large values into configs, \
         or deploy some services at a time with --service",
        .0.div_ceil(1024),
        PART_BYTES_MAX / 1024
    )]
    Bytes(usize),
}

impl Submission {
    /// Returns the change that begins this release of `stack`. `stored` has the specs as they are written, and the sealed logins.
    pub fn into_change(self, stack: &str, stored: &StoredPlan) -> Result<StackChange, TooLarge> {
        let services = stored.plan.steps.len();
        if services > SERVICES_MAX {
            return Err(TooLarge::Services(services));
        }

        let plan = part::encode(stored);
        let rollback = self.rollback.as_ref().map(part::encode);
        let bytes = plan.len().max(rollback.as_ref().map_or(0, Vec::len));
        if bytes > PART_BYTES_MAX {
            return Err(TooLarge::Bytes(bytes));
        }

        let release = Release::new(stored.plan.clone(), Time::default());
        Ok(StackChange::Submit(Submit {
            version: self.version,
            request: self.request,
            progress: release
                .report()
                .progress(stack, "waiting for the cluster to begin".to_owned()),
            snapshot: release.snapshot(),
            plan,
            rollback,
            is_unproven: self.is_unproven,
            routes: self.routes,
        }))
    }
}

/// Returns the identifier of a service that a release creates. It is known in advance, since a login is sealed for it.
pub fn new_service_id(release: u64, name: &str) -> ServiceId {
    let hash = Sha256::new()
        .chain_update(release.to_le_bytes())
        .chain_update(name);
    let bytes = hash.finalize()[..16]
        .try_into()
        .expect("SHA-256 has 32 bytes");
    ServiceId(u128::from_le_bytes(bytes))
}
