//! Renders the contents of the web page as HTML. Pure.

use std::collections::BTreeMap;
use std::sync::Arc;

use shoal_protocol::credentials::token::Role;
use shoal_protocol::spec::{Availability, LABEL_STACK, PortConfig, PortSettings, PublishMode};
use shoal_protocol::status::StatusReport;
use shoal_protocol::text::natural_sort::sort_by_name;
use shoal_protocol::text::units::bytes_size;
use shoal_protocol::time::human_duration;
use shoal_protocol::{NodeId, ServiceId, TaskState, WallTime};

use super::html::Html;
use super::pluralize;
use super::usage::{Usage, UsageSample};
use crate::events::Event;
use crate::render;
use crate::snapshot::{NodeState, NodeView, ServiceView, Snapshot, TaskView};

/// Upper bound on displayed nodes.
const NODES_MAX: usize = 200;
/// Upper bound on displayed services.
const SERVICES_MAX: usize = 200;
/// Upper bound on displayed tasks.
pub(super) const TASKS_MAX: usize = 300;
/// Upper bound on displayed events.
const EVENTS_MAX: usize = 12;
/// Upper bound on displayed labels of one node or service.
const LABELS_MAX: usize = 6;
/// Upper bound on displayed warnings.
const WARNINGS_MAX: usize = 20;

const USAGE_HEADINGS: &str =
    "<th class=\"wide number\">CPU</th><th class=\"wide number\">Memory</th>";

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

/// The leases of one holder.
#[derive(Default)]
struct HeldLeases {
    has_catalog: bool,
    shards: usize,
    /// The highest epoch among the leases.
    epoch: u64,
}

impl Contents {
    /// Renders everything between the page's header and footer.
    pub(super) fn render(&self) -> Html {
        let mut html = Html::default();
        self.warnings(&mut html);
        self.summary(&mut html);

        html.fragment(&super::releases::render(&self.status.releases));
        html.fragment(&self.services())
            .fragment(&super::routes::render(&self.status.routes));
        html.fragment(&super::standby::render(&self.status.standbys));
        html.markup("<div class=\"pair\">")
            .fragment(&self.nodes())
            .fragment(&self.leases())
            .markup("</div>");
        html.fragment(&self.tasks()).fragment(&self.recent_events());
        html
    }

    fn warnings(&self, html: &mut Html) {
        let warnings = &self.status.warnings;
        if warnings.is_empty() {
            return;
        }

        html.markup("<ul class=\"warnings\">");
        for warning in warnings.iter().take(WARNINGS_MAX) {
            html.markup("<li>").text(warning).markup("</li>");
        }
        let left = warnings.len().saturating_sub(WARNINGS_MAX);
        if left > 0 {
            html.markup("<li>and ")
                .text(left)
                .markup(" more: shoal status</li>");
        }
        html.markup("</ul>");
    }

