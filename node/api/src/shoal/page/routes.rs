//! Renders the HTTP routes for the web page. Pure.

use shoal_protocol::http::RouteStatus;

use super::html::Html;

/// Upper bound on displayed routes.
const ROUTES_MAX: usize = 200;

/// Renders the routes, those with a problem first; nothing if there are none.
pub(super) fn render(routes: &[RouteStatus]) -> Html {
    let mut html = Html::default();
    if routes.is_empty() {
        return html;
    }

    html.section("Routes")
        .markup("<small>")
        .text(routes.len())
        .markup("</small></h2><table><thead><tr>");
    html.markup("<th>Name</th><th>Service</th><th class=\"number\">Backends</th><th class=\"wide\">Issuer</th>");
    html.markup("<th class=\"number\">Days left</th></tr></thead><tbody>");

    let mut sorted = Vec::from_iter(routes);
    sorted.sort_by_key(|route| route.problem.is_empty());
    for route in sorted.into_iter().take(ROUTES_MAX) {
        row(&mut html, route);
    }
    html.markup("</tbody></table>");

    if routes.len() > ROUTES_MAX {
        html.markup("<p class=\"quiet\">and ")
            .text(routes.len() - ROUTES_MAX)
            .markup(" more: shoal route ls</p>");
    }
    html.markup("</section>");
    html
}

fn row(html: &mut Html, route: &RouteStatus) {
    let [name, service, backends, issuer, days, problem] = route.cells();
    html.row(&name).markup("<td>").text(&name);
    if !problem.is_empty() {
        html.markup("<small class=\"bad\">")
            .message(problem)
            .markup("</small>");
    }

    html.markup("</td><td>")
        .text(service)
        .markup("</td><td class=\"number\">")
        .text(backends);
    html.markup("</td><td class=\"wide\">")
        .text(issuer)
        .markup("</td><td class=\"number\">")
        .text(days);
    html.markup("</td></tr>");
}
