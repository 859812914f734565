//! Renders the contents of the web page as HTML: what is wrong, a summary, and then the section of each subject. Pure.

use std::sync::Arc;

use shoal_protocol::status::StatusReport;
use shoal_protocol::{TaskState, WallTime};

use super::html::Html;
use super::usage::UsageSample;
use super::{events, releases, routes, standby};
use crate::events::Event;
use crate::snapshot::{NodeState, Snapshot};

/// Upper bound on displayed problems, and on the lines below each.
const PROBLEMS_MAX: usize = 20;

/// The data from which the page is rendered.
#[derive(Debug)]
pub(super) struct Contents {
    /// Nodes, services, the most important tasks and the task counts.
    pub(super) snapshot: Snapshot,
    /// The health of the cluster.
    pub(super) status: StatusReport,
    /// Past events, oldest first.
    pub(super) events: Vec<Arc<Event>>,
    pub(super) usage: Arc<UsageSample>,
    /// The current time, from which ages are computed.
    pub(super) now: WallTime,
}

impl Contents {
    /// Renders everything between the page's header and footer.
    pub(super) fn render(&self) -> Html {
        let mut html = Html::default();
        if !self.status.quorum {
            // The style sheet keeps a notice in view, and shows nothing in green beside one.
            html.markup("<p class=\"notice\" role=\"alert\" data-key=\"notice\">");
            html.markup("This node has no quorum, so the data below may be outdated.</p>");
        }
        self.problems(&mut html);
        self.summary(&mut html);

        html.fragment(&releases::render(&self.status.releases, self.now));
        html.fragment(&routes::render(&self.status.routes));
        html.fragment(&self.services());
        html.fragment(&standby::render(&self.status.standbys));
        html.markup("<div class=\"pair\" data-key=\"pair\">")
            .fragment(&self.nodes())
            .fragment(&self.leases())
            .markup("</div>");
        html.fragment(&self.tasks())
            .fragment(&events::render(&self.events, self.now));
        html
    }

    fn problems(&self, html: &mut Html) {
        let problems = &self.status.problems;
        if problems.is_empty() {
            return;
        }

        html.markup("<ul class=\"problems\" data-key=\"problems\">");
        for problem in problems.iter().take(PROBLEMS_MAX) {
            html.markup("<li data-key=\"")
                .text(&problem.key)
                .markup("\">")
                .message(&problem.message)
                .markup("<ul>");
            let lines = problem.consequence_lines();
            for line in lines.iter().take(PROBLEMS_MAX) {
                html.markup("<li>").message(line).markup("</li>");
            }
            rest(html, lines.len());
            html.markup("</ul></li>");
        }
        rest(html, problems.len());
        html.markup("</ul>");
    }

    fn summary(&self, html: &mut Html) {
        let Snapshot {
            nodes,
            services,
            states,
            ..
        } = &self.snapshot;
        let running = states.get(&TaskState::Running).copied().unwrap_or(0);
        let starting: u64 = states
            .range(..TaskState::Running)
            .map(|(_, count)| count)
            .sum();
        let ready = nodes
            .iter()
            .filter(|node| node.state == NodeState::Ready)
            .count();
        let working = services
            .len()
            .saturating_sub(self.troubled_services().len());
        let (problems, quorum) = (self.status.problems.len(), self.status.quorum);

        let class = |is_good| if is_good { "good" } else { "bad" };
        let share = |part: usize, all: usize| (format!("{part} of {all}"), class(part == all));
        html.markup("<dl class=\"sums\" data-key=\"sums\">");
        for (name, (value, class)) in [
            ("Problems", (problems.to_string(), class(problems == 0))),
            ("Nodes ready", share(ready, nodes.len())),
            ("Services working", share(working, services.len())),
            ("Tasks running", (running.to_string(), "")),
            (
                "Tasks starting",
                (
                    starting.to_string(),
                    if starting == 0 { "" } else { "busy" },
                ),
            ),
            (
                "Quorum",
                (if quorum { "yes" } else { "no" }.to_owned(), class(quorum)),
            ),
        ] {
            html.markup("<div><dt>")
                .text(name)
                .markup("</dt><dd class=\"")
                .text(class)
                .markup("\">");
            html.text(value).markup("</dd></div>");
        }
        html.markup("</dl>");
    }
}

/// Renders the number of the items of a list that are left out.
fn rest(html: &mut Html, items: usize) {
    if items > PROBLEMS_MAX {
        html.markup("<li>and ")
            .text(items - PROBLEMS_MAX)
            .markup(" more: shoal status</li>");
    }
}
