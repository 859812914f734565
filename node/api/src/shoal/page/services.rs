//! Renders the section of the web page about services. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use shoal_protocol::spec::{LABEL_STACK, PortConfig, PortSettings, PublishMode};
use shoal_protocol::status::Problem;
use shoal_protocol::text::natural_sort::sort_by_name;
use shoal_protocol::value::UpdateState;

use super::cells::{USAGE_HEADINGS, ago, between, labels, truncation_note, usage_cells};
use super::contents::Contents;
use super::html::Html;
use super::pluralize;
use crate::render::{self, Extras};
use crate::snapshot::ServiceView;

/// Upper bound on displayed services. Those with a problem are the last to be left out.
const SERVICES_MAX: usize = 200;

/// Time for which the last restart of a service is shown.
const RESTART_SHOWN: Duration = Duration::from_hours(1);

impl Contents {
    pub(super) fn services(&self) -> Html {
        let all = self.snapshot.services.len();
        let mut html = Html::default();
        html.section("Services")
            .markup("<small>")
            .text(all)
            .markup("</small></h2>");
        if all == 0 {
            html.markup("<p class=\"quiet\">No services yet: shoal service create</p></section>");
            return html;
        }

        let troubled = self.troubled_services();
        let has_problem =
            |service: &ServiceView| troubled.contains(service.id.to_string().as_str());
        let mut shown: Vec<&ServiceView> = self.snapshot.services.iter().collect();
        sort_by_name(&mut shown, |service| &service.spec.name);
        shown.sort_by_cached_key(|service| !has_problem(service));
        shown.truncate(SERVICES_MAX);
        sort_by_name(&mut shown, |service| &service.spec.name);
        shown.sort_by_key(|service| stack_of(service));

        html.markup("<table><thead><tr><th>Name</th><th>Running</th><th class=\"wide\">Mode</th>");
        html.markup(USAGE_HEADINGS)
            .markup("<th>Image</th><th class=\"wide\">Ports</th></tr></thead><tbody>");
        for group in shown.chunk_by(|one, next| stack_of(one) == stack_of(next)) {
            if let Some(stack) = stack_of(group[0]) {
                html.row(format_args!("stack {stack}"))
                    .markup("<th class=\"stack\" colspan=\"7\">Stack ");
                html.text(stack).markup("</th></tr>");
            }
            for service in group {
                self.service(&mut html, service, has_problem(service));
            }
        }
        html.markup("</tbody></table>");

        truncation_note(&mut html, all - shown.len(), "shoal service ls");
        html.markup("</section>");
        html
    }

    /// Returns the IDs of the services that have a problem, or whose routes have one.
    pub(super) fn troubled_services(&self) -> BTreeSet<&str> {
        let problems = self
            .status
            .problems
            .iter()
            .flat_map(Problem::with_consequences);
        let keys = BTreeSet::from_iter(problems.map(|problem| problem.key.as_str()));

        let routes = self.status.routes.iter();
        let failing = routes.filter(|route| {
            !route.problem.is_empty()
                && keys.contains(format!("{}{}", Problem::ROUTE, route.host).as_str())
        });
        let mut ids = BTreeSet::from_iter(failing.map(|route| route.service_id.as_str()));
        ids.extend(
            keys.iter()
                .filter_map(|key| key.strip_prefix(Problem::SERVICE)),
        );
        ids
    }

    fn service(&self, html: &mut Html, service: &ServiceView, has_problem: bool) {
        let spec = &service.spec;
        html.row(service.id)
            .markup("<td title=\"")
            .text(service.id)
            .markup("\">")
            .text(&spec.name);
        labels(html, &spec.labels);

        let (tasks, class) = tasks_of(service);
        let class = if has_problem { "dot bad" } else { class };
        html.markup("</td><td><span class=\"")
            .text(class)
            .markup("\">")
            .text(tasks)
            .markup("</span>");
        self.runs(html, service);
        self.update(html, service);
        self.restarts(html, service);

        html.markup("</td><td class=\"wide short\">")
            .text(spec.mode.kind().name())
            .markup("</td>");
        usage_cells(html, self.usage.services.get(&spec.name));

        let image = spec.task_template.container_spec.image.as_str();
        html.markup("<td>")
            .text(image.split('@').next().unwrap_or(image))
            .markup("</td><td class=\"wide short\">");
        ports(html, &service.object.ports, &spec.labels);
        html.markup("</td></tr>");
    }

    /// Renders the last and the next run of a scheduled job.
    fn runs(&self, html: &mut Html, service: &ServiceView) {
        let Some(runs) = &service.object.runs else {
            return;
        };

        html.markup("<small>");
        match runs.last {
            Some(run) => html.markup("last run ").text(ago(run.time, self.now)),
            None => html.markup("has not run yet"),
        };
        if let Some(next) = runs
            .next
            .filter(|_| !service.spec.mode.kind().is_suspended())
        {
            html.markup(", next run in ").text(between(self.now, next));
        }
        html.markup("</small>");
    }

    /// Renders an update that has not ended, with the reason if it is paused.
    fn update(&self, html: &mut Html, service: &ServiceView) {
        let update = service.object.progress_of_update(service.progress.as_ref());
        let Some(update) = update.filter(|update| update.completed.is_none()) else {
            return;
        };

        if matches!(
            update.state,
            UpdateState::Paused | UpdateState::RollbackPaused
        ) {
            html.markup("<small class=\"bad\">")
                .message(&update.message);
        } else {
            html.markup("<small>").text(update.state.name());
        }
        html.markup("</small>");
    }

    fn restarts(&self, html: &mut Html, service: &ServiceView) {
        let restarts = service.restarts.as_ref();
        let Some(restarts) =
            restarts.filter(|restarts| self.now.since(restarts.last) < RESTART_SHOWN)
        else {
            return;
        };

        html.markup("<small>")
            .text(pluralize(restarts.count as usize, "restart", "restarts"));
        html.markup(", the last ")
            .text(ago(restarts.last, self.now));
        if !restarts.cause.is_empty() {
            html.markup(": ").message(&restarts.cause);
        }
        html.markup("</small>");
    }
}

/// Says how many tasks of a service run or have completed, and returns the CSS class for that.
fn tasks_of(service: &ServiceView) -> (String, &'static str) {
    if let Some(runs) = &service.object.runs {
        return match runs.active() {
            Some(_) => ("running".to_owned(), "dot busy"),
            None => ("scheduled".to_owned(), "dot quiet"),
        };
    }

    let extras = Extras {
        status: true,
        ..Extras::default()
    };
    let counts = service.counts;
    match render::service(service, extras).total_completions() {
        Some(total) => {
            let class = match counts.completed {
                completed if completed >= total => "dot good",
                _ if counts.running > 0 => "dot busy",
                _ => "dot quiet",
            };
            (format!("{} of {total} completed", counts.completed), class)
        }
        None => {
            let class = match counts.desired {
                0 => "dot quiet",
                desired if counts.running >= desired => "dot good",
                _ => "dot busy",
            };
            (format!("{} of {}", counts.running, counts.desired), class)
        }
    }
}

fn stack_of(service: &ServiceView) -> Option<&String> {
    service.spec.labels.get(LABEL_STACK)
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
