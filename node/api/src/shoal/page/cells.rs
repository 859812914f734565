//! Renders the parts that several tables of the web page have. Pure.

use std::collections::BTreeMap;

use shoal_protocol::WallTime;
use shoal_protocol::text::units::bytes_size;
use shoal_protocol::time::human_duration;

use super::html::Html;
use super::usage::Usage;

/// Upper bound on displayed labels of one node or service.
const LABELS_MAX: usize = 6;

pub(super) const USAGE_HEADINGS: &str =
    "<th class=\"wide number\">CPU</th><th class=\"wide number\">Memory</th>";

/// Renders the cells below [`USAGE_HEADINGS`].
pub(super) fn usage_cells(html: &mut Html, usage: Option<&Usage>) {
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
pub(super) fn labels(html: &mut Html, labels: &BTreeMap<String, String>) {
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

pub(super) fn truncation_note(html: &mut Html, left: usize, command: &'static str) {
    if left > 0 {
        html.markup("<p class=\"quiet\">and ")
            .text(left)
            .markup(" more: <code>")
            .text(command)
            .markup("</code></p>");
    }
}

/// Says how long ago something was.
pub(super) fn ago(then: WallTime, now: WallTime) -> String {
    format!("{} ago", between(then, now))
}

/// Says how much time lies between two moments.
pub(super) fn between(earlier: WallTime, later: WallTime) -> String {
    human_duration(i128::from(later.0) - i128::from(earlier.0)).to_lowercase()
}
