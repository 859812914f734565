//! `shoald supervise <directory>`: the supervisor of one container of the embedded driver, as conmon is for Podman.
//!
//! It creates the container, stores its output, attaches clients, waits for its exit and records the status, across
//! restarts of the daemon. It is a separate, single-threaded process, because libcontainer forks, which is dangerous
//! with several threads, and because a container must outlive the daemon. It makes no decisions: `bundle.json` says
//! what to run, and the driver sends signals directly to the container's process.
//!
//! It has its own mount and network namespaces. So if it and the container are killed, only files and an empty cgroup
//! are left. On SIGTERM it stops the container gracefully first. If it is killed, the parent-death signal kills the
//! container. If the container's program has disabled that signal, the driver kills the container when it next reads
//! its state.

use std::error::Error;
use std::fs::{self, File, OpenOptions};
use std::io::{self, BufRead, PipeReader, Write, pipe};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use libcontainer::container::Container;
use libcontainer::container::builder::ContainerBuilder;
use libcontainer::error::LibcontainerError;
use libcontainer::oci_spec::runtime::Spec;
use libcontainer::syscall::syscall::SyscallType;
use rustix::fs::Mode;
use rustix::process::{
    DumpableBehavior, Pid, PidfdFlags, WaitOptions, pidfd_open, set_dumpable_behavior, setsid,
    umask, waitpid,
};
use rustix::thread::{UnshareFlags, set_name, set_thread_groups, unshare_unsafe};
use shoal_fs::{remove_tree, write_json};
use shoal_protocol::spec::NodeNetwork;

use self::error::{SuperviseError, failed};
use self::rootfs::mounts;
use self::security::devices::{self, Devices};
use self::security::{capabilities, seccomp};
use self::stdio::{output, setup};
use self::termination::Termination;
use super::bundle::{
    Bundle, BundleDir, CONNECTED, ExitRecord, KILLED_CODE, ProcessState, Progress, SIGSYS_CODE,
    SIGSYS_MESSAGE,
};
use super::process::sealed_exe::{self, SealedExe};
use super::{cgroup, process};
use crate::clock::wall_now;
use crate::driver::inventory::ContainerState;

mod check;
pub mod error;
pub mod exec;
mod executor;
mod health;
mod hooks;
pub mod host_check;
mod init;
pub mod network;
mod nsenter;
pub mod preflight;
pub(crate) mod rootfs;
mod runtime_spec;
pub mod security;
pub mod stdio;
mod termination;
mod ulimits;

/// The hidden subcommand of `shoald`.
pub const SUBCOMMAND: &str = "supervise";

/// The runtime's name for a container. All containers share it, because the runtime's files are in each container's
/// own directory.
const CONTAINER_NAME: &str = "container";

/// The file with the OOM score adjustment of this process.
const OOM_SCORE: &str = "/proc/self/oom_score_adj";

/// Timeout for another supervisor of the same container to exit.
const LOCK_TIMEOUT: Duration = Duration::from_secs(5);

/// Runs the subcommand. Must be called before any other thread is started.
pub fn main(mut arguments: impl Iterator<Item = String>) -> ExitCode {
    let (Some(directory), None) = (arguments.next(), arguments.next()) else {
        eprintln!("usage: shoald {SUBCOMMAND} DIRECTORY");
        return ExitCode::from(2);
    };

    let directory = BundleDir(PathBuf::from(directory));
    match supervise(&directory) {
        Ok(()) => ExitCode::SUCCESS,
        Err(SuperviseError::AlreadyStarted) => {
            send_progress(&Progress::Started);
            ExitCode::SUCCESS
        }
        Err(error) => {
            send_progress(&Progress::Failed {
                invalid: error.is_invalid(),
                cause: error.exec_failure(),
                error: error.to_string(),
            });
            ExitCode::FAILURE
        }
    }
}

/// Sends a message to the driver. If the driver has exited, the next one finds everything in the files.
fn send_progress(progress: &Progress) {
    if let Ok(mut line) = serde_json::to_string(progress) {
        line.push('\n');
        let _ = io::stdout().write_all(line.as_bytes());
    }
}

