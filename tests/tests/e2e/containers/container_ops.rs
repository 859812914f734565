//! Copies files out of tasks and into them, and ends their containers. The same is expected of Docker's client on a
//! task's node and of `shoal` on another one, and of both drivers: so Docker Engine shows what is right.

use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use shoal_containers::conformance::TestImage;
use shoal_containers::driver::secrets;
use shoal_tests::lab::{Driver, Lab};
use shoal_tests::shoal::{self, Output};
use shoal_tests::wait::wait_until;

use crate::{START_WAIT, WAIT, check, cluster};

/// Much more than the buffers of sockets and pipes hold.
const LARGE_BYTES: usize = 4 << 20;

#[test]
#[ignore = "needs root"]
fn a_user_copies_files_and_ends_containers() -> Result<()> {
    by_hand(Driver::Embedded)
}

fn by_hand(driver: Driver) -> Result<()> {
    let lab = cluster(2, driver, |config| config.managers = Some(1))?;
    lab.form()?;
    let work = || {
        let manager = lab.node(1).shoal();
        let image = TestImage::build()?;
        let archive = lab.node(2).dir().join("busybox.tar");
        fs::write(&archive, &image.archive)?;
        lab.node(2)
            .shoal()
            .ok(&["image", "load", "-i", &archive.to_string_lossy()])?;
        let flags = [
            "--name=box",
            "--constraint=node.hostname==n2",
            "--mount=target=/data",
            "--restart-delay=0s",
        ];
        manager.ok(&[
            &["service", "create"][..],
            &flags,
            &[&image.reference, "sleep", "1000"],
        ]
        .concat())?;
        copy(&lab, "docker", &running(&lab)?, &|args| docker(&lab, args))?;
        copy(&lab, "shoal", "box.1", &|args| manager.command(args))?;
        end(&lab)?;
        copy_beside_a_config(&lab, &image.reference)?;
        tag(&lab, &image.reference)
    };
    check(&lab, work())
}

fn docker(lab: &Lab, args: &[&str]) -> Command {
    let mut command = Command::new("docker");
    command
        .arg("-H")
        .arg(format!("unix://{}", lab.node(2).socket().display()))
        .args(args);
    command
}

fn run_docker(lab: &Lab, args: &[&str]) -> Result<Output> {
    shoal::run(docker(lab, args), WAIT)
}

/// Waits until the service has a running container, and returns its ID.
fn running(lab: &Lab) -> Result<String> {
    let mut container = String::new();
    wait_until("the task runs", WAIT, || {
        container = run_docker(lab, &["ps", "-q", "--filter", "name=box"])?
            .success()?
            .trim()
            .to_owned();
        Ok(!container.is_empty())
    })?;
    Ok(container)
}

/// Makes a directory `site` with what programs stumble over.
fn make_site(directory: &Path, large: &[u8]) -> Result<()> {
    let site = directory.join("site");
    fs::create_dir_all(site.join("empty"))?;
    fs::write(site.join("a.txt"), "text\n")?;
    fs::set_permissions(site.join("a.txt"), fs::Permissions::from_mode(0o751))?;
    fs::write(site.join("é ".repeat(60)), large)?;
    Ok(symlink("./a.txt", site.join("link"))?)
}

fn copy(
    lab: &Lab,
    client: &str,
    container: &str,
    command: &dyn Fn(&[&str]) -> Command,
) -> Result<()> {
    let local = lab.node(1).dir().join(client);
    let large: Vec<u8> = (0..LARGE_BYTES).map(|place| (place % 251) as u8).collect();
    make_site(&local, &large)?;
    let cp = |line: &str| {
        let line = line.replace('@', &format!("{container}:/data/{client}"));
        let mut command = command(&[&["cp"][..], &line.split(' ').collect::<Vec<_>>()].concat());
        command.current_dir(&local);
        shoal::run(command, WAIT)
    };
    println!("{client}: in and out again");
    let there = [
        "site @",
        "site @/",
        "site/. @/empty",
        "site/a.txt @/b.txt",
        "-L site/link @/c.txt",
    ];
    let back = [
        "@ whole",
        "@/. content",
        "@/site whole/empty",
        "@/b.txt b.txt",
        "-L @/link d.txt",
        "@/link kept",
    ];
    for line in there.into_iter().chain(back) {
        cp(line)?
            .success()
            .with_context(|| format!("{client} cp {line}"))?;
    }
    let texts = [
        "whole/a.txt",
        "whole/site/a.txt",
        "whole/empty/a.txt",
        "whole/empty/site/a.txt",
        "content/a.txt",
    ];
    for name in texts.into_iter().chain(["whole/c.txt", "b.txt", "d.txt"]) {
        let text = fs::read(local.join(name)).context(name)?;
        let status = local.join(name).symlink_metadata()?;
        ensure!(
            text == b"text\n" && status.permissions().mode() == 0o100_751,
            "{name}: {status:?}"
        );
    }
    ensure!(fs::read(local.join("whole").join("é ".repeat(60)))? == large);
    ensure!(fs::read_link(local.join("kept"))? == Path::new("./a.txt"));
    let seen = lab
        .node(1)
        .shoal()
        .ok(&["exec", "box", "cat", &format!("/data/{client}/b.txt")])?;
    ensure!(seen == "text\n", "{seen}");

    println!("{client}: refusals");
    fs::write(local.join("empty"), "a file")?;
    for (line, want) in [
        ("@/nosuch x", "/nosuch"),
        ("site @/a.txt", "cannot copy"),
        ("site/a.txt @/nosuch/x", "/nosuch"),
        ("empty @", "cannot overwrite directory"),
        ("@/site b.txt", "cannot copy"),
    ] {
        let refused = cp(line)?;
        ensure!(
            refused.code == 1 && refused.stderr.contains(want),
            "{client} cp {line}: {refused:?}"
        );
    }
    Ok(())
}

