//! Refuses to change a deployed value that depends on a variable which is not set, as in a checkout without `.env`.
//!
//! A value that stays as it is, or that was not deployed before, is read as Compose reads it.

use std::collections::BTreeMap;

use shoal_compose::{IMAGE_LABEL, MissingVariable, Setting};
use shoal_protocol::Kind;
use shoal_protocol::http::labels;
use shoal_protocol::spec::{ServiceSpec, SpecError};

use crate::cluster::Cluster;
use crate::diff::Change;
use crate::draft::ServiceStep;
use crate::error::PlanError;
use crate::versions::{Chosen, Versions};

/// The keys of a Compose file that have fields of Docker's API to themselves. Any other key may change any other field.
const FIELDS: [(&str, &str); 9] = [
    ("build", "TaskTemplate.ContainerSpec.Image"),
    ("command", "TaskTemplate.ContainerSpec.Args"),
    ("entrypoint", "TaskTemplate.ContainerSpec.Command"),
    ("healthcheck", "TaskTemplate.ContainerSpec.Healthcheck"),
    ("image", "Labels.com.docker.stack.image"),
    ("networks", "TaskTemplate.Networks"),
    ("ports", "EndpointSpec.Ports"),
    ("ports", "Labels.shoal.publish."),
    ("volumes", "TaskTemplate.ContainerSpec.Mounts"),
];

/// Fails if a step changes a setting that depends on one of the `missing` variables.
pub(crate) fn check(
    step: &ServiceStep,
    missing: &[MissingVariable],
    chosen: &Chosen,
    cluster: &Cluster,
) -> Result<(), PlanError> {
    let new = &step.spec;
    let Some(old) = cluster.spec(&new.name) else {
        return Ok(());
    };

    for MissingVariable { setting, name } in missing {
        let changed = match setting {
            Setting::Environment(entry) => {
                is_changed(&variables(old), &variables(new), entry.as_deref())
                    .then(|| describe("environment", entry.as_deref()))
            }
            Setting::Label(entry) => is_changed(&labels(old), &labels(new), entry.as_deref())
                .then(|| describe("labels", entry.as_deref())),
            Setting::File(kind, file) => gets_other_version(new, *kind, file, chosen, cluster)
                .then(|| format!("{} {file}", kind.name())),
            Setting::Key(key) => {
                let mut changes = step.changes.iter();
                changes
                    .any(|change| belongs_to(change, key))
                    .then(|| describe(key, None))
            }
        };

        if let Some(changed) = changed {
            let reason = format!(
                "the deployed value of {changed} would change, and ${name} is not set; set it, or write ${{{name}:-}} \
                 if it may be empty"
            );
            return Err(PlanError::service(&new.name, SpecError::Invalid(reason)));
        }
    }
    Ok(())
}

fn describe(key: &str, entry: Option<&str>) -> String {
    match entry {
        Some(entry) => format!("{entry} in '{key}'"),
        None => format!("'{key}'"),
    }
}

/// Returns true if an `old` entry is changed or removed. With `only`, the other entries do not count.
fn is_changed(old: &BTreeMap<&str, &str>, new: &BTreeMap<&str, &str>, only: Option<&str>) -> bool {
    old.iter()
        .any(|(name, value)| only.is_none_or(|only| only == *name) && new.get(name) != Some(value))
}

fn variables(spec: &ServiceSpec) -> BTreeMap<&str, &str> {
    let entries = spec.task_template.container_spec.env.iter();
    entries.filter_map(|entry| entry.split_once('=')).collect()
}

/// Returns the labels of a service and of its containers.
fn labels(spec: &ServiceSpec) -> BTreeMap<&str, &str> {
    let all = spec
        .labels
        .iter()
        .chain(&spec.task_template.container_spec.labels);
    all.filter(|(name, _)| *name != IMAGE_LABEL)
        .map(|(name, value)| (name.as_str(), value.as_str()))
        .collect()
}

