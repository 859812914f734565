//! The stories of `tests/machine/`: the packages and `shoal machine`, on emulated machines with their own kernel,
//! systemd, control groups v2 and AppArmor.

use std::fs;
use std::path::PathBuf;

use anyhow::{Context, Result};
use shoal_tests::lab::{bin_dir, released_programs, repository};
use shoal_tests::released::PREVIOUS;

use crate::scripts::{command, run};

/// Packages of the machine for stories that need more than a small server has. They share it, since making a disk takes
/// longer than a boot.
const WITH_TOOLS: [&str; 2] = ["--with", "openssh-server,rpm,sudo,ufw"];
const WITH_CLIENTS: [&str; 2] = ["--with", "cron,curl"];

/// Returns the file with this ending that `scripts/package --all` has built.
fn package(ending: &str) -> Result<PathBuf> {
    let dir = bin_dir()?.with_file_name("package");
    let missing = || {
        format!(
            "no {ending} in {}: run scripts/package --all",
            dir.display()
        )
    };
    for entry in fs::read_dir(&dir).with_context(missing)? {
        let path = entry?.path();
        if path.to_string_lossy().ends_with(ending) {
            return Ok(path);
        }
    }
    anyhow::bail!(missing())
}

/// Runs a story in a machine that `scripts/vm` boots with these flags.
fn story(name: &str, flags: &[&str], files: &[PathBuf]) -> Result<()> {
    run(command("scripts/vm")?
        .args(["--timeout", "1500"])
        .args(flags)
        .arg(format!("tests/machine/{name}"))
        .args(files))
}

#[test]
#[ignore = "needs root and an emulator"]
fn the_package_lives_on_debian_12() -> Result<()> {
    story("life", &[], &[package(".deb")?])
}

#[test]
#[ignore = "needs root and an emulator"]
fn a_leak_a_hung_daemon_and_a_shutdown_cost_no_site_on_debian_12() -> Result<()> {
    story("pressure", &[], &[package(".deb")?])
}

#[test]
#[ignore = "needs root and an emulator"]
fn a_leak_is_killed_before_a_busy_machine_stalls_on_debian_12() -> Result<()> {
    story("memory", &["--with", "postgresql"], &[package(".deb")?])
}

#[test]
#[ignore = "needs root and an emulator"]
fn a_crashed_daemon_loses_no_visitor_and_no_task_on_debian_12() -> Result<()> {
    story("crash", &WITH_CLIENTS, &[package(".deb")?])
}

#[test]
#[ignore = "needs root and an emulator"]
fn cron_runs_a_mounted_table_below_a_confined_init_on_debian_12() -> Result<()> {
    story("cron", &WITH_CLIENTS, &[package(".deb")?])
}

#[test]
#[ignore = "needs root and an emulator"]
fn the_package_lives_on_debian_13() -> Result<()> {
    story("life", &["--release", "trixie"], &[package(".deb")?])
}

#[test]
#[ignore = "needs root and an emulator"]
fn the_package_upgrades_an_installation_by_hand() -> Result<()> {
    let older = released_programs(PREVIOUS)?;
    let mut files = vec![package(".deb")?];
    files.extend(["shoal", "shoald", "shoald.service"].map(|name| older.join(name)));
    story("upgrade", &[], &files)
}

#[test]
#[ignore = "needs root and an emulator"]
fn a_node_works_behind_firewalls() -> Result<()> {
    let flags = ["--with", "firewalld,iptables,ufw"];
    story("firewalls", &flags, &[package(".deb")?])
}

#[test]
#[ignore = "needs root and an emulator"]
fn a_node_works_beside_docker_engine() -> Result<()> {
    let flags = ["--with", "docker.io,iptables,python3"];
    let script = repository().join("cli/src/commands/machine/remote.sh");
    story("containers", &flags, &[package(".deb")?, script])
}

#[test]
#[ignore = "needs root and an emulator"]
fn a_node_works_from_the_rpm_and_from_the_archive() -> Result<()> {
    story(
        "packages",
        &WITH_TOOLS,
        &[package(".rpm")?, package(".tar.gz")?],
    )
}

/// Returns the archive that `scripts/install` has built, in the cache that `scripts/test` has given it.
fn archive() -> PathBuf {
    let name = format!("shoal-{}-x86_64.tar.gz", env!("CARGO_PKG_VERSION"));
    repository().join("target/cache/shoal").join(name)
}

#[test]
#[ignore = "needs root and an emulator"]
fn the_archive_of_a_checkout_outlives_apt_and_needrestart() -> Result<()> {
    let flags = ["--with", "apt,needrestart,openssh-server"];
    story("archive", &flags, &[archive()])
}

#[test]
#[ignore = "needs root and an emulator"]
fn the_archive_runs_tasks_in_an_unprivileged_lxc_container() -> Result<()> {
    story("lxc", &["--with", "lxc,uidmap"], &[archive()])
}

#[test]
#[ignore = "needs root and an emulator"]
fn setup_installs_the_package_on_a_machine_with_systemd() -> Result<()> {
    story("setup-systemd", &WITH_TOOLS, &[package(".deb")?])
}

#[test]
#[ignore = "needs root and the tools that scripts/test setup installs"]
fn setup_explains_each_failure_and_succeeds_at_the_second_try() -> Result<()> {
    run(command("tests/machine/setup")?
        .arg(released_programs(PREVIOUS)?)
        .arg("target/compat-client/usr/bin/docker"))
}

#[test]
#[ignore = "needs root and the tools that scripts/test setup installs"]
fn setup_carries_a_bad_package_no_further_at_the_second_try() -> Result<()> {
    run(&mut command("tests/machine/bad-upgrade")?)
}

#[test]
#[ignore = "needs root and the tools that scripts/test setup installs"]
fn setup_works_wherever_ssh_does() -> Result<()> {
    run(&mut command("tests/machine/ssh")?)
}

#[test]
#[ignore = "needs root and the tools that scripts/test setup installs"]
fn setup_follows_rented_machines_to_their_removal() -> Result<()> {
    run(&mut command("tests/machine/rented")?)
}

/// The machine that runs the tests may lack WireGuard, and then has `wireguard-go` stand in for it.
#[test]
#[ignore = "needs root and an emulator"]
fn packets_take_the_kernels_wireguard() -> Result<()> {
    // This program looks for the demo image at the path that it was built with.
    let dir = tempfile::tempdir()?;
    let archive = dir.path().join("repository.tar");
    run(std::process::Command::new("tar")
        .args(["--absolute-names", "-cf"])
        .arg(&archive)
        .arg(repository().join("target/demo/whoami.tar")))?;
    let tests = dir.path().join("e2e");
    fs::copy(std::env::current_exe()?, &tests)?;

    let programs = bin_dir()?;
    let files = [
        archive,
        tests,
        programs.join("shoal"),
        programs.join("shoald"),
    ];
    story("wireguard", &[], &files)
}
