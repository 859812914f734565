//! The command `shoal service ls`, and the list of `shoal stack services`.

use serde::Serialize;
use shoal_protocol::docker_api::Service;
use shoal_protocol::spec::PublishMode;
use shoal_protocol::text::natural_sort::sort_by_name;

use crate::client::Client;
use crate::commands::tasks::image_name;
use crate::error::CliError;
use crate::filter::{Filter, query};
use crate::flags::ports;
use crate::output::{ListArgs, Listing, listed_id, print};
use crate::time;

/// Flags of `service ls`.
#[derive(Debug, clap::Args)]
pub(crate) struct LsArgs {
    #[command(flatten)]
    list: ListArgs,
}

/// A row of the listing, with Docker's field names.
#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
struct Row {
    #[serde(rename = "ID")]
    id: String,
    image: String,
    mode: String,
    name: String,
    ports: String,
    replicas: String,
    #[serde(flatten)]
    runs: Option<RunColumns>,
}

/// The columns of a scheduled job.
#[derive(Debug, Default, Serialize)]
#[serde(rename_all = "PascalCase")]
struct RunColumns {
    last_run: String,
    next_run: String,
}

/// The table for a listing that includes a scheduled job. Other listings have only Docker's columns.
const TABLE_WITH_RUNS: &str = concat!(
    r"{{.ID}}\t{{.Name}}\t{{.Mode}}\t{{.Replicas}}\t{{.Image}}\t{{.Ports}}\t",
    r"{{.LastRun}}\t{{.NextRun}}"
);

const LISTING: Listing = Listing {
    table: r"{{.ID}}\t{{.Name}}\t{{.Mode}}\t{{.Replicas}}\t{{.Image}}\t{{.Ports}}",
    headings: &[
        ("ID", "ID"),
        ("Name", "NAME"),
        ("Mode", "MODE"),
        ("Replicas", "REPLICAS"),
        ("Image", "IMAGE"),
        ("Ports", "PORTS"),
        ("LastRun", "LAST RUN"),
        ("NextRun", "NEXT RUN"),
    ],
};

/// Prints the list of services.
pub(crate) async fn run(client: &Client, args: LsArgs) -> Result<(), CliError> {
    show(find(client, &args.list, &[]).await?, &args.list)
}

/// Returns the services that match the filters of `args` and `extra`.
pub(crate) async fn find(
    client: &Client,
    args: &ListArgs,
    extra: &[Filter],
) -> Result<Vec<Service>, CliError> {
    let filters: Vec<Filter> = args.filter.iter().chain(extra).cloned().collect();
    let status = if args.is_quiet() { "" } else { "status=true&" };
    client
        .get(&format!("/services?{status}{}", query(&filters)))
        .await
}

/// Prints services as a list.
pub(crate) fn show(services: Vec<Service>, args: &ListArgs) -> Result<(), CliError> {
    print(&render(services, args)?)
}

fn render(mut services: Vec<Service>, args: &ListArgs) -> Result<String, CliError> {
    sort_by_name(&mut services, |service| &service.spec.name);
    if args.is_quiet() {
        return Ok(services
            .iter()
            .map(|service| listed_id(&service.id, args.no_trunc) + "\n")
            .collect());
    }

    let has_schedules = services.iter().any(|service| service.schedule().is_some());
    let shows_runs =
        has_schedules || args.format.contains(".LastRun") || args.format.contains(".NextRun");
    let now = time::now_nanos();
    let rows: Vec<Row> = services
        .iter()
        .map(|service| Row {
            id: listed_id(&service.id, args.no_trunc),
            image: image_name(
                &service.spec.task_template.container_spec.image,
                args.no_trunc,
            ),
            mode: service.spec.mode.kind().name().replace('-', " "),
            name: service.spec.name.clone(),
            ports: ports::show(
                &service.endpoint.ports,
                PublishMode::Ingress,
                &service.spec.labels,
            ),
            replicas: replicas(service),
            runs: shows_runs.then(|| run_columns(service, now)),
        })
        .collect();

    let table = if has_schedules {
        TABLE_WITH_RUNS
    } else {
        LISTING.table
    };
    Listing { table, ..LISTING }.render(&rows, &args.format)
}