fn supervise(directory: &BundleDir) -> Result<(), SuperviseError> {
    isolate_process()?;
    let _lock = lock(directory, || Ok(directory.state()?.is_some()))?;
    let bundle = directory
        .bundle()
        .map_err(failed("failed to read the container's bundle"))?;
    cgroup::join_supervisors(&bundle.cgroup)
        .map_err(failed("failed to join the supervisors' cgroup"))?;
    let mut termination =
        Termination::new(&bundle).map_err(failed("failed to install the handler for SIGTERM"))?;

    let (container, pid, streams) = match start(directory, &bundle) {
        Ok(started) => started,
        Err(error) => {
            let _ = cgroup::remove(&bundle.cgroup);
            return Err(error);
        }
    };
    send_progress(&Progress::Started);
    close_daemon_pipes();

    let health = bundle
        .health
        .as_ref()
        .map(|policy| health::Monitor::new(directory, &bundle.cgroup, policy));
    let status = wait(pid, streams, &mut termination, health);
    // The kernel kills the other processes only in a PID namespace of the container's own. They must be gone before
    // the exit is recorded, because a successor may start then. The removal of the cgroup reports a failure.
    if bundle.plan.spec.pid_mode.is_host() {
        let _ = cgroup::drain(&bundle.cgroup);
    }

    record_exit(directory, &bundle, &termination, status)
        .map_err(failed("failed to record the exit status"))?;
    cgroup::remove(&bundle.cgroup).map_err(failed("failed to remove the cgroup"))?;
    hooks::run_poststop(&bundle.cdi.hooks, container.state)
}

/// Writes `exit.json` with the container's exit code and, if it is known, the reason for the exit.
fn record_exit(
    directory: &BundleDir,
    bundle: &Bundle,
    termination: &Termination,
    status: io::Result<i32>,
) -> io::Result<ExitRecord> {
    match status {
        Ok(code) if cgroup::out_of_memory_kills(&bundle.cgroup) > 0 => {
            directory.write_exit(code, ContainerState::OUT_OF_MEMORY)
        }
        Ok(code) if termination.has_begun() => directory.write_shutdown_exit(code),
        Ok(code @ SIGSYS_CODE) => directory.write_exit(code, SIGSYS_MESSAGE),
        Ok(KILLED_CODE) => directory.write_exit(
            KILLED_CODE,
            &directory.reason_for_kill().unwrap_or_default(),
        ),
        Ok(code) => directory.write_exit(code, ""),
        Err(error) => {
            directory.write_exit(255, &format!("failed to wait for the container: {error}"))
        }
    }
}

/// Prepares this process for starting processes in containers.
fn isolate_process() -> Result<(), SuperviseError> {
    // A container could modify a binary that is not a sealed copy.
    SealedExe::current().map_err(failed("refused to enter a container"))?;

    let _ = set_name(sealed_exe::COMMAND);
    // This fails only if the process already leads a session, in which case it is not needed.
    let _ = setsid();
    umask(Mode::from_raw_mode(0o022));

    // If the container's user has no supplementary groups, the runtime keeps those of this process.
    set_thread_groups(&[]).map_err(failed("failed to drop the daemon's supplementary groups"))
}

/// Ensures that a container has only one supervisor, and that nobody else has mounted its writable layer. The kernel
/// releases the lock when the process exits.
fn lock(
    directory: &BundleDir,
    is_started: impl Fn() -> io::Result<bool>,
) -> Result<File, SuperviseError> {
    let what = "failed to lock the container";
    let file = OpenOptions::new()
        .create(true)
        .truncate(false)
        .write(true)
        .open(directory.path("lock"))
        .map_err(failed(what))?;

    let deadline = Instant::now() + LOCK_TIMEOUT;
    loop {
        let locked = file.try_lock();
        if is_started().map_err(failed(what))? {
            return Err(SuperviseError::AlreadyStarted);
        }
        match locked {
            Ok(()) => return Ok(file),
            Err(fs::TryLockError::WouldBlock) if Instant::now() < deadline => {
                thread::sleep(Duration::from_millis(5))
            }
            Err(error) => return Err(failed(what)(error)),
        }
    }
}

