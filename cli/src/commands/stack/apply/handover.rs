//! The holds of a release that the client drives, and its writes of several services at once.
//!
//! The cluster keeps a service held for as long as the client renews the hold, so the client may die at any step.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::hash::{BuildHasher, RandomState};

use shoal_protocol::docker_api::{Created, HoldRequest, ReleaseRequest, ReleasedService};
use shoal_protocol::write::handover::{HOLD_EXPIRY, HoldStep};
use shoal_release::{Edit, Group, Plan};
use tokio::time::sleep;

use super::{Executor, failed};
use crate::client::Client;
use crate::error::CliError;
use crate::output::warn;

/// The holds of one release.
pub(super) struct Holds<'a> {
    client: &'a Client,
    token: u64,
    /// The IDs of the services that may be held.
    held: RefCell<BTreeSet<String>>,
}

impl<'a> Holds<'a> {
    pub(super) fn new(client: &'a Client) -> Self {
        Self {
            client,
            token: RandomState::new().hash_one(std::process::id()),
            held: RefCell::default(),
        }
    }

    pub(super) async fn stop(&self, ids: &[String]) -> Result<(), CliError> {
        self.held.borrow_mut().extend(ids.iter().cloned());
        self.send(ids.to_vec(), HoldStep::Stop).await
    }

    /// Renews the holds. Errors are ignored, as the daemon refuses a handover whose hold has expired.
    pub(super) async fn renew(&self) -> ! {
        loop {
            sleep(HOLD_EXPIRY / 5).await;
            let services = self.held.borrow().iter().cloned().collect();
            let _ = self.send(services, HoldStep::Renew).await;
        }
    }

    /// Lets the update of a service begin that an earlier group has written.
    pub(super) async fn end(&self, edit: &Edit) -> Result<(), CliError> {
        let ids = Vec::from_iter(edit.target.iter().map(|(id, _)| id.clone()));
        let ended = self.send(ids.clone(), HoldStep::End).await;
        ended.map_err(failed("update service", &edit.spec.name))?;
        self.held.borrow_mut().retain(|id| !ids.contains(id));
        Ok(())
    }

    /// Ends the holds that are left after a failure or Ctrl-C.
    pub(super) async fn end_all(&self) {
        let services = self.held.take().into_iter().collect();
        if let Err(cause) = self.send(services, HoldStep::End).await {
            let seconds = HOLD_EXPIRY.as_secs();
            warn(&[format!(
                "failed to restart the stopped services: {cause}; the cluster does that in {seconds} s"
            )]);
        }
    }

    async fn send(&self, services: Vec<String>, step: HoldStep) -> Result<(), CliError> {
        if services.is_empty() {
            return Ok(());
        }
        let request = HoldRequest {
            services,
            token: self.token,
            step,
        };
        self.client
            .post::<_, serde_json::Value>("/shoal/release/hold", &request)
            .await
            .map(drop)
    }
}

impl Executor<'_> {
    /// Makes an edit and the changes of its group at once.
    pub(super) async fn write_group(
        &self,
        edit: &Edit,
        group: &Group,
        plan: &Plan,
        holds: &Holds<'_>,
    ) -> Result<(), CliError> {
        let mut services = Vec::new();
        for (removal, version) in &group.removed {
            services.push(ReleasedService {
                id: removal.id.clone(),
                version: *version,
                ..ReleasedService::default()
            });
        }
        for stopped in &group.stopped {
            services.push(released(stopped, (None, false)));
        }
        for later in &group.deferred {
            services.push(ReleasedService {
                is_deferred: true,
                ..released(later, self.registry_options(later, plan.purpose).await?)
            });
        }
        services.push(released(
            edit,
            self.registry_options(edit, plan.purpose).await?,
        ));

        let deferred = services.iter().filter(|service| service.is_deferred);
        holds
            .held
            .borrow_mut()
            .extend(deferred.map(|service| service.id.clone()));
        let request = ReleaseRequest {
            services,
            token: holds.token,
            held: group.held.clone(),
            skips_checks: plan.skips_checks,
        };

        let verb = if edit.target.is_none() {
            "create service"
        } else {
            "update service"
        };
        let created = self.client.post("/shoal/release", &request).await;
        let created: Created = created.map_err(failed(verb, &edit.spec.name))?;
        self.warn_once(created.warnings);

        for service in request
            .services
            .iter()
            .filter(|service| !service.is_deferred)
        {
            holds.held.borrow_mut().remove(&service.id);
        }
        Ok(())
    }
}

fn released(
    edit: &Edit,
    (registry_auth, resolves_image): (Option<String>, bool),
) -> ReleasedService {
    let (id, version) = edit.target.clone().unwrap_or_default();
    ReleasedService {
        id,
        version,
        spec: Some(edit.spec.clone()),
        registry_auth,
        resolve_image: edit.target.is_some().then_some(resolves_image),
        is_deferred: false,
    }
}