/// Returns the last and the next run of a scheduled job. Both are empty for any other service.
fn run_columns(service: &Service, now: i128) -> RunColumns {
    let Some(runs) = service.schedule() else {
        return RunColumns::default();
    };

    let last_run = if runs.running {
        format!("Started {}", ago_or_never(&runs.last_run, now))
    } else if runs.failing {
        format!(
            "Failed {} (last success: {})",
            ago_or_never(&runs.last_failure, now),
            ago_or_never(&runs.last_success, now)
        )
    } else if runs.last_success.is_empty() {
        "Never".to_owned()
    } else {
        format!("Complete {}", ago_or_never(&runs.last_success, now))
    };

    let next_run = match time::parse_rfc3339(&runs.next_run) {
        None => "Suspended".to_owned(),
        Some(next) if next < now => format!("Due {}", ago_or_never(&runs.next_run, now)),
        Some(next) => format!("In {}", time::human_duration(next - now).to_lowercase()),
    };
    RunColumns { last_run, next_run }
}

fn ago_or_never(timestamp: &str, now: i128) -> String {
    if timestamp.is_empty() {
        "never".to_owned()
    } else {
        time::ago(timestamp, now)
    }
}

fn replicas(service: &Service) -> String {
    let (running, desired, completed) = match &service.service_status {
        Some(status) => (
            status.running_tasks,
            status.desired_tasks,
            status.completed_tasks,
        ),
        None => (0, 0, 0),
    };

    match (
        service.total_completions(),
        service.spec.task_template.placement.max_replicas,
    ) {
        (Some(total), _) => format!("{running}/{desired} ({completed}/{total} completed)"),
        (None, 0) => format!("{running}/{desired}"),
        (None, max) => format!("{running}/{desired} (max {max} per node)"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::snapshot;
    use serde_json::json;

    #[test]
    fn services_are_listed_as_docker_lists_them() {
        let service = |id: &str, name: &str, placement, mode| {
            json!({"ID": id, "Spec": {"Name": name, "Labels": {}, "TaskTemplate": {"ContainerSpec": {"Image": "lab/web:1"},
                "Placement": placement}, "Mode": mode, "EndpointSpec": {"Mode": "vip"}},
                "Endpoint": {"Spec": {}, "Ports": [{"Protocol": "tcp", "TargetPort": 80, "PublishedPort": 8080, "PublishMode": "ingress"}]},
                "ServiceStatus": {"RunningTasks": 1, "DesiredTasks": 2, "CompletedTasks": 5}})
        };
        let services: Vec<Service> = shoal_protocol::json::read_value(json!([
            service(
                "zw28l6ocpszcx94qkcx0wpr9u",
                "web",
                json!({}),
                json!({"Global": {}})
            ),
            service(
                "s6ie7pwawbi5ah8u12durn6ov",
                "full",
                json!({"MaxReplicas": 2}),
                json!({"Replicated": {"Replicas": 2}})
            ),
            service(
                "xo9eyv44b66jv9p8h45sp8g29",
                "job",
                json!({"MaxReplicas": 2}),
                json!({"ReplicatedJob": {"MaxConcurrent": 2, "TotalCompletions": 10}})
            ),
            service(
                "52px016czg6ul1jx3x556twec",
                "gjob",
                json!({}),
                json!({"GlobalJob": {}})
            ),
        ]))
        .unwrap();
        let args = ListArgs {
            quiet: false,
            no_trunc: false,
            filter: Vec::new(),
            format: "table".to_owned(),
        };
        let text = render(services, &args).unwrap();
        snapshot::check("output/service-ls.txt", &text);
        let want = [
            "ID             NAME      MODE             REPLICAS               IMAGE       PORTS",
            "s6ie7pwawbi5   full      replicated       1/2 (max 2 per node)   lab/web:1   *:8080->80/tcp",
            "52px016czg6u   gjob      global job       1/2 (5/7 completed)    lab/web:1   *:8080->80/tcp",
            "xo9eyv44b66j   job       replicated job   1/2 (5/10 completed)   lab/web:1   *:8080->80/tcp",
            "zw28l6ocpszc   web       global           1/2                    lab/web:1   *:8080->80/tcp",
        ];
        assert_eq!(text.lines().collect::<Vec<_>>(), want);
    }
}
