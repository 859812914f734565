//! Decides which services of a failed release return, and to which specs.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde::{Deserialize, Serialize};
use shoal_protocol::docker_api::ServiceState;
use shoal_protocol::spec::{SecretReference, ServiceSpec};
use shoal_protocol::value::UpdateState;

use crate::plan::{Member, OnFailure, Plan, Purpose, RouteRules};
use crate::returns;
use crate::slots::Services;
use crate::version::replicas;

/// What undoes a release.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Undo {
    /// The services that return, each with the spec to write. One without a spec is removed.
    pub returning: Vec<(String, Option<ServiceSpec>)>,
    /// The services that the release has changed, and that stay so.
    pub staying: Vec<(String, Stay)>,
    /// The secrets and variables that a staying service has replaced, and that a returning one used.
    pub replaced: Vec<ReplacedSecret>,
    /// The previous specs that use a kept password, with its new value. A later undo or rollback has to return to these.
    pub rebased: BTreeMap<String, ServiceSpec>,
    /// The members of the undo's own plan. If the new passwords do not work, it is undone by returning to the old ones.
    fallback: Vec<Member>,
}

/// Why a service keeps its new version.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Stay {
    /// It may have converted its data.
    HasData,
    /// Its update settings say so.
    Configured,
    /// It is a migration or a job.
    RanOnce,
    /// It has exchanged data, a port or a route with a service that stays.
    Linked,
    /// Somebody else has removed it, or has given it another version.
    Overtaken,
}

impl fmt::Display for Stay {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::HasData => "it has data",
            Self::Configured => "its update settings do not ask for a rollback",
            Self::RanOnce => "its work cannot be undone",
            Self::Linked => "it has exchanged data, a port or a route with a service that stays",
            Self::Overtaken => "another command has changed or removed it since",
        })
    }
}

impl OnFailure {
    /// Returns why a service stays on its new version; `None` if it returns.
    pub fn reason_to_stay(self, has_data: bool) -> Option<Stay> {
        match self {
            Self::Return => None,
            Self::ReturnIfStateless if !has_data => None,
            Self::ReturnIfStateless | Self::Stateful => Some(Stay::HasData),
            Self::Configured => Some(Stay::Configured),
            Self::RanOnce => Some(Stay::RanOnce),
            Self::Linked => Some(Stay::Linked),
            Self::Overtaken => Some(Stay::Overtaken),
        }
    }
}

/// A secret or a variable that a staying service has replaced.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplacedSecret {
    /// The name of the new secret, or of the variable.
    pub name: String,
    /// The name of the service that stays.
    pub service: String,
    /// True if the returning services get the new secret. They do not while the site works with the old one. A variable
    /// always returns, as nothing tells a password from a setting.
    pub is_kept: bool,
}

/// A secret that has another version at the same path.
struct Password<'a> {
    old: &'a str,
    new: &'a SecretReference,
}

/// Returns true if any service would return if the release failed now.
pub(crate) fn is_possible(plan: &Plan, services: &Services<'_>) -> bool {
    let mut members = plan.members.iter();
    members.any(|member| reason_to_stay(member, services).is_none())
}

/// Returns true if the service `name` would return if the release failed now.
pub(crate) fn would_return(plan: &Plan, name: &str, services: &Services<'_>) -> bool {
    let mut members = plan.members.iter();
    members.any(|member| member.name == name && reason_to_stay(member, services).is_none())
}

fn reason_to_stay(member: &Member, services: &Services<'_>) -> Option<Stay> {
    let service = services.get(member.name.as_str());
    member
        .on_failure
        .reason_to_stay(service.is_some_and(|service| service.has_data))
}

