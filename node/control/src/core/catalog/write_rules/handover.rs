//! Plans the writes of [`shoal_protocol::write::handover`].

use std::collections::BTreeSet;

use shoal_protocol::value::{ServiceObject, Value};
use shoal_protocol::write::WriteError;
use shoal_protocol::write::handover::{Hold, HoldStep, SERVICES_MAX, ServiceBatch};
use shoal_protocol::{Key, ServiceId};

use super::{PlannedWrite, WriteVersion, missing_object, plan_write, rehearse};
use crate::state::store::Store;

/// Changes the holds of services. Their indices stay, as their specs do.
pub(super) fn hold(
    services: &[ServiceId],
    token: u64,
    step: HoldStep,
    store: &Store,
) -> Result<PlannedWrite, WriteError> {
    check_services(services.iter().copied())?;

    let mut planned = PlannedWrite::unchanged(0);
    for &id in services {
        let hold = match (step, own_hold(id, token, store)) {
            (HoldStep::Stop, _) => Some(Hold {
                token,
                renewals: 0,
                stops_tasks: true,
            }),
            (HoldStep::Renew, Some(hold)) => Some(Hold {
                renewals: hold.renewals.wrapping_add(1),
                ..hold
            }),
            (HoldStep::End, Some(_)) => None,
            (HoldStep::Renew | HoldStep::End, None) => continue,
        };

        let key = Key::Service(id);
        let current = store
            .service(id)
            .ok_or_else(|| missing_object(&key, "service", id, store))?;
        let service = ServiceObject {
            hold,
            ..current.clone()
        };
        planned.changes.push((key, Some(Value::Service(service))));
    }
    Ok(planned)
}

/// Plans each change by the rules of a single write. None conflicts with a port or a route that another one gives up.
pub(super) fn plan(
    batch: &ServiceBatch,
    store: &Store,
    at: WriteVersion,
) -> Result<PlannedWrite, WriteError> {
    check_services(batch.changes.iter().map(|change| change.id))?;
    if let Some(id) = batch
        .held
        .iter()
        .find(|id| own_hold(**id, batch.token, store).is_none())
    {
        return Err(WriteError::Precondition(format!(
            "service {id} has started again meanwhile, so nothing was handed over; deploy again"
        )));
    }

    let mut scratch = store.clone();
    for change in &batch.changes {
        if let Some(current) = store.service(change.id) {
            let next = change.spec.clone().map(|spec| ServiceObject {
                spec,
                ports: Vec::new(),
                ..current.clone()
            });
            rehearse(
                &mut scratch,
                Key::Service(change.id),
                next.map(Value::Service).as_ref(),
            )?;
        }
    }

    let mut all = PlannedWrite::unchanged(at.index);
    for change in &batch.changes {
        let key = Key::Service(change.id);
        if change.spec.is_none() {
            all.changes
                .extend(plan_write(&change.to_write(), store, |_| false, at)?.changes);
            continue;
        }
        if let Some(current) = store.service(change.id) {
            rehearse(&mut scratch, key, Some(&Value::Service(current.clone())))?;
        }

        let planned = plan_write(&change.to_write(), &scratch, |_| false, at)?;
        all.written.warnings.extend(planned.written.warnings);
        for (key, mut value) in planned.changes {
            if let Some(Value::Service(service)) = &mut value {
                service.skips_checks |= batch.skips_checks;
                service.hold = hold_after(batch, change.id, store);
            }
            rehearse(&mut scratch, key, value.as_ref())?;
            all.changes.push((key, value));
        }
    }
    Ok(all)
}

/// Returns the hold of a changed service. One that was stopped stays so until its turn.
fn hold_after(batch: &ServiceBatch, id: ServiceId, store: &Store) -> Option<Hold> {
    let running = Hold {
        token: batch.token,
        renewals: 0,
        stops_tasks: false,
    };
    let hold = own_hold(id, batch.token, store).unwrap_or(running);
    batch.deferred.contains(&id).then_some(hold)
}

fn own_hold(id: ServiceId, token: u64, store: &Store) -> Option<Hold> {
    store.service(id)?.hold.filter(|hold| hold.token == token)
}

