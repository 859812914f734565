//! Helpers for the kernel's network APIs: netlink queries and errors, running `nft`, and the runtime directory.

use std::fs::{self, File};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsFd, AsRawFd};
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use futures::{StreamExt, TryStreamExt};
use rtnetlink::LinkUnspec;
use rtnetlink::packet_core::{NLM_F_REQUEST, NetlinkMessage, NetlinkPayload};
use rtnetlink::packet_route::RouteNetlinkMessage;
use rtnetlink::packet_route::link::{LinkAttribute, LinkMessage};
use rtnetlink::packet_route::nsid::{NsIdAttribute, NsIdMessage};
use rustix::net::{AddressFamily, SocketFlags, SocketType, sockopt};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use sha2::{Digest, Sha256};
use tokio::io::AsyncWriteExt;
use tokio::process::Command;
use tokio::time::timeout;

/// The daemon's directory for files that do not outlive a reboot. Only root can create anything in it.
pub const RUNTIME_DIR: &str = "/run/shoal";

/// Timeout of one run of `nft`.
const NFT_TIMEOUT: Duration = Duration::from_secs(10);

/// Netlink error code: the interface does not exist.
pub const ENODEV: i32 = -libc::ENODEV;

/// Netlink error code: the object already exists.
pub const EEXIST: i32 = -libc::EEXIST;

/// Netlink error code: the route does not exist.
pub const ESRCH: i32 = -libc::ESRCH;

/// Creates [`RUNTIME_DIR`] if it does not exist.
pub fn create_runtime_dir() -> io::Result<()> {
    fs::DirBuilder::new()
        .recursive(true)
        .mode(0o755)
        .create(RUNTIME_DIR)
}

/// Returns true if the kernel has IPv6, which may be compiled out or disabled at boot.
pub fn has_ipv6() -> bool {
    Path::new("/proc/sys/net/ipv6/conf").exists()
}

/// Returns the family of nftables rules that covers everything that this kernel forwards: `inet` needs IPv6.
pub fn nft_family() -> &'static str {
    if has_ipv6() { "inet" } else { "ip" }
}

/// Returns the SHA-256 digest of a string as 64 hexadecimal digits. Interface names use a prefix of it, because an ID
/// does not fit into their 15 characters.
pub fn digest(text: &str) -> String {
    hex::encode(Sha256::digest(text))
}

/// Treats the netlink error `errno` as success, which makes an operation idempotent.
pub fn ignore_errno(errno: i32, result: Result<(), rtnetlink::Error>) -> io::Result<()> {
    match result {
        Err(rtnetlink::Error::NetlinkError(error)) if error.code == errno => Ok(()),
        other => other.map_err(io::Error::other),
    }
}

/// Converts a netlink error, preserving its error number.
pub fn os_error(error: rtnetlink::Error) -> io::Error {
    match error {
        rtnetlink::Error::NetlinkError(error) => error.to_io(),
        other => io::Error::other(other),
    }
}

/// Reads an attribute that holds an IPv4 or IPv6 address.
pub fn parse_address(bytes: &[u8]) -> Option<IpAddr> {
    <[u8; 4]>::try_from(bytes)
        .map(IpAddr::from)
        .or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from))
        .ok()
}

/// Returns the MTU of the route to an address in this thread's namespace. Sends nothing.
pub fn route_mtu(to: IpAddr) -> io::Result<u16> {
    let family = if to.is_ipv4() {
        AddressFamily::INET
    } else {
        AddressFamily::INET6
    };
    let socket = rustix::net::socket_with(family, SocketType::DGRAM, SocketFlags::CLOEXEC, None)?;
    rustix::net::connect(&socket, &SocketAddr::new(to, 0))?;

    let mtu = if to.is_ipv4() {
        sockopt::ip_mtu(&socket)?
    } else {
        sockopt::ipv6_mtu(&socket)?
    };
    Ok(u16::try_from(mtu).unwrap_or(u16::MAX))
}

/// Returns the index of the interface with this name; `None` if there is none.
pub async fn link_index(handle: &rtnetlink::Handle, name: &str) -> io::Result<Option<u32>> {
    let link = link_by_name(handle, name).await?;
    Ok(link.map(|link| link.header.index))
}

/// Returns the interface with this name; `None` if there is none.
pub async fn link_by_name(
    handle: &rtnetlink::Handle,
    name: &str,
) -> io::Result<Option<LinkMessage>> {
    let mut links = handle.link().dump().match_name(name).execute().boxed();

    match links.try_next().await {
        // The kernel also finds interfaces by their alternative names.
        Ok(link) => Ok(link.filter(|link| name_of_link(link) == Some(name))),
        Err(rtnetlink::Error::NetlinkError(error)) if error.code == ENODEV => Ok(None),
        Err(error) => Err(io::Error::other(error)),
    }
}

