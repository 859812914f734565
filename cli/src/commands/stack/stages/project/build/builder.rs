//! Runs the user's `docker`, `podman` or `buildah` to build an image and save it as an archive.

use std::fs::{self, File};
use std::path::Path;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;
use std::{env, fmt, io};

use shoal_compose::Build;
use shoal_protocol::image::Reference;
use tokio::process::Command;

use crate::error::CliError;

/// The environment variable that chooses the builder.
const BUILDER_VARIABLE: &str = "SHOAL_BUILDER";
/// Timeout for a builder to print its version. A build has none, as the user watches it.
const PROBE_TIMEOUT: Duration = Duration::from_secs(20);
const NO_CACHE: &str = "--no-cache";

/// An error from building or saving an image.
#[derive(Debug, thiserror::Error)]
pub(super) enum BuildError {
    #[error("failed to start {builder}: {error}")]
    Spawn { builder: Builder, error: io::Error },
    #[error("{builder} failed with {status}; see its output above")]
    Exited {
        builder: Builder,
        status: ExitStatus,
    },
    #[error(
        "{builder} reported no image, so {tag} may be an earlier build; choose a builder that stores its result"
    )]
    NoImage { builder: Builder, tag: String },
    #[error("failed to use a temporary file: {0}; set TMPDIR to another directory")]
    TempFile(io::Error),
}

/// A tool that builds images.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Builder {
    /// Docker's client with the engine that its environment names.
    Docker,
    /// Docker's client without `DOCKER_HOST`, for users whose `DOCKER_HOST` points to shoal.
    LocalDocker,
    Podman,
    Buildah,
}

impl fmt::Display for Builder {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            Self::Docker | Self::LocalDocker => "docker",
            Self::Podman => "podman",
            Self::Buildah => "buildah",
        })
    }
}

impl Builder {
    /// Returns the first builder that works, or the one that the user has chosen.
    pub(super) async fn find() -> Result<Self, CliError> {
        let chosen = env::var(BUILDER_VARIABLE).unwrap_or_default();
        for builder in [Self::Docker, Self::LocalDocker, Self::Podman, Self::Buildah] {
            if (chosen.is_empty() || chosen == builder.to_string()) && builder.works().await {
                return Ok(builder);
            }
        }

        let cause = match &*chosen {
            "" => "no builder works on this machine".to_owned(),
            chosen => format!("{BUILDER_VARIABLE} is '{chosen}', which is not a working builder"),
        };
        Err(CliError::Failed(format!(
            "failed to build: {cause}; install podman, buildah, or docker with a running engine, or deploy with \
             --no-build to leave the code as it is"
        )))
    }

    /// Returns true if the builder responds. A `docker` that talks to shoal does not count, as shoal cannot build.
    async fn works(self) -> bool {
        let mut command = self.command();
        command.arg("version");
        if self.is_docker() {
            command.args(["--format", "{{json .Server}}"]);
        }

        let Ok(Ok(output)) = tokio::time::timeout(PROBE_TIMEOUT, command.output()).await else {
            return false;
        };
        let server: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
        output.status.success() && server["Platform"]["Name"] != "shoal"
    }

    /// Builds an image under the name `tag`, and returns a temporary file in the format of `docker save`.
    pub(super) async fn build(
        self,
        build: &Build,
        tag: &str,
        platform: Option<&str>,
    ) -> Result<File, BuildError> {
        let scratch = tempfile::tempdir().map_err(BuildError::TempFile)?;
        let scratch = scratch.path();
        let mut arguments = self.arguments(build, tag, platform);
        let mut id = self.run_build(build, &arguments, scratch).await?;

        // Only buildx succeeds without an image, and only it knows `--load`. Source: Docker's manual, "Build drivers".
        if id.is_empty() && self.is_docker() {
            eprintln!("The builder has kept the image in its cache; loading it from there");
            // The second run has to take the result from the cache instead of building it again.
            arguments.retain(|argument| argument != NO_CACHE);
            arguments.push("--load".to_owned());
            id = self.run_build(build, &arguments, scratch).await?;
        }
        if id.is_empty() {
            return Err(BuildError::NoImage {
                builder: self,
                tag: tag.to_owned(),
            });
        }

        let archive = scratch.join("image.tar");
        self.run(&mut self.save_command(&id, tag, &archive)).await?;
        File::open(archive).map_err(BuildError::TempFile)
    }

    /// Returns the command that writes an image to the file `archive`.
    fn save_command(self, id: &str, tag: &str, archive: &Path) -> Command {
        let mut command = self.command();
        match self {
            // With containerd's store, the ID that a build reports need not be one that `save` knows.
            Self::Docker | Self::LocalDocker => {
                let tagged = Reference::parse(tag).and_then(|tag| tag.with_default_tag().tagged());
                command
                    .args(["save", "--output"])
                    .arg(archive)
                    .arg(tagged.as_deref().unwrap_or(id))
            }
            Self::Podman => command
                .args(["save", "--quiet", "--output"])
                .arg(archive)
                .arg(id),
            Self::Buildah => command.args([
                "push",
                "--quiet",
                id,
                &format!("docker-archive:{}", archive.display()),
            ]),
        };
        command
    }