/// Plans the undo of a release. `is_site_working` is true if its routes pass their checks now.
pub(crate) fn plan(plan: &Plan, services: &Services<'_>, is_site_working: bool) -> Undo {
    let mut undo = Undo::default();
    let mut passwords = Vec::new();
    let mut mismatches = Vec::new();
    for member in &plan.members {
        let service = services.get(member.name.as_str()).copied();
        let Some(stay) = reason_to_stay(member, services) else {
            undo.returning
                .push((member.name.clone(), spec_to_restore(member, plan, service)));
            continue;
        };

        if has_changed(member, plan, service) {
            undo.staying.push((member.name.clone(), stay));
        }
        // A migration only uses a password. It does not check those of others.
        if let (Some(previous), Some(service)) = (&member.previous, service)
            && stay != Stay::RanOnce
        {
            let replaced = replaced_passwords(previous, &service.spec, &plan.sent_files);
            passwords.extend(
                replaced
                    .into_iter()
                    .map(|password| (&member.name, password)),
            );
            mismatches.extend(mismatched_variables(
                previous,
                &service.spec,
                plan,
                services,
            ));
        }
    }

    let whole = undo.returning.clone();
    for (holder, password) in passwords {
        undo.keep_password(holder, &password, plan, services, is_site_working);
    }
    if undo.returning != whole {
        let members = whole.into_iter().map(|(name, previous)| Member {
            name,
            previous,
            on_failure: OnFailure::Return,
        });
        undo.fallback = members.collect();
    }
    undo.replaced.extend(mismatches);
    undo
}

/// Returns the previous spec of a member. If somebody has scaled it during the release, it keeps that number of replicas.
fn spec_to_restore(
    member: &Member,
    plan: &Plan,
    service: Option<&ServiceState>,
) -> Option<ServiceSpec> {
    let mut spec = member.previous.clone()?;
    let (Some(step), Some(service)) = (plan.step(&member.name), service) else {
        return Some(spec);
    };

    let now = replicas(&service.spec);
    let is_scaled = now != replicas(&step.spec)
        && step
            .before
            .as_ref()
            .is_some_and(|(_, before)| now != replicas(before));
    if is_scaled && let Some(replicated) = &mut spec.mode.replicated {
        replicated.replicas = now;
    }
    Some(spec)
}

fn has_changed(member: &Member, plan: &Plan, service: Option<&ServiceState>) -> bool {
    let (Some(previous), Some(service)) = (&member.previous, service) else {
        return member.previous.is_some() || service.is_some();
    };

    // A new image under the same tag does not show in the spec.
    let step = plan
        .step(&member.name)
        .filter(|step| step.change.has_new_spec());
    let before = step.and_then(|step| step.before.as_ref());
    let is_written = before.is_some_and(|(index, _)| service.index > *index)
        && service.update == Some(UpdateState::Completed);
    is_written || previous.as_shown() != service.spec
}

/// Returns the secrets that have another version at the same path.
fn replaced_passwords<'a>(
    previous: &'a ServiceSpec,
    current: &'a ServiceSpec,
    sent_files: &BTreeSet<String>,
) -> Vec<Password<'a>> {
    let [before, after] = [previous, current].map(|spec| &spec.task_template.container_spec);
    let mut passwords = Vec::new();
    for old in before
        .secrets
        .iter()
        .filter(|old| !sent_files.contains(&old.secret_name))
    {
        let mut secrets = after.secrets.iter();
        if let Some(new) =
            secrets.find(|new| new.file == old.file && new.secret_name != old.secret_name)
        {
            passwords.push(Password {
                old: &old.secret_name,
                new,
            });
        }
    }
    passwords
}

/// Returns the variables of a staying service that have a new value, which a returning service has got too and now loses.
fn mismatched_variables(
    previous: &ServiceSpec,
    current: &ServiceSpec,
    plan: &Plan,
    services: &Services<'_>,
) -> Vec<ReplacedSecret> {
    let members = plan.members.iter();
    let returning = members.filter(|member| reason_to_stay(member, services).is_none());
    let lost = Vec::from_iter(
        returning
            .filter_map(|member| Some((member.previous.as_ref()?, &plan.step(&member.name)?.spec)))
            .flat_map(|(before, after)| changed_variables(before, after)),
    );

    let mismatched = changed_variables(previous, current).filter(|(_, old, new)| {
        let mut lost = lost.iter();
        lost.any(|(_, before, after)| is_replacement(before, after, old, new))
    });
    let mismatches = mismatched.map(|(name, ..)| ReplacedSecret {
        name: name.to_owned(),
        service: current.name.clone(),
        is_kept: false,
    });
    mismatches.collect()
}