/// Creates the container, waits for the driver to connect it, and executes its program.
fn start(
    directory: &BundleDir,
    bundle: &Bundle,
) -> Result<(Container, Pid, output::Streams), SuperviseError> {
    let namespaces = match bundle.plan.network {
        NodeNetwork::Host => UnshareFlags::NEWNS,
        NodeNetwork::Bridge | NodeNetwork::None => UnshareFlags::NEWNS | UnshareFlags::NEWNET,
    };
    // SAFETY: file descriptor tables stay shared: only mounts and networks are separated, in a process with one thread.
    unsafe { unshare_unsafe(namespaces) }.map_err(failed("failed to create namespaces"))?;
    rootfs::detach_mounts().map_err(failed("failed to detach the host's mounts"))?;
    send_progress(&Progress::Waiting);

    ulimits::check(&bundle.plan.spec.ulimits)?;
    let prepared = prepare(directory, bundle)?;
    let program = prepared.program.clone();
    let Created {
        mut container,
        pid,
        streams,
        error_pipe,
    } = create(directory, prepared)?;
    send_progress(&Progress::Listening);

    await_connection()?;
    network::configure(bundle)?;
    record_processes(directory, pid)?;

    let result = execute(&mut container, error_pipe, &program).map(|()| (container, pid, streams));
    if let Err(error) = &result {
        // Docker's exit code for a program that cannot be executed.
        let _ = directory.write_exit(126, &error.to_string());
    }
    result
}

/// Writes `state.json` with the identities of this process and of the container's first one.
fn record_processes(directory: &BundleDir, container: Pid) -> Result<(), SuperviseError> {
    let what = "failed to read the container's state";
    let container = container.as_raw_nonzero().get().unsigned_abs();
    let state = ProcessState {
        supervisor: process::ProcessId::from_pid(std::process::id()).map_err(failed(what))?,
        container: process::ProcessId::from_pid(container).map_err(failed(what))?,
        started: wall_now(),
    };

    write_json(&directory.path("state.json"), &state)
        .map_err(failed("failed to record the container's processes"))
}

/// Tells a created container to execute its program, and waits for the result of the exec.
fn execute(
    container: &mut Container,
    error_pipe: PipeReader,
    program: &str,
) -> Result<(), SuperviseError> {
    container
        .start()
        .map_err(|error| SuperviseError::Failed(error_chain(&error)))?;
    executor::await_exec(error_pipe)
        .map_err(|error| SuperviseError::invalid(&format!("exec {program}"), &error))
}

/// The input for creating a container.
struct Prepared {
    program: String,
    bundle: Bundle,
    /// The user's ID in the container.
    uid: u32,
    spec: Spec,
    devices: Devices,
}

/// Mounts the file systems, resolves what depends on the image's files, and writes the runtime specification.
fn prepare(directory: &BundleDir, bundle: &Bundle) -> Result<Prepared, SuperviseError> {
    rootfs::mount_layers(
        &directory.0,
        &bundle.layers,
        devices::are_controlled(&bundle.plan.spec),
    )
    .map_err(failed("failed to mount the layers of the image"))?;
    let root =
        rootfs::Root::open(&directory.0).map_err(failed("failed to open the root file system"))?;
    root.create_dir_all(&bundle.dir).map_err(|error| {
        SuperviseError::invalid(
            &format!("failed to create working directory {}", bundle.dir),
            &error,
        )
    })?;
    let mounted = mounts::mount_all(directory, bundle, &root)?;

    let user = root.user(&bundle.user, &bundle.plan.spec.groups)?;
    let mut bundle = bundle.clone();
    if !bundle
        .env
        .iter()
        .any(|variable| variable.starts_with("HOME="))
    {
        bundle.env.push(format!("HOME={}", user.home));
    }
    let mut program = find_program(&root, &bundle)?;
    if bundle.init.is_some() {
        program = runtime_spec::INIT.to_owned();
        bundle
            .args
            .splice(0..0, [runtime_spec::INIT, "--"].map(str::to_owned));
    }

    let not_found = |error: io::Error| SuperviseError::Failed(error.to_string());
    let mut devices = Devices::find(&bundle.plan.spec).map_err(not_found)?;
    devices
        .add_described(&bundle.cdi.device_nodes)
        .map_err(not_found)?;
    devices.add_rules(&bundle.cdi.device_cgroup_rules);
    let spec = runtime_spec::build(
        &bundle,
        &directory.0,
        &user,
        &mounted,
        &devices,
        cgroup::is_unified(),
    )
    .map_err(|error| {
        SuperviseError::Failed(format!("failed to build the specification: {error}"))
    })?;
    write_json(&directory.path(runtime_spec::FILE), &spec)
        .map_err(failed("failed to write the specification"))?;

    Ok(Prepared {
        program,
        bundle,
        uid: user.uid,
        spec,
        devices,
    })
}

