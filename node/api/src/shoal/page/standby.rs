//! Renders the section of the web page about standby copies. Pure.

use shoal_protocol::docker_api::StandbyStatus;

use super::html::Html;

/// Returns the section; empty if no volume has a standby.
pub(super) fn render(copies: &[StandbyStatus]) -> Html {
    let mut html = Html::default();
    if copies.is_empty() {
        return html;
    }

    html.section("Standby copies")
        .markup("<small>")
        .text(copies.len())
        .markup("</small></h2><table><thead><tr>");
    html.markup("<th>Volume</th><th>Node</th><th>Standby</th><th>Age</th></tr></thead><tbody>");

    for copy in copies {
        let class = match (copy.problem.is_empty(), copy.age_seconds) {
            (false, _) => "dot bad",
            (true, None) => "dot busy",
            (true, Some(_)) => "dot good",
        };
        html.row(&copy.volume)
            .markup("<td>")
            .text(&copy.volume)
            .markup("</td><td>")
            .text(&copy.primary)
            .markup("</td><td>");
        html.text(&copy.node)
            .markup("</td><td class=\"short\"><span class=\"")
            .text(class)
            .markup("\">");
        html.text(copy.age()).markup("</span></td></tr>");
    }

    html.markup("</tbody></table></section>");
    html
}