    /// Runs one build, and returns the ID of its image; empty if the builder has stored none.
    async fn run_build(
        self,
        build: &Build,
        arguments: &[String],
        scratch: &Path,
    ) -> Result<String, BuildError> {
        let id_file = scratch.join("id");
        let mut command = self.command();
        command.args(arguments).arg("--iidfile").arg(&id_file);
        if let Some(text) = &build.dockerfile_inline {
            let dockerfile = scratch.join("Dockerfile");
            fs::write(&dockerfile, text).map_err(BuildError::TempFile)?;
            command.arg("--file").arg(dockerfile);
        }
        command
            .envs(&build.secret_variables)
            .args(["--", &build.context]);

        self.run(&mut command).await?;
        match fs::read_to_string(id_file) {
            Ok(id) => Ok(id.trim().trim_start_matches("sha256:").to_owned()),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(String::new()),
            Err(error) => Err(BuildError::TempFile(error)),
        }
    }

    /// Returns the arguments for the keys of a `build` section, without the context.
    fn arguments(self, build: &Build, tag: &str, platform: Option<&str>) -> Vec<String> {
        let mut arguments = vec!["build".to_owned(), format!("--tag={tag}")];
        if !self.is_docker() {
            // The OCI format would drop HEALTHCHECK, and without cached layers each build would have a new ID.
            arguments.extend(["--format=docker", "--layers"].map(str::to_owned));
        }

        // Builders look for the file in the working directory, unless the context is a URL.
        let context = Path::new(&build.context);
        let dockerfile = match &build.dockerfile {
            Some(file) if context.is_absolute() => Some(context.join(file).display().to_string()),
            file => file.clone(),
        };
        for (flag, values) in [
            ("file", dockerfile.as_slice()),
            ("target", build.target.as_slice()),
            ("network", build.network.as_slice()),
            ("platform", platform.map(str::to_owned).as_slice()),
            ("tag", &build.tags),
            ("cache-from", &build.cache_from),
            ("add-host", &build.extra_hosts),
            ("ssh", &build.ssh),
            ("secret", &build.secrets),
        ] {
            arguments.extend(values.iter().map(|value| format!("--{flag}={value}")));
        }

        for (flag, pairs) in [
            ("build-arg", &build.args),
            ("label", &build.labels),
            ("build-context", &build.additional_contexts),
        ] {
            for (name, value) in pairs {
                arguments.push(format!("--{flag}={name}={value}"));
            }
        }

        if build.no_cache {
            arguments.push(NO_CACHE.to_owned());
        }
        if build.pull {
            let flag = if self.is_docker() {
                "--pull"
            } else {
                "--pull=always"
            };
            arguments.push(flag.to_owned());
        }
        arguments
    }

    pub(super) fn is_docker(self) -> bool {
        matches!(self, Self::Docker | Self::LocalDocker)
    }

    fn command(self) -> Command {
        let mut command = Command::new(self.to_string());
        command.stdin(Stdio::null()).kill_on_drop(true);
        if self == Self::LocalDocker {
            command
                .env_remove("DOCKER_HOST")
                .env_remove("DOCKER_TLS_VERIFY");
        }
        command
    }

    /// Runs a command with its output on standard error, as standard output is for the deployment's result.
    async fn run(self, command: &mut Command) -> Result<(), BuildError> {
        match command.stdout(io::stderr()).status().await {
            Ok(status) if status.success() => Ok(()),
            Ok(status) => Err(BuildError::Exited {
                builder: self,
                status,
            }),
            Err(error) => Err(BuildError::Spawn {
                builder: self,
                error,
            }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_of_a_build_section_become_flags() {
        let mut build = Build {
            context: "/src".to_owned(),
            dockerfile: Some("ci/Dockerfile".to_owned()),
            args: [("A".to_owned(), "-1".to_owned())].into(),
            pull: true,
            ..Build::default()
        };
        assert_eq!(
            Builder::Docker
                .arguments(&build, "app", Some("linux/amd64"))
                .join(" "),
            "build --tag=app --file=/src/ci/Dockerfile --platform=linux/amd64 --build-arg=A=-1 --pull"
        );
        build.context = "https://example.com/app.git".to_owned();
        assert_eq!(
            Builder::Buildah.arguments(&build, "app", None).join(" "),
            "build --tag=app --format=docker --layers --file=ci/Dockerfile --build-arg=A=-1 --pull=always"
        );
    }
}
