//! Compares the problems that `shoal status`, the web page and the alerts show at one moment.

use std::time::Duration;

use anyhow::Result;
use shoal_protocol::status::{Problem, StatusReport};

use crate::http;
use crate::lab::Node;
use crate::webhook::Webhook;

const RESPONSE_WAIT: Duration = Duration::from_secs(10);

/// What each surface shows.
#[derive(Debug)]
pub struct ProblemLists {
    /// The problems of `shoal status`.
    pub status: Vec<Problem>,
    /// The keys of the problems on the page.
    page: Vec<String>,
    /// The causes of the alerts that are not resolved.
    alerts: Vec<String>,
}

impl ProblemLists {
    /// Reads the status and the page of a node.
    pub fn read(node: Node<'_>, webhook: &Webhook) -> Result<Self> {
        let status: StatusReport = serde_json::from_value(node.shoal().status()?)?;
        let page = http::unix(&node.socket(), "GET", "/shoal/page", "", RESPONSE_WAIT)?.body;
        let page = String::from_utf8_lossy_owned(page);
        let items = page.split("<li data-key=\"").skip(1);

        Ok(Self {
            status: status.problems,
            page: items
                .filter_map(|item| Some(item.split_once('"')?.0.to_owned()))
                .collect(),
            alerts: webhook.firing(),
        })
    }

    /// Returns true if all surfaces show the same problems. An alert keeps its first wording, and is not resolved when a
    /// later problem explains it.
    pub fn agree(&self) -> bool {
        let all = Vec::from_iter(self.status.iter().flat_map(Problem::with_consequences));
        let has_alert = |problem| self.alerts.iter().any(|alert| is_about(alert, problem));
        let has_problem = |alert: &String| all.iter().any(|problem| is_about(alert, problem));

        self.status
            .iter()
            .map(|problem| &problem.key)
            .eq(&self.page)
            && self.status.iter().all(has_alert)
            && self.alerts.iter().all(has_problem)
    }
}

/// Returns true if an alert has the first words of a problem, such as `node n2` or `service web`.
fn is_about(alert: &str, problem: &Problem) -> bool {
    let subject = Vec::from_iter(problem.message.split(' ').take(2)).join(" ");
    alert.contains(&subject) || !problem.subject.is_empty() && alert.contains(&problem.subject)
}
