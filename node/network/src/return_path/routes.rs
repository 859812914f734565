//! The routes and routing rules that deliver marked replies locally.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr};

use rtnetlink::packet_route::AddressFamily;
use rtnetlink::packet_route::route::{RouteMessage, RouteProtocol, RouteScope, RouteType};
use rtnetlink::packet_route::rule::{RuleAttribute, RuleMessage};
use rtnetlink::{Handle, RouteMessageBuilder, RuleMessageBuilder};
use shoal_control::network::client_address::stand_ins;

use super::MARK;
use crate::kernel::{EEXIST, ESRCH, ignore_errno};
use crate::netlink_dump::dump;

/// Numbers of the kernel's own routing tables. Source: `linux/rtnetlink.h`, `RT_TABLE_MAIN` and `RT_TABLE_LOCAL`.
const MAIN_TABLE: u32 = 254;
const LOCAL_TABLE: u32 = 255;

/// Index of the loopback interface in every network namespace.
const LOOPBACK: u32 = 1;

/// The entries for one IP version.
pub(super) struct Entries {
    family: AddressFamily,
    routes: Vec<RouteMessage>,
    rules: [RuleMessage; 2],
}

/// Returns the entries for IPv4. They also deliver all packets for stand-ins locally.
pub(super) fn ipv4_routing() -> Entries {
    let route = RouteMessageBuilder::<Ipv4Addr>::new_static;
    let block = stand_ins();
    let to_stand_ins = route().destination_prefix(block.host(0), block.prefix());

    Entries {
        family: AddressFamily::Inet,
        routes: vec![local(route(), MARK), local(to_stand_ins, LOCAL_TABLE)],
        rules: rules(RuleMessageBuilder::<Ipv4Addr>::new),
    }
}

pub(super) fn ipv6_routing() -> Entries {
    Entries {
        family: AddressFamily::Inet6,
        routes: vec![local(RouteMessageBuilder::<Ipv6Addr>::new_static(), MARK)],
        rules: rules(RuleMessageBuilder::<Ipv6Addr>::new),
    }
}

/// Adds the entries that are missing.
pub(super) async fn add_routes(handle: &Handle, entries: &Entries) -> io::Result<()> {
    for route in &entries.routes {
        ignore_errno(EEXIST, handle.route().add(route.clone()).execute().await)?;
    }
    for rule in &entries.rules {
        ignore_errno(EEXIST, handle.rule().add(rule.clone()).execute().await)?;
    }
    Ok(())
}

/// Removes the entries, and any other rule for the mark.
pub(super) async fn remove_routes(handle: &Handle, entries: Entries) -> io::Result<()> {
    let request = || handle.rule().dump().match_family(entries.family);
    let rules = dump(|| request().execute()).await;
    for rule in rules.map_err(io::Error::other)? {
        if rule.attributes.contains(&RuleAttribute::FwMark(MARK)) {
            let removed = handle.rule().del(rule).execute().await;
            ignore_errno(-libc::ENOENT, removed)?;
        }
    }

    for route in entries.routes {
        ignore_errno(ESRCH, handle.route().del(route).execute().await)?;
    }
    Ok(())
}

/// Returns the routing rules for marked packets. Those of this host take their usual route, and so does the reverse
/// path filter's lookup if `src_valid_mark` is set. All others are replies.
fn rules<T>(new: fn() -> RuleMessageBuilder<T>) -> [RuleMessage; 2] {
    // systemd-networkd removes the rules and routes of other programs, except those of this protocol.
    let marked = || new().fw_mark(MARK).protocol(RouteProtocol::Kernel);

    let outgoing = marked().input_interface("lo").table_id(MAIN_TABLE);
    let replies = marked().table_id(MARK);
    [
        outgoing.priority(MARK - 1).build(),
        replies.priority(MARK).build(),
    ]
}

/// Completes a route so that it delivers its packets locally.
fn local<T>(route: RouteMessageBuilder<T>, table: u32) -> RouteMessage {
    route
        .table_id(table)
        .output_interface(LOOPBACK)
        .kind(RouteType::Local)
        .scope(RouteScope::Host)
        .protocol(RouteProtocol::Kernel)
        .build()
}
