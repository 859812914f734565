//! The init process of a container on a node that has neither `docker-init` nor `tini-static`. Like those, it forwards
//! signals to the program, reaps orphans, and exits with the program's status.
//!
//! It is the container's first process itself, which forks instead of executing the program. By then it has the
//! container's namespaces, user, capabilities, filters and AppArmor profile, and it runs a sealed copy of the daemon.

use std::fs::OpenOptions;
use std::io::{self, Write};
use std::mem::MaybeUninit;
use std::os::fd::{AsRawFd, BorrowedFd};

use rustix::fs::{PROC_SUPER_MAGIC, fstatfs};
use rustix::process::{DumpableBehavior, geteuid, getpid, set_dumpable_behavior, setpgid};
use rustix::termios::tcsetpgrp;
use rustix::thread::{CapabilitySet, CapabilitySets, set_capabilities, set_name};

/// The first descriptor after the standard streams.
const FIRST_OTHER_FD: u32 = 3;

/// Forks the process that will execute the program, and returns in that process only. All descriptors except the
/// standard streams and `error_pipe` are closed, so the caller must finish with exec or `_exit`, and drop nothing.
pub(super) fn fork_program(error_pipe: BorrowedFd<'_>, profile: Option<&str>) -> io::Result<()> {
    // The program can see the descriptors of its init process, and these give access to the node's files.
    let kept = error_pipe.as_raw_fd().unsigned_abs();
    if kept > FIRST_OTHER_FD {
        close_range(FIRST_OTHER_FD, kept - 1)?;
    }
    close_range(kept + 1, u32::MAX)?;
    // This comes before the fork, so that the program never sees its init process otherwise.
    become_init(profile)?;

    let signals = all_signals();
    set_signal_mask(libc::SIG_BLOCK, &signals);
    // SAFETY: this process has one thread.
    match unsafe { libc::fork() } {
        -1 => Err(io::Error::last_os_error()),
        0 => {
            // Keys such as Ctrl-C reach the program once, and not also through its init process.
            setpgid(None, None)?;
            let _ = tcsetpgrp(io::stdin(), getpid()); // this fails without a terminal
            set_signal_mask(libc::SIG_UNBLOCK, &signals);
            Ok(())
        }
        program => {
            close_range(kept, kept)?;
            let status = supervise(program, &signals);
            // SAFETY: this exits the process without running any code of the supervisor.
            unsafe { libc::_exit(status) }
        }
    }
}

/// Does what an exec would do to this process.
fn become_init(profile: Option<&str>) -> io::Result<()> {
    if let Some(profile) = profile {
        change_profile(profile)?;
    }
    if !geteuid().is_root() {
        let none = CapabilitySets {
            effective: CapabilitySet::empty(),
            permitted: CapabilitySet::empty(),
            inheritable: CapabilitySet::empty(),
        };
        set_capabilities(None, none)?;
    }
    set_name(c"docker-init")?;
    // Scripts write to the container's log through `/proc/1/fd/1`.
    Ok(set_dumpable_behavior(DumpableBehavior::Dumpable)?)
}

/// Confines this process at once, where the runtime would do so at the next exec. Source: aa_change_profile(2).
fn change_profile(profile: &str) -> io::Result<()> {
    let open = |path: &str| OpenOptions::new().write(true).open(path);
    let mut attribute =
        open("/proc/self/attr/apparmor/current").or_else(|_| open("/proc/self/attr/current"))?;
    if fstatfs(&attribute)?.f_type != PROC_SUPER_MAGIC {
        return Err(io::Error::from_raw_os_error(libc::EPERM));
    }
    attribute.write_all(format!("changeprofile {profile}").as_bytes())
}

/// Forwards signals and reaps children until the program exits. Returns its exit code, or 128 + the signal that killed
/// it.
fn supervise(program: libc::pid_t, signals: &libc::sigset_t) -> i32 {
    loop {
        // SAFETY: the set is initialised, and no details are asked for.
        let signal = unsafe { libc::sigwaitinfo(signals, std::ptr::null_mut()) };
        if signal > 0 && signal != libc::SIGCHLD {
            // SAFETY: this takes no pointer. The program is not reaped yet, so the ID is still its own.
            unsafe { libc::kill(program, signal) };
            continue;
        }

        let mut status = 0;
        // SAFETY: the status outlives the call.
        while let child @ 1.. = unsafe { libc::waitpid(-1, &raw mut status, libc::WNOHANG) } {
            if child == program && libc::WIFSIGNALED(status) {
                return 128 + libc::WTERMSIG(status);
            }
            if child == program {
                return libc::WEXITSTATUS(status);
            }
        }
    }
}

fn close_range(first: u32, last: u32) -> io::Result<()> {
    // SAFETY: this takes no pointer, and the owners of these descriptors are never used or dropped afterwards.
    match unsafe { libc::syscall(libc::SYS_close_range, first, last, 0) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

fn all_signals() -> libc::sigset_t {
    let mut signals = MaybeUninit::uninit();
    // SAFETY: sigfillset(3) initialises the set, and cannot fail for a valid pointer.
    unsafe {
        libc::sigfillset(signals.as_mut_ptr());
        signals.assume_init()
    }
}

fn set_signal_mask(how: libc::c_int, signals: &libc::sigset_t) {
    // SAFETY: the set is initialised, and the old mask is not asked for.
    unsafe { libc::sigprocmask(how, signals, std::ptr::null_mut()) };
}