/// Returns the path by which a container's program is executed.
fn find_program(root: &rootfs::Root, bundle: &Bundle) -> Result<String, SuperviseError> {
    let search = bundle
        .env
        .iter()
        .find_map(|variable| variable.strip_prefix("PATH="))
        .unwrap_or_default();
    root.program(&bundle.args[0], &bundle.dir, search)
}

/// Compiles a container's seccomp filters.
fn filters(bundle: &Bundle) -> Result<seccomp::Filters, seccompiler::BackendError> {
    let spec = &bundle.plan.spec;
    if spec.privileged
        || spec
            .privileges
            .is_some_and(|privileges| privileges.is_seccomp_unconfined())
    {
        return Ok(seccomp::Filters::default());
    }

    seccomp::Filters::compile(&capabilities::granted(spec, devices::are_controlled(spec)))
}

/// Enforces a container's device rules with cgroup v2. The runtime does that only with cgroup v1.
fn filter_devices(bundle: &Bundle, devices: &Devices) -> Result<(), SuperviseError> {
    let spec = &bundle.plan.spec;
    if !cgroup::is_unified() || !devices::are_requested(spec) || spec.privileged {
        return Ok(());
    }

    let group = Path::new(runtime_spec::CGROUP_ROOT).join(&bundle.cgroup);
    cgroup::device_filter::attach(&group, &devices.rules)
        .map_err(failed("failed to limit the container's devices with eBPF"))
}

/// A container whose first process waits for the command to execute its program.
struct Created {
    container: Container,
    pid: Pid,
    streams: output::Streams,
    error_pipe: PipeReader,
}

fn create(directory: &BundleDir, prepared: Prepared) -> Result<Created, SuperviseError> {
    let what = "failed to open the container's streams";
    let bundle = prepared.bundle;
    let filters = filters(&bundle).map_err(|error| {
        SuperviseError::Failed(format!("failed to compile the seccomp filter: {error}"))
    })?;
    let (error_pipe, error_writer) = pipe().map_err(failed(what))?;
    let (container_ends, supervisor_ends) =
        setup::open(&bundle, prepared.uid).map_err(failed(what))?;

    let (mut spec, capabilities) =
        runtime_spec::without_capabilities(prepared.spec).ok_or_else(|| {
            SuperviseError::Failed("the specification has no capabilities".to_owned())
        })?;
    let is_init = bundle.plan.spec.init == Some(true) && bundle.init.is_none();
    if is_init && let Some(process) = spec.process_mut() {
        // The program inherits the profile of its init process, which allows no further change.
        process.set_apparmor_profile(None);
    }
    let executor = executor::FilteringExecutor {
        program: prepared.program,
        args: bundle.args.clone(),
        env: bundle.env.clone(),
        is_init,
        profile: bundle.profile.clone(),
        filters,
        capabilities,
        error_pipe: Arc::new(File::from(OwnedFd::from(error_writer))),
        terminal: container_ends.terminal.map(Arc::new),
    };

    // An earlier attempt may have left files.
    let runtime = directory.path("runtime");
    remove_tree(&runtime)
        .and_then(|()| fs::create_dir(&runtime))
        .map_err(failed(what))?;
    write_json(&runtime.join(runtime_spec::FILE), &spec).map_err(failed(what))?;

    // The container's first process inherits this. It has files of the host open until it executes its program.
    set_dumpable_behavior(DumpableBehavior::NotDumpable)
        .map_err(failed("failed to protect this process from containers"))?;

    let oom_score = fs::read_to_string(OOM_SCORE);
    let membership = cgroup::TemporaryMembership::join(&bundle.cgroup)
        .map_err(failed("failed to enter the container's cgroup"))?;
    let [.., errors] = &container_ends.streams;
    let redirection = hooks::Redirection::of_errors_to(errors).map_err(failed(what))?;
    let container = build_container(&runtime, executor, container_ends.streams);
    drop(redirection);

    let messages = supervisor_ends.take_errors().map_err(failed(what))?;
    let container = container
        .map_err(|error| hooks::explain(&bundle.cdi.hooks, error_chain(&error), &messages))?;
    drop(membership);

    filter_devices(&bundle, &prepared.devices)?;
    // The runtime has set this process's score to the container's, so that the container inherits it. The supervisor's
    // own score is restored, because the container dies too if the kernel kills its supervisor.
    if let Ok(oom_score) = oom_score {
        let _ = fs::write(OOM_SCORE, oom_score);
    }

    let pid = container
        .pid()
        .and_then(|pid| Pid::from_raw(pid.as_raw()))
        .ok_or_else(|| SuperviseError::Failed("the runtime reported no process ID".to_owned()))?;
    let streams = supervisor_ends
        .serve(&directory.0, &bundle)
        .map_err(failed(what))?;
    Ok(Created {
        container,
        pid,
        streams,
        error_pipe,
    })
}

