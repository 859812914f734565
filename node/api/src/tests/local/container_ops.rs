//! Tests that container and image operations pass their parameters to the driver, on a node without Docker Engine.

use std::time::Duration;

use shoal_containers::driver::Exit;
use shoal_containers::driver::container_ops::{
    AttachOptions, Attached, Change, ContainerOps, CopyOptions, PathStatus,
};
use shoal_containers::driver::images::TarStream;

use super::{FakeInventory, server};
use crate::tests::*;

/// Rejects every change with an error that echoes its arguments.
#[async_trait]
impl ContainerOps for FakeInventory {
    async fn stat_path(&self, _: TaskId, path: &str) -> Result<Option<PathStatus>, DriverError> {
        let name = "etc".to_owned();
        let link_target = String::new();
        Ok((path == "/etc").then_some(PathStatus {
            name,
            bytes: 0,
            mode: 0o040_755,
            modified: WallTime(0),
            link_target,
        }))
    }

    async fn copy_out(&self, _: TaskId, path: &str) -> Result<TarStream, DriverError> {
        Err(DriverError::Refused(format!("out of {path}")))
    }

    async fn copy_in(
        &self,
        _: TaskId,
        directory: &str,
        _: TarStream,
        how: CopyOptions,
    ) -> Result<(), DriverError> {
        Err(DriverError::Refused(format!(
            "into {directory} {} {}",
            how.no_overwrite_dir_non_dir, how.copy_uid_gid
        )))
    }

    async fn changes(&self, _: TaskId) -> Result<Vec<Change>, DriverError> {
        Ok(Vec::new())
    }

    async fn export(&self, _: TaskId) -> Result<TarStream, DriverError> {
        Err(DriverError::Refused("export".to_owned()))
    }

    async fn pause(&self, _: TaskId, _: bool) -> Result<(), DriverError> {
        Ok(())
    }

    async fn attach(&self, _: TaskId, options: AttachOptions) -> Result<Attached, DriverError> {
        Err(DriverError::Refused(format!("{options:?}")))
    }

    async fn signal(&self, _: TaskId, signal: &str) -> Result<(), DriverError> {
        Err(DriverError::Invalid(format!("signal {signal}")))
    }

    async fn stop(
        &self,
        _: TaskId,
        signal: Option<&str>,
        grace: Option<Duration>,
    ) -> Result<(), DriverError> {
        Err(DriverError::Refused(format!(
            "end {signal:?} {:?}",
            grace.map(|grace| grace.as_secs().min(99))
        )))
    }

    async fn remove_unmanaged(&self, task: TaskId, _: bool) -> Result<(), DriverError> {
        Err(DriverError::NoSuchTask(task))
    }

    async fn wait(&self, _: TaskId, is_removed: bool) -> Result<Exit, DriverError> {
        Ok(Exit {
            code: i32::from(is_removed),
            error: String::new(),
        })
    }
}

#[tokio::test]
async fn parameters_are_read_as_by_docker() {
    let server = server();
    for (method, path, status, want) in [
        (
            Method::POST,
            "/containers/222/kill",
            400,
            "cannot kill container: 222: signal KILL",
        ),
        (
            Method::POST,
            "/containers/222/kill?signal=HUP",
            400,
            "signal HUP",
        ),
        (
            Method::POST,
            "/containers/222/stop?t=&signal=",
            409,
            "end None None",
        ),
        (
            Method::POST,
            "/containers/222/stop?t=3&signal=INT",
            409,
            "end Some(\"INT\") Some(3)",
        ),
        (
            Method::POST,
            "/containers/222/stop?t=-1",
            409,
            "end None Some(99)",
        ),
        (
            Method::POST,
            "/containers/222/stop?t=soon",
            400,
            "invalid value for t: soon; expected a number of seconds",
        ),
        (
            Method::POST,
            "/containers/222/wait?condition=soon",
            400,
            "invalid condition: \"soon\"",
        ),
        (
            Method::DELETE,
            "/containers/222",
            409,
            "stop the container before removing or force remove",
        ),
        (
            Method::DELETE,
            "/containers/222?force=1",
            400,
            "signal KILL",
        ),
        (
            Method::DELETE,
            "/containers/333?force=1",
            409,
            "scale or remove its service",
        ),
        (
            Method::DELETE,
            "/containers/nosuch",
            404,
            "No such container: nosuch",
        ),
        (
            Method::GET,
            "/containers/222/archive",
            400,
            "path cannot be empty",
        ),
        (
            Method::GET,
            "/containers/222/archive?path=/no",
            404,
            "Could not find the file /no in container 222",
        ),
        (
            Method::GET,
            "/containers/222/archive?path=%2Fetc",
            409,
            "out of /etc",
        ),
        (
            Method::PUT,
            "/containers/222/archive?path=/etc&noOverwriteDirNonDir=true",
            409,
            "into /etc true false",
        ),
        (
            Method::PUT,
            "/containers/222/archive?path=/etc&copyUIDGID=1",
            409,
            "into /etc false true",
        ),
        (
            Method::POST,
            "/images/lab/web:1/tag?repo=reg:5000/a&tag=2",
            409,
            "lab/web:1 as reg:5000/a:2",
        ),
        (
            Method::POST,
            "/images/lab/web:1/tag?repo=a",
            409,
            "lab/web:1 as a",
        ),
        (
            Method::POST,
            "/images/reg:5000/web/push?tag=1",
            404,
            "No such image: reg:5000/web:1 on n1",
        ),
        (
            Method::GET,
            "/images/get?names=a&names=b:1",
            404,
            "No such image: a b:1 on n1",
        ),
        (
            Method::GET,
            "/images/lab/web:1/get",
            404,
            "No such image: lab/web:1 on n1",
        ),
        (
            Method::POST,
            "/containers/111/start",
            409,
            "it belongs to the service web; update the service instead",
        ),
        (
            Method::POST,
            "/containers/222/restart",
            409,
            "it belongs to the service web; update the service instead",
        ),
        (
            Method::POST,
            "/containers/222/rename?name=a/b",
            400,
            "only [a-zA-Z0-9][a-zA-Z0-9_.-] are allowed",
        ),
    ] {
        let (got, message) = server.expect_error(method, path, "").await;
        assert!(
            got == status && message.ends_with(want),
            "{path}: {got} {message}"
        );
    }
}
