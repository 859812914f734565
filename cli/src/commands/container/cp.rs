//! `shoal cp`: `docker cp` for the tasks of all nodes. Source: Docker's reference of `docker container cp`.

use std::fs::{self, File};
use std::io::{self, IsTerminal};
use std::os::fd::{AsFd, OwnedFd};
use std::path::PathBuf;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use hyper::Method;
use serde::Deserialize;
use shoal_protocol::text::units::human_size;

use self::destination::{Destination, Kind, base_name};
use crate::client::{Client, escape};
use crate::error::CliError;
use crate::short_names;

mod destination;
mod local;

/// The header that describes a path of a container.
const STATUS_HEADER: &str = "x-docker-container-path-stat";

/// The bit of a mode in that header that marks a directory. Source: Go, `io/fs.ModeDir`.
const DIRECTORY: u32 = 1 << 31;

/// Flags of `cp`.
#[derive(Debug, clap::Args)]
#[command(
    after_long_help = "TASK is a task's name (SERVICE.SLOT) or ID, or the name of a service with one task. Use '-' as \
                       the source to unpack a tar archive from STDIN in a directory of the task, or as the \
                       destination to write one to STDOUT. A source that ends with '/.' stands for the content of \
                       that directory."
)]
pub(crate) struct CpArgs {
    /// Archive mode: files copied out keep their owners, and files copied in belong to the container's user
    #[arg(short, long)]
    archive: bool,
    /// Always follow symbol link in SOURCE
    #[arg(short = 'L', long)]
    follow_link: bool,
    /// Suppress the summary after the copy
    #[arg(short, long)]
    quiet: bool,
    /// TASK:PATH, or a local path
    source: String,
    /// A local path, or TASK:PATH
    destination: String,
}

/// Copies files out of a task's container or into it.
pub(crate) async fn run(client: &Client, args: CpArgs) -> Result<(), CliError> {
    let summary = match (
        split_task_path(&args.source),
        split_task_path(&args.destination),
    ) {
        (Some((task, path)), None) => {
            let files = ContainerFiles::for_task(client, task).await?;
            let bytes = files.fetch(path, &args).await?;
            format!(
                "Successfully copied {} to {}",
                human_size(bytes),
                args.destination
            )
        }
        (None, Some((task, path))) => {
            let files = ContainerFiles::for_task(client, task).await?;
            files.send(path, &args).await?;
            format!("Successfully copied to {}", args.destination)
        }
        (Some(_), Some(_)) => {
            return Err(CliError::Misused(
                "copying between tasks is not supported: pipe 'cp A:PATH -' to 'cp - B:DIR'"
                    .to_owned(),
            ));
        }
        (None, None) => {
            return Err(CliError::Misused(
                "either the source or the destination must be TASK:PATH".to_owned(),
            ));
        }
    };

    if !args.quiet && io::stderr().is_terminal() {
        eprintln!("{summary}");
    }
    Ok(())
}

/// Splits `TASK:PATH`. A local path with a colon has to begin with `/` or `.`.
fn split_task_path(argument: &str) -> Option<(&str, &str)> {
    if argument.starts_with(['/', '.', ':']) {
        return None;
    }
    argument.split_once(':')
}

/// A path of a container, as the daemon describes it.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct PathStat {
    mode: u32,
    link_target: String,
}

impl PathStat {
    fn kind(&self) -> Kind {
        if self.mode & DIRECTORY == 0 {
            Kind::Other
        } else {
            Kind::Directory
        }
    }
}

/// The files of a task's container.
struct ContainerFiles<'a> {
    client: &'a Client,
    task: String,
}

impl<'a> ContainerFiles<'a> {
    async fn for_task(client: &'a Client, task: &str) -> Result<Self, CliError> {
        let task = short_names::task(client, task).await?;
        Ok(Self {
            client,
            task: task.id,
        })
    }

    fn route(&self, path: &str) -> String {
        format!(
            "/tasks/{}/archive?path={}",
            escape(&self.task),
            escape(path)
        )
    }

    async fn stat(&self, path: &str) -> Result<PathStat, CliError> {
        let route = self.route(path);
        let header = match self.client.header(&route, STATUS_HEADER).await {
            // A response to HEAD has no error message, so repeat the request with GET.
            Err(bare @ CliError::Daemon { .. }) => {
                let detailed = self.client.stream(&route).await.err();
                return Err(detailed.unwrap_or(bare));
            }
            header => header?,
        };

        let stat = STANDARD
            .decode(header)
            .ok()
            .and_then(|json| serde_json::from_slice(&json).ok());
        stat.ok_or_else(|| {
            CliError::Failed(format!("failed to decode the daemon's response for {path}"))
        })
    }

    async fn stat_if_exists(&self, path: &str) -> Result<Option<PathStat>, CliError> {
        match self.stat(path).await {
            Err(CliError::Daemon { status: 404, .. }) => Ok(None),
            stat => stat.map(Some),
        }
    }

