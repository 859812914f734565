//! Conformance tests for bind mounts, volumes and tmpfs.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use shoal_fs::discard;
use shoal_protocol::WallTime;
use shoal_protocol::spec::Mount;
use shoal_protocol::spec::mount::{
    BindOptions, MountKind, Propagation, TmpfsOptions, VolumeDriver, VolumeOptions,
};

use super::{Suite, fresh_id, text, with_timeout};
use crate::driver::volumes::{VolumeRemoval, VolumeSettings};
use crate::driver::{DriverError, LogQuery, LogStream};

/// A directory of the host that is removed when this is dropped.
pub(super) struct HostDirectory(PathBuf);

impl HostDirectory {
    pub(super) fn new() -> anyhow::Result<Self> {
        let path = std::env::temp_dir().join(format!("shoal-conformance-{:x}", fresh_id()));
        fs::create_dir(&path)?;
        Ok(Self(path))
    }

    pub(super) fn path(&self, name: &str) -> String {
        self.0.join(name).to_string_lossy().into_owned()
    }
}

impl Drop for HostDirectory {
    fn drop(&mut self) {
        discard(&self.0);
    }
}

fn mount(kind: MountKind, source: &str, target: &str) -> Mount {
    Mount {
        kind,
        source: source.to_owned(),
        target: target.to_owned(),
        ..Mount::default()
    }
}