/// Returns the name of an interface.
pub fn name_of_link(link: &LinkMessage) -> Option<&str> {
    link.attributes
        .iter()
        .find_map(|attribute| match attribute {
            LinkAttribute::IfName(name) => Some(name.as_str()),
            _ => None,
        })
}

/// Returns the index of a veth's peer, which is valid in the peer's namespace.
pub fn veth_peer(link: &LinkMessage) -> Option<u32> {
    link.attributes
        .iter()
        .find_map(|attribute| match attribute {
            LinkAttribute::Link(index) => Some(*index),
            _ => None,
        })
}

/// Returns the peer index of the named veth; `None` if there is no such veth.
pub async fn veth_peer_by_name(handle: &rtnetlink::Handle, name: &str) -> io::Result<Option<u32>> {
    let link = link_by_name(handle, name).await?;
    Ok(link.as_ref().and_then(veth_peer))
}

/// Returns the ID (`netnsid`) by which link messages refer to a network namespace; `None` if no link has a peer there.
pub async fn namespace_id(handle: &rtnetlink::Handle, namespace: &File) -> io::Result<Option<i32>> {
    let mut message = NsIdMessage::default();
    message
        .attributes
        .push(NsIdAttribute::Fd(namespace.as_raw_fd().cast_unsigned()));
    let mut request = NetlinkMessage::from(RouteNetlinkMessage::GetNsId(message));
    request.header.flags = NLM_F_REQUEST;

    let response = handle
        .request(request)
        .map_err(io::Error::other)?
        .try_next()
        .await
        .map_err(io::Error::other)?;
    match response.map(|response| response.payload) {
        Some(NetlinkPayload::InnerMessage(RouteNetlinkMessage::NewNsId(response))) => {
            Ok(assigned_id(&response))
        }
        Some(NetlinkPayload::Error(error)) => Err(error.to_io()),
        _ => Err(io::ErrorKind::InvalidData.into()),
    }
}

/// Returns the namespace ID in a response. The kernel reports a negative one if it has assigned none.
fn assigned_id(response: &NsIdMessage) -> Option<i32> {
    response
        .attributes
        .iter()
        .find_map(|attribute| match attribute {
            NsIdAttribute::Id(id) if *id >= 0 => Some(*id),
            _ => None,
        })
}

/// Removes the interface with this name, if there is one.
pub async fn delete_link(handle: &rtnetlink::Handle, name: &str) -> io::Result<()> {
    let link = LinkUnspec::new_with_name(name).build();
    let deleted = handle.link().del(link).execute().await;
    ignore_errno(ENODEV, deleted)
}

/// Runs `nft` commands as one transaction and returns the output. Each listed rule ends with `# handle` and its number.
pub async fn nft(commands: &str) -> io::Result<String> {
    run_nft(Command::new("nft"), commands).await
}

/// Runs `nft` commands in another network namespace.
pub async fn nft_in_namespace(namespace: &File, commands: &str) -> io::Result<String> {
    let namespace = namespace.try_clone()?;
    let mut command = Command::new("nft");

    // SAFETY: the function runs between fork and exec, where it makes one system call and allocates nothing.
    unsafe {
        command.pre_exec(move || {
            Ok(move_into_link_name_space(
                namespace.as_fd(),
                Some(LinkNameSpaceType::Network),
            )?)
        });
    }

    run_nft(command, commands).await
}

async fn run_nft(mut command: Command, commands: &str) -> io::Result<String> {
    let mut child = command
        .args(["-a", "-f", "-"])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .map_err(|error| {
            io::Error::new(
                error.kind(),
                format!("failed to run nft: {error}; install nftables"),
            )
        })?;

    let run = async {
        if let Some(mut stdin) = child.stdin.take() {
            stdin.write_all(commands.as_bytes()).await?;
        }
        child.wait_with_output().await
    };
    let output = timeout(NFT_TIMEOUT, run)
        .await
        .map_err(|_| io::Error::from(io::ErrorKind::TimedOut))??;

    if !output.status.success() {
        let stderr = String::from_utf8_lossy(&output.stderr);
        return Err(io::Error::other(format!("nft: {}", stderr.trim())));
    }
    Ok(String::from_utf8_lossy_owned(output.stdout))
}
