//! The command `shoal route logs`.

use std::collections::BTreeMap;
use std::time::Duration;

use shoal_protocol::WallTime;
use shoal_protocol::http::{NodeRequests, RouteRequest, labels};
use shoal_protocol::text::units::Nanos;

use super::ls;
use crate::client::{Client, escape};
use crate::error::CliError;
use crate::output::print;
use crate::table::printable;

/// Time between two reads. A node keeps 1,000 requests in between.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Flags of `route logs`.
#[derive(Debug, clap::Args)]
pub(crate) struct LogsArgs {
    /// Only show requests that took at least this long (e.g. 500ms)
    #[arg(long, value_name = "DURATION")]
    slower_than: Option<Nanos>,
    /// Host name of the route, as in 'shoal route ls'
    #[arg(value_name = "NAME")]
    host: String,
}

/// Prints requests until the user interrupts the command.
pub(super) async fn run(client: &Client, args: LogsArgs) -> Result<(), CliError> {
    let (host, _) =
        labels::parse_name(&args.host).map_err(|error| CliError::Misused(error.to_string()))?;
    if ls::fetch(client)
        .await?
        .iter()
        .all(|route| route.host != host)
    {
        return Err(CliError::Failed(format!(
            "no route has the name {host}; see 'shoal route ls'"
        )));
    }

    let mut nodes = read(client, &host, &[]).await?;
    eprintln!("Following the requests to {host}; press Ctrl-C to stop");
    let mut problems = BTreeMap::new();
    loop {
        report_problems(&nodes, &mut problems);
        print(&render(
            &nodes,
            args.slower_than.map_or(0, |Nanos(nanos)| nanos),
        ))?;

        tokio::time::sleep(POLL_INTERVAL).await;
        nodes = read(client, &host, &nodes).await?;
    }
}

async fn read(
    client: &Client,
    host: &str,
    last: &[NodeRequests],
) -> Result<Vec<NodeRequests>, CliError> {
    let cursors: Vec<String> = last
        .iter()
        .filter_map(|node| Some(format!("{}:{}", node.id, node.cursor?)))
        .collect();
    let path = format!(
        "/shoal/routes/log?host={}&after={}",
        escape(host),
        escape(&cursors.join(","))
    );

    client.get(&path).await
}

/// Says whose requests are missing, once for as long as the cause lasts.
fn report_problems(nodes: &[NodeRequests], reported: &mut BTreeMap<String, String>) {
    for node in nodes {
        let problem = if node.has_gap {
            "it has served more than can be shown, or its proxy has restarted"
        } else {
            &node.error
        };

        let before = reported.insert(node.id.clone(), problem.to_owned());
        if !problem.is_empty() && before.as_deref() != Some(problem) {
            let text = format!("requests of node {} are missing: {problem}", node.hostname);
            eprintln!("{}", printable(&text));
        }
    }
}

/// Returns a line for each request that took at least `nanos_min`, in the order of their ends.
fn render(nodes: &[NodeRequests], nanos_min: u64) -> String {
    let mut requests: Vec<(&str, &RouteRequest)> = Vec::new();
    for node in nodes {
        let slow = node
            .requests
            .iter()
            .filter(|request| request.duration_ns >= nanos_min);
        requests.extend(slow.map(|request| (node.hostname.as_str(), request)));
    }
    requests.sort_by_key(|(_, request)| request.time_ns);

    let mut text = String::new();
    for (node, request) in requests {
        let RouteRequest {
            client,
            method,
            target,
            status,
            bytes,
            task,
            error,
            ..
        } = request;
        let responder = if error.is_empty() { task } else { error };
        // The first 19 characters are the date and the time without fractions of a second.
        let line = format!(
            "{:.19}Z {node} {client} {status} {:>5}ms {method} {target} {bytes}B {responder}",
            WallTime(request.time_ns).to_string(),
            request.duration_ns / 1_000_000,
        );
        text += &printable(line.trim_end());
        text.push('\n');
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_slow_requests_of_all_nodes_are_shown_in_order() {
        let node = |hostname: &str, time_ns, duration_ns| NodeRequests {
            hostname: hostname.to_owned(),
            requests: vec![RouteRequest {
                time_ns,
                duration_ns,
                client: "192.0.2.7".into(),
                method: "GET".into(),
                target: "a.test/report".into(),
                status: 200,
                task: "web.1".into(),
                ..RouteRequest::default()
            }],
            ..NodeRequests::default()
        };
        let nodes = [
            node("n1", 2_000_000_000, 900_000_000),
            node("n2", 1, 700_000_000),
            node("n3", 0, 1),
        ];

        assert_eq!(
            render(&nodes, 500_000_000),
            "1970-01-01T00:00:00Z n2 192.0.2.7 200   700ms GET a.test/report 0B web.1\n\
             1970-01-01T00:00:02Z n1 192.0.2.7 200   900ms GET a.test/report 0B web.1\n"
        );
    }
}
