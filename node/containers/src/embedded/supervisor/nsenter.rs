//! Enters a running container, with the same restrictions as the container's own program: namespaces, cgroup, limits,
//! user, capabilities and the seccomp filter.
//!
//! The runtime could do this, too, but not safely: its process is visible in the container while it still has the
//! host's files, and a container that may trace (`SYS_PTRACE`) reaches them through `/proc/PID/root`.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::process::CommandExt;
use std::process::Command;

use libcontainer::apparmor;
use libcontainer::capabilities::{drop_privileges, reset_effective};
use libcontainer::oci_spec::runtime::{LinuxCapabilities, Process};
use libcontainer::syscall::syscall::create_syscall;
use rustix::process::{
    DumpableBehavior, Pid, Signal, ioctl_tiocsctty, set_dumpable_behavior,
    set_parent_process_death_signal, setsid,
};
use rustix::termios::isatty;
use rustix::thread::{
    Gid, ThreadNameSpaceType, Uid, move_into_thread_name_spaces, set_keep_capabilities,
    set_no_new_privs, set_thread_groups, set_thread_res_gid, set_thread_res_uid,
};

use super::error::{SuperviseError, failed};
use super::security::seccomp::Filters;
use super::{OOM_SCORE, filters};
use crate::driver::secret_variables;
use crate::embedded::bundle::Bundle;
use crate::embedded::cgroup;

/// A program to run in a running container.
pub struct ExecSpec {
    /// Path or name of the program in the container.
    pub program: String,
    /// The whole environment, as `NAME=VALUE`.
    pub env: Vec<String>,
    /// Arguments, directory, user, privileges and limits, in the format of the runtime specification.
    pub process: Process,
    /// Standard input, output and error.
    pub streams: [OwnedFd; 3],
}

/// Executes a program in a container and returns its process ID. The program is a child of this process, which remains
/// in the container's namespaces afterwards. `container` is the pidfd of the container's first process.
pub fn enter(bundle: &Bundle, container: &OwnedFd, spec: ExecSpec) -> Result<Pid, SuperviseError> {
    let ExecSpec {
        program,
        env,
        process,
        streams: [stdin, stdout, stderr],
    } = spec;
    let filters = filters(bundle).map_err(|error| {
        SuperviseError::Failed(format!("failed to compile the seccomp filter: {error}"))
    })?;

    let args = process.args().clone().unwrap_or_default();
    let mut command = Command::new(&program);
    command
        .arg0(args.first().unwrap_or(&program))
        .args(args.iter().skip(1))
        .current_dir(process.cwd());
    command.stdin(stdin).stdout(stdout).stderr(stderr);

    if let Some(score) = process.oom_score_adj() {
        fs::write(OOM_SCORE, score.to_string()).map_err(failed("failed to set the OOM score"))?;
    }
    let groups = cgroup::open_procs_files(&bundle.cgroup)
        .map_err(failed("failed to open the container's cgroup"))?;
    // Processes in the container must not see which files this process and its child have open.
    set_dumpable_behavior(DumpableBehavior::NotDumpable)
        .map_err(failed("failed to protect this process from the container"))?;
    if let Some(profile) = process.apparmor_profile() {
        // The profile applies at the next exec. It is set now, because the container's `/proc` cannot be trusted.
        apparmor::apply_profile(profile).map_err(|error| {
            SuperviseError::Failed(format!("failed to apply the AppArmor profile: {error}"))
        })?;
    }

    // All namespaces are entered at once, before the container can see a process. The pidfd guards against PID reuse.
    let namespaces = ThreadNameSpaceType::MOUNT
        | ThreadNameSpaceType::PROCESS_ID
        | ThreadNameSpaceType::NETWORK
        | ThreadNameSpaceType::INTER_PROCESS_COMMUNICATION
        | ThreadNameSpaceType::HOST_NAME_AND_NIS_DOMAIN_NAME
        | ThreadNameSpaceType::CONTROL_GROUP;
    move_into_thread_name_spaces(container.as_fd(), namespaces)
        .map_err(failed("failed to enter the container's namespaces"))?;

    let env = secret_variables::resolve_inside(&env)
        .map_err(failed("failed to read a variable from its secret"))?;
    command
        .env_clear()
        .envs(env.iter().filter_map(|variable| variable.split_once('=')));

    // SAFETY: this process has one thread, so its child may call any function.
    unsafe { command.pre_exec(move || confine(&groups, &process, &filters)) };
    let child = command
        .spawn()
        .map_err(|error| SuperviseError::Invalid(format!("exec: \"{program}\": {error}")))?;
    let pid = i32::try_from(child.id()).ok().and_then(Pid::from_raw);
    pid.ok_or_else(|| SuperviseError::Failed("the program has no valid process ID".to_owned()))
}

/// Applies the restrictions of the container's own program. This is the last step before the program is executed.
fn confine(groups: &[File], process: &Process, filters: &Filters) -> io::Result<()> {
    for mut group in groups {
        group.write_all(b"0")?; // 0 means the writer itself
    }

    reset_signals();
    setsid()?;
    if isatty(io::stdin()) {
        ioctl_tiocsctty(io::stdin())?;
    }

    let system = create_syscall();
    for limit in process.rlimits().iter().flatten() {
        system.set_rlimit(limit).map_err(io::Error::other)?;
    }
    system.close_range(0).map_err(io::Error::other)?; // for files that the daemon has inherited, if any
    if process.no_new_privileges() == Some(true) {
        set_no_new_privs(true)?;
    }

    let uid = Uid::from_raw(process.user().uid());
    let gid = Gid::from_raw(process.user().gid());
    let supplementary: Vec<Gid> = process
        .user()
        .additional_gids()
        .iter()
        .flatten()
        .map(|gid| Gid::from_raw(*gid))
        .collect();
    set_thread_groups(&supplementary)?;
    set_keep_capabilities(true)?; // across the change of user
    set_thread_res_gid(gid, gid, gid)?;
    set_thread_res_uid(uid, uid, uid)?;

    reset_effective(&*system).map_err(io::Error::other)?;
    let capabilities = process
        .capabilities()
        .as_ref()
        .ok_or(io::ErrorKind::InvalidData)?;
    restrict(capabilities, filters)
}

/// Resets all signal dispositions. Otherwise a container would inherit those that the daemon's parent ignores, and a
/// shell cannot undo that. Source: execve(2), and `trap` in POSIX.
pub fn reset_signals() {
    for signal in 1..=libc::SIGRTMAX() {
        // SAFETY: this sets no handler. It fails for a few signals, whose effect cannot be changed.
        unsafe { libc::signal(signal, libc::SIG_DFL) };
    }
}

/// Installs the seccomp filter and drops capabilities. The process must already have changed its user, and must still
/// have all capabilities.
pub fn restrict(capabilities: &LinuxCapabilities, filters: &Filters) -> io::Result<()> {
    // Without `no_new_privs` this needs `CAP_SYS_ADMIN`, so it comes first. The filter allows the calls below.
    filters.install()?;
    drop_privileges(capabilities, &*create_syscall()).map_err(io::Error::other)?;

    // Without its parent, no process would read the program's output or record its exit code. The program can undo this
    // setting, and so does a set-user-ID program. So containers are killed by their cgroups.
    Ok(set_parent_process_death_signal(Some(Signal::KILL))?)
}
