//! Decides what to add to the iptables chain `FORWARD`, which all software on the machine shares.
//!
//! The rules match only on interfaces, since `iptables` refuses a table with expressions that it cannot show.

/// Whose packets the machine forwards.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Forwarding {
    /// Those of containers: the machine did not forward any before.
    ContainersOnly,
    /// Those that other software allows.
    Unrestricted,
}

impl Forwarding {
    /// Returns the mode of a machine. `before` is the last one that this daemon has seen.
    pub(super) fn detect(is_forwarding: bool, before: Option<Self>, chain: &Chain) -> Self {
        match before {
            _ if !is_forwarding => Self::ContainersOnly,
            Some(before) => before,
            None if chain.drops && chain.has_ours => Self::ContainersOnly,
            None => Self::Unrestricted,
        }
    }
}

/// What the shared chain `FORWARD` does with packets of containers.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Chain {
    /// True if it drops what no rule accepts.
    pub(super) drops: bool,
    /// Handle of the first rule that rejects all packets that reach it.
    reject_all: Option<u32>,
    /// True if it has the rules that accept packets of containers, and no such rejecting rule precedes them.
    pub(super) has_ours: bool,
    /// The interfaces to which it accepts all packets.
    open_interfaces: Vec<String>,
}

impl Chain {
    /// Parses the chain as `nft` lists it with handles. An empty listing means that the chain does not exist.
    pub(super) fn read(listed: &str) -> Self {
        let mut chain = Self::default();
        for line in listed.lines().map(str::trim) {
            chain.drops |= line.ends_with("policy drop;");
            chain.has_ours |= line.contains("\"shl-*\"") && chain.reject_all.is_none();

            let Some((rule, handle)) = line.split_once(" # handle ") else {
                continue;
            };
            let words: Vec<&str> = rule.split(' ').collect();
            if let ["oifname", name, "accept"] | ["oifname", name, "counter", .., "accept"] =
                words[..]
            {
                chain
                    .open_interfaces
                    .push(name.trim_matches('"').to_owned());
            }

            let verdict = match &words[..] {
                ["counter", "packets", _, "bytes", _, verdict @ ..] => verdict,
                verdict => verdict,
            };
            if matches!(
                verdict,
                ["drop" | "reject", ..] | ["xt", "target", "\"REJECT\"", ..]
            ) {
                chain.reject_all = chain.reject_all.or(handle.parse().ok());
            }
        }
        chain
    }
}

/// Returns the commands that add the missing rules to the chain `FORWARD`.
pub(super) fn shared_rules(
    chain: &Chain,
    is_forwarding: bool,
    forwarding: Forwarding,
    bridges: &[String],
) -> String {
    let mut rules = String::new();

    // If our rules are present, a changed policy is the operator's choice.
    let needs_drop_policy =
        !is_forwarding || (forwarding == Forwarding::ContainersOnly && !chain.has_ours);
    if needs_drop_policy {
        rules += "table ip filter {\nchain FORWARD { type filter hook forward priority 0; policy drop; }\n}\n";
        // The host does not forward packets within a bridge, but these rules apply to them if the kernel has
        // `br_netfilter`.
        for bridge in bridges {
            rules += &format!(
                "add rule ip filter FORWARD iifname \"{bridge}\" oifname \"{bridge}\" accept\n"
            );
        }
    }

    if (needs_drop_policy || chain.drops || chain.reject_all.is_some()) && !chain.has_ours {
        // These come last, so that packets that other rules forbid stay forbidden. A rule that rejects everything else
        // acts as the policy, so they go just before it.
        let command = match chain.reject_all {
            Some(handle) => format!("insert rule ip filter FORWARD position {handle}"),
            None => "add rule ip filter FORWARD".to_owned(),
        };
        rules +=
            &format!("{command} iifname \"shl-*\" accept\n{command} oifname \"shl-*\" accept\n");
    }
    rules
}

