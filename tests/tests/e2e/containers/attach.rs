//! Works with the input and the terminal of a task's own program, from another node. The same is expected of both
//! drivers, so Docker Engine shows what is right.

use std::fs::{self, File};
use std::process::Command;

use anyhow::{Result, ensure};
use shoal_containers::conformance::TestImage;
use shoal_tests::lab::{Driver, Lab};
use shoal_tests::shoal;
use shoal_tests::terminal::Terminal;
use shoal_tests::wait::wait_until;

use crate::{WAIT, check, cluster};

/// Much more than the buffers of sockets and pipes hold.
const PIPED_BYTES: usize = 4 << 20;

/// Ctrl-P and Ctrl-Q.
const DETACH: &str = "\u{10}\u{11}";

#[test]
#[ignore = "needs root"]
fn a_user_runs_a_shell_on_another_node() -> Result<()> {
    interact(Driver::Embedded)
}

struct User<'a> {
    lab: &'a Lab,
    image: String,
}

fn interact(driver: Driver) -> Result<()> {
    let lab = cluster(2, driver, |config| config.managers = Some(1))?;
    lab.form()?;
    let work = || {
        let image = TestImage::build()?;
        let archive = lab.node(2).dir().join("busybox.tar");
        fs::write(&archive, &image.archive)?;
        lab.node(2)
            .shoal()
            .ok(&["image", "load", "-i", &archive.to_string_lossy()])?;
        let user = User {
            lab: &lab,
            image: image.reference,
        };
        user.pipes()?;
        user.types()?;
        user.comes_back()?;
        user.gets_all_output()
    };
    check(&lab, work())
}

