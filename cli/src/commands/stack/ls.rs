//! The command `shoal stack ls`.

use std::collections::BTreeMap;

use serde::Serialize;
use shoal_compose::NAMESPACE_LABEL;
use shoal_protocol::docker_api::Service;
use shoal_protocol::text::natural_sort::sort_by_name;

use crate::client::Client;
use crate::error::CliError;
use crate::filter::{Filter, query};
use crate::output::{Listing, TABLE, print};

/// Flags of `stack ls`.
#[derive(Debug, clap::Args)]
pub(crate) struct LsArgs {
    /// Format output: 'table', 'table TEMPLATE', 'json', or a Go template
    #[arg(long, default_value = TABLE, value_name = "FORMAT")]
    format: String,
}

/// A row of the listing, with Docker's field names.
#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
struct Row {
    name: String,
    services: String,
}

const LISTING: Listing = Listing {
    table: r"{{.Name}}\t{{.Services}}",
    headings: &[("Name", "NAME"), ("Services", "SERVICES")],
};

/// Prints the list of stacks.
pub(crate) async fn run(client: &Client, args: LsArgs) -> Result<(), CliError> {
    let filter = Filter::new("label", NAMESPACE_LABEL);
    let services: Vec<Service> = client
        .get(&format!("/services?{}", query(&[filter])))
        .await?;
    print(&render(&services, &args.format)?)
}

fn render(services: &[Service], format: &str) -> Result<String, CliError> {
    let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
    for stack in services
        .iter()
        .filter_map(|service| service.spec.labels.get(NAMESPACE_LABEL))
    {
        *counts.entry(stack).or_default() += 1;
    }

    let mut rows: Vec<Row> = counts
        .into_iter()
        .map(|(name, count)| Row {
            name: name.to_owned(),
            services: count.to_string(),
        })
        .collect();
    sort_by_name(&mut rows, |row| &row.name);
    LISTING.render(&rows, format)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::snapshot;

    #[test]
    fn stacks_are_listed_as_docker_lists_them() {
        let service = |stack: &str| json!({"Spec": {"Labels": {NAMESPACE_LABEL: stack}}});
        let services = json!([service("web10"), service("web9"), service("web10"), {"Spec": {"Name": "alone"}}]);
        let services: Vec<Service> = shoal_protocol::json::read_value(services).unwrap();
        let text = render(&services, TABLE).unwrap();
        snapshot::check("output/stack-ls.txt", &text);
        assert_eq!(text, "NAME      SERVICES\nweb9      1\nweb10     2\n");
        let json =
            "{\"Name\":\"web9\",\"Services\":\"1\"}\n{\"Name\":\"web10\",\"Services\":\"2\"}\n";
        assert_eq!(render(&services, "json").unwrap(), json);
    }
}
