//! A service under a name, and the clients that visit it from outside the cluster.

use std::io::{BufRead, BufReader, Write};
use std::process::{Child, ChildStdout, Command, Stdio};

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use shoal_tests::http::in_namespace;
use shoal_tests::lab::{IMAGE, Lab, repository};
use shoal_tests::shoal::{self, Output};
use shoal_tests::wait::wait_until;

use crate::{CREATE, WAIT};

/// Debian's Python, which has the libraries.
pub(super) const PYTHON: &str = "/usr/bin/python3";

/// The service `name` at `name.test`, visited through one node. Arguments of clients are split at spaces.
#[derive(Clone, Copy)]
pub(super) struct Site<'a> {
    pub(super) lab: &'a Lab,
    pub(super) name: &'a str,
    pub(super) node: usize,
}

impl<'a> Site<'a> {
    /// Runs `tests/ingress_node/app.py` with this machine's Python, and waits until all nodes have its certificate.
    pub(super) fn deploy(lab: &'a Lab, name: &'a str, kind: &str, flags: &str) -> Result<Self> {
        let mut line = format!(
            "--name {name} --http {name}.test:8000,tls=internal --entrypoint {PYTHON} {flags}"
        );
        for path in ["/usr", "/lib", "/lib64"]
            .into_iter()
            .filter(|path| std::path::Path::new(path).exists())
        {
            line += &format!(" --mount type=bind,source={path},target={path},readonly");
        }
        let program = [IMAGE, "-c", include_str!("../../../https/app.py"), kind];
        lab.node(1).shoal().ok(&[
            &CREATE[..],
            &Vec::from_iter(line.split_whitespace()),
            &program,
        ]
        .concat())?;
        let site = Self { lab, name, node: 1 };
        for node in 1..=lab.config.nodes {
            wait_until(&format!("node {node} serves {name}.test"), WAIT, || {
                std::fs::write(site.file("root.pem"), site.shoal("route ca")?)?;
                Ok(Self { node, ..site }.curl("", "/.well-known/shoal/health")? == "ok\n")
            })?;
        }
        Ok(site)
    }

    /// Deploys a stack from these Compose files.
    pub(super) fn deploy_stack(self, files: &[&str], arguments: &str) -> Result<Output> {
        let mut line = format!("stack deploy --resolve-image never {arguments}");
        for (number, text) in files.iter().enumerate() {
            let path = self.file(&format!("compose-{number}.yml"));
            std::fs::write(&path, text)?;
            line += &format!(" -c {}", path.display());
        }
        self.lab
            .node(self.node)
            .shoal()
            .run(&Vec::from_iter(line.split_whitespace()))
    }

    /// Waits until `status` fails and names a problem; with an empty text, until it succeeds.
    pub(super) fn wait_status(self, problem: &str) -> Result<()> {
        wait_until(
            &format!("status has the problem '{problem}'"),
            WAIT * 2,
            || {
                let status = self.lab.node(self.node).shoal().run(&["status"])?;
                ensure!(
                    status.stdout.contains(problem) && (status.code == 0) == problem.is_empty(),
                    "{}",
                    status.stdout
                );
                Ok(true)
            },
        )
        .map(drop)
    }

    pub(super) fn shoal(self, line: &str) -> Result<String> {
        self.lab
            .node(self.node)
            .shoal()
            .ok(&Vec::from_iter(line.split_whitespace()))
    }

    /// Returns a path in the cluster's directory, in which clients run.
    pub(super) fn file(self, name: &str) -> std::path::PathBuf {
        self.lab.config.dir.join(name)
    }

    pub(super) fn address(self) -> std::net::IpAddr {
        self.lab.node(self.node).address()
    }

    /// Returns a command without the proxy settings of this machine.
    pub(super) fn command(self, program: &str, arguments: &str) -> Command {
        let mut command = Command::new(program);
        command
            .env_clear()
            .envs(std::env::var_os("PATH").map(|path| ("PATH", path)));
        command
            .current_dir(&self.lab.config.dir)
            .args(arguments.split_whitespace());
        command
    }