impl User<'_> {
    fn run(&self, flags: &[&str], script: &str) -> Command {
        let on_n2 = [
            "run",
            "--no-resolve-image",
            "--constraint",
            "node.hostname==n2",
        ];
        self.lab
            .node(1)
            .shoal()
            .command(&[&on_n2[..], flags, &[&self.image, "sh", "-c", script]].concat())
    }

    fn docker(&self, args: &[&str]) -> Command {
        let mut command = Command::new("docker");
        command
            .arg("-H")
            .arg(format!("unix://{}", self.lab.node(2).socket().display()))
            .args(args);
        command
    }

    fn container(&self, name: &str) -> Result<String> {
        let mut found = String::new();
        wait_until("the task runs", WAIT, || {
            found = shoal::run(
                self.docker(&["ps", "-q", "--filter", &format!("name={name}")]),
                WAIT,
            )?
            .success()?;
            Ok(!found.is_empty())
        })?;
        Ok(found.trim().to_owned())
    }

    fn pipes(&self) -> Result<()> {
        println!("input from a file");
        let input = self.lab.node(1).dir().join("input");
        fs::write(&input, vec![7; PIPED_BYTES])?;
        let piped = |script| {
            self.run(&["--rm", "-i"], script)
                .stdin(File::open(&input)?)
                .output()
        };
        let counted = piped("echo first; busybox wc -c; exit 4")?;
        let want = format!("first\n{PIPED_BYTES}\n");
        ensure!(
            (counted.status.code(), &*counted.stdout) == (Some(4), want.as_bytes()),
            "{counted:?}"
        );
        let copied = piped("busybox tr '\\007' '\\377'")?;
        ensure!(
            copied.status.success() && copied.stdout == vec![255; PIPED_BYTES],
            "{}",
            copied.stdout.len()
        );
        let deaf = piped("echo no input needed")?;
        ensure!(
            deaf.status.success() && deaf.stdout == b"no input needed\n",
            "{deaf:?}"
        );
        let refused = shoal::run(self.run(&["-it"], "true"), WAIT)?;
        ensure!(
            refused.code == 1 && refused.stderr.contains("not a TTY"),
            "{refused:?}"
        );
        Ok(())
    }

    fn types(&self) -> Result<()> {
        println!("a terminal");
        let mut shell = Terminal::run(
            &self.run(&["--rm", "-it", "-u", "7"], "echo ready; exec sh"),
            100,
            30,
        )?;
        shell.wait("output from before the user came", WAIT, |text| {
            text.contains("ready")
        })?;
        let mut ask = |line: &str, answer: &str| {
            shell.press(line)?;
            shell.wait(answer, WAIT, |text| text.contains(answer))
        };
        ask("echo $((6 * 7)) $TERM > $(busybox tty)\r", "42 xterm")?;
        ask(
            "until [ \"$(busybox stty size)\" = '30 100' ]; do :; done; echo $((1 + 1)) sides\r",
            "2 sides",
        )?;
        ask("sh -c 'echo $((2 + 1)) waits; exec sleep 999'\r", "3 waits")?;
        ask("\u{3}", "^C")?;
        shell.press("exit 5\r")?;
        ensure!(
            shell.wait_end(WAIT)?.code() == Some(5) && shell.is_as_found()?,
            "{}",
            shell.text()
        );
        let mut brief = Terminal::run(&self.run(&["--rm", "-it"], "echo at once"), 100, 30)?;
        ensure!(
            brief.wait_end(WAIT)?.success() && brief.text().contains("at once"),
            "{}",
            brief.text()
        );
        ensure!(
            self.lab
                .node(1)
                .shoal()
                .ok(&["service", "ls", "-q"])?
                .is_empty()
        );
        Ok(())
    }

    fn comes_back(&self) -> Result<()> {
        println!("a user who leaves and comes back, also after a restart of the daemon");
        let mut first = Terminal::run(
            &self.run(&["-it", "--name", "box"], "echo ready; A=6 exec sh"),
            100,
            30,
        )?;
        first.wait("the shell runs", WAIT, |text| text.contains("ready"))?;
        first.press(DETACH)?;
        ensure!(
            first.wait_end(WAIT)?.success() && first.text().contains("shoal attach"),
            "{}",
            first.text()
        );
        let container = self.container("box")?;
        let again = |command: Command, line: &str, answer: &str| {
            let mut terminal = Terminal::run(&command, 100, 30)?;
            wait_until("the terminal is taken over", WAIT, || {
                Ok(!terminal.is_as_found()?)
            })?;
            terminal.press(line)?;
            terminal
                .wait(answer, WAIT, |text| text.contains(answer))
                .map(|()| terminal)
        };
        let mut second = again(
            self.lab.node(1).shoal().command(&["attach", "box"]),
            "echo $((A * 7))\r",
            "42",
        )?;
        self.lab.node(2).stop()?;
        self.lab.node(2).start()?;
        ensure!(
            second.wait_end(WAIT)?.code() == Some(1) && second.is_as_found()?,
            "{}",
            second.text()
        );
        ensure!(self.container("box")? == container);
        let mut third = again(
            self.docker(&["attach", &container]),
            "echo $((A * 8))\r",
            "48",
        )?;
        let logged = shoal::run(self.docker(&["logs", &container]), WAIT)?.success()?;
        ensure!(
            logged.starts_with("ready\r\n") && logged.contains("\n42\r\n"),
            "{logged:?}"
        );
        third.press("exit 9\r")?;
        ensure!(third.wait_end(WAIT)?.code() == Some(9), "{}", third.text());
        Ok(())
    }

    fn gets_all_output(&self) -> Result<()> {
        println!("much output for Docker's client");
        let script = format!("read go; echo $go >&2; busybox head -c {PIPED_BYTES} /dev/zero");
        shoal::run(self.run(&["-di", "--name", "flood"], &script), WAIT)?.success()?;
        let mut client = self.docker(&["attach", &self.container("flood")?]);
        let (input, mut typed) = std::io::pipe()?;
        std::io::Write::write_all(&mut typed, b"now\n")?;
        let output = client.stdin(input).output()?;
        ensure!(
            (output.stdout.len(), &*output.stderr) == (PIPED_BYTES, b"now\n"),
            "{}",
            output.stdout.len()
        );
        Ok(())
    }
}

mod twin {
    use super::*;

    #[test]
    #[ignore = "needs root and Docker Engine"]
    fn a_user_runs_a_shell_on_another_node_on_the_docker_driver() -> Result<()> {
        interact(Driver::Docker)
    }
}
