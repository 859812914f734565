//! Hands data, ports and routes from one service to another, so that the client may die at any step.
//!
//! The cluster stops the former services for as long as the client renews its hold on them. One write then gives all
//! services involved their new specs. Those whose turn comes later stay held until then.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::hash::{BuildHasher, RandomState};

use shoal_protocol::docker_api::{Created, HoldRequest, ReleaseRequest, ReleasedService, Service};
use shoal_protocol::write::release::{HOLD_EXPIRY, HoldStep};
use shoal_release::ServiceWrite;
use tokio::time::sleep;

use super::objects::NewIds;
use super::{Executor, failed, print_line, stopped};
use crate::client::Client;
use crate::commands::stack::migrate_data;
use crate::commands::stack::plan::{self, Action, ServiceStep, handover};
use crate::error::CliError;
use crate::output::warn;

/// The holds of one deployment.
pub(super) struct Holds<'a> {
    client: &'a Client,
    token: u64,
    /// The IDs of the held services by name.
    held: RefCell<BTreeMap<String, String>>,
    /// The names of the services that a handover has written.
    written: RefCell<BTreeSet<String>>,
}

impl<'a> Holds<'a> {
    pub(super) fn new(client: &'a Client) -> Self {
        Self {
            client,
            token: RandomState::new().hash_one(std::process::id()),
            held: RefCell::default(),
            written: RefCell::default(),
        }
    }

    pub(super) fn has_written(&self, step: &ServiceStep) -> bool {
        self.written.borrow().contains(&step.spec.name)
    }

    /// Renews the holds. Errors are ignored, as the daemon refuses a handover whose hold has expired.
    pub(super) async fn renew(&self) -> Infallible {
        loop {
            sleep(HOLD_EXPIRY / 5).await;
            let services = self.held.borrow().values().cloned().collect();
            let _ = self.send(services, HoldStep::Renew).await;
        }
    }

    /// Ends the holds that are left after a failure or Ctrl-C.
    pub(super) async fn end_all(&self) {
        for (name, id) in self.held.take() {
            let message = match self.send(vec![id], HoldStep::End).await {
                Ok(()) if self.written.borrow().contains(&name) => {
                    format!("{name} continues with its new spec")
                }
                Ok(()) => format!("restarted {name} with its previous spec"),
                Err(cause) => format!(
                    "failed to restart {name}: {cause}; the cluster does that in {} s",
                    HOLD_EXPIRY.as_secs()
                ),
            };
            warn(&[message]);
        }
    }

