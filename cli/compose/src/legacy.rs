//! The legacy reading of a file, that of `docker stack` and shoal 0.2, where it differs from Compose's.
//!
//! A service that was deployed that way may get other values from an unchanged file. The user is told which.

use std::collections::BTreeMap;

use shoal_protocol::spec::{NodeNetwork, ServiceSpec};

/// Keys that the legacy reading ignores, and that alone can have their effect.
static IGNORED_KEYS: [(&str, Effect); 7] = [
    ("devices", Effect::Devices),
    ("oom_score_adj", Effect::OomScore),
    ("privileged", Effect::Privileged),
    ("security_opt", Effect::AppArmor),
    ("security_opt", Effect::NoNewPrivileges),
    ("security_opt", Effect::Selinux),
    ("security_opt", Effect::Seccomp),
];

/// The legacy reading of one service.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Legacy {
    /// The variables that have another value.
    pub(crate) environment: Vec<LegacyVariable>,
    /// The targets of volumes that have another name, with that name.
    pub(crate) volumes: BTreeMap<String, String>,
    /// The words of an `entrypoint` that is written as one text.
    pub(crate) entrypoint: Option<Vec<String>>,
    /// The words of a `command` that is written as one text.
    pub(crate) command: Option<Vec<String>>,
    /// Further keys that it ignores, with what each does now.
    pub(crate) ignored: Vec<(&'static str, Effect)>,
    /// True if the restart policy stands for a missing `restart`.
    pub(crate) has_implied_restart: bool,
}

/// A variable with its legacy value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct LegacyVariable {
    pub(crate) name: String,
    pub(crate) value: String,
    pub(crate) rule: Rule,
}

/// The rule of Compose by which a variable has another value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Rule {
    EnvFile,
    Empty,
    Precedence,
}

impl Rule {
    fn explanation(self) -> &'static str {
        match self {
            Self::EnvFile => {
                "quotes, comments, blanks and $ in an env_file are read as docker compose reads them; to keep the \
                 value, put it in single quotes, or give the file 'format: raw'"
            }
            Self::Empty => {
                "an empty value stays empty, whatever the environment or an earlier file has; write the value"
            }
            Self::Precedence => "environment wins over env_file, also over that of a later file",
        }
    }
}

/// What a key adds to a spec.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Effect {
    Devices,
    OomScore,
    Privileged,
    AppArmor,
    NoNewPrivileges,
    Selinux,
    Seccomp,
    RestartPolicy,
    /// A mount at this target.
    Mount(String),
    /// This name in a network.
    Alias(String),
    /// A predefined network in place of the stack's.
    NodeNetwork,
}

impl Legacy {
    /// Returns a sentence for each legacy value that a running service has and would lose. Values may be passwords, so
    /// they are left out.
    pub(crate) fn changes(&self, running: &ServiceSpec, spec: &ServiceSpec) -> Vec<String> {
        let old = &running.task_template.container_spec;
        let new = &spec.task_template.container_spec;
        let mut changes = Vec::new();
        let mut report = |what: &str, why: &str| {
            changes.push(format!(
                "{}: {what} gets another value, as {why}",
                spec.name
            ))
        };
        let dollars = "$$ in the default of a variable is read as $; write $$$$ to keep it";
        let is_unescaped = |old: &str, new: &str| old != new && old.replace("$$", "$") == new;
        let variables: BTreeMap<&str, &str> = new
            .env
            .iter()
            .filter_map(|entry| entry.split_once('='))
            .collect();
        let rules: BTreeMap<_, _> = self
            .environment
            .iter()
            .map(|old| ((&*old.name, &*old.value), old.rule))
            .collect();
        for (name, value) in old.env.iter().filter_map(|entry| entry.split_once('=')) {
            if let Some(rule) = rules.get(&(name, value)) {
                report(&format!("the variable {name}"), rule.explanation());
            } else if variables
                .get(name)
                .is_some_and(|new| is_unescaped(value, new))
            {
                report(&format!("the variable {name}"), dollars);
            }
        }
        for mount in old
            .mounts
            .iter()
            .filter(|mount| self.volumes.get(&mount.target) == Some(&mount.source))
        {
            let why = format!(
                "an earlier file names it; to keep its data, give it 'name: {}'",
                mount.source
            );
            report(&format!("the name of the volume at {}", mount.target), &why);
        }
        for (old, new) in [(&running.labels, &spec.labels), (&old.labels, &new.labels)] {
            for (name, _) in old
                .iter()
                .filter(|(name, old)| new.get(*name).is_some_and(|new| is_unescaped(old, new)))
            {
                report(&format!("the label {name}"), dollars);
            }
        }
        for (key, legacy, old, new) in [
            ("entrypoint", &self.entrypoint, &old.command, &new.command),
            ("command", &self.command, &old.args, &new.args),
        ] {
            if old.is_empty() && *new == [""] {
                report(
                    key,
                    "an empty one replaces that of the image; remove the key to keep it",
                );
            } else if old != new && legacy.as_ref() == Some(old) {
                report(
                    key,
                    "it is split into words as docker compose splits it; write it as a list to keep it",
                );
            } else if is_unescaped(&old.join(" "), &new.join(" ")) {
                report(key, dollars);
            }
        }
        for (key, _) in IGNORED_KEYS
            .iter()
            .chain(&self.ignored)
            .filter(|(_, effect)| effect.is_in(spec) && !effect.is_in(running))
        {
            changes.push(format!(
                "{}: {key} takes effect now; docker stack and shoal 0.2 ignore it",
                spec.name
            ));
        }
        changes.dedup();
        changes
    }
}

impl Effect {
    fn is_in(&self, spec: &ServiceSpec) -> bool {
        let template = &spec.task_template;
        let container = &template.container_spec;
        let privileges = container.privileges.unwrap_or_default();
        match self {
            Self::Devices => !container.devices.is_empty(),
            Self::OomScore => container.oom_score_adj != 0,
            Self::Privileged => container.privileged,
            Self::AppArmor => privileges.app_armor.is_some(),
            Self::NoNewPrivileges => privileges.no_new_privileges,
            Self::Selinux => privileges.selinux_context.is_some(),
            Self::Seccomp => privileges.seccomp.is_some(),
            Self::RestartPolicy => !template.restart_policy.is_absent(),
            Self::Mount(target) => container.mounts.iter().any(|mount| mount.target == *target),
            Self::Alias(alias) => spec
                .networks()
                .iter()
                .any(|network| network.aliases.contains(alias)),
            Self::NodeNetwork => template.node_network() != NodeNetwork::Bridge,
        }
    }
}
