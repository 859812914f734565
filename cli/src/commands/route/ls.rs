//! The command `shoal route ls`, and the routes in the output of other commands.

use serde::Serialize;
use shoal_protocol::docker_api::Service;
use shoal_protocol::http::{RouteStatus, labels};
use shoal_protocol::spec::ServiceSpec;

use crate::client::Client;
use crate::error::CliError;
use crate::output::{Listing, TABLE, print};
use crate::table;

/// Maximum number of routes that `shoal status` shows.
pub(super) const SUMMARY_MAX: usize = 20;

/// Flags of `route ls`.
#[derive(Debug, clap::Args)]
pub(crate) struct LsArgs {
    /// Only display host names
    #[arg(short, long)]
    quiet: bool,
    /// Format output: 'table', 'table TEMPLATE', 'json', or a Go template
    #[arg(long, default_value = TABLE, value_name = "FORMAT")]
    format: String,
}

/// A row of the listing.
#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
struct Row {
    backends: String,
    days_left: String,
    issuer: String,
    name: String,
    port: String,
    problem: String,
    service: String,
    #[serde(rename = "TLS")]
    tls: String,
}

const LISTING: Listing = Listing {
    table: r"{{.Name}}\t{{.Service}}\t{{.Backends}}\t{{.Issuer}}\t{{.DaysLeft}}\t{{.Problem}}",
    headings: &[
        ("Name", "NAME"),
        ("Service", "SERVICE"),
        ("Port", "PORT"),
        ("Backends", "BACKENDS"),
        ("TLS", "TLS"),
        ("Issuer", "ISSUER"),
        ("DaysLeft", "DAYS LEFT"),
        ("Problem", "PROBLEM"),
    ],
};

/// Prints the list of routes.
pub(super) async fn run(client: &Client, args: LsArgs) -> Result<(), CliError> {
    let mut routes = fetch(client).await?;
    if args.quiet && args.format == TABLE {
        routes.dedup_by(|a, b| a.host == b.host);
        let hosts: String = routes.into_iter().map(|route| route.host + "\n").collect();
        return print(&hosts);
    }

    let rows: Vec<Row> = routes.into_iter().map(row).collect();
    print(&LISTING.render(&rows, &args.format)?)
}

fn row(route: RouteStatus) -> Row {
    let [name, service, backends, issuer, days_left, problem] = route.cells();
    Row {
        backends,
        days_left,
        issuer,
        name,
        port: route.port.to_string(),
        problem,
        service,
        tls: route.tls,
    }
}

pub(super) async fn fetch(client: &Client) -> Result<Vec<RouteStatus>, CliError> {
    client.get("/shoal/routes").await
}

/// Renders the routes for `shoal status`, without their problems, which it prints as warnings.
pub(crate) fn summary(routes: &[RouteStatus]) -> String {
    let mut rows = Vec::new();
    for route in routes.iter().take(SUMMARY_MAX) {
        let [cells @ .., _problem] = route.cells();
        rows.push(cells);
    }
    let table = table::render(
        ["ROUTE", "SERVICE", "BACKENDS", "ISSUER", "DAYS LEFT"],
        &rows,
    );

    match routes.len() {
        0 => String::new(),
        1..=SUMMARY_MAX => format!("\n{table}"),
        count => format!(
            "\n{table}and {} more: shoal route ls\n",
            count - SUMMARY_MAX
        ),
    }
}

/// Prints the problems of these services' routes to stderr.
pub(crate) async fn warn_of_problems(client: &Client, services: &[Service]) {
    warn(&of_services(client, services.iter().map(|service| &service.spec)).await);
}

async fn of_services(
    client: &Client,
    specs: impl Iterator<Item = &ServiceSpec>,
) -> Vec<RouteStatus> {
    let routed: Vec<&ServiceSpec> = specs
        .filter(|spec| labels::of_routes(&spec.labels).next().is_some())
        .collect();
    if routed.is_empty() {
        return Vec::new();
    }

    // The result of the command does not depend on this list.
    let mut routes = fetch(client).await.unwrap_or_default();
    routes.retain(|route| routed.iter().any(|spec| spec.name == route.service));
    routes
}

pub(super) fn warn(routes: &[RouteStatus]) {
    for route in routes.iter().filter(|route| !route.problem.is_empty()) {
        let warning = format!("WARNING: route {}: {}", route.name(), route.problem);
        eprintln!("{}", table::printable(&warning));
    }
}
