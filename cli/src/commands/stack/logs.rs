//! The command `shoal stack logs`.

use shoal_plan::belongs;
use shoal_protocol::docker_api::Service;

use super::stages::project::StackArg;
use crate::client::Client;
use crate::commands::service::logs::{self, LogOptions, Source};
use crate::error::CliError;
use crate::{compose, short_names};

/// Flags of `stack logs`.
#[derive(Debug, clap::Args)]
pub(crate) struct LogsArgs {
    #[command(flatten)]
    options: LogOptions,
    #[command(flatten)]
    stack: StackArg,
    /// Services of the stack; STACK can be omitted for those of the Compose project [default: all]
    #[arg(value_name = "SERVICE")]
    services: Vec<String>,
}

/// Prints the output of a stack's services in chronological order.
pub(crate) async fn run(client: &Client, args: LogsArgs) -> Result<(), CliError> {
    let mut stack = args.stack.name()?;
    let mut names = args.services;
    let services: Vec<Service> = client.get("/services").await?;

    if args.stack.stack.is_some()
        && let Ok(Some(project)) = compose::project_name(&args.stack.project.env_file)
        && means_service(&stack, &project, &services)
    {
        names.push(std::mem::replace(&mut stack, project));
    }

    let selected = select(&stack, &names, &services)?;
    let sources: Vec<Source> = selected.into_iter().map(Source::of_service).collect();
    logs::show(client, &sources, &args.options).await
}

/// Returns true if a word is not the name of a stack, but that of a service in the project's stack.
fn means_service(word: &str, project: &str, services: &[Service]) -> bool {
    members(word, services).next().is_none()
        && members(project, services).any(|service| has_name(service, word))
}

/// Returns the named services of a stack, each once, or all if none is named.
fn select<'a>(
    stack: &str,
    names: &[String],
    services: &'a [Service],
) -> Result<Vec<&'a Service>, CliError> {
    let mut selected: Vec<&Service> = members(stack, services).collect();
    if selected.is_empty() {
        return Err(CliError::Failed(format!("nothing found in stack: {stack}")));
    }

    for name in names {
        if !selected.iter().any(|service| has_name(service, name)) {
            return Err(CliError::Failed(format!(
                "stack {stack} has no service {name}; run 'shoal stack services {stack}' to list its services"
            )));
        }
    }

    if !names.is_empty() {
        selected.retain(|service| names.iter().any(|name| has_name(service, name)));
    }
    Ok(selected)
}

fn members<'a>(stack: &str, services: &'a [Service]) -> impl Iterator<Item = &'a Service> {
    services
        .iter()
        .filter(move |service| belongs(&service.spec.labels, stack))
}

fn has_name(service: &Service, name: &str) -> bool {
    service.spec.name == name || short_names::split(service).is_some_and(|(_, short)| short == name)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::short_names::tests::services;

    #[test]
    fn the_first_word_is_a_service_only_if_it_is_no_stack() {
        let services = services(&["shop_web", "shop_blog", "blog_db"]);
        for (word, want) in [
            ("web", true),
            ("shop_web", true),
            ("blog", false),
            ("db", false),
        ] {
            assert_eq!(means_service(word, "shop", &services), want, "{word}");
        }
    }

    #[test]
    fn only_services_of_the_stack_are_selected() {
        let services = services(&["shop_web", "shop_db", "blog_db", "blog_cache"]);
        for (stack, names, want) in [
            ("shop", "", "shop_web shop_db"),
            ("shop", "db shop_db", "shop_db"),
            (
                "shop",
                "web cache",
                "stack shop has no service cache; run 'shoal stack services shop' to list its services",
            ),
            ("wiki", "", "nothing found in stack: wiki"),
        ] {
            let names: Vec<String> = names.split_whitespace().map(str::to_owned).collect();
            let found = match select(stack, &names, &services) {
                Ok(found) => {
                    Vec::from_iter(found.iter().map(|service| service.spec.name.as_str())).join(" ")
                }
                Err(error) => error.to_string(),
            };
            assert_eq!(found, want);
        }
    }
}