    /// Returns the target of a symbolic link, or else the path itself, and the type of the file there if it exists.
    async fn resolve_link(&self, path: &str) -> Result<(String, Option<Kind>), CliError> {
        let (path, stat) = match self.stat_if_exists(path).await? {
            Some(PathStat { link_target, .. }) if !link_target.is_empty() => {
                let stat = self.stat_if_exists(&link_target).await?;
                (link_target, stat)
            }
            stat => (path.to_owned(), stat),
        };
        Ok((path, stat.as_ref().map(PathStat::kind)))
    }

    /// Copies a path out of the container. Returns the size of its archive.
    async fn fetch(&self, given: &str, args: &CpArgs) -> Result<u64, CliError> {
        let mut path = given.to_owned();
        let mut stat = self.stat(given).await?;
        if args.follow_link && !stat.link_target.is_empty() {
            let target = stat.link_target;
            stat = self.stat(&target).await?;
            path = if stat.kind() == Kind::Directory {
                format!("{given}/")
            } else {
                target
            };
        }

        let route = self.route(&path);
        if args.destination == "-" {
            return self.client.get_to(&route, &mut io::stdout()).await;
        }
        let (destination, existing) = local::resolve_link(&args.destination)?;
        let destination = Destination::choose((given, stat.kind()), (&destination, existing))?;

        let (reader, mut writer) = io::pipe().map_err(failed("make a pipe"))?;
        let name = base_name(&path).to_owned();
        let keeps_owners = args.archive;
        let unpacking = tokio::task::spawn_blocking(move || {
            local::unpack(reader, &name, &destination, keeps_owners)
        });
        let fetched = self.client.get_to(&route, &mut writer).await;
        drop(writer);

        match unpacking.await.map_err(io::Error::other).flatten() {
            // If a failed transfer truncated the archive, the transfer's error is the one to report.
            Err(error) if error.kind() != io::ErrorKind::UnexpectedEof || fetched.is_ok() => {
                Err(failed(&format!("write {}", args.destination))(error))
            }
            Ok(()) | Err(_) => fetched,
        }
    }

    /// Copies a local path into the container, or the archive on standard input.
    async fn send(&self, given: &str, args: &CpArgs) -> Result<(), CliError> {
        let (destination, existing) = self.resolve_link(given).await?;
        if args.source == "-" {
            let input = io::stdin()
                .as_fd()
                .try_clone_to_owned()
                .map_err(failed("read standard input"))?;
            return self.put(&destination, input, args).await;
        }

        let read_source = format!("read {}", args.source);
        let source = if args.follow_link {
            fs::canonicalize(&args.source)
        } else {
            Ok(PathBuf::from(&args.source))
        };
        let source = source.map_err(failed(&read_source))?;
        let metadata = source.symlink_metadata().map_err(failed(&read_source))?;
        let kind = if metadata.is_dir() {
            Kind::Directory
        } else {
            Kind::Other
        };
        let Destination { directory, name } =
            Destination::choose((&args.source, kind), (&destination, existing))?;

        let (reader, writer) = io::pipe().map_err(failed("make a pipe"))?;
        let packing = tokio::task::spawn_blocking(move || local::pack(&source, &name, writer));
        let sent = self.put(&directory, reader.into(), args).await;

        match packing.await.map_err(io::Error::other).flatten() {
            Err(error) if error.kind() != io::ErrorKind::BrokenPipe => {
                Err(failed(&read_source)(error))
            }
            Ok(()) | Err(_) => sent,
        }
    }

    async fn put(&self, directory: &str, archive: OwnedFd, args: &CpArgs) -> Result<(), CliError> {
        // Check first: a daemon that refuses the upload closes the connection midway, and its error would be lost.
        self.stat(directory).await?;

        let route = format!(
            "{}&noOverwriteDirNonDir=1&copyUIDGID={}",
            self.route(directory),
            u8::from(args.archive)
        );
        let archive = tokio::fs::File::from_std(File::from(archive));
        self.client.upload(Method::PUT, &route, archive).await?;
        Ok(())
    }
}

/// Returns a function that turns an I/O error into "failed to WHAT", followed by the chain of its causes.
fn failed(what: &str) -> impl FnOnce(io::Error) -> CliError {
    move |error| {
        let causes = std::iter::successors(Some::<&dyn std::error::Error>(&error), |error| {
            error.source()
        });
        let causes: Vec<String> = causes.map(ToString::to_string).collect();
        CliError::Failed(format!("failed to {what}: {}", causes.join(": ")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_with_a_colon_is_local_if_it_begins_like_a_path() {
        assert_eq!(
            split_task_path("web.1:/etc/a:b"),
            Some(("web.1", "/etc/a:b"))
        );
        for local in ["a", "./a:b", "/a:b", "-", ":a"] {
            assert_eq!(split_task_path(local), None, "{local}");
        }
    }
}
