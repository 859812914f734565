//! The legacy interpretation of a file, that of `docker stack` and shoal 0.2, where it differs from Compose's.
//!
//! A service that was deployed that way may get different values from an unchanged file. The user is told which.

use std::collections::BTreeMap;

use shoal_protocol::spec::{NodeNetwork, ServiceSpec};

/// Keys that the legacy interpretation ignores, each with an effect that no other key has.
static IGNORED_KEYS: [(&str, Effect); 7] = [
    ("devices", Effect::Devices),
    ("oom_score_adj", Effect::OomScore),
    ("privileged", Effect::Privileged),
    ("security_opt", Effect::AppArmor),
    ("security_opt", Effect::NoNewPrivileges),
    ("security_opt", Effect::Selinux),
    ("security_opt", Effect::Seccomp),
];

/// The explanation for a value that changes because `$$` is now unescaped.
const UNESCAPED_DOLLARS: &str =
    "$$ in the default of a variable is read as $; write $$$$ to keep it";

/// The legacy interpretation of one service.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Legacy {
    /// The variables that have a different value.
    pub(crate) environment: Vec<LegacyVariable>,
    /// The mount targets of volumes that have a different name, with that name.
    pub(crate) volumes: BTreeMap<String, String>,
    /// The words of an `entrypoint` that is written as a string.
    pub(crate) entrypoint: Option<Vec<String>>,
    /// The words of a `command` that is written as a string.
    pub(crate) command: Option<Vec<String>>,
    /// Other keys that it ignores, each with the effect that it has now.
    pub(crate) ignored: Vec<(&'static str, Effect)>,
}

/// A variable with its legacy value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct LegacyVariable {
    pub(crate) name: String,
    pub(crate) value: String,
    pub(crate) rule: Rule,
}

/// The Compose rule that gives a variable a different value.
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
    /// A predefined network instead of the stack's.
    NodeNetwork,
}

impl Legacy {
    /// Returns a message for each legacy value that a running service would lose. The values may be passwords, so the
    /// messages omit them.
    pub(crate) fn changes(&self, running: &ServiceSpec, spec: &ServiceSpec) -> Vec<String> {
        let mut changes = Vec::new();
        changes.extend(self.changed_variables(running, spec));
        changes.extend(self.renamed_volumes(running, spec));
        changes.extend(changed_labels(running, spec));
        changes.extend(self.changed_commands(running, spec));

        for (key, effect) in IGNORED_KEYS.iter().chain(&self.ignored) {
            if effect.is_in(spec) && !effect.is_in(running) {
                changes.push(format!(
                    "{}: {key} takes effect now; docker stack and shoal 0.2 ignore it",
                    spec.name
                ));
            }
        }

        changes.dedup();
        changes
    }

    fn changed_variables(&self, running: &ServiceSpec, spec: &ServiceSpec) -> Vec<String> {
        let new_values: BTreeMap<&str, &str> = variables(spec).collect();
        let rules: BTreeMap<_, _> = self
            .environment
            .iter()
            .map(|old| ((&*old.name, &*old.value), old.rule))
            .collect();

        let mut changes = Vec::new();
        for (name, old) in variables(running) {
            let why = if let Some(rule) = rules.get(&(name, old)) {
                rule.explanation()
            } else if new_values
                .get(name)
                .is_some_and(|new| is_unescaped(old, new))
            {
                UNESCAPED_DOLLARS
            } else {
                continue;
            };
            changes.push(change(spec, &format!("the variable {name}"), why));
        }
        changes
    }

    fn renamed_volumes(&self, running: &ServiceSpec, spec: &ServiceSpec) -> Vec<String> {
        let mut changes = Vec::new();
        for mount in &running.task_template.container_spec.mounts {
            if self.volumes.get(&mount.target) != Some(&mount.source) {
                continue;
            }

            let what = format!("the name of the volume at {}", mount.target);
            let why = format!(
                "an earlier file names it; to keep its data, give it 'name: {}'",
                mount.source
            );
            changes.push(change(spec, &what, &why));
        }
        changes
    }

    fn changed_commands(&self, running: &ServiceSpec, spec: &ServiceSpec) -> Vec<String> {
        let old = &running.task_template.container_spec;
        let new = &spec.task_template.container_spec;

        let mut changes = Vec::new();
        for (key, legacy, old, new) in [
            ("entrypoint", &self.entrypoint, &old.command, &new.command),
            ("command", &self.command, &old.args, &new.args),
        ] {
            let why = if old.is_empty() && *new == [""] {
                "an empty one replaces that of the image; remove the key to keep it"
            } else if old != new && legacy.as_ref() == Some(old) {
                "it is split into words as docker compose splits it; write it as a list to keep it"
            } else if is_unescaped(&old.join(" "), &new.join(" ")) {
                UNESCAPED_DOLLARS
            } else {
                continue;
            };
            changes.push(change(spec, key, why));
        }
        changes
    }
}

fn changed_labels(running: &ServiceSpec, spec: &ServiceSpec) -> Vec<String> {
    let old_container = &running.task_template.container_spec;
    let new_container = &spec.task_template.container_spec;

    let mut changes = Vec::new();
    for (old_labels, new_labels) in [
        (&running.labels, &spec.labels),
        (&old_container.labels, &new_container.labels),
    ] {
        for (name, old) in old_labels {
            if new_labels
                .get(name)
                .is_some_and(|new| is_unescaped(old, new))
            {
                changes.push(change(
                    spec,
                    &format!("the label {name}"),
                    UNESCAPED_DOLLARS,
                ));
            }
        }
    }
    changes
}

/// Returns the names and values of the variables that have a value.
fn variables(spec: &ServiceSpec) -> impl Iterator<Item = (&str, &str)> {
    let environment = &spec.task_template.container_spec.env;
    environment.iter().filter_map(|entry| entry.split_once('='))
}

/// Reports whether `new` differs from `old` only in having `$` for each `$$`.
fn is_unescaped(old: &str, new: &str) -> bool {
    old != new && old.replace("$$", "$") == new
}

fn change(spec: &ServiceSpec, what: &str, why: &str) -> String {
    format!(
        "{}: {what} gets a different value, because {why}",
        spec.name
    )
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