/// Returns true if a spec uses a secret or config in another version than the deployed one.
fn gets_other_version(
    spec: &ServiceSpec,
    kind: Kind,
    name: &str,
    chosen: &Chosen,
    cluster: &Cluster,
) -> bool {
    let Some(version) = chosen.get(&(kind, name.to_owned())) else {
        return false;
    };

    let mounted = spec.task_template.container_spec.files();
    let mut used = mounted
        .map(|file| (file.kind, file.name))
        .chain(labels::files(&spec.labels));
    used.any(|file| file == (kind, version.as_str()))
        && Versions::new(cluster)
            .current(kind, name)
            .is_some_and(|current| current.spec.name != *version)
}

/// Returns true if a change of a deployed value may come from this key of a service.
fn belongs_to(change: &Change, key: &str) -> bool {
    let Change::Field { path, old, .. } = change else {
        return false;
    };
    if old.is_null() {
        return false;
    }

    match FIELDS.iter().find(|(_, field)| path.starts_with(field)) {
        Some((owner, _)) => *owner == key,
        None => !path.contains("Labels") && FIELDS.iter().all(|(owner, _)| *owner != key),
    }
}

#[cfg(test)]
mod tests {
    use crate::tests::fixture::Fixture;

    /// Files with a service `a` that depends on the variable `PW`.
    const FILES: [&str; 17] = [
        "services: {a: {image: i, environment: {A: '${PW}'}}}",
        "services: {a: {image: i, environment: ['URL=db://u:${PW}@db']}}",
        "services: {a: {image: i, environment: [PW]}}",
        "services: {a: {image: i, environment: {A: '${URL}'}}}",
        "services: {a: {image: i, env_file: a.env}}",
        "services: {a: {image: i, env_file: bare.env}}",
        "services: {a: {image: i, command: 'serve --password=$PW'}}",
        "services: {a: {image: i, user: $PW}}",
        "services: {a: {image: 'i$PW'}}",
        "services: {a: {image: i, labels: ['auth=$PW']}}",
        "services: {a: {image: i, deploy: {labels: ['a.$PW=1']}}}",
        "services: {a: {extends: {file: base.yml, service: base}}}",
        "x-a: &a {environment: {A: $PW}}\nservices: {a: {<<: *a, image: i}}",
        "services: {a: {image: i, pre_start: [{command: 'login $PW'}]}}",
        "services: {a: {image: i, configs: [c]}}\nconfigs: {c: {content: 'password $PW'}}",
        "services: {a: {image: i, secrets: [s]}}\nsecrets: {s: {environment: URL}}",
        "services: {a: {image: i, volumes: ['v:/v']}}\nvolumes: {v: {name: 'data$PW'}}",
    ];

    fn project(password: &str) -> Fixture {
        let fixture = Fixture::new();
        fixture.write("a.env", "A=x${PW}");
        fixture.write("bare.env", "PW");
        fixture.write("base.yml", "services: {base: {image: i, command: 'a $PW'}}");
        define(&fixture, password);
        fixture
    }

    fn define(fixture: &Fixture, line: &str) {
        fixture.write(".env", &format!("{line}\nURL=db://u:${{PW}}@db"));
    }

    #[test]
    fn a_missing_variable_does_not_change_a_deployed_value() {
        for file in FILES {
            let mut fixture = project("PW=pike");
            fixture.deploy(file);

            define(&fixture, "");
            let refusal = fixture.plan(file).expect_err(file);
            assert!(
                refusal.contains("$PW is not set") && !refusal.contains("pike"),
                "{file}: {refusal}"
            );

            define(&fixture, "PW=");
            assert!(fixture.plan(file).is_ok(), "{file}: it is set and empty");
        }
    }

    #[test]
    fn a_variable_that_was_always_missing_prevents_no_other_change() {
        for file in FILES {
            let mut fixture = project("");
            fixture.deploy(file);

            let edited = file.replace("{a: {", "{a: {entrypoint: new, ");
            assert!(!fixture.deploy(&edited).is_empty(), "{file}");
            assert!(
                !fixture.deploy(&edited.replace("new", "newer")).is_empty(),
                "{file}"
            );
        }
    }

    #[test]
    fn an_empty_default_accepts_the_change() {
        let mut fixture = project("PW=pike");
        fixture.deploy(FILES[0]);

        define(&fixture, "");
        let lines = fixture.deploy(&FILES[0].replace("PW", "PW:-"));
        assert_eq!(lines, ["update service s_a: variable A changes"]);
    }
}
