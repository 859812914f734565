//! `shoald`, the daemon: reads the command line and starts the event loop or a subcommand.

use std::ffi::OsString;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::process::ExitCode;

use anyhow::Context;
use clap::{CommandFactory, Parser};
use shoal_api::server::listen::Tls;
use shoal_containers::{docker, embedded};
use shoal_node::config::file::{LoadError, Loaded, load};
use shoal_node::config::{Config, LogFormat, ShowConfig, preflight};
use shoal_node::ingress::proxy_process::child;
use shoal_node::{host_check, log_targets, main_thread};
use shoal_volumes::standby::{freezer, watchdog};
use tracing_subscriber::EnvFilter;

/// Worker threads of the runtime. The daemon waits more than it computes, and each thread costs memory.
const THREADS: usize = 2;

/// The subcommand that stops the containers of a node, for the unit `shoal-containers`.
const END_CONTAINERS: &str = "end-containers";

/// The packages in the binaries of this version, one per line with version and licence. A test compares the list with
/// cargo's.
const LICENCES: &str = include_str!("../licences.txt");

fn main() -> ExitCode {
    // A process that forks containers must never have had a second thread, so these subcommands run before anything
    // else.
    let mut arguments = std::env::args_os()
        .skip(1)
        .map(|argument| argument.to_string_lossy().into_owned());
    match arguments.next().as_deref() {
        Some(embedded::supervisor::SUBCOMMAND) => {
            return embedded::supervisor::main(arguments);
        }
        Some(embedded::supervisor::exec::SUBCOMMAND) => {
            return embedded::supervisor::exec::main(arguments);
        }
        Some(freezer::SUBCOMMAND) => return freezer::main(arguments),
        Some(watchdog::SUBCOMMAND) => return watchdog::main(),
        Some(child::SUBCOMMAND) => return run_proxy(arguments.collect()),
        Some("man") => return write_man(arguments.next()),
        Some(_) | None => {}
    }

    if is_verbose_version(std::env::args_os().skip(1)) {
        print(verbose_version());
        return ExitCode::SUCCESS;
    }

    let first = std::env::args_os().nth(1).unwrap_or_default();
    let subcommand = [
        ShowConfig::SUBCOMMAND,
        END_CONTAINERS,
        host_check::SUBCOMMAND,
    ]
    .into_iter()
    .find(|name| first == *name);
    let loaded = match load_config(subcommand) {
        Ok(loaded) => loaded,
        Err(LoadError::CommandLine(error)) => error.exit(),
        Err(error) => {
            eprintln!("shoald: {error}");
            return ExitCode::from(2);
        }
    };

    let is_show_config = subcommand == Some(ShowConfig::SUBCOMMAND);
    if loaded.config.validate || is_show_config {
        if let Some(error) = loaded.unknown.first() {
            eprintln!("shoald: {error}");
            return ExitCode::from(2);
        }
        return show(&loaded, is_show_config);
    }

    match subcommand {
        Some(END_CONTAINERS) => end_containers(&loaded.config),
        Some(host_check::SUBCOMMAND) => check_host(&loaded.config),
        Some(_) | None => run(loaded),
    }
}

/// Loads the configuration. The arguments that follow a subcommand are the daemon's flags.
fn load_config(subcommand: Option<&str>) -> Result<Loaded, LoadError> {
    let Some(name) = subcommand else {
        return load(Config::command(), std::env::args_os().collect());
    };

    let command = if name == ShowConfig::SUBCOMMAND {
        ShowConfig::command()
    } else {
        Config::command()
    };
    let mut arguments = vec![OsString::from(format!("shoald {name}"))];
    arguments.extend(std::env::args_os().skip(2));
    load(command, arguments)
}

/// Returns true if the arguments are `--version` and `--verbose`.
fn is_verbose_version(arguments: impl Iterator<Item = OsString>) -> bool {
    let arguments: Vec<_> = arguments.collect();
    let has_version = arguments
        .iter()
        .any(|argument| argument == "--version" || argument == "-V");
    let has_verbose = arguments.iter().any(|argument| argument == "--verbose");
    arguments.len() == 2 && has_version && has_verbose
}

