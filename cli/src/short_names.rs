//! Resolves a service's name in its Compose file, such as `web`, to its name in the cluster, such as `shop_web`.

use shoal_compose::NAMESPACE_LABEL;
use shoal_protocol::TaskState;
use shoal_protocol::docker_api::{Service, Task};

use crate::client::{Client, escape};
use crate::error::CliError;
use crate::filter::{Filter, query};

/// Returns the full name for `SERVICE` or `SERVICE.SLOT` with a short name, and any other name unchanged.
pub(crate) async fn resolve(client: &Client, name: &str) -> Result<String, CliError> {
    expand(name, &client.get::<Vec<Service>>("/services").await?)
}

/// Returns the one task that a name means.
pub(crate) async fn task(client: &Client, name: &str) -> Result<Task, CliError> {
    client
        .get(&format!("/tasks/{}", escape(&resolve(client, name).await?)))
        .await
}

/// Returns the task that a name means. For a service that is its first running replica, as with Compose.
pub(crate) async fn any_replica(client: &Client, name: &str) -> Result<Task, CliError> {
    let services: Vec<Service> = client.get("/services").await?;
    let name = expand(name, &services)?;
    if let Some(service) = services.iter().find(|service| service.spec.name == name) {
        let tasks: Vec<Task> = client
            .get(&format!(
                "/tasks?{}",
                query(&[Filter::new("service", &service.id)])
            ))
            .await?;
        let running = tasks
            .into_iter()
            .filter(|task| task.status.state == TaskState::Running);
        if let Some(task) = running.min_by_key(|task| (task.desired_state, task.slot)) {
            return Ok(task);
        }
    }
    client.get(&format!("/tasks/{}", escape(&name))).await
}

/// Returns the stack of a service, and the service's name in it.
pub(crate) fn split(service: &Service) -> Option<(&str, &str)> {
    let stack = service.spec.labels.get(NAMESPACE_LABEL)?;
    let short = service.spec.name.strip_prefix(stack)?.strip_prefix('_')?;
    Some((stack, short))
}

fn expand(name: &str, services: &[Service]) -> Result<String, CliError> {
    let means = |service: &str| {
        name.strip_prefix(service)
            .is_some_and(|rest| rest.is_empty() || rest.starts_with('.'))
    };
    if services.iter().any(|service| means(&service.spec.name)) {
        return Ok(name.to_owned());
    }
    let full_name = |service: &Service| {
        let (stack, short) = split(service)?;
        means(short).then(|| format!("{stack}_{name}"))
    };
    let mut found: Vec<String> = services.iter().filter_map(full_name).collect();
    if found.len() > 1 {
        found.sort();
        return Err(CliError::Failed(format!(
            "{name} is ambiguous: several stacks have it; use {}",
            found.join(" or ")
        )));
    }
    Ok(found.pop().unwrap_or_else(|| name.to_owned()))
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    #[test]
    fn a_short_name_counts_if_one_stack_has_it_and_no_service_is_called_so() {
        let services = services(&[
            "shop_web",
            "shop_db",
            "blog_db",
            "shop_cache",
            "cache",
            "my_proxy",
        ]);
        for (name, want) in [
            ("web", "shop_web"),
            ("web.2", "shop_web.2"),
            ("webs", "webs"),
            ("cache", "cache"),
            ("proxy", "proxy"),
            (
                "db",
                "db is ambiguous: several stacks have it; use blog_db or shop_db",
            ),
        ] {
            assert_eq!(
                expand(name, &services).unwrap_or_else(|error| error.to_string()),
                want
            );
        }
    }

    /// Returns services that belong to the stack before the `_` in their name, unless that is `my`.
    pub(crate) fn services(names: &[&str]) -> Vec<Service> {
        let mut services = Vec::new();
        for name in names {
            let mut service = Service::default();
            service.spec.name = (*name).to_owned();
            if let Some((stack, _)) = name.split_once('_').filter(|(stack, _)| *stack != "my") {
                service
                    .spec
                    .labels
                    .insert(NAMESPACE_LABEL.to_owned(), stack.to_owned());
            }
            services.push(service);
        }
        services
    }
}
