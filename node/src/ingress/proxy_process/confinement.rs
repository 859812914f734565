//! The layers that confine the proxy's process. Each works without the others, and one that the host refuses is left
//! out and reported.

use std::collections::BTreeMap;
use std::io;

use rustix::mount::{FsMountFlags, FsOpenFlags, MountAttrFlags, fsconfig_create, fsmount, fsopen};
use rustix::process::{self, DumpableBehavior, Gid, Resource, Rlimit, Signal, Uid};
use rustix::thread::{self, CapabilitySet, CapabilitySets, UnshareFlags};
use seccompiler::{
    BackendError, BpfProgram, SeccompAction, SeccompCmpArgLen, SeccompCmpOp, SeccompCondition,
    SeccompFilter, SeccompRule,
};
use serde::{Deserialize, Serialize};

use crate::ingress::findings::printable;

/// The user and group of the process. Distributions and systemd leave this ID unassigned, and an unprivileged LXC
/// container still has it.
const ID: u32 = 65_533;
/// Upper bound on the memory limit, which is twice what the most requests and connections need.
const MEMORY_BYTES_MAX: u64 = 8 << 30;

/// The system calls that are allowed with any arguments. None of them opens a file or a socket, or starts a process.
#[rustfmt::skip]
const ALLOWED: &[i64] = &[
    libc::SYS_read, libc::SYS_readv, libc::SYS_recvfrom, libc::SYS_recvmsg, libc::SYS_write, libc::SYS_writev,
    libc::SYS_accept4, libc::SYS_shutdown, libc::SYS_close, libc::SYS_epoll_ctl, libc::SYS_epoll_pwait, libc::SYS_futex,
    libc::SYS_brk, libc::SYS_madvise, libc::SYS_mremap, libc::SYS_munmap, libc::SYS_getrandom, libc::SYS_sched_yield,
    libc::SYS_clock_gettime, libc::SYS_clock_nanosleep, libc::SYS_getpid, libc::SYS_gettid, libc::SYS_restart_syscall,
    libc::SYS_rt_sigaction, libc::SYS_rt_sigprocmask, libc::SYS_rt_sigreturn, libc::SYS_sigaltstack, libc::SYS_exit,
    libc::SYS_exit_group,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_epoll_wait,
];

/// One part of the confinement.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(in crate::ingress) enum Layer {
    Network,
    Files,
    Memory,
    User,
    SystemCalls,
}

impl Layer {
    /// Returns the note of `status` for a layer that is missing.
    pub(super) fn note(self, cause: &str) -> String {
        let layer = match self {
            Self::Network => "an empty network namespace",
            Self::Files => "an empty root directory",
            Self::Memory => "a memory limit",
            Self::User => "a user of its own",
            Self::SystemCalls => "a seccomp filter",
        };
        format!(
            "the HTTP proxy of this node runs without {layer}, which the host does not allow: {}",
            printable(cause)
        )
    }
}

/// A process that has all layers but the last, apart from those that are listed with the cause.
pub(super) struct Confinement {
    missing: BTreeMap<Layer, String>,
}

impl Confinement {
    /// Applies the layers that new threads inherit. The caller must be the only thread so far.
    pub(super) fn isolate(machine_memory_bytes: u64) -> Self {
        let mut confinement = Self {
            missing: BTreeMap::new(),
        };
        confinement.record(Layer::Network, leave_network());
        confinement.record(Layer::Files, leave_file_system());
        confinement.record(Layer::Memory, limit_memory(machine_memory_bytes));
        confinement.record(Layer::User, change_user());
        confinement.record(Layer::User, drop_privileges());
        confinement
    }

    /// Filters the system calls of all threads. Returns the layers that are missing.
    pub(super) fn filter_calls(mut self) -> BTreeMap<Layer, String> {
        let installed = filter().map_err(io::Error::other).and_then(|filter| {
            seccompiler::apply_filter_all_threads(&filter).map_err(io::Error::other)
        });
        self.record(Layer::SystemCalls, installed);
        self.missing
    }

    fn record(&mut self, layer: Layer, result: io::Result<()>) {
        if let Err(error) = result {
            self.missing.insert(layer, error.to_string());
        }
    }
}

/// Sockets from the daemon keep working, as each belongs to the namespace in which it was created.
fn leave_network() -> io::Result<()> {
    // SAFETY: the table of descriptors is not unshared.
    Ok(unsafe { thread::unshare_unsafe(UnshareFlags::NEWNET) }?)
}