/// Forks the container's first process from the specification in `runtime`.
fn build_container(
    runtime: &Path,
    executor: executor::FilteringExecutor,
    [stdin, stdout, stderr]: [OwnedFd; 3],
) -> Result<Container, LibcontainerError> {
    ContainerBuilder::new(CONTAINER_NAME.to_owned(), SyscallType::default())
        .with_executor(executor)
        .with_root_path(runtime)?
        .with_stdin(stdin)
        .with_stdout(stdout)
        .with_stderr(stderr)
        .validate_id()?
        .as_init(runtime)
        .with_systemd(false)
        .with_detach(true)
        .build()
        .map(|(container, _terminal)| container)
}

/// Waits for the driver's message that the container's interface exists.
fn await_connection() -> Result<(), SuperviseError> {
    let mut line = String::new();
    match io::stdin().lock().read_line(&mut line) {
        Ok(_) if line.trim_end() == CONNECTED => Ok(()),
        Ok(_) => Err(SuperviseError::Failed(
            "the daemon exited while the container was starting".to_owned(),
        )),
        Err(error) => Err(SuperviseError::io("failed to read from the daemon", error)),
    }
}

/// Closes the pipes to the driver, which may be replaced by another one while this process lives.
fn close_daemon_pipes() {
    if let Ok(null) = OpenOptions::new().read(true).write(true).open("/dev/null") {
        for standard in [libc::STDIN_FILENO, libc::STDOUT_FILENO] {
            // SAFETY: this replaces a descriptor that only the standard library's stateless handles use.
            unsafe { libc::dup2(null.as_raw_fd(), standard) };
        }
    }
}

/// Serves the container's streams until it exits, and returns its exit code.
fn wait(
    pid: Pid,
    streams: output::Streams,
    termination: &mut Termination,
    health: Option<health::Monitor>,
) -> io::Result<i32> {
    let pidfd = pidfd_open(pid, PidfdFlags::empty())?;
    // An error in storing the output is ignored, because the exit code matters more.
    let _ = streams.record_until(pidfd.as_fd(), termination, health);
    reap(pid)
}

/// Waits for a child process to exit and returns its exit code: 128 + signal if a signal killed it.
fn reap(pid: Pid) -> io::Result<i32> {
    loop {
        match waitpid(Some(pid), WaitOptions::empty()) {
            Ok(Some((_, status))) => {
                return Ok(status
                    .exit_status()
                    .or_else(|| status.terminating_signal().map(|signal| 128 + signal))
                    .unwrap_or(255));
            }
            Ok(None) | Err(rustix::io::Errno::INTR) => {}
            Err(error) => return Err(error.into()),
        }
    }
}

/// Formats an error with its sources, skipping those whose text is already included.
fn error_chain(error: &dyn Error) -> String {
    let mut text = error.to_string();
    let mut source = error.source();
    while let Some(cause) = source {
        let cause_text = cause.to_string();
        if !text.contains(&cause_text) {
            text = format!("{text}: {cause_text}");
        }
        source = cause.source();
    }
    text
}