/// Returns the commands that exempt Docker Engine's bridges from the policy that this node has set.
///
/// With its nftables backend the engine adds nothing to the shared chain. It guards the bridges in a table of its own,
/// whose listing is `engine_table`.
pub(super) fn engine_rules(chain: &Chain, engine_table: &str, bridges: &[String]) -> String {
    let mut rules = String::new();
    for bridge in bridges {
        let is_guarded = engine_table.contains(&format!("\"{bridge}\""));
        if is_guarded && !chain.open_interfaces.contains(bridge) {
            for direction in ["iifname", "oifname"] {
                rules += &format!("add rule ip filter FORWARD {direction} \"{bridge}\" accept\n");
            }
        }
    }
    rules
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_bridges_that_the_engine_guards_are_opened_and_only_once() {
        let table = "elements = { \"docker0\" : jump filter-forward-in__docker0 }";
        let bridges = ["docker0".to_owned(), "br0".to_owned()];
        let closed = Chain::read("iifname \"docker0\" oifname \"docker0\" accept # handle 2");
        assert_eq!(engine_rules(&closed, "", &bridges), "");

        let added =
            engine_rules(&closed, table, &bridges).replace("add rule ip filter FORWARD ", "");
        assert_eq!(
            added,
            "iifname \"docker0\" accept\noifname \"docker0\" accept\n"
        );

        let open = Chain::read(&added.replace('\n', " # handle 3\n"));
        assert_eq!(engine_rules(&open, table, &bridges), "");
    }

    #[test]
    fn others_keep_their_forwarding_and_their_rules() {
        let chain = |policy: &str, rules: &[&str]| {
            let numbered = (2..)
                .zip(rules)
                .map(|(handle, rule)| format!("\t\t{rule} # handle {handle}\n"));
            let rules: String = numbered.collect();
            format!(
                "table ip filter {{\n\tchain FORWARD {{ # handle 1\n\t\ttype filter hook forward priority filter; policy {policy};\n{rules}\t}}\n}}\n"
            )
        };
        let docker = "iifname \"docker0\" counter packets 0 bytes 0 accept";
        let ours = ["iifname \"shl-*\" accept", "oifname \"shl-*\" accept"];
        let drop = "drop";
        let reject = "counter packets 7 bytes 9 reject with icmp type host-prohibited";
        let last = Some("add rule ip filter FORWARD");
        let before_3 = Some("insert rule ip filter FORWARD position 3");
        use Forwarding::{ContainersOnly, Unrestricted};
        for (name, chain, is_forwarding, forwarding, drops, accepts) in [
            (
                "nobody forwards",
                String::new(),
                false,
                ContainersOnly,
                true,
                last,
            ),
            (
                "a firewall without forwarding",
                chain("accept", &[]),
                false,
                ContainersOnly,
                true,
                last,
            ),
            (
                "a router without a firewall",
                String::new(),
                true,
                Unrestricted,
                false,
                None,
            ),
            (
                "a router with a firewall",
                chain("accept", &[docker]),
                true,
                Unrestricted,
                false,
                None,
            ),
            (
                "Docker Engine",
                chain("drop", &[docker]),
                true,
                Unrestricted,
                false,
                last,
            ),
            (
                "another node was first",
                chain("drop", &ours),
                true,
                Unrestricted,
                false,
                None,
            ),
            (
                "another node is just about to forward",
                chain("drop", &ours),
                false,
                ContainersOnly,
                true,
                None,
            ),
            (
                "a firewall that ends with a refusal",
                chain("accept", &[docker, reject]),
                true,
                Unrestricted,
                false,
                before_3,
            ),
            (
                "the same without a reason",
                chain("accept", &[docker, drop]),
                true,
                Unrestricted,
                false,
                before_3,
            ),
            (
                "our rules before it",
                chain("accept", &[ours[0], ours[1], drop]),
                true,
                Unrestricted,
                false,
                None,
            ),
            (
                "our rules after it",
                chain("drop", &[docker, drop, ours[0], ours[1]]),
                true,
                Unrestricted,
                false,
                before_3,
            ),
            (
                "a refusal of some",
                chain("accept", &["ip saddr 10.0.0.1 drop"]),
                true,
                Unrestricted,
                false,
                None,
            ),
            (
                "a firewall was loaded later",
                chain("accept", &[docker]),
                true,
                ContainersOnly,
                true,
                last,
            ),
            (
                "all rules were flushed",
                String::new(),
                true,
                ContainersOnly,
                true,
                last,
            ),
            (
                "the operator changed the policy",
                chain("accept", &ours),
                true,
                ContainersOnly,
                false,
                None,
            ),
        ] {
            let rules = shared_rules(
                &Chain::read(&chain),
                is_forwarding,
                forwarding,
                &["br0".to_owned()],
            );
            assert_eq!(rules.contains("policy drop"), drops, "{name}: {rules}");
            assert_eq!(
                rules.contains("iifname \"br0\" oifname \"br0\" accept"),
                drops,
                "{name}: {rules}"
            );
            let accepted = rules
                .lines()
                .find_map(|rule| rule.strip_suffix(" oifname \"shl-*\" accept"));
            assert_eq!(accepted, accepts, "{name}: {rules}");
        }
    }
}