/// Returns the name, the old value and the new value of each variable that both specs set differently.
fn changed_variables<'a>(
    before: &'a ServiceSpec,
    after: &'a ServiceSpec,
) -> impl Iterator<Item = (&'a str, &'a str, &'a str)> {
    let variables = |spec: &'a ServiceSpec| {
        let entries = spec.task_template.container_spec.env.iter();
        entries.filter_map(|entry| entry.split_once('='))
    };
    let after = BTreeMap::from_iter(variables(after));
    variables(before).filter_map(move |(name, old)| {
        let new = *after.get(name)?;
        (new != old && !old.is_empty()).then_some((name, old, new))
    })
}

impl Undo {
    /// Returns the plan that carries out this undo of the `failed` plan. `services` are those of the stack now.
    pub fn plan(&self, failed: &Plan, services: &[ServiceState]) -> Plan {
        let (steps, pruned) = returns::plan(&self.returning, services);
        Plan {
            steps,
            pruned,
            members: self.fallback.clone(),
            routes: RouteRules {
                sites: BTreeSet::new(),
                warms_up: false,
                ..failed.routes.clone()
            },
            sent_files: failed.sent_files.clone(),

            purpose: Purpose::Undo,
            // The previous version has passed its checks before.
            skips_checks: true,
            rebased: self.rebased.clone(),
            ..Plan::default()
        }
    }

    /// Gives the new value of a password to the returning services that used the old one.
    fn keep_password(
        &mut self,
        holder: &str,
        password: &Password<'_>,
        plan: &Plan,
        services: &Services<'_>,
        is_site_working: bool,
    ) {
        let mut changed = Vec::new();
        let mut is_old_in_use = false;
        for (position, (name, spec)) in self.returning.iter().enumerate() {
            let Some(spec) = spec.as_ref().and_then(|spec| password.replace_in(spec)) else {
                continue;
            };
            changed.push((position, spec));

            let serving = services
                .get(name.as_str())
                .filter(|service| service.spec.is_guarded());
            is_old_in_use |=
                serving.is_some_and(|service| password.replace_in(&service.spec).is_some());
        }
        if changed.is_empty() {
            return;
        }

        // Editing a file does not change the password in a database that exists.
        let is_kept = !(is_site_working && is_old_in_use);
        self.replaced.push(ReplacedSecret {
            name: password.new.secret_name.clone(),
            service: holder.to_owned(),
            is_kept,
        });
        if !is_kept {
            return;
        }

        for (position, spec) in changed {
            self.returning[position].1 = Some(spec);
        }
        for member in &plan.members {
            let previous = self.rebased.get(&member.name).or(member.previous.as_ref());
            if let Some(spec) = previous.and_then(|spec| password.replace_in(spec)) {
                self.rebased.insert(member.name.clone(), spec);
            }
        }
    }
}

impl Password<'_> {
    /// Returns a spec with the new secret; `None` if it does not have the old one.
    fn replace_in(&self, spec: &ServiceSpec) -> Option<ServiceSpec> {
        let mut replaced = spec.clone();
        let secrets = replaced.task_template.container_spec.secrets.iter_mut();
        for secret in secrets.filter(|secret| secret.secret_name == self.old) {
            secret.secret_name.clone_from(&self.new.secret_name);
            secret.secret_id.clone_from(&self.new.secret_id);
        }
        (replaced != *spec).then_some(replaced)
    }
}

/// Returns true if `after` is `before` with one occurrence of `old` replaced. A URL may have others, as the user's name.
fn is_replacement(before: &str, after: &str, old: &str, new: &str) -> bool {
    let mut occurrences = before.match_indices(old);
    occurrences.any(|(at, _)| after == [&before[..at], new, &before[at + old.len()..]].concat())
}