    pub(super) fn run(self, command: Command) -> Result<Output> {
        in_namespace(self.lab.client_namespace().as_deref(), || {
            shoal::run(command, WAIT)
        })
    }

    pub(super) fn spawn(self, mut command: Command) -> Result<Running> {
        command.stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = in_namespace(self.lab.client_namespace().as_deref(), || {
            Ok(command.spawn()?)
        })?;
        Ok(Running {
            output: BufReader::new(child.stdout.take().context("no output")?),
            child,
        })
    }

    /// `target` is a path of the site, or a whole URL. Every name leads to the node.
    pub(super) fn curl_command(self, flags: &str, target: &str) -> Command {
        let origin = if target.starts_with('/') {
            format!("https://{}.test", self.name)
        } else {
            String::new()
        };
        let node = self.address();
        self.command(
            "curl",
            &format!(
                "-qsSN -m 120 --cacert root.pem {flags} --connect-to ::{node}: {origin}{target}"
            ),
        )
    }

    pub(super) fn curl(self, flags: &str, target: &str) -> Result<String> {
        self.run(self.curl_command(flags, target))?.success()
    }

    /// Checks that the head or the body of a response contains `want`.
    pub(super) fn expect(self, flags: &str, target: &str, want: &str) -> Result<()> {
        let response = self.curl(&format!("-i {flags}"), target)?;
        ensure!(
            response.contains(want),
            "curl {flags} {target}: no {want:?} in {response}"
        );
        Ok(())
    }

    /// Waits until a change has reached the node, and a response contains `want`.
    pub(super) fn expect_soon(self, flags: &str, target: &str, want: &str) -> Result<()> {
        wait_until(want, WAIT, || {
            self.expect(flags, target, want).map(|()| true)
        })
        .map(drop)
    }

    /// Returns what the application saw of a request.
    pub(super) fn seen(self, flags: &str, target: &str) -> Result<Value> {
        let text = self.curl(flags, target)?;
        serde_json::from_str(&text).context(text)
    }

    /// Sends `count` requests with h2load, and returns how many did not get a whole response with status 2xx.
    pub(super) fn h2load(self, flags: &str, count: usize, path: &str) -> Result<usize> {
        let line = format!(
            "{flags} -n {count} --connect-to {} https://{}.test{path}",
            self.address(),
            self.name
        );
        let report = self.run(self.command("h2load", &line))?.success()?;
        let number = |unit| {
            report
                .split(unit)
                .next()?
                .split_whitespace()
                .last()?
                .parse::<usize>()
                .ok()
        };
        Ok(count
            - number(" succeeded")
                .min(number(" 2xx"))
                .with_context(|| report.clone())?)
    }

    /// Returns the command for a client of `tests/ingress_node/client.py`.
    pub(super) fn python(self, kind: &str) -> Command {
        let mut command = self.command(PYTHON, "");
        command.arg(repository().join("tests/https/client.py"));
        command.args([
            kind,
            &format!("{}.test", self.name),
            &self.address().to_string(),
            "root.pem",
        ]);
        command
    }
}

/// A program that is killed on drop. It has to have a timeout of its own for what is read from it.
pub(super) struct Running {
    pub(super) child: Child,
    output: BufReader<ChildStdout>,
}

impl Running {
    pub(super) fn expect_line(&mut self, want: &str) -> Result<()> {
        let mut line = String::new();
        self.output.read_line(&mut line)?;
        ensure!(line.trim_end() == want, "got {line:?} instead of {want:?}");
        Ok(())
    }

    pub(super) fn expect_echo(&mut self, line: &str) -> Result<()> {
        writeln!(self.child.stdin.as_mut().context("no input")?, "{line}")?;
        self.expect_line(line)
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        // It may have ended already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
