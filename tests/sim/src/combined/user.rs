//! The user's Compose file, and the random changes that they release from it.

use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;

use super::stack::{PASSWORDS, Service, Version, Versions};
use super::visitors::Schema;
use crate::Program;

/// The chance in percent that a deployment changes a service.
const CHANGES: [(Service, u32); 6] = [
    (Service::Job, 40),
    (Service::Database, 10),
    (Service::Queue, 10),
    (Service::Backend, 65),
    (Service::Worker, 45),
    (Service::Front, 40),
];

/// What kind of command a release is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Deployment,
    Rollback,
    /// A deployment of the versions that last served, after a release that has left the stack in another state.
    Repair,
}

/// A release that the user asks for.
#[derive(Debug, Clone)]
pub(super) struct Wish {
    pub(super) kind: Kind,
    pub(super) versions: Versions,
}

/// What the user knows of their stack, from the results of commands.
#[derive(Debug)]
pub(super) struct User {
    last_number: u64,
    /// The versions that the stack was last reported to run.
    pub(super) served: Versions,
    /// The versions before the last deployment, if that has succeeded and a rollback returns to them.
    earlier: Option<Versions>,
    /// True if a failed release has left a service on its new version. The next rollback undoes that too.
    has_leftovers: bool,
    pub(super) needs_repair: bool,
}

impl User {
    /// Returns a user whose stack has yet to be created.
    pub(super) fn new() -> Self {
        let first = Service::ALL.map(|service| (service, Version::first(service)));
        Self {
            last_number: 0,
            served: first.into(),
            earlier: None,
            has_leftovers: false,
            needs_repair: true,
        }
    }

    /// Draws the next release. Before some rollbacks, the user drops a table that only the earlier backend needs.
    pub(super) fn draw(&mut self, schema: &mut Schema, random: &mut StdRng) -> Wish {
        if self.needs_repair {
            return self.repair();
        }
        if self.earlier.is_some() && random.random_ratio(1, 3) {
            self.rollback(schema, || random.random())
        } else {
            self.draw_deployment(random)
        }
    }

    /// Returns the deployment of a new application and front. Its backend runs this program.
    pub(super) fn deployment(&mut self, backend: Program) -> Wish {
        self.last_number += 1;
        let mut versions = self.served.clone();
        for (service, version) in versions.range_mut(Service::Migration..) {
            version.number = self.last_number;
            version.program = if *service == Service::Backend {
                backend
            } else {
                service.good_programs()[0]
            };
        }
        Wish {
            kind: Kind::Deployment,
            versions,
        }
    }

    /// Returns the rollback of the last deployment. If that has changed the backend, `breaks_earlier` is asked.
    pub(super) fn rollback(
        &mut self,
        schema: &mut Schema,
        breaks_earlier: impl FnOnce() -> bool,
    ) -> Wish {
        let mut versions = self.earlier.take().expect("a deployment has succeeded");
        let backend = versions[&Service::Backend].number;
        if backend != self.served[&Service::Backend].number && breaks_earlier() {
            schema.retire(backend);
        }
        versions.insert(Service::Migration, self.served[&Service::Migration]);
        Wish {
            kind: Kind::Rollback,
            versions,
        }
    }

    pub(super) fn repair(&mut self) -> Wish {
        self.last_number += 1;
        let mut versions = self.served.clone();
        versions.insert(
            Service::Migration,
            Version {
                number: self.last_number,
                ..Version::first(Service::Migration)
            },
        );
        Wish {
            kind: Kind::Repair,
            versions,
        }
    }

    /// Gives some services new versions. In half of all deployments, one of those is bad.
    fn draw_deployment(&mut self, random: &mut StdRng) -> Wish {
        let mut changed = Vec::new();
        for (service, percent) in CHANGES {
            if random.random_ratio(percent, 100) {
                changed.push(service);
            }
        }

        let mut versions = self.served.clone();
        if random.random_ratio(1, 6) {
            rotate_password(&mut versions, random.random_ratio(3, 4));
            changed.push(Service::Backend);
        }
        // The planner would repeat the last one, which the oracle could not tell from a second start.
        changed.push(Service::Migration);

        self.last_number += 1;
        let culprit = changed.choose(random).copied().filter(|_| random.random());
        for service in changed {
            let bad = service.bad_programs().choose(random);
            let good = service.good_programs().choose(random);
            let program = bad.filter(|_| culprit == Some(service)).or(good);

            let version = versions.get_mut(&service).expect("each has a version");
            version.number = self.last_number;
            version.program = *program.expect("each has a good program");
        }
        Wish {
            kind: Kind::Deployment,
            versions,
        }
    }

    /// Notes that a release has succeeded.
    pub(super) fn on_success(&mut self, wish: Wish) {
        let before = std::mem::replace(&mut self.served, wish.versions);
        self.earlier = (wish.kind == Kind::Deployment && !self.has_leftovers).then_some(before);
        self.has_leftovers = false;
        self.needs_repair = false;
    }

    /// Notes that a release was undone, and has left these versions. A bad one that has stayed, or a password that was
    /// only changed in the file, needs another deployment.
    pub(super) fn on_undo(&mut self, left: Versions) {
        let mut services = left
            .iter()
            .filter(|(service, _)| **service != Service::Migration);
        self.has_leftovers |= services.any(|(service, version)| self.served[service] != *version);
        self.earlier = None;

        let database = left[&Service::Database];
        self.needs_repair = !database.program.works()
            || database.password != database.accepts
            || database.password != left[&Service::Backend].password;
        if !self.needs_repair {
            self.served = left;
        }
    }
}

/// Gives the database and the backend the next secret. Unless `is_applied`, the database keeps its old password.
fn rotate_password(versions: &mut Versions, is_applied: bool) {
    for (service, version) in versions {
        if matches!(service, Service::Database | Service::Backend) {
            version.password = (version.password + 1) % PASSWORDS;
        }
        if *service == Service::Database && is_applied {
            version.accepts = version.password;
        }
    }
}