fn check_services(ids: impl ExactSizeIterator<Item = ServiceId>) -> Result<(), WriteError> {
    let count = ids.len();
    if count <= SERVICES_MAX && BTreeSet::from_iter(ids).len() == count {
        return Ok(());
    }
    Err(WriteError::Invalid(format!(
        "a handover may involve at most {SERVICES_MAX} services, each of them once; deploy it in several steps"
    )))
}

#[cfg(test)]
mod tests {
    use shoal_protocol::WallTime;
    use shoal_protocol::write::Write;
    use shoal_protocol::write::handover::ServiceChange;

    use super::*;

    const A: ServiceId = ServiceId(1);
    const B: ServiceId = ServiceId(2);
    const TOKEN: u64 = 7;

    fn write(store: &mut Store, write: Write) -> Result<(), WriteError> {
        let at = WriteVersion {
            index: store.last_index() + 1,
            wall: WallTime(0),
        };
        for (key, value) in plan_write(&write, store, |_| false, at)?.changes {
            rehearse(store, key, value.as_ref())?;
        }
        Ok(())
    }

    /// Gives each service a published port, and a route that is named after it. Port 0 removes the service.
    fn batch(store: &Store, ports: &[(ServiceId, u16)]) -> Box<ServiceBatch> {
        let mut batch = ServiceBatch {
            token: TOKEN,
            ..ServiceBatch::default()
        };
        for &(id, port) in ports {
            let spec = serde_json::json!({
                "Name": format!("s{}", id.0),
                "Labels": {"shoal.http.80": format!("p{port}.test"), "shoal.http.80.tls": "off"},
                "TaskTemplate": {"ContainerSpec": {"Image": "a"}},
                "EndpointSpec": {"Ports": [{"TargetPort": 80, "PublishedPort": port}]},
            });
            batch.changes.push(ServiceChange {
                id,
                version: store.service(id).map(|service| service.index),
                spec: (port > 0).then(|| spec.to_string()),
                credentials: None,
            });
        }
        Box::new(batch)
    }

    fn two_services() -> Store {
        let mut store = Store::default();
        let both = batch(&store, &[(A, 81), (B, 82)]);
        write(&mut store, Write::ServiceBatch(both)).unwrap();
        store
    }

    fn hold(store: &mut Store, token: u64, step: HoldStep) {
        write(
            store,
            Write::Hold {
                services: vec![A],
                token,
                step,
            },
        )
        .unwrap();
    }

    #[test]
    fn services_can_swap_or_inherit_ports_and_routes_but_not_share_them() {
        for (ports, is_accepted) in [
            ([(A, 82), (B, 81)], true),
            ([(ServiceId(3), 81), (A, 0)], true),
            ([(A, 83), (B, 83)], false),
            ([(A, 83), (A, 84)], false),
        ] {
            let mut store = two_services();
            let batch = batch(&store, &ports);
            let result = write(&mut store, Write::ServiceBatch(batch));
            assert_eq!(result.is_ok(), is_accepted, "{ports:?}: {result:?}");
        }
    }

    #[test]
    fn nothing_is_handed_over_once_the_hold_has_ended_or_belongs_to_another_deployment() {
        for (token, step, is_accepted) in [
            (TOKEN, HoldStep::Renew, true),
            (TOKEN + 1, HoldStep::End, true),
            (TOKEN, HoldStep::End, false),
            (TOKEN + 1, HoldStep::Stop, false),
        ] {
            let mut store = two_services();
            let mut batch = batch(&store, &[(A, 83)]);
            batch.held = vec![A];

            hold(&mut store, TOKEN, HoldStep::Stop);
            hold(&mut store, token, step);
            hold(&mut store, TOKEN, HoldStep::Renew);
            assert_eq!(
                write(&mut store, Write::ServiceBatch(batch)).is_ok(),
                is_accepted
            );
        }
    }

    #[test]
    fn a_deferred_service_stays_stopped_or_running_as_it_was() {
        let mut store = two_services();
        hold(&mut store, TOKEN, HoldStep::Stop);
        let mut batch = batch(&store, &[(A, 83), (B, 84), (ServiceId(3), 85)]);
        batch.deferred = vec![A, B];
        write(&mut store, Write::ServiceBatch(batch)).unwrap();

        let holds = store
            .services()
            .map(|(_, service, _)| Some(service.hold?.stops_tasks));
        assert_eq!(Vec::from_iter(holds), [Some(true), Some(false), None]);
    }
}
