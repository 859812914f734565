//! A client with a project directory that no node has.

use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use anyhow::{Result, ensure};
use shoal_tests::lab::Lab;
use shoal_tests::shoal::{Output, Shoal, run};

use crate::WAIT;

/// Runs `shoal stack` in the project `app`. The files are mounted at the project's path in a namespace of the client
/// alone, since the nodes of a test cluster share the machine's file system.
pub(crate) struct Laptop {
    pub(crate) shoal: Shoal,
    /// The directory with the user's registry logins.
    pub(crate) docker_config: Option<PathBuf>,
    image: String,
    files: tempfile::TempDir,
    mount_point: tempfile::TempDir,
}

impl Laptop {
    pub(crate) fn new(lab: &Lab, image: &str) -> Result<Self> {
        let shoal = lab.node(1).shoal();
        Ok(Self {
            shoal,
            docker_config: None,
            image: image.to_owned(),
            files: tempfile::tempdir()?,
            mount_point: tempfile::tempdir()?,
        })
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.files.path().join("app").join(name)
    }

    pub(crate) fn write(&self, name: &str, content: &str) -> Result<()> {
        let path = self.path(name);
        path.parent().map(fs::create_dir_all).transpose()?;
        Ok(fs::write(path, content)?)
    }

    /// Writes `compose.yml`, in which `<<: *idle` is a service that sleeps.
    pub(crate) fn compose(&self, text: &str) -> Result<()> {
        let deploy = "{update_config: {monitor: 1s}, rollback_config: {monitor: 1s}}";
        let idle = format!(
            "{{image: '{}', command: sleep 999, stop_signal: KILL, deploy: {deploy}}}",
            self.image
        );
        self.write("compose.yml", &format!("x-idle: &idle {idle}\n{text}"))
    }

    pub(crate) fn stack(&self, args: &[&str]) -> Result<Output> {
        self.stack_within(args, WAIT)
    }

    pub(crate) fn stack_within(&self, args: &[&str], limit: Duration) -> Result<Output> {
        let client = self.shoal.command(&[&["stack"], args].concat());
        let mut command = Command::new("unshare");
        command.args([
            "-m",
            "sh",
            "-c",
            r#"mount --bind "$0" "$1" && cd "$1/app" && shift && exec "$@""#,
        ]);
        command
            .arg(self.files.path())
            .arg(self.mount_point.path())
            .arg(client.get_program())
            .args(client.get_args())
            .envs(
                self.docker_config
                    .iter()
                    .map(|path| ("DOCKER_CONFIG", path)),
            );
        run(command, limit)
    }

    /// Deploys the stack, and returns standard output.
    pub(crate) fn deploy(&self, flags: &[&str]) -> Result<String> {
        self.stack(&[&["deploy", "-q", "-c", "compose.yml", "app"], flags].concat())?
            .success()
    }

    /// Runs a deployment that has to fail, with all these texts on standard error.
    pub(crate) fn fail(&self, flags: &[&str], texts: &[&str]) -> Result<Output> {
        let output =
            self.stack(&[&["deploy", "-q", "-c", "compose.yml", "app"], flags].concat())?;
        ensure!(
            output.code == 1 && texts.iter().all(|text| output.stderr.contains(text)),
            "{texts:?}: {output:?}"
        );
        Ok(output)
    }

    /// Runs a script in a task of the stack, and compares its output.
    pub(crate) fn expect(&self, task: &str, script: &str, want: &str) -> Result<()> {
        let output = self
            .shoal
            .ok(&["exec", &format!("app_{task}"), "sh", "-ec", script])?;
        ensure!(output.trim_end() == want, "{task}: {script}: {output}");
        Ok(())
    }
}
