//! Translates the operations and the conclusion of a release into the effects of writes to the catalog.

use shoal_protocol::ServiceId;
use shoal_protocol::docker_api::ServiceStates;
use shoal_protocol::id::InvalidId;
use shoal_protocol::stack::{PART_BYTES_MAX, Part, StoredStack};
use shoal_protocol::write::handover::{HoldStep, ServiceBatch, ServiceChange};
use shoal_protocol::write::stack::{Effect, End};

use crate::action::{Operation, Outcome};

use crate::part;
use crate::plan::StoredPlan;
use crate::plan::{Change, Member, Purpose, Removal};
use crate::report::Conclusion;
use crate::revision::SavedService;
use crate::state::rebase;
use crate::submission::new_service_id;
use crate::write::{Context, Edit, ServiceWrite};

/// A release with its current plan.
pub(crate) struct Effects<'a> {
    pub(crate) id: u64,
    pub(crate) stored: &'a StoredPlan,
}

impl Effects<'_> {
    pub(crate) fn of_operation(&self, operation: &Operation) -> Result<Effect, InvalidId> {
        Ok(match operation {
            Operation::Write(write) => self.of_write(write)?,
            Operation::Stop(ids) => Effect::Hold(parse_ids(ids)?, HoldStep::Stop),
            Operation::Remove(removals) => {
                let ids = removals.iter().map(|removal| removal.id.parse());
                Effect::Remove(ids.collect::<Result<_, _>>()?)
            }
            Operation::RemoveObjects(objects) => {
                let ids = objects
                    .iter()
                    .map(|object| Ok((object.kind, object.id.parse()?)));
                Effect::RemoveObjects(ids.collect::<Result<_, InvalidId>>()?)
            }
        })
    }

    pub(crate) fn of_conclusion(
        &self,
        conclusion: &Conclusion,
        stack: &StoredStack,
        states: &ServiceStates,
    ) -> Effect {
        let mut end = End {
            fate: conclusion.record,
            ..End::default()
        };

        let rebased = &self.stored.plan.rebased;
        if !rebased.is_empty()
            && let Some(bytes) = stack.parts.get(&Part::Rollback)
            && let Ok(mut members) = part::decode::<Vec<Member>>(bytes)
        {
            rebase(&mut members, rebased);
            end.rollback = Some(part::encode(&members));
        }

        if conclusion.outcome == Outcome::Succeeded {
            let saved = Vec::from_iter(states.services.iter().map(SavedService::of));
            end.revision = Some(part::encode(&saved)).filter(|bytes| bytes.len() <= PART_BYTES_MAX);
        }
        Effect::End(end)
    }

    fn of_write(&self, write: &ServiceWrite) -> Result<Effect, InvalidId> {
        let own = self.change(&write.edit)?;
        let mut batch = ServiceBatch {
            token: self.id,
            skips_checks: self.stored.plan.skips_checks && write.edit.change == Change::Update,
            ..ServiceBatch::default()
        };

        match (&write.context, write.edit.change, own.version) {
            (Context::Deferred, ..) => return Ok(Effect::Hold(vec![own.id], HoldStep::End)),
            (Context::Alone, Change::Rollback, Some(version)) => {
                return Ok(Effect::Rollback {
                    id: own.id,
                    version,
                });
            }
            (Context::Alone, Change::Refresh, _) if own.credentials.is_none() => {
                return Ok(Effect::None);
            }
            (Context::Alone, ..) => {}
            (Context::Group(group), ..) => {
                batch.skips_checks = self.stored.plan.skips_checks;
                batch.held = parse_ids(&group.held)?;
                for (removal, _) in &group.removed {
                    batch.changes.push(removal_of(removal)?);
                }
                for edit in &group.stopped {
                    batch.changes.push(self.change(edit)?);
                }
                for edit in &group.deferred {
                    let change = self.change(edit)?;
                    batch.deferred.push(change.id);
                    batch.changes.push(change);
                }
            }
        }

        batch.changes.push(own);
        Ok(Effect::Services(batch))
    }

    fn change(&self, edit: &Edit) -> Result<ServiceChange, InvalidId> {
        let name = &edit.spec.name;
        // A service that returns keeps its login, which is at least as new as the one before.
        let login = match (self.stored.plan.purpose, &edit.target) {
            (Purpose::Deployment | Purpose::Rollback | Purpose::Removal, _) => {
                self.stored.logins.get(name)
            }
            (Purpose::Undo, None) => self.stored.restored_logins.get(name),
            (Purpose::Undo, Some(_)) => None,
        };

        Ok(ServiceChange {
            id: match &edit.target {
                Some((id, _)) => id.parse()?,
                None => new_service_id(self.id, name),
            },
            version: edit.index(),
            spec: Some(edit.spec.to_json()),
            credentials: login.cloned(),
        })
    }
}

fn removal_of(removal: &Removal) -> Result<ServiceChange, InvalidId> {
    Ok(ServiceChange {
        id: removal.id.parse()?,
        version: None,
        spec: None,
        credentials: None,
    })
}

fn parse_ids(ids: &[String]) -> Result<Vec<ServiceId>, InvalidId> {
    ids.iter().map(|id| id.parse()).collect()
}
