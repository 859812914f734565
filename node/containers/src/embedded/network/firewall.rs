//! Detects a host firewall that drops the packets of containers in its own nftables table.
//!
//! A packet must pass every table, so no rule of this node can override it. Such a table belongs to the operator, or
//! to firewalld, which accepts no changes from others. So it is only reported, with a remedy.

use shoal_network::kernel::nft;

const FIREWALLD: &str = "inet firewalld";

/// Upper bound on the tables whose rules are read.
const TABLES_MAX: usize = 4;

/// Returns a warning if a firewall seems to block traffic from containers to other hosts.
pub(super) async fn find_problem() -> Option<String> {
    let chains = nft("list chains\n").await.ok()?;
    for table in strict_tables(&chains).into_iter().take(TABLES_MAX) {
        if let Ok(rules) = nft(&format!("list table {table}\n")).await
            && let Some(advice) = advice(&table, &rules)
        {
            return Some(advice);
        }
    }
    None
}

/// Returns the family and name of each table that forwards only what a rule allows. `chains` is the output of
/// `list chains`. The iptables table is left out, because the node adds its own rules there.
fn strict_tables(chains: &str) -> Vec<String> {
    let mut table = "";
    let mut found = Vec::new();
    for line in chains.lines().map(str::trim) {
        if let Some(rest) = line.strip_prefix("table ")
            && let Some((name, _)) = rest.split_once(" {")
        {
            table = name;
        }

        let is_strict = line.contains(" hook forward ")
            && (line.ends_with("policy drop;") || table == FIREWALLD);
        let covers_ipv4 = table.starts_with("ip ") || table.starts_with("inet ");
        if is_strict && covers_ipv4 && table != "ip filter" {
            found.push(table.to_owned());
        }
    }

    found.dedup();
    found
}

/// Returns the remedy for a strict table, unless its rules name the node's bridge or let packets out by an interface.
fn advice(table: &str, rules: &str) -> Option<String> {
    if rules.contains("\"shl-") || rules.lines().any(allows_egress) {
        return None;
    }

    let remedy = match table {
        FIREWALLD => {
            "run 'firewall-cmd --permanent --zone=trusted --add-interface=shl-+ && firewall-cmd --reload'"
        }
        _ => {
            "add the rules 'iifname \"shl-*\" accept' and 'oifname \"shl-*\" accept' to its forward chain"
        }
    };
    Some(format!(
        "the firewall's table {table} may prevent this node's containers from reaching other machines: {remedy}"
    ))
}

/// Returns true if a rule accepts packets that leave by an interface other than loopback.
fn allows_egress(rule: &str) -> bool {
    let rule = rule.split(" # handle ").next().unwrap_or(rule).trim();
    rule.starts_with("oifname ") && rule.ends_with(" accept") && !rule.starts_with("oifname \"lo\"")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tables_that_forward_nothing_by_default_are_found() {
        let table = |name: &str, hook: &str, policy: &str| {
            format!(
                "table {name} {{\n\tchain c {{ # handle 1\n\t\ttype filter hook {hook} priority filter; policy {policy};\n\t}}\n}}\n"
            )
        };
        let chains = [
            table("inet filter", "forward", "drop"),
            table("inet open", "forward", "accept"),
            table("inet host", "input", "drop"),
            table("ip filter", "forward", "drop"),
            table("ip6 filter", "forward", "drop"),
            table(FIREWALLD, "forward", "accept"),
        ];
        assert_eq!(strict_tables(&chains.concat()), ["inet filter", FIREWALLD]);
    }

    #[test]
    fn a_strict_table_is_reported_unless_it_allows_egress() {
        for (table, rules, want) in [
            (
                "inet filter",
                "ct state established accept # handle 2",
                Some("add the rules"),
            ),
            ("inet filter", "iifname \"shl-*\" accept # handle 2", None),
            (
                FIREWALLD,
                "oifname \"lo\" accept # handle 7\nreject with icmpx admin-prohibited",
                Some("firewall-cmd"),
            ),
            (FIREWALLD, "\t\toifname \"eth0\" accept # handle 7", None),
        ] {
            let advice = advice(table, rules);
            assert_eq!(advice.is_some(), want.is_some(), "{rules}");
            assert!(
                advice
                    .zip(want)
                    .is_none_or(|(advice, want)| advice.contains(want)),
                "{rules}"
            );
        }
    }
}
