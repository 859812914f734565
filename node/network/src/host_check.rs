//! Checks that the host supports what container networks need, by trying it in a temporary network namespace.

use std::{io, thread};

use rtnetlink::{LinkBridge, LinkVeth};
use rustix::thread::{UnshareFlags, unshare_unsafe};

use crate::kernel::{nft, os_error};
use crate::overlay::tun;

/// Rules that need the same kernel modules as the node's real rules: NAT, route lookups, rejects and bridge filters.
const RULES: &str = "table ip trial {\n\
    chain nat { type nat hook postrouting priority 100; masquerade; }\n\
    chain filter { type filter hook prerouting priority 0; fib daddr type local accept; }\n\
    chain forward { type filter hook forward priority 0; meta l4proto tcp reject with tcp reset; }\n}\n\
    table bridge trial { chain filter { type filter hook prerouting priority 0; }; }\n";

/// The remedy for a kernel module that cannot be loaded.
const MODULES: &str = "reboot if the kernel was upgraded, or install the package with its modules";

/// Returns a message for operators about each missing feature, including its remedy.
pub fn find_problems() -> Vec<String> {
    match thread::spawn(try_in_namespace).join() {
        Ok(Ok(problems)) => problems,
        Ok(Err(error)) => vec![format!(
            "failed to create a network namespace ({error}); run shoald as root"
        )],
        Err(_) => vec!["failed to test container networking: the thread panicked".to_owned()],
    }
}

fn try_in_namespace() -> io::Result<Vec<String>> {
    // SAFETY: only this thread's network namespace is unshared; file descriptor tables stay shared.
    unsafe { unshare_unsafe(UnshareFlags::NEWNET) }?;

    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    runtime.block_on(try_all())
}

async fn try_all() -> io::Result<Vec<String>> {
    let mut problems = Vec::new();

    let (connection, handle, _) = rtnetlink::new_connection()?;
    tokio::spawn(connection);
    let links = [
        ("bridge", LinkBridge::new("bridge").build()),
        ("veth", LinkVeth::new("near", "far").build()),
    ];
    for (kind, link) in links {
        if let Err(error) = handle.link().add(link).execute().await {
            let error = os_error(error);
            problems.push(format!(
                "networks need the kernel module {kind} ({error}); {MODULES}"
            ));
        }
    }

    if let Err(error) = tun::open() {
        problems.push(format!(
            "networks need the TUN device ({error}); run 'modprobe tun', or pass the device to an LXC container \
             ('pct set ID --dev0 /dev/net/tun' on a Proxmox host)"
        ));
    }

    match nft(RULES).await {
        Ok(_) => {}
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            problems.push("networks need the command nft; install the package nftables".to_owned());
        }
        Err(error) => {
            let error = error.to_string();
            let reason = error.lines().next().unwrap_or_default();
            problems.push(format!(
                "networks need the kernel modules of nftables ({reason}); {MODULES}"
            ));
        }
    }

    Ok(problems)
}
