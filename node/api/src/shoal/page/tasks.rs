//! Renders the sections of the web page about the tasks that should run, and about those that have ended. Pure.

use std::collections::{BTreeMap, BTreeSet};

use shoal_protocol::text::natural_sort::sort_by_name;
use shoal_protocol::{ServiceId, TaskState};

use super::cells::{USAGE_HEADINGS, ago, truncation_note, usage_cells};
use super::contents::Contents;
use super::html::Html;
use crate::render;
use crate::snapshot::TaskView;

/// Upper bound on displayed tasks.
pub(super) const TASKS_MAX: usize = 300;

/// A task with its name.
type Named<'a> = (String, &'a TaskView);

impl Contents {
    pub(super) fn tasks(&self) -> Html {
        let services = self.snapshot.services.iter();
        let names: BTreeMap<ServiceId, &str> = services
            .map(|service| (service.id, service.spec.name.as_str()))
            .collect();
        let name_of =
            |view: &TaskView| format!("{}.{}", names.get(&view.service).unwrap_or(&""), view.slot);

        let mut tasks: Vec<Named<'_>> = self
            .snapshot
            .tasks
            .iter()
            .map(|view| (name_of(view), view))
            .collect();
        tasks.sort_by_key(|(_, view)| std::cmp::Reverse(view.task.created));
        sort_by_name(&mut tasks, |(name, _)| name);
        let (mut ended, current): (Vec<_>, Vec<_>) =
            tasks.into_iter().partition(|(_, view)| has_ended(view));

        // A crash loop would fill the table, and the last task of a slot says all.
        let mut slots = BTreeSet::new();
        ended.retain(|(name, _)| slots.insert(name.clone()));

        let mut html = Html::default();
        html.section("Tasks")
            .markup("<small>")
            .text(current.len() + self.snapshot.tasks_omitted)
            .markup("</small></h2>");
        if current.is_empty() {
            html.markup("<p class=\"quiet\">No tasks.</p>");
        } else {
            self.task_table(&mut html, &current);
        }
        truncation_note(
            &mut html,
            self.snapshot.tasks_omitted,
            "shoal service ps SERVICE",
        );
        html.markup("</section>");

        if !ended.is_empty() {
            html.section("Ended tasks")
                .markup("<small>the last one of each replica</small></h2>");
            self.task_table(&mut html, &ended);
            html.markup("</section>");
        }
        html
    }

    fn task_table(&self, html: &mut Html, tasks: &[Named<'_>]) {
        html.markup("<table><thead><tr><th>Name</th><th>State</th><th class=\"wide\">Since</th><th>Node</th>");
        html.markup(USAGE_HEADINGS)
            .markup("<th class=\"wide\">ID</th></tr></thead><tbody>");
        for (name, view) in tasks {
            self.task(html, name, view);
        }
        html.markup("</tbody></table>");
    }

    fn task(&self, html: &mut Html, name: &str, view: &TaskView) {
        let state = view.state();
        let (remark_class, class) = if has_ended(view) {
            ("", "dot quiet")
        } else {
            ("bad", task_class(state))
        };

        html.row(view.task.id)
            .markup("<td><a title=\"Show its log\" href=\"/shoal/page/log/")
            .text(view.task.id);
        html.markup("\">").text(name).markup("</a>");
        let remark = match render::message_and_error(view, state) {
            (_, error) if !error.is_empty() => error.to_owned(),
            _ if state == TaskState::Complete => "exited with status 0".to_owned(),
            _ => String::new(),
        };
        if !remark.is_empty() {
            html.markup("<small class=\"")
                .text(remark_class)
                .markup("\">")
                .message(remark)
                .markup("</small>");
        }

        html.markup("</td><td class=\"short\"><span class=\"")
            .text(class)
            .markup("\">")
            .text(state)
            .markup("</span>");
        if view.task.desired > TaskState::Running && !state.is_terminal() {
            html.markup("<small>stopping</small>");
        }

        html.markup("</td><td class=\"wide short\">");
        // The time at which a task was lost is not known.
        if state != TaskState::Orphaned {
            html.text(ago(view.since().max(view.task.created), self.now));
        }

        html.markup("</td><td>");
        if let Some(node) = view.task.node {
            match view.hostname.as_str() {
                "" => html.text(node),
                hostname => html.text(hostname),
            };
        }
        html.markup("</td>");

        let usage = if state == TaskState::Running {
            self.usage.tasks.get(&view.task.id.to_string())
        } else {
            None
        };
        usage_cells(html, usage);
        html.markup("<td class=\"wide short quiet\">")
            .text(view.task.id)
            .markup("</td></tr>");
    }
}

/// Returns true if a task has ended, and is no longer meant to run.
fn has_ended(view: &TaskView) -> bool {
    view.task.desired > TaskState::Running && view.state().is_terminal()
}

/// Returns the CSS class for a task's state.
fn task_class(state: TaskState) -> &'static str {
    match state {
        TaskState::Running => "dot good",
        TaskState::Failed | TaskState::Rejected | TaskState::Orphaned => "dot bad",
        TaskState::Complete | TaskState::Shutdown | TaskState::Remove => "dot quiet",
        TaskState::New
        | TaskState::Pending
        | TaskState::Assigned
        | TaskState::Accepted
        | TaskState::Preparing
        | TaskState::Ready
        | TaskState::Starting => "dot busy",
    }
}