fn verbose_version() -> String {
    let command = Config::command();
    format!(
        "{}\nApache-2.0. Inside shoald and shoal, with versions and licences:\n\n{LICENCES}",
        command.render_version().trim()
    )
}

fn print(text: String) {
    // This fails only if the reader has closed the pipe, because it has read enough.
    let _ = std::io::Write::write_all(&mut std::io::stdout(), text.as_bytes());
}

/// Writes the manual page to a directory; used when packages are built.
fn write_man(directory: Option<String>) -> ExitCode {
    let Some(directory) = directory else {
        eprintln!("shoald: man needs a directory to write to, which must exist");
        return ExitCode::from(2);
    };

    let page = clap_mangen::Man::new(Config::command()).section("8");
    match page.generate_to(&directory) {
        Ok(_) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("shoald: failed to write to {directory}: {error}");
            ExitCode::FAILURE
        }
    }
}

/// Checks the configuration, then prints it or only confirms that it is valid.
fn show(loaded: &Loaded, wants_text: bool) -> ExitCode {
    let config = &loaded.config;
    if let Err(error) = check_logging_and_tls(config) {
        eprintln!("shoald: {error:#}");
        return ExitCode::from(2);
    }
    if wants_text && !loaded.is_check() {
        print(loaded.effective());
        return ExitCode::SUCCESS;
    }

    if let Err(error) = preflight::check(config) {
        eprintln!("shoald: {:#}", anyhow::Error::new(error));
        return ExitCode::from(2);
    }
    eprintln!("configuration OK");
    ExitCode::SUCCESS
}

/// Fails if the log filter is invalid or the TLS files cannot be read.
fn check_logging_and_tls(config: &Config) -> anyhow::Result<()> {
    log_filter(config)?;
    if let Some(files) = config.tls_files() {
        Tls::read(&files)?;
    }
    Ok(())
}

/// Prints what this machine lacks, in the lines that `shoal machine` reads. Fails if tasks could not run.
fn check_host(config: &Config) -> ExitCode {
    let report = match host_check::run(config) {
        Ok(report) => report,
        Err(error) => {
            eprintln!("shoald: failed to check this machine: {error}");
            return ExitCode::FAILURE;
        }
    };

    for error in &report.errors {
        print(format!("error: {error}\n"));
    }
    for warning in &report.warnings {
        print(format!("warning: {warning}\n"));
    }

    if report.errors.is_empty() {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    }
}

/// Runs the HTTP proxy for a daemon. The arguments are the node's ID and the flags for logging. It reads no
/// configuration file, which may contain a token.
fn run_proxy(arguments: Vec<String>) -> ExitCode {
    let Some(Ok(node)) = arguments.first().map(|id| id.parse()) else {
        eprintln!("shoald: the daemon starts the proxy itself");
        return ExitCode::from(2);
    };

    // The ID takes the place of the program's name.
    match log_to_stderr(&Config::parse_from(arguments)).and_then(|()| Ok(child::run(node)?)) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            tracing::error!("the HTTP proxy failed: {error:#}");
            ExitCode::FAILURE
        }
    }
}

/// Stops the containers that outlive the daemon.
fn end_containers(config: &Config) -> ExitCode {
    match stop_containers(config) {
        Ok(count) => {
            eprintln!("containers ended: {count}");
            ExitCode::SUCCESS
        }
        Err(error) => {
            eprintln!("shoald: {error:#}");
            ExitCode::FAILURE
        }
    }
}

/// Stops all containers and returns their number.
fn stop_containers(config: &Config) -> anyhow::Result<usize> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    runtime.block_on(async {
        let own = embedded::shutdown::stop_all(&config.data_dir).await?;
        Ok(own + docker::shutdown::stop_all(&config.data_dir).await?)
    })
}

