//! Turns the failures of orders into messages that name the remedy.

use shoal_protocol::NodeId;
use shoal_protocol::http::INGRESS_NODE_LABEL;

use super::call::{Failure, Unreachable};
use crate::network::http::addresses;
use crate::network::http::declared::ingress_nodes;
use crate::state::store::Store;

/// Upper bound on the length of a CA's error text. The rest is cut off.
const DETAIL_CHARS_MAX: usize = 400;

pub(super) fn of_self_check(
    host: &str,
    cause: &Unreachable,
    store: &Store,
    is_down: impl Fn(NodeId) -> bool,
) -> String {
    let (address, error) = match cause {
        Unreachable::Address(address, error) => (address, error),
        Unreachable::Unresolved => {
            return format!(
                "{host} does not resolve; add an A or AAAA record with the address of a node"
            );
        }
        Unreachable::Redirected(address, error) => {
            return format!(
                "{host} resolves to {address}, which redirects to HTTPS and fails there: {error}; if that is your CDN, \
                 name it with 'shoal route config --trusted-proxies', and let it accept any certificate for now"
            );
        }
    };

    let record = if address.is_ipv4() { "A" } else { "AAAA" };
    let owner = addresses::owner(*address, store).map(|node| (node, store.hostname_or_id(node)));
    let finding = match owner {
        None => format!(
            "which is not a node of this cluster; correct its {record} record, or forward port 80 to a node"
        ),
        Some((node, name)) if is_down(node) => {
            format!("but node {name} is down; start it, or remove that {record} record")
        }
        Some((node, name)) if !ingress_nodes(store).contains(&node) => format!(
            "but node {name} is not an ingress node; correct the {record} record, or label the node \
             {INGRESS_NODE_LABEL}=true"
        ),
        Some((_, name)) => {
            format!("but port 80 of node {name} fails: {error}; open it in the firewall")
        }
    };
    format!("{host} resolves to {address}, {finding}")
}

pub(super) fn of_failure(failure: &Failure, uses_dns: bool) -> String {
    let detail: String = failure
        .detail
        .chars()
        .filter(|char| !char.is_control())
        .take(DETAIL_CHARS_MAX)
        .collect();
    let Some(problem) = &failure.problem else {
        return format!(
            "failed to reach the CA: {detail}; check the managers' network and 'shoal route config'"
        );
    };

    let remedy = match problem.as_str() {
        "caa" => "allow this CA in the domain's CAA record",
        "dns" | "incorrectResponse" | "unauthorized"
            if uses_dns && !detail.to_lowercase().contains("account") =>
        {
            "let the job wait until all name servers of the domain have the TXT record"
        }
        "dns" => "correct the name's DNS records",
        "connection" => "open port 80 at every address of the name",
        "unauthorized" if detail.to_lowercase().contains("account") => {
            "check 'shoal route config', or run 'shoal route renew --new-account'"
        }
        "incorrectResponse" | "unauthorized" => "check the name's A and AAAA records",
        "rejectedIdentifier" => "use tls=internal or tls=secret:NAME for this name",
        "externalAccountRequired" => {
            "set --acme-eab-id and --acme-eab-secret with 'shoal route config'"
        }
        "invalidContact" | "unsupportedContact" => "correct --acme-email with 'shoal route config'",
        "rateLimited" => "wait, or use another CA",
        _ => "check 'shoal route config'",
    };
    format!("the CA refused: {detail}; {remedy}")
}