    fn summary(&self, html: &mut Html) {
        let states = &self.snapshot.states;
        let running = states.get(&TaskState::Running).copied().unwrap_or(0);
        let starting: u64 = states
            .iter()
            .filter(|(state, _)| **state < TaskState::Running)
            .map(|(_, count)| count)
            .sum();
        let ready = self
            .snapshot
            .nodes
            .iter()
            .filter(|node| node.state == NodeState::Ready)
            .count();
        let all = self.snapshot.nodes.len();

        let nodes_class = if ready == all { "well" } else { "bad" };
        let starting_class = if starting == 0 { "" } else { "busy" };
        let (quorum, quorum_class) = yes_or_no(self.status.quorum);
        let (in_sync, in_sync_class) = yes_or_no(self.status.agree);

        html.markup("<dl class=\"sums\">");
        for (name, value, class) in [
            ("Nodes ready", format!("{ready} of {all}"), nodes_class),
            ("Services", self.snapshot.services.len().to_string(), ""),
            ("Tasks running", running.to_string(), ""),
            ("Tasks starting", starting.to_string(), starting_class),
            ("Quorum", quorum.to_owned(), quorum_class),
            ("In sync", in_sync.to_owned(), in_sync_class),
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

    /// Renders the leases by holder: the catalog lease, which orders writes, and the number of shards, each of which
    /// schedules a part of the services.
    fn leases(&self) -> Html {
        let mut html = Html::default();
        html.markup("<section><h2>Leases<small>").text(pluralize(
            self.status.voters.len(),
            "voter",
            "voters",
        ));
        html.markup("</small></h2><table><thead><tr><th>Holder</th><th>Leases</th>");
        html.markup("<th class=\"number\">Epoch</th></tr></thead><tbody>");

        for (holder, held) in self.leases_by_holder() {
            html.markup("<tr><td>");
            match holder.as_str() {
                "" => html.markup("<span class=\"bad\">no holder</span>"),
                holder => html.text(holder),
            };

            html.markup("</td><td>");
            if held.has_catalog {
                html.markup("catalog")
                    .markup(if held.shards > 0 { ", " } else { "" });
            }
            if held.shards > 0 {
                html.text(pluralize(held.shards, "shard", "shards"));
            }

            html.markup("</td><td class=\"number\">")
                .text(held.epoch)
                .markup("</td></tr>");
        }

        html.markup("</tbody></table></section>");
        html
    }

    /// Groups the leases by holder, sorted by the holder's name. The name is empty for leases without a holder.
    fn leases_by_holder(&self) -> Vec<(String, HeldLeases)> {
        let mut by_id: BTreeMap<&str, HeldLeases> = BTreeMap::new();
        for lease in &self.status.leases {
            let held = by_id.entry(&lease.holder).or_default();
            if lease.lease == "catalog" {
                held.has_catalog = true;
            } else {
                held.shards += 1;
            }
            held.epoch = held.epoch.max(lease.epoch);
        }

        let mut by_name: Vec<_> = by_id
            .into_iter()
            .map(|(id, held)| (self.node_name(id.parse().ok(), id), held))
            .collect();
        sort_by_name(&mut by_name, |(holder, _)| holder);
        by_name
    }

    fn node_name(&self, node: Option<NodeId>, fallback: &str) -> String {
        let hostname = self
            .snapshot
            .nodes
            .iter()
            .find(|view| Some(view.id) == node)
            .map(NodeView::hostname);
        hostname
            .filter(|name| !name.is_empty())
            .unwrap_or(fallback)
            .to_owned()
    }

    fn nodes(&self) -> Html {
        let mut nodes: Vec<&NodeView> = self.snapshot.nodes.iter().collect();
        sort_by_name(&mut nodes, |node| node.hostname());

        let mut html = Html::default();
        html.markup("<section><h2>Nodes<small>")
            .text(nodes.len())
            .markup("</small></h2><table><thead><tr>");
        html.markup("<th>Name</th><th>State</th><th>Role</th><th class=\"wide\">Address</th>");
        html.markup("<th class=\"wide\">Resources</th><th class=\"wide\">Engine</th><th class=\"number\">Tasks</th>");
        html.markup("</tr></thead><tbody>");

        for node in nodes.iter().take(NODES_MAX) {
            self.node(&mut html, node);
        }
        html.markup("</tbody></table>");

        truncation_note(
            &mut html,
            nodes.len().saturating_sub(NODES_MAX),
            "shoal node ls",
        );
        html.markup("</section>");
        html
    }

    fn node(&self, html: &mut Html, node: &NodeView) {
        html.markup("<tr><td title=\"")
            .text(node.id)
            .markup("\">")
            .text(self.node_name(Some(node.id), &node.id.to_string()));
        labels(html, &node.spec.labels);

        let class = match node.state {
            NodeState::Ready => "dot well",
            NodeState::Suspect | NodeState::Unknown | NodeState::Incompatible => "dot busy",
            NodeState::Down => "dot bad",
        };
        html.markup("</td><td class=\"short\"><span class=\"")
            .text(class)
            .markup("\">")
            .text(node.state.name());
        html.markup("</span>");
        html.markup(match node.spec.availability {
            Availability::Active => "",
            Availability::Pause => "<small>paused</small>",
            Availability::Drain => "<small>drained</small>",
        });

        let role = match (node.spec.role, node.leader) {
            (Role::Manager, true) => "manager, leader",
            (Role::Manager, false) => "manager",
            (Role::Worker, _) => "worker",
        };
        html.markup("</td><td>")
            .text(role)
            .markup("</td><td class=\"wide short\">");
        if let Some(address) = node.status.as_ref().and_then(|status| status.address) {
            html.text(address);
        }

        html.markup("</td><td class=\"wide short\">");
        if let Some(status) = &node.status {
            let cores = status.nano_cpus / 1_000_000_000;
            let gib = status.memory_bytes as f64 / f64::from(1 << 30);
            html.text(format_args!(
                "{}, {gib:.1} GiB",
                pluralize(cores as usize, "core", "cores")
            ));
        }
        html.markup("</td><td class=\"wide\">")
            .text(node.status.as_ref().map_or("", |status| &status.engine));

        let running = self.snapshot.running.get(&node.id).copied().unwrap_or(0);
        html.markup("</td><td class=\"number\">")
            .text(running)
            .markup("</td></tr>");
    }

    fn services(&self) -> Html {
        let mut services: Vec<&ServiceView> = self.snapshot.services.iter().collect();
        sort_by_name(&mut services, |service| &service.spec.name);
        services.sort_by_key(|service| stack_of(service));

        let mut html = Html::default();
        html.markup("<section><h2>Services<small>")
            .text(services.len())
            .markup("</small></h2>");
        if services.is_empty() {
            html.markup("<p class=\"quiet\">No services yet: shoal service create</p></section>");
            return html;
        }

        html.markup("<table><thead><tr><th>Name</th><th>Running</th><th class=\"wide\">Mode</th>");
        html.markup(USAGE_HEADINGS)
            .markup("<th>Image</th><th>Ports</th></tr></thead><tbody>");
        let shown = &services[..services.len().min(SERVICES_MAX)];
        for group in shown.chunk_by(|one, next| stack_of(one) == stack_of(next)) {
            if let Some(stack) = stack_of(group[0]) {
                html.markup("<tr class=\"stack\"><th colspan=\"7\">Stack ")
                    .text(stack)
                    .markup("</th></tr>");
            }
            for service in group {
                self.service(&mut html, service);
            }
        }
        html.markup("</tbody></table>");

        truncation_note(
            &mut html,
            services.len().saturating_sub(SERVICES_MAX),
            "shoal service ls",
        );
        html.markup("</section>");
        html
    }

    fn service(&self, html: &mut Html, service: &ServiceView) {
        let spec = &service.spec;
        html.markup("<tr><td title=\"")
            .text(service.id)
            .markup("\">")
            .text(&spec.name);
        labels(html, &spec.labels);

        let counts = service.counts;
        let completed = if spec.may_complete() {
            counts.completed
        } else {
            0
        };
        let class = if counts.running + completed >= counts.desired {
            "dot well"
        } else {
            "dot busy"
        };
        html.markup("</td><td class=\"short\"><span class=\"")
            .text(class)
            .markup("\">");
        let is_done = counts.running == 0 && completed >= counts.desired.max(1);
        let tasks = if is_done {
            "done".to_owned()
        } else {
            format!("{} of {}", counts.running, counts.desired)
        };
        html.text(tasks).markup("</span>");

        let update = service.object.progress_of_update(service.progress.as_ref());
        if let Some(update) = update.filter(|update| update.completed.is_none()) {
            html.markup("<small>")
                .text(update.state.name())
                .markup("</small>");
        }

        let mode = spec.mode.kind().name();
        html.markup("</td><td class=\"wide\">")
            .text(mode)
            .markup("</td>");
        usage_cells(html, self.usage.services.get(&spec.name));

        html.markup("<td>");
        let image = spec.task_template.container_spec.image.as_str();
        html.text(image.split('@').next().unwrap_or(image))
            .markup("</td><td>");
        ports(html, &service.object.ports, &spec.labels);
        html.markup("</td></tr>");
    }

    fn tasks(&self) -> Html {
        let names: BTreeMap<ServiceId, &str> = self
            .snapshot
            .services
            .iter()
            .map(|service| (service.id, service.spec.name.as_str()))
            .collect();
        let tasks = &self.snapshot.tasks;
        let all = tasks.len() + self.snapshot.tasks_omitted;

        let mut html = Html::default();
        html.markup("<section><h2>Tasks<small>")
            .text(all)
            .markup("</small></h2>");
        if tasks.is_empty() {
            html.markup("<p class=\"quiet\">No tasks.</p></section>");
            return html;
        }

        html.markup("<table><thead><tr><th>Name</th><th>State</th><th class=\"wide\">Since</th><th>Node</th>");
        html.markup(USAGE_HEADINGS)
            .markup("<th class=\"wide\">ID</th></tr></thead><tbody>");
        for task in tasks {
            let service = names.get(&task.service).copied().unwrap_or_default();
            self.task(&mut html, task, service);
        }
        html.markup("</tbody></table>");

        truncation_note(
            &mut html,
            self.snapshot.tasks_omitted,
            "shoal service ps SERVICE",
        );
        html.markup("</section>");
        html
    }

    fn task(&self, html: &mut Html, view: &TaskView, service: &str) {
        let state = view.state();

        html.markup("<tr><td><a title=\"Show its log\" href=\"/shoal/page/log/")
            .text(view.task.id)
            .markup("\">");
        html.text(service)
            .markup(".")
            .text(view.slot)
            .markup("</a>");
        let (_, error) = render::message_and_error(view, state);
        if !error.is_empty() {
            html.markup("<small class=\"bad\">")
                .text(error)
                .markup("</small>");
        }

        html.markup("</td><td class=\"short\"><span class=\"")
            .text(task_class(state))
            .markup("\">")
            .text(state)
            .markup("</span>");
        if view.task.desired > TaskState::Running && !state.is_terminal() {
            html.markup("<small>stopping</small>");
        }

        html.markup("</td><td class=\"wide short\">");
        // The time at which a task was lost is not known.
        if state != TaskState::Orphaned {
            html.text(self.ago(view.since().max(view.task.created)));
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

    fn recent_events(&self) -> Html {
        let mut html = Html::default();
        html.markup("<section><h2>Recent events</h2>");
        if self.events.is_empty() {
            html.markup("<p class=\"quiet\">No events since this daemon started.</p></section>");
            return html;
        }

        html.markup("<table><tbody>");
        for event in self.events.iter().rev().take(EVENTS_MAX) {
            self.event(&mut html, event);
        }
        html.markup("</tbody></table></section>");
        html
    }

    fn event(&self, html: &mut Html, event: &Event) {
        let name = event
            .attributes
            .get("name")
            .filter(|name| !name.is_empty())
            .unwrap_or(&event.id);
        html.markup("<tr><td class=\"short quiet\">")
            .text(self.ago(event.time))
            .markup("</td><td>");
        html.text(event.kind)
            .markup(" ")
            .text(event.action)
            .markup("</td><td>")
            .text(name)
            .markup("<small>");

        for (key, value) in &event.attributes {
            if key.ends_with(".new") {
                html.text(key.trim_end_matches(".new"))
                    .markup(": ")
                    .text(value)
                    .markup(" ");
            }
        }
        html.markup("</small></td></tr>");
    }

    fn ago(&self, then: WallTime) -> String {
        let elapsed = human_duration(i128::from(self.now.0) - i128::from(then.0));
        format!("{} ago", elapsed.to_lowercase())
    }
}

/// Returns the text and the CSS class of a yes/no indicator in the summary.
fn yes_or_no(is_healthy: bool) -> (&'static str, &'static str) {
    if is_healthy {
        ("yes", "well")
    } else {
        ("no", "bad")
    }
}

/// Returns the CSS class for a task's state.
fn task_class(state: TaskState) -> &'static str {
    match state {
        TaskState::Running | TaskState::Complete => "dot well",
        TaskState::Failed | TaskState::Rejected | TaskState::Orphaned => "dot bad",
        TaskState::Shutdown | TaskState::Remove => "dot quiet",
        TaskState::New
        | TaskState::Pending
        | TaskState::Assigned
        | TaskState::Accepted
        | TaskState::Preparing
        | TaskState::Ready
        | TaskState::Starting => "dot busy",
    }
}

fn stack_of(service: &ServiceView) -> Option<&String> {
    service.spec.labels.get(LABEL_STACK)
}

/// Renders the cells below [`USAGE_HEADINGS`].
fn usage_cells(html: &mut Html, usage: Option<&Usage>) {
    let cpus = usage
        .and_then(|usage| usage.cpus)
        .map(|cpus| format!("{:.1}%", cpus * 100.0));
    let memory = usage.map(|usage| bytes_size(usage.memory_bytes));

    for text in [cpus, memory] {
        html.markup("<td class=\"wide short number\">")
            .text(text.unwrap_or_default())
            .markup("</td>");
    }
}

/// Renders labels, except those of a stack and of shoal, which repeat what the page already shows.
fn labels(html: &mut Html, labels: &BTreeMap<String, String>) {
    let labels: Vec<_> = labels
        .iter()
        .filter(|(key, _)| !key.starts_with("com.docker.stack.") && !key.starts_with("shoal."))
        .collect();
    if labels.is_empty() {
        return;
    }

    html.markup("<small>");
    for (key, value) in labels.iter().take(LABELS_MAX) {
        html.markup("<span class=\"label\">").text(key);
        if !value.is_empty() {
            html.markup("=").text(value);
        }
        html.markup("</span>");
    }

    let left = labels.len().saturating_sub(LABELS_MAX);
    if left > 0 {
        html.text(format_args!("and {left} more"));
    }
    html.markup("</small>");
}

fn ports(html: &mut Html, ports: &[PortConfig], labels: &BTreeMap<String, String>) {
    let settings = PortSettings::from_labels(labels);
    for port in ports {
        if let Some(settings) = settings.get(&port.published())
            && let Some(address) = settings.address
        {
            html.text(if address.is_ipv6() {
                format!("[{address}]:")
            } else {
                format!("{address}:")
            });
        }

        let protocol = port.protocol;
        html.text(format_args!(
            "{} → {}/{protocol}",
            port.published_port, port.target_port
        ));
        html.markup(if port.publish_mode == PublishMode::Host {
            " (host)<br>"
        } else {
            "<br>"
        });
    }
}

fn truncation_note(html: &mut Html, left: usize, command: &'static str) {
    if left > 0 {
        html.markup("<p class=\"quiet\">and ")
            .text(left)
            .markup(" more: <code>")
            .text(command)
            .markup("</code></p>");
    }
}