    fn add(&self, service: &Service) {
        self.held
            .borrow_mut()
            .insert(service.spec.name.clone(), service.id.clone());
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
    /// Returns the step at `position`, and the later steps that have to be written together with it.
    pub(super) fn group_of(&self, position: usize, holds: &Holds<'_>) -> Vec<&ServiceStep> {
        let mut group = vec![&self.plan.services[position]];
        for later in &self.plan.services[position + 1..] {
            let name = later.spec.name.as_str();
            if !holds.has_written(later) && group.iter().any(|step| step.partners().contains(name))
            {
                group.push(later);
            }
        }
        group
    }

    /// Has the cluster stop the services whose ports or data a group takes over, and copies its data.
    pub(super) async fn hold_and_copy(
        &self,
        group: &[&ServiceStep],
        holds: &Holds<'_>,
    ) -> Result<(), CliError> {
        for step in group {
            for name in &step.stops {
                print_line(&format!("Stopping service {name}"))?;
            }
            for service in self.stopped_for(step) {
                holds.add(service);
                // An abandoned request could still stop a service after its hold was ended.
                let stop = holds.send(vec![service.id.clone()], HoldStep::Stop);
                self.lock.defer_interrupt(stop).await?;
            }
            self.lock.until_interrupted(self.copy_data(step)).await?;
        }
        Ok(())
    }

    pub(super) fn stopped_for(&self, step: &ServiceStep) -> Vec<&Service> {
        step.stopped()
            .map(|name| &self.cluster.services[name])
            .collect()
    }

    pub(super) async fn copy_data(&self, step: &ServiceStep) -> Result<(), CliError> {
        // Once a service is removed, the daemon no longer shows whether its tasks still run.
        for service in self.stopped_for(step) {
            stopped::until_stopped(self.client, service, self.args.limit()).await?;
        }

        for copy in &step.copies {
            print_line(&format!("Copying {}", plan::describe_copy(copy)))?;
            let copied = migrate_data::copy(self.client, copy, self.args.quiet).await;
            copied.map_err(failed("copy data to volume", &copy.volume))?;
        }
        Ok(())
    }

    /// Makes all changes of a group at once. `write` is that of its first step.
    pub(super) async fn write_group(
        &self,
        write: &ServiceWrite,
        group: &[&ServiceStep],
        holds: &Holds<'_>,
        ids: &NewIds<'_>,
    ) -> Result<(), CliError> {
        let stopped = Vec::from_iter(group.iter().flat_map(|step| self.stopped_for(step)));
        let mut request = ReleaseRequest {
            services: self.departures(group)?,
            token: holds.token,
            held: stopped.iter().map(|service| service.id.clone()).collect(),
            skips_checks: self.args.skip_checks,
        };
        let (first, later) = (group[0], &group[1..]);
        for step in later {
            request
                .services
                .push(self.change_of(step, true, ids).await?);
        }
        let mut change = self.change_of(first, false, ids).await?;
        change.version = write.index.unwrap_or_default();
        if let Some(spec) = &mut change.spec {
            write.keep_replicas(spec);
        }
        request.services.push(change);

        let name = &first.spec.name;
        self.announce(first)?;
        let verb = if first.action == Action::Create {
            "create service"
        } else {
            "update service"
        };
        let created: Created = self
            .client
            .post("/shoal/release", &request)
            .await
            .map_err(failed(verb, name))?;
        self.warn_once(created.warnings);

        holds
            .held
            .borrow_mut()
            .retain(|_, id| request.services.iter().all(|service| service.id != *id));
        for step in later {
            holds.add(&self.cluster.services[&step.spec.name]);
            holds.written.borrow_mut().insert(step.spec.name.clone());
        }
        Ok(())
    }

    /// Returns the changes of a group's partners that have left the file: they are removed, or stay without replicas.
    fn departures(&self, group: &[&ServiceStep]) -> Result<Vec<ReleasedService>, CliError> {
        let mut changes = Vec::new();
        for step in group {
            for service in self.stopped_for(step) {
                let name = &service.spec.name;
                if self.plan.step(name).is_some() {
                    continue;
                }

                let stays = step.stops.contains(name);
                if !stays {
                    print_line(&format!("Removing service {name}"))?;
                }
                changes.push(ReleasedService {
                    id: service.id.clone(),
                    version: service.version.index,
                    spec: stays.then(|| handover::stopped(&service.spec)),
                    resolve_image: Some(false),
                    ..ReleasedService::default()
                });
            }
        }
        Ok(changes)
    }

    async fn change_of(
        &self,
        step: &ServiceStep,
        is_deferred: bool,
        ids: &NewIds<'_>,
    ) -> Result<ReleasedService, CliError> {
        let (spec, registry_auth) = self.prepare(step, ids).await?;
        let mut change = ReleasedService {
            spec: Some(spec),
            registry_auth,
            is_deferred,
            ..ReleasedService::default()
        };

        if let Some(running) = self.cluster.services.get(&step.spec.name) {
            change.id.clone_from(&running.id);
            change.version = running.version.index;
            change.resolve_image = Some(self.cluster.new_images.contains(&step.spec.name));
        }
        Ok(change)
    }

    /// Lets the update of a service begin that an earlier group has written.
    pub(super) async fn end_hold(
        &self,
        step: &ServiceStep,
        holds: &Holds<'_>,
    ) -> Result<(), CliError> {
        let name = step.spec.name.clone();
        let id = self.cluster.services[&name].id.clone();
        self.announce(step)?;

        holds
            .send(vec![id], HoldStep::End)
            .await
            .map_err(failed("update service", &name))?;
        holds.held.borrow_mut().remove(&name);
        Ok(())
    }
}
