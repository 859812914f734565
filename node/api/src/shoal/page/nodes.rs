//! Renders the sections of the web page about nodes and their leases. Pure.

use std::collections::BTreeMap;

use shoal_protocol::NodeId;
use shoal_protocol::credentials::token::Role;
use shoal_protocol::spec::Availability;
use shoal_protocol::text::natural_sort::sort_by_name;

use super::cells::{labels, truncation_note};
use super::contents::Contents;
use super::html::Html;
use super::pluralize;
use crate::snapshot::{NodeState, NodeView};

/// Upper bound on displayed nodes. Those that are not ready come first.
const NODES_MAX: usize = 200;

/// The leases of one holder.
#[derive(Default)]
struct HeldLeases {
    has_catalog: bool,
    shards: usize,
    /// The highest epoch among the leases.
    epoch: u64,
}

impl Contents {
    pub(super) fn nodes(&self) -> Html {
        let mut nodes: Vec<&NodeView> = self.snapshot.nodes.iter().collect();
        sort_by_name(&mut nodes, |node| node.hostname());
        nodes.sort_by_key(|node| node.state == NodeState::Ready);

        let mut html = Html::default();
        html.section("Nodes")
            .markup("<small>")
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
        html.row(node.id)
            .markup("<td title=\"")
            .text(node.id)
            .markup("\">")
            .text(self.node_name(Some(node.id), &node.id.to_string()));
        labels(html, &node.spec.labels);

        let class = match node.state {
            NodeState::Ready => "dot good",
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

        let role = match (node.spec.role, node.leader && self.status.quorum) {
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

    /// Renders the leases by holder: the catalog lease, which orders writes, and the number of shards, each of which
    /// schedules a part of the services.
    pub(super) fn leases(&self) -> Html {
        let mut html = Html::default();
        html.section("Leases").markup("<small>").text(pluralize(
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
}