impl Suite<'_> {
    /// Checks that a node without the source of a bind mount rejects the task.
    pub(super) async fn missing_sources(&self) -> anyhow::Result<()> {
        let mut plan = self.plan("exit 0");
        let source = format!("/no/such/source-{:x}", fresh_id());
        plan.spec
            .mounts
            .push(mount(MountKind::Bind, &source, "/data"));
        let prepared = with_timeout(self.driver.prepare(&plan)).await;
        let want = format!(
            "invalid mount config for type \"bind\": bind source path does not exist: {source}"
        );
        ensure!(
            matches!(&prepared, Err(DriverError::Refused(message)) if *message == want),
            "{prepared:?} is not {want}"
        );
        ensure!(self.find(plan.task).await?.is_none(), "nothing was made");
        ensure!(!Path::new(&source).exists(), "the source was made");
        self.remove(&plan).await
    }

    pub(super) async fn mounts(&self) -> anyhow::Result<()> {
        self.binds().await.context("binds")?;
        self.volumes().await.context("volumes")?;
        self.volume_lifecycle()
            .await
            .context("volumes that are kept")?;
        self.volumes_with_options()
            .await
            .context("volumes that are mounts")?;
        self.volume_subpaths().await.context("parts of volumes")?;
        self.tmpfs().await.context("tmpfs")?;
        self.tmpfs_options().await.context("options of a tmpfs")?;
        self.host_sysfs().await.context("the sysfs of the host")?;
        self.nested().await.context("mounts in mounts")?;
        self.links().await.context("symbolic links")?;
        self.mounts_in_proc().await.context("/proc")
    }

    /// Runs a script to its end, with mounts on a read-only root, and returns its output.
    async fn with_mounts(&self, script: &str, mounts: &[Mount]) -> anyhow::Result<Vec<String>> {
        let mut plan = self.plan(script);
        plan.spec.mounts = mounts.to_vec();
        plan.spec.read_only = true;
        self.start(&plan).await?;
        with_timeout(self.driver.wait(plan.task)).await?;
        let lines = self.lines(&plan, LogQuery::default()).await?;
        self.remove(&plan).await?;
        Ok(text(&lines, LogStream::Stdout))
    }

    async fn binds(&self) -> anyhow::Result<()> {
        let host = HostDirectory::new()?;
        fs::write(host.path("greeting"), "hello\n")?;
        fs::create_dir(host.path("out"))?;
        let read_only = Mount {
            read_only: true,
            bind_options: Some(BindOptions {
                propagation: Propagation::Rprivate,
                ..BindOptions::default()
            }),
            ..mount(MountKind::Bind, &host.path(""), "/in")
        };
        let mounts = [
            read_only,
            mount(MountKind::Bind, &host.path("out"), "/new/deep"),
            mount(MountKind::Bind, &host.path("greeting"), "/etc/motd"),
            mount(MountKind::Bind, &host.path("greeting"), "/dev/motd"),
        ];
        let script = "cat /in/greeting; touch /in/file || echo read-only; echo back > /new/deep/file; \
                      cat /etc/motd /dev/motd; cat /etc/hosts | grep -c localhost > /dev/null && echo hosts";
        let lines = self.with_mounts(script, &mounts).await?;
        ensure!(
            lines == ["hello", "read-only", "hello", "hello", "hosts"],
            "{lines:?}"
        );
        ensure!(
            fs::read_to_string(host.path("out/file"))? == "back\n",
            "a container's file is not on the host"
        );
        ensure!(!Path::new(&host.path("file")).exists());
        Ok(())
    }

    async fn volumes(&self) -> anyhow::Result<()> {
        let name = format!("shoal-test-{:x}", fresh_id());
        // The volume is mounted over the image's programs, so it has to have copies of them.
        let lines = self
            .with_mounts(
                "touch /bin/kept; echo up",
                &[mount(MountKind::Volume, &name, "/bin")],
            )
            .await?;
        ensure!(
            lines == ["up"],
            "an empty volume has what the image has: {lines:?}"
        );
        let again = Mount {
            read_only: true,
            ..mount(MountKind::Volume, &name, "/data")
        };
        let script =
            "ls -d /data/kept; busybox readlink /data/env; touch /data/more || echo read-only";
        let lines = self
            .with_mounts(script, std::slice::from_ref(&again))
            .await?;
        ensure!(
            lines == ["/data/kept", "busybox", "read-only"],
            "a volume keeps what it has: {lines:?}"
        );

        let no_copy = VolumeOptions {
            no_copy: true,
            ..VolumeOptions::default()
        };
        let empty = Mount {
            volume_options: Some(no_copy),
            ..mount(MountKind::Volume, &format!("{name}-2"), "/etc")
        };
        let lines = self
            .with_mounts("ls -d /etc/passwd || echo empty", &[empty])
            .await?;
        ensure!(lines == ["empty"], "{lines:?}");
        let script = "ls /etc/passwd; ls -d /etc/mine || echo new; touch /etc/mine";
        for _ in 0..2 {
            let lines = self
                .with_mounts(script, &[mount(MountKind::Volume, "", "/etc")])
                .await?;
            ensure!(
                lines == ["/etc/passwd", "new"],
                "a volume without a name is of one container: {lines:?}"
            );
        }
        let mode = "busybox stat -c '%a %u' /tmp/";
        let lines = self
            .with_mounts(mode, &[mount(MountKind::Volume, "", "/tmp")])
            .await?;
        ensure!(
            lines == ["1777 0"],
            "a volume has the mode of the image's directory: {lines:?}"
        );
        Ok(())
    }

    async fn volumes_with_options(&self) -> anyhow::Result<()> {
        let host = HostDirectory::new()?;
        fs::write(host.path("greeting"), "hello\n")?;
        let volume = |options: &[(&str, &str)]| {
            let options = options
                .iter()
                .map(|(name, value)| ((*name).to_owned(), (*value).to_owned()))
                .collect();
            let driver_config = Some(VolumeDriver {
                name: "local".to_owned(),
                options,
            });
            let volume_options = Some(VolumeOptions {
                driver_config,
                ..VolumeOptions::default()
            });
            Mount {
                volume_options,
                ..mount(
                    MountKind::Volume,
                    &format!("shoal-test-{:x}", fresh_id()),
                    "/data",
                )
            }
        };
        let directory = volume(&[("type", "none"), ("o", "bind"), ("device", &host.path(""))]);
        let lines = self
            .with_mounts("cat /data/greeting; echo back > /data/file", &[directory])
            .await?;
        ensure!(
            lines == ["hello"] && host.0.join("file").is_file(),
            "{lines:?}"
        );
        let memory = volume(&[("type", "tmpfs"), ("o", "size=64k"), ("device", "tmpfs")]);
        let script =
            "busybox dd if=/dev/zero of=/data/file bs=1k count=100 2>/dev/null || echo full";
        let lines = self.with_mounts(script, &[memory]).await?;
        ensure!(lines == ["full"], "{lines:?}");
        let mut plan = self.plan("exit 0");
        plan.spec.mounts.push(volume(&[("colour", "red")]));
        let prepared = with_timeout(self.driver.prepare(&plan)).await;
        ensure!(
            matches!(&prepared, Err(error) if error.to_string().contains("invalid option")),
            "{prepared:?}"
        );
        self.remove(&plan).await
    }

    async fn volume_subpaths(&self) -> anyhow::Result<()> {
        let name = format!("shoal-test-{:x}", fresh_id());
        let script = "mkdir -p /data/a/b; echo inner > /data/a/b/file; busybox ln -s /etc /data/out; echo made";
        ensure!(
            self.with_mounts(script, &[mount(MountKind::Volume, &name, "/data")])
                .await?
                == ["made"]
        );
        let part = |subpath: &str| {
            let volume_options = Some(VolumeOptions {
                subpath: subpath.to_owned(),
                ..VolumeOptions::default()
            });
            [Mount {
                volume_options,
                ..mount(MountKind::Volume, &name, "/part")
            }]
        };
        let mut plan = self.plan("ls /part; cat /part/file");
        plan.spec.mounts = part("a/b").into();
        match with_timeout(self.driver.prepare(&plan)).await {
            Err(DriverError::Refused(text)) if text.contains("needs Docker Engine 26") => {
                return Ok(());
            }
            prepared => drop(prepared?),
        }
        ensure!(self.run_to_end(&plan).await? == ["file", "inner"]);
        for outside in ["nosuch", "out"] {
            let mut plan = self.plan("ls /part");
            plan.spec.mounts = part(outside).into();
            with_timeout(self.driver.prepare(&plan)).await?;
            ensure!(
                with_timeout(self.driver.start(plan.task)).await.is_err(),
                "{outside} is in no volume"
            );
            self.remove(&plan).await?;
        }
        Ok(())
    }

    /// Checks the list of named volumes, and when one can be removed.
    async fn volume_lifecycle(&self) -> anyhow::Result<()> {
        let volumes = self.driver.volumes().context("the driver keeps none")?;
        let name = format!("shoal-kept-{:x}", fresh_id());
        let labels = BTreeMap::from([("kind".to_owned(), "test".to_owned())]);
        let labelled = VolumeSettings {
            labels,
            ..VolumeSettings::default()
        };
        let created = volumes.create_volume(&name, &labelled).await?;
        ensure!(
            created.name == name && created.settings == labelled && created.path.is_dir(),
            "{created:?}"
        );
        ensure!(
            volumes
                .create_volume(&name, &VolumeSettings::default())
                .await?
                .settings
                == labelled,
            "it stays as it was"
        );
        ensure!(matches!(
            volumes.create_volume("a b", &labelled).await,
            Err(DriverError::Invalid(_))
        ));

        let mut plan = self.plan("echo data > /data/file; sleep 1000");
        plan.spec
            .mounts
            .push(mount(MountKind::Volume, &name, "/data"));
        let running = self.start(&plan).await?;
        let used = volumes
            .volume_users()
            .await?
            .into_iter()
            .find(|user| user.volumes.contains(&name));
        let used = used.context("its container is not told")?;
        ensure!(
            used.task == Some(plan.task)
                && used.container == running.container_id
                && !used.has_ended,
            "{used:?}"
        );
        ensure!(
            volumes.remove_volume(&name).await? == VolumeRemoval::InUse(vec![running.container_id])
        );
        with_timeout(self.driver.stop(plan.task)).await?;
        let used = volumes
            .volume_users()
            .await?
            .into_iter()
            .find(|user| user.volumes.contains(&name));
        ensure!(
            used.is_some_and(|user| user.has_ended),
            "a container that ended still has it"
        );
        self.remove(&plan).await?;

        let found = volumes
            .volumes(true)
            .await?
            .into_iter()
            .find(|volume| volume.name == name);
        let found = found.context("it went with its container")?;
        ensure!(
            found.bytes.is_some_and(|bytes| bytes > 0) && found.created > WallTime(0),
            "{found:?}"
        );
        ensure!(
            volumes.remove_volume(&name).await? == VolumeRemoval::Removed && !found.path.exists()
        );
        ensure!(volumes.remove_volume(&name).await? == VolumeRemoval::Missing);
        Ok(())
    }

    async fn tmpfs(&self) -> anyhow::Result<()> {
        let limited = Mount {
            tmpfs_options: Some(TmpfsOptions {
                size_bytes: 1 << 20,
                mode: 0o1750,
                ..TmpfsOptions::default()
            }),
            ..mount(MountKind::Tmpfs, "", "/limited")
        };
        let shared_memory = Mount {
            tmpfs_options: Some(TmpfsOptions {
                size_bytes: 2 << 20,
                ..TmpfsOptions::default()
            }),
            ..mount(MountKind::Tmpfs, "", "/dev/shm")
        };
        let mounts = [
            limited,
            shared_memory,
            mount(MountKind::Tmpfs, "", "/etc"),
            Mount {
                read_only: true,
                ..mount(MountKind::Tmpfs, "", "/fixed")
            },
        ];
        let script = "busybox stat -c %a /limited; busybox stat -c %a /etc/; busybox stat -c %a /fixed; \
                      touch /fixed/file || echo read-only; cat /proc/mounts";
        let lines = self.with_mounts(script, &mounts).await?;
        ensure!(
            lines.get(..4) == Some(&["1750", "755", "1777", "read-only"].map(str::to_owned)),
            "{lines:?}"
        );
        for (target, size) in [("/limited", "size=1024k"), ("/dev/shm", "size=2048k")] {
            let found: Vec<&String> = lines
                .iter()
                .filter(|line| line.contains(&format!(" {target} tmpfs ")))
                .collect();
            ensure!(found.len() == 1, "{target} is not mounted once: {lines:#?}");
            for option in [size, "nosuid", "nodev", "noexec"] {
                ensure!(
                    found[0].contains(option),
                    "{target} is not {option}: {found:?}"
                );
            }
        }
        Ok(())
    }

    async fn tmpfs_options(&self) -> anyhow::Result<()> {
        let options = [
            "noexec",
            "exec",
            "suid",
            "noatime",
            "uid=7",
            "gid=8",
            "nr_inodes=99",
        ];
        let options = options
            .map(|option| option.split('=').map(str::to_owned).collect())
            .to_vec();
        let tmpfs_options = Some(TmpfsOptions {
            size_bytes: 1 << 20,
            mode: 0o750,
            options,
        });
        let mounts = ["/scratch", "/dev/scratch"].map(|target| Mount {
            tmpfs_options: tmpfs_options.clone(),
            ..mount(MountKind::Tmpfs, "", target)
        });
        let lines = self
            .with_mounts("grep /scratch /proc/mounts", &mounts)
            .await?;
        let want = "rw,nodev,noatime,size=1024k,nr_inodes=99,mode=750,uid=7,gid=8";
        ensure!(
            lines.len() == 2 && lines.iter().all(|line| line.contains(want)),
            "{lines:#?}"
        );
        Ok(())
    }

    /// Checks that a container can bind `/sys`, and then no longer sees its own network interface there.
    async fn host_sysfs(&self) -> anyhow::Result<()> {
        let script =
            "busybox ip link show eth0 | grep -c \"ether $(cat /sys/class/net/eth0/address) \"";
        let sysfs = Mount {
            read_only: true,
            ..mount(MountKind::Bind, "/sys", "/sys")
        };
        for (mounts, want) in [(vec![], "1"), (vec![sysfs], "0")] {
            let lines = self.with_mounts(script, &mounts).await?;
            ensure!(
                lines == [want],
                "its own interface is listed {lines:?} times with {mounts:?}"
            );
        }
        Ok(())
    }

    /// Checks that outer mounts do not hide inner ones, whatever their order.
    async fn nested(&self) -> anyhow::Result<()> {
        let host = HostDirectory::new()?;
        fs::write(host.path("inner"), "inner\n")?;
        let mounts = [
            mount(MountKind::Bind, &host.path("inner"), "/a/b/c"),
            mount(MountKind::Tmpfs, "", "/a/b"),
            mount(MountKind::Volume, "", "/a"),
        ];
        let lines = self
            .with_mounts("cat /a/b/c; ls /a; ls /a/b", &mounts)
            .await?;
        ensure!(lines == ["inner", "b", "c"], "{lines:?}");
        Ok(())
    }

    /// Checks that links in a volume, which another container may have created, do not lead out of the container.
    async fn links(&self) -> anyhow::Result<()> {
        let name = format!("shoal-test-{:x}", fresh_id());
        let volume = mount(MountKind::Volume, &name, "/v");
        let script =
            "busybox ln -s / /v/up; busybox ln -s ../../../../../../../.. /v/relative; echo up";
        ensure!(
            self.with_mounts(script, std::slice::from_ref(&volume))
                .await?
                == ["up"]
        );
        let mounts = [
            volume,
            mount(MountKind::Tmpfs, "", &format!("/v/up/{name}-a")),
            mount(MountKind::Tmpfs, "", &format!("/v/relative/{name}-b")),
        ];
        let lines = self
            .with_mounts(&format!("ls -d /{name}-a /{name}-b"), &mounts)
            .await?;
        ensure!(
            lines == [format!("/{name}-a"), format!("/{name}-b")],
            "{lines:?}"
        );
        for name in [format!("/{name}-a"), format!("/{name}-b")] {
            ensure!(!Path::new(&name).exists(), "{name} was made on the host");
        }
        Ok(())
    }

    async fn mounts_in_proc(&self) -> anyhow::Result<()> {
        let mut plan = self.plan("echo up");
        plan.spec.mounts = vec![mount(MountKind::Volume, "", "/proc/tty")];
        let started = self.start(&plan).await;
        let message = started
            .err()
            .map(|error| format!("{error:#}"))
            .unwrap_or_default();
        ensure!(
            message.contains("inside /proc"),
            "a mount in /proc: {message:?}"
        );
        self.remove(&plan).await
    }
}
