//! Renders the section of the web page about releases. Pure.

use shoal_protocol::WallTime;
use shoal_protocol::docker_api::ReleaseStatus;
use shoal_protocol::stack::ReleaseState;

use super::cells::ago;
use super::html::Html;

/// Upper bound on displayed releases.
const RELEASES_MAX: usize = 50;

/// Returns the section; empty if no release is running or has failed recently.
pub(super) fn render(releases: &[ReleaseStatus], now: WallTime) -> Html {
    let mut html = Html::default();
    if releases.is_empty() {
        return html;
    }

    html.section("Releases")
        .markup("<small>")
        .text(releases.len())
        .markup("</small></h2><table><thead><tr>");
    html.markup("<th>Stack</th><th>Revision</th><th class=\"wide\">Began</th><th>State</th></tr></thead><tbody>");

    for release in releases.iter().take(RELEASES_MAX) {
        let class = if release.state == ReleaseState::Running {
            "dot busy"
        } else {
            "dot bad"
        };
        html.row(&release.stack).markup("<td>").text(&release.stack);
        html.markup("</td><td class=\"short\">")
            .text(release.revision);
        html.markup("</td><td class=\"wide short\">");
        if let Some(began) = WallTime::parse(&release.started_at) {
            html.text(ago(began, now));
        }
        html.markup("</td><td><span class=\"")
            .text(class)
            .markup("\">");
        html.message(release.detail()).markup("</span></td></tr>");
    }

    html.markup("</tbody></table></section>");
    html
}