fn run(
    Loaded {
        config, unknown, ..
    }: Loaded,
) -> ExitCode {
    if let Err(error) = log_to_stderr(&config) {
        eprintln!("shoald: {error:#}");
        return ExitCode::from(2);
    }
    // After a downgrade, the file may still have keys of the newer version.
    for error in &unknown {
        tracing::warn!(%error, "ignoring a setting");
    }

    // SAFETY: the process has one thread, and has not touched the descriptors that it inherited.
    unsafe { shoal_network::systemd::inherit_sockets() };
    keep_code_in_memory();

    match run_daemon(config) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            tracing::error!("{error:#}");
            if !tracing::enabled!(tracing::Level::ERROR) {
                eprintln!("shoald: {error:#}");
            }
            ExitCode::FAILURE
        }
    }
}

/// Starts the async runtime, and runs the event loop on this thread until it exits or panics.
fn run_daemon(config: Config) -> anyhow::Result<()> {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(THREADS)
        .enable_all()
        .build()
        .context("failed to start the runtime")?;

    let daemon = shoal_node::runtime::run(config);
    let outcome = catch_unwind(AssertUnwindSafe(|| {
        main_thread::run(runtime.handle(), daemon)
    }));
    let result = outcome.unwrap_or_else(|_| Err(anyhow::anyhow!("the daemon's main task failed")));

    // Only reads and transfers for clients still run in the background, and nothing depends on their completion.
    runtime.shutdown_background();
    result
}

/// Locks the pages of the binary and its libraries as they are used. Under memory pressure the kernel would evict them,
/// and the daemon would wait for the disk at every step. The heap and threads created later are not locked.
fn keep_code_in_memory() {
    // SAFETY: the call changes no memory, only whether it may be evicted.
    if unsafe { libc::mlockall(libc::MCL_CURRENT | libc::MCL_ONFAULT) } != 0 {
        let error = std::io::Error::last_os_error();
        tracing::debug!(%error, "failed to lock the daemon's code in memory");
    }
}

/// Returns the log filter that `--log-level` describes.
fn log_filter(config: &Config) -> anyhow::Result<EnvFilter> {
    let mut directives = log_targets::translate(&config.log_level);
    if let Some(word) = log_targets::unknown_word(&config.log_level) {
        eprintln!(
            "shoald: --log-level: '{word}' is not error, warn, info, debug or trace, and is treated as a module name"
        );
        directives.insert_str(0, "info,");
    } else if directives.is_empty() {
        directives.push_str("info");
    }

    let filter = EnvFilter::try_new(log_targets::keep_audit(&directives))
        .map_err(|error| anyhow::anyhow!("--log-level {}: {error}", config.log_level))?;
    // This module logs whole messages, including WireGuard's private key.
    let filter = filter.add_directive("netlink_proto::codecs=off".parse()?);
    // This library warns of every cgroup controller that the machine lacks, for every container.
    Ok(filter.add_directive("libcgroups=error".parse()?))
}

fn log_to_stderr(config: &Config) -> anyhow::Result<()> {
    let filter = log_filter(config)?;
    let ansi = std::env::var_os("NO_COLOR").is_none()
        && std::io::IsTerminal::is_terminal(&std::io::stderr());
    let logs = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(std::io::stderr)
        .with_ansi(ansi);

    match config.log_format {
        LogFormat::Text => logs.init(),
        LogFormat::Json => logs.json().init(),
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_long_version_lists_the_components() {
        let asks = |line: &str| is_verbose_version(line.split_whitespace().map(OsString::from));
        assert!(asks("--version --verbose") && asks("--verbose -V"));
        assert!(!asks("--version") && !asks("--verbose") && !asks("--version --verbose --init"));
        let contents = verbose_version();
        let first = contents.lines().next().unwrap();
        assert_eq!(first, concat!("shoald ", env!("CARGO_PKG_VERSION")));
        let is_listed = |name: &str| {
            let mut words = contents
                .lines()
                .map(|line| line.split_whitespace().collect::<Vec<_>>());
            words.any(|words| words.len() >= 3 && words[0] == name)
        };
        assert!(is_listed("libp2p") && is_listed("redb"), "{contents}");
    }
}
