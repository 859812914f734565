//! Refuses a spec that has the value of a secret for a variable as plain text too, where any reader would find it.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use shoal_compose::Stack;
use shoal_protocol::spec::{ServiceSpec, SpecError, secret_variables};

use crate::cluster::Cluster;
use crate::error::PlanError;

/// Shorter values occur in other variables by chance.
const VALUE_BYTES_MIN: usize = 6;

/// Fails if a spec of the stack has the value of a secret. Returns a warning for each value that is deployed as plain
/// text so far, since the deployment can only improve on that.
pub(crate) fn check(stack: &Stack, cluster: &Cluster) -> Result<Vec<String>, PlanError> {
    let mut warnings = Vec::new();
    for (secret, value) in values(stack) {
        for service in &stack.services {
            let name = &service.spec.name;
            if let Some(reason) = exposure(&service.spec, secret, &value) {
                return Err(PlanError::service(name, SpecError::Invalid(reason)));
            }

            if let Some(variable) = cluster
                .spec(name)
                .and_then(|old| variable_with(old, &value))
            {
                warnings.push(format!(
                    "service {name}: the value of secret {secret} was in variable {variable}, and stays readable in earlier \
                     revisions; change the value"
                ));
            }
        }
    }
    Ok(warnings)
}

/// Says where a spec has the `value` of a secret, and what to do about it.
fn exposure(spec: &ServiceSpec, secret: &str, value: &str) -> Option<String> {
    if let Some(variable) = variable_with(spec, value) {
        return Some(format!(
            "variable {variable} contains the value of secret {secret}, so readers of the spec would see it; make that \
             variable a secret too, or change the value"
        ));
    }

    is_in_command(spec, value).then(|| {
        format!(
            "its command or health check contains the value of secret {secret}, so readers of the spec would see it; let a \
             shell in the container expand the variable, as in $$NAME"
        )
    })
}

/// Returns the values of the stack's secrets that set variables, by their names.
fn values(stack: &Stack) -> BTreeMap<&str, String> {
    let files = stack
        .services
        .iter()
        .flat_map(|service| service.spec.task_template.container_spec.files());
    files
        .filter(|file| {
            file.path()
                .is_some_and(|path| secret_variables::name_at(&path).is_some())
        })
        .filter_map(|file| Some((file.name, value_of(stack, file.name)?)))
        .filter(|(_, value)| value.len() >= VALUE_BYTES_MIN)
        .collect()
}

fn value_of(stack: &Stack, name: &str) -> Option<String> {
    let secret = stack.secrets.iter().find(|secret| secret.name == name)?;
    let data = STANDARD.decode(secret.data.as_ref()?).ok()?;
    Some(str::from_utf8(&data).ok()?.trim_end().to_owned())
}

fn variable_with<'a>(spec: &'a ServiceSpec, secret: &str) -> Option<&'a str> {
    let variables = &spec.task_template.container_spec.env;
    let mut pairs = variables
        .iter()
        .filter_map(|variable| variable.split_once('='));
    pairs
        .find(|(_, value)| value.contains(secret))
        .map(|(name, _)| name)
}

fn is_in_command(spec: &ServiceSpec, secret: &str) -> bool {
    let container = &spec.task_template.container_spec;
    let check = container.healthcheck.iter().flat_map(|check| &check.test);
    let mut words = container.command.iter().chain(&container.args).chain(check);
    words.any(|word| word.contains(secret))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::fixture::Fixture;

    #[test]
    fn a_value_in_a_command_is_refused() {
        for (key, is_refused) in [
            ("command: serve --password private", true),
            ("healthcheck: {test: 'ping -a private'}", true),
            ("healthcheck: {test: 'ping -a $$KEY'}", false),
        ] {
            let project = Fixture::new();
            project.write("key", "private\n");
            let stack = project.load(&format!(
                "services: {{a: {{image: i, {key}, secrets: [{{source: k, target: /run/shoal-env/KEY}}]}}}}\n\
                 secrets: {{k: {{file: key}}}}"
            ));

            let result = check(&stack, &project.cluster);
            assert_eq!(result.is_err(), is_refused, "{key}: {result:?}");
        }
    }

    #[test]
    fn a_value_in_a_present_or_former_variable_is_reported_but_not_shown() {
        for (before, now, want) in [
            ("A=1", "KEY=private", None),
            ("KEY=former", "KEY=private", None),
            ("KEY=private", "KEY=private", Some("earlier revisions")),
            ("A=1", "URL=u:private@db", Some("variable URL contains")),
        ] {
            let mut project = Fixture::new();
            project.write("key", "private\n");
            project.deploy(&format!(
                "services: {{a: {{image: i, environment: ['{before}']}}}}"
            ));
            let stack = project.load(&format!(
                "services: {{a: {{image: i, environment: ['{now}'], secrets: [{{source: k, target: /run/shoal-env/KEY}}]}}}}\n\
                 secrets: {{k: {{file: key}}}}"
            ));

            let text = check(&stack, &project.cluster)
                .map_or_else(|error| error.to_string(), |warnings| warnings.concat());
            assert_eq!(text.is_empty(), want.is_none(), "{before}, {now}: {text}");
            assert!(
                text.contains(want.unwrap_or_default()) && !text.contains("private"),
                "{text}"
            );
        }
    }
}