/// An engine mounts all files of a container again for a copy, also those that an earlier daemon has made.
fn copy_beside_a_config(lab: &Lab, image: &str) -> Result<()> {
    let manager = lab.node(1).shoal();
    let worker = lab.node(2);
    let file = lab.node(1).dir().join("config");
    fs::write(&file, "a=1\n")?;
    manager.ok(&["config", "create", "conf", &file.to_string_lossy()])?;
    let flags = [
        "--name=configured",
        "--constraint=node.hostname==n2",
        "--config=conf",
        "--patience=1m",
    ];
    let quick = [
        "--update-monitor=1ms",
        "--stop-grace-period=0s",
        image,
        "sleep",
        "1000",
    ];
    manager.ok(&[&["service", "create"][..], &flags, &quick].concat())?;
    worker.kill_daemon()?;
    worker.start_and_wait(START_WAIT)?;
    wait_until("the config is copied", WAIT, || {
        Ok(manager
            .run(&["cp", "configured.1:/conf", "-"])?
            .stdout
            .contains("a=1\n"))
    })?;
    manager.ok(&["service", "rm", "configured"])?;
    let id = worker.id()?;
    wait_until("no file is left in memory", WAIT, || {
        Ok(secrets::directories(&id).is_empty())
    })
    .map(drop)
}

fn end(lab: &Lab) -> Result<()> {
    let ok = |args: &[&str]| run_docker(lab, args)?.success();
    let refused = |args: &[&str], want: &str| {
        let output = run_docker(lab, args)?;
        ensure!(
            output.code == 1 && output.stderr.to_lowercase().contains(want),
            "{args:?}: {output:?}"
        );
        Ok(())
    };
    println!("kill, and the files of a container that has ended");
    let first = running(lab)?;
    ok(&[
        "exec",
        &first,
        "sh",
        "-c",
        "echo last words >/tmp/core; busybox rm /bin/ls",
    ])?;
    ok(&["kill", "--signal", "CONT", &first])?;
    refused(&["kill", "--signal", "BYE", &first], "invalid signal")?;
    refused(&["rm", &first], "running")?;
    ok(&["kill", &first])?;
    ensure!(ok(&["wait", &first])? == "137\n");
    refused(&["kill", &first], "is not running")?;
    for (path, want) in [("/tmp/core", "last words"), ("/data/shoal/a.txt", "text\n")] {
        ensure!(
            ok(&["cp", &format!("{first}:{path}"), "-"])?.contains(want),
            "{path}"
        );
    }
    refused(&["cp", &format!("{first}:/bin/ls"), "-"], "/bin/ls")?;
    ok(&["rm", &first])?;
    refused(&["rm", &first], "no such container")?;

    println!("stop and rm --force: the service starts other tasks");
    let second = running(lab)?;
    ok(&["stop", "-t", "0", &second])?;
    let third = running(lab)?;
    ok(&["rm", "--force", &third])?;
    let fourth = running(lab)?;
    ensure!(third != second && fourth != third);
    Ok(())
}

fn tag(lab: &Lab, image: &str) -> Result<()> {
    let worker = lab.node(2).shoal();
    worker.ok(&["tag", image, "reg.example:5000/web"])?;
    run_docker(lab, &["tag", "reg.example:5000/web", "web:2"])?.success()?;
    let id = |image: &str| {
        run_docker(lab, &["image", "inspect", "--format", "{{.Id}}", image])?.success()
    };
    ensure!(id("web:2")? == id(image)? && id("reg.example:5000/web:latest")? == id(image)?);
    let listed = lab.node(1).shoal().ok(&[
        "images",
        "--filter=reference=web",
        "--format={{.Tag}} {{.Node}}",
    ])?;
    ensure!(listed == "2 n2\n", "{listed}");
    for wrong in [["tag", image, "web:a b"], ["tag", "nosuch", "web"]] {
        ensure!(worker.run(&wrong)?.code == 1, "{wrong:?}");
    }
    Ok(())
}

mod twin {
    use super::*;

    #[test]
    #[ignore = "needs root and Docker Engine"]
    fn a_user_copies_files_and_ends_containers_on_the_docker_driver() -> Result<()> {
        by_hand(Driver::Docker)
    }
}
