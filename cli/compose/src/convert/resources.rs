//! The limits and reservations of a service. Swarm files set them in `deploy`, and `docker compose` files next to the
//! other container settings. `deploy` takes precedence.

use shoal_protocol::spec::{GenericResource, Limits, Maybe, Reservations, Resources};
use shoal_protocol::text::units::{Bytes, NanoCpus};

use crate::error::Fault;
use crate::model::Service;

/// The default of `cpu_period` in microseconds. Source: Linux, `cpu.max`.
const CPU_PERIOD_MICROS: u64 = 100_000;

pub(super) fn convert(service: &Service) -> Result<Resources, Fault> {
    let limits = limits(service)?;
    check_swap(service, limits.memory_bytes).map_err(|fault| fault.within("memswap_limit"))?;

    Ok(Resources {
        limits,
        reservations: reservations(service)?,
        ..Resources::default()
    })
}

fn limits(service: &Service) -> Result<Maybe<Limits>, Fault> {
    let section = service.deploy().resources.limits.as_ref();
    let cpus = section.and_then(|limits| limits.cpus.as_deref());
    let cpus = cpus.or(service.cpus.as_deref());
    let memory = section.and_then(|limits| limits.memory);
    let memory = memory.or(service.mem_limit);
    let pids = section.and_then(|limits| limits.pids);
    let pids = pids.or(service.pids_limit);

    let has_any = cpus.is_some() || memory.is_some() || pids.is_some();
    if !has_any && section.is_none() && service.cpu_quota.is_none() {
        return Ok(Maybe::default());
    }

    Ok(Maybe::from(Limits {
        nano_cpus: nano_cpus(cpus)?.or_else(|| cpu_quota(service)).unwrap_or(0),
        memory_bytes: memory.map_or(0, |size| size.bytes),
        pids: pids.and_then(|pids| pids.try_into().ok()).unwrap_or(0),
    }))
}

/// Fails unless `memswap_limit` is Docker's default, which tasks have: twice the memory limit, or none without one.
fn check_swap(service: &Service, memory_bytes: u64) -> Result<(), Fault> {
    let Some(value) = &service.memswap_limit else {
        return Ok(());
    };

    let text = value
        .as_str()
        .map_or_else(|| value.to_string(), str::to_owned);
    let bytes = match text.as_str() {
        "-1" if memory_bytes == 0 => return Ok(()),
        text => text.parse().ok().map(|Bytes(bytes)| bytes),
    };
    if bytes == Some(0) || bytes == Some(memory_bytes.saturating_mul(2)) {
        return Ok(());
    }
    Err(Fault::new(
        "a task may swap as much as its memory limit; remove the key, and turn off swap on the nodes to forbid it",
    ))
}

fn reservations(service: &Service) -> Result<Maybe<Reservations>, Fault> {
    let section = service.deploy().resources.reservations.as_ref();
    let memory = section.and_then(|reserved| reserved.memory);
    let memory = memory.or(service.mem_reservation);
    if section.is_none() && memory.is_none() {
        return Ok(Maybe::default());
    }

    let cpus = section.and_then(|reserved| reserved.cpus.as_deref());
    let generic = section
        .into_iter()
        .flat_map(|reserved| &reserved.generic_resources)
        .map(|resource| GenericResource {
            discrete_resource_spec: Some(resource.discrete_resource_spec.clone()),
            named_resource_spec: None,
        });
    Ok(Maybe::from(Reservations {
        nano_cpus: nano_cpus(cpus)?.unwrap_or(0),
        memory_bytes: memory.map_or(0, |size| size.bytes),
        generic_resources: generic.collect(),
    }))
}

fn nano_cpus(text: Option<&str>) -> Result<Option<u64>, Fault> {
    let Some(text) = text else {
        return Ok(None);
    };
    match text.parse() {
        Ok(NanoCpus(nano_cpus)) => Ok(Some(nano_cpus)),
        Err(_) => Err(Fault::new(format!("'{text}' is not a number of CPUs")).within("cpus")),
    }
}

/// Returns `cpu_quota` in billionths of a CPU. A negative quota means no limit.
fn cpu_quota(service: &Service) -> Option<u64> {
    let quota = u64::try_from(service.cpu_quota?).ok()?;
    let period = service.cpu_period.and_then(|period| period.try_into().ok());
    quota
        .saturating_mul(1_000_000_000)
        .checked_div(period.unwrap_or(CPU_PERIOD_MICROS))
}