/// Makes an empty, read-only tmpfs the root. It is mounted nowhere, so it has no parent and needs no cleanup.
fn leave_file_system() -> io::Result<()> {
    let tmpfs = fsopen("tmpfs", FsOpenFlags::FSOPEN_CLOEXEC)?;
    fsconfig_create(&tmpfs)?;
    process::fchdir(fsmount(
        &tmpfs,
        FsMountFlags::FSMOUNT_CLOEXEC,
        MountAttrFlags::MOUNT_ATTR_RDONLY,
    )?)?;
    Ok(process::chroot(".")?)
}

/// The proxy's own limits keep requests below half of the machine's memory, so only a fault reaches this one.
fn limit_memory(machine_bytes: u64) -> io::Result<()> {
    let inherited = process::getrlimit(Resource::Data)
        .maximum
        .unwrap_or(u64::MAX);
    let bytes = Some((machine_bytes / 4 * 3).min(MEMORY_BYTES_MAX).min(inherited));
    Ok(process::setrlimit(
        Resource::Data,
        Rlimit {
            current: bytes,
            maximum: bytes,
        },
    )?)
}

fn change_user() -> io::Result<()> {
    let (uid, gid) = (Uid::from_raw(ID), Gid::from_raw(ID));
    thread::set_thread_groups(&[])?;
    thread::set_thread_res_gid(gid, gid, gid)?;
    Ok(thread::set_thread_res_uid(uid, uid, uid)?)
}

/// This follows the change of user, which resets the first two settings.
fn drop_privileges() -> io::Result<()> {
    process::set_parent_process_death_signal(Some(Signal::KILL))?;
    process::set_dumpable_behavior(DumpableBehavior::NotDumpable)?;
    thread::set_no_new_privs(true)?;

    let none = CapabilitySet::empty();
    Ok(thread::set_capabilities(
        None,
        CapabilitySets {
            effective: none,
            permitted: none,
            inheritable: none,
        },
    )?)
}

/// Returns a filter under which all other calls fail with `EPERM`. The C library tries some, and copes without them.
fn filter() -> Result<BpfProgram, BackendError> {
    let mut rules: BTreeMap<i64, Vec<SeccompRule>> =
        ALLOWED.iter().map(|call| (*call, Vec::new())).collect();
    let conditional = [
        // With TCP Fast Open, a send would connect a used socket to any address that the host reaches.
        (libc::SYS_sendto, vec![lacks(3, libc::MSG_FASTOPEN)?]),
        (libc::SYS_sendmsg, vec![lacks(2, libc::MSG_FASTOPEN)?]),
        // The memory limit counts neither shared mappings nor stacks.
        (
            libc::SYS_mmap,
            vec![
                lacks(2, libc::PROT_EXEC)?,
                lacks(3, libc::MAP_SHARED | libc::MAP_GROWSDOWN)?,
            ],
        ),
        (libc::SYS_mprotect, vec![lacks(2, libc::PROT_EXEC)?]),
        (libc::SYS_ioctl, vec![equals(1, libc::FIONBIO as u32)?]),
        (
            libc::SYS_fcntl,
            vec![equals(1, libc::F_GETFD.cast_unsigned())?],
        ),
        (
            libc::SYS_fcntl,
            vec![equals(1, libc::F_GETFL.cast_unsigned())?],
        ),
        (libc::SYS_tgkill, vec![equals(0, std::process::id())?]),
    ];
    for (call, conditions) in conditional {
        rules
            .entry(call)
            .or_default()
            .push(SeccompRule::new(conditions)?);
    }

    let refuse = SeccompAction::Errno(libc::EPERM.cast_unsigned());
    SeccompFilter::new(
        rules,
        refuse,
        SeccompAction::Allow,
        std::env::consts::ARCH.try_into()?,
    )?
    .try_into()
}

fn lacks(argument: u8, flags: i32) -> Result<SeccompCondition, BackendError> {
    SeccompCondition::new(
        argument,
        SeccompCmpArgLen::Dword,
        SeccompCmpOp::MaskedEq(flags.cast_unsigned().into()),
        0,
    )
}

fn equals(argument: u8, value: u32) -> Result<SeccompCondition, BackendError> {
    SeccompCondition::new(
        argument,
        SeccompCmpArgLen::Dword,
        SeccompCmpOp::Eq,
        value.into(),
    )
}

#[cfg(test)]
mod tests;
