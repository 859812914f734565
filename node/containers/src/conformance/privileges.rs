//! Privileged containers, devices and security options.

use std::fs;
use std::os::unix::fs::symlink;

use anyhow::{Context, ensure};
use rustix::fs::{CWD, FileType, Mode, makedev, mknodat};
use serde_json::{Value, json};
use shoal_protocol::spec::ContainerSpec;

use super::Suite;
use super::mounts::HostDirectory;
use crate::driver::DriverError;

/// A major number that is reserved for local use, so that no driver has it. Opening such a device fails with `EPERM` if
/// the cgroup denies it, and else with `ENXIO`. Source: Linux, `devices.txt`.
const UNUSED_MAJOR: u32 = 60;

/// Defines the shell function `access`, which prints for each device whether it may be read and written.
const ACCESS: &str = "may() { grep -q 'No such device' && echo $1 || echo -; }; access() { for path; do \
                      [ -c $path ] && echo $( (: <$path) 2>&1 | may r)$( (: >$path) 2>&1 | may w) || echo none; done; }";

/// Prints the flag `no_new_privs` and the seccomp mode.
const STATUS: &str = "grep -E '^(NoNewPrivs|Seccomp):' /proc/self/status | busybox cut -f2";

impl Suite<'_> {
    pub(super) async fn privileges(&self) -> anyhow::Result<()> {
        let host = HostDirectory::new()?;
        fs::create_dir_all(host.path("bus/1"))?;
        for (name, minor) in [("a", 0), ("b", 1), ("bus/1/c", 2)] {
            let mode = Mode::from_raw_mode(0o660);
            mknodat(
                CWD,
                host.path(name),
                FileType::CharacterDevice,
                mode,
                makedev(UNUSED_MAJOR, minor),
            )?;
        }
        symlink("a", host.path("link"))?;
        self.devices(&host).await.context("devices")?;
        self.missing_device(&host)
            .await
            .context("a missing device")?;
        self.privileged(&host).await.context("privileged")?;
        self.security_options().await.context("security options")
    }

    async fn devices(&self, host: &HostDirectory) -> anyhow::Result<()> {
        let devices = json!([
            {"PathOnHost": host.path("link"), "PathInContainer": "/dev/a", "CgroupPermissions": "r"},
            {"PathOnHost": host.path("bus"), "PathInContainer": "/dev/usb"},
        ]);
        let create = format!("busybox mknod /dev/new c {UNUSED_MAJOR} 1; access /dev/new");
        let script = format!("access /dev/a /dev/usb/1/c /dev/b; {create}");
        self.expect_output(json!({"Devices": devices}), &script, "r- rw none --")
            .await?;
        self.expect_output(
            json!({"CapabilityAdd": ["SYS_ADMIN", "MKNOD"]}),
            &create,
            "--",
        )
        .await?;
        // A bind mount shows a device, but grants no access.
        let mounts = json!([{"Type": "bind", "Source": host.path("a"), "Target": "/dev/a", "ReadOnly": true}]);
        self.expect_output(json!({"Mounts": mounts}), "access /dev/a", "--")
            .await
    }

    async fn missing_device(&self, host: &HostDirectory) -> anyhow::Result<()> {
        let mut plan = self.plan("exit 0");
        plan.spec.devices = vec![format!("{}:/dev/a", host.path("missing")).parse()?];
        let error = self.start(&plan).await.err().context("it was started")?;
        let is_refused = matches!(error.downcast_ref(), Some(DriverError::Refused(text)) if text.contains("/missing"));
        ensure!(is_refused, "another node may have the device: {error:?}");
        self.remove(&plan).await
    }

    async fn privileged(&self, host: &HostDirectory) -> anyhow::Result<()> {
        let script = format!(
            "{STATUS}; busybox mount -t tmpfs none /tmp && echo mounts; [ -c /dev/kmsg ] && echo devices; \
             grep -q ' /proc/sys ' /proc/mounts || echo unmasked; grep -q ' /sys sysfs rw' /proc/mounts && echo sysfs; \
             access /dev/a /dev/net/1/c"
        );
        self.expect_output(json!({}), &script, "0 2 none none")
            .await?;
        let settings = json!({
            "Privileged": true,
            "CapabilityDrop": ["ALL"],
            "Devices": [{"PathOnHost": host.path("a"), "PathInContainer": "/dev/a", "CgroupPermissions": "r"}],
            "Mounts": [{"Type": "bind", "Source": host.path("bus"), "Target": "/dev/net"}],
        });
        match self
            .expect_output(settings, &script, "0 0 mounts devices unmasked sysfs rw rw")
            .await
        {
            // Docker Engine 20.10 asks for every capability, also on a machine that lacks one.
            Err(error)
                if self.driver.engine().starts_with("docker 20.")
                    && format!("{error:#}").contains("unable to apply caps") =>
            {
                report_skipped(
                    "privileged containers with the docker driver: this machine lacks a capability",
                )
            }
            result => result,
        }
    }

    async fn security_options(&self) -> anyhow::Result<()> {
        self.expect_output(
            json!({"Privileges": {"NoNewPrivileges": true}}),
            STATUS,
            "1 2",
        )
        .await?;
        let unconfined = json!({
            "Seccomp": {"Mode": "unconfined"}, "AppArmor": {"Mode": "disabled"}, "SELinuxContext": {"Disable": true},
        });
        let script = format!("{STATUS}; grep enforce /proc/self/attr/current");
        self.expect_output(json!({"Privileges": unconfined}), &script, "0 0")
            .await
    }

    /// Runs a script in a container with these settings, and compares its lines with the words of `want`.
    async fn expect_output(&self, settings: Value, script: &str, want: &str) -> anyhow::Result<()> {
        let mut plan = self.plan(&format!("{ACCESS}; {script}"));
        let ContainerSpec {
            image,
            command,
            labels,
            ..
        } = plan.spec;
        plan.spec = ContainerSpec {
            image,
            command,
            labels,
            ..serde_json::from_value(settings.clone())?
        };
        let lines = self.run_to_end(&plan).await;
        self.remove(&plan).await?;
        let got = lines?.join(" ");
        ensure!(got == want, "{got:?} is not {want:?} with {settings}");
        Ok(())
    }
}

/// Adds a check that could not run to the list that `scripts/test` prints. Without that list the check fails.
fn report_skipped(check: &str) -> anyhow::Result<()> {
    use std::io::Write;

    let Some(path) = std::env::var_os("SHOAL_SKIPPED") else {
        anyhow::bail!(
            "failed to check {check}; name a file in SHOAL_SKIPPED to continue without it"
        );
    };
    let mut list = std::fs::File::options()
        .append(true)
        .create(true)
        .open(path)?;
    Ok(writeln!(list, "{check}")?)
}
