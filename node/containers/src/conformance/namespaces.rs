//! Containers in the PID and IPC namespaces of their node.
//!
//! An engine may have other namespaces than this process, so containers observe each other.

use anyhow::{Context, ensure};
use shoal_control::task::ContainerPlan;
use shoal_control::task::health::HealthStatus::{Healthy, Starting};
use shoal_protocol::spec::container::NamespaceMode::{self, Host, Private};

use super::{SHORT_GRACE, Suite, fresh_id, with_timeout};

impl Suite<'_> {
    pub(super) async fn host_namespaces(&self) -> anyhow::Result<()> {
        self.host_pid().await.context("pid: host")?;
        self.host_ipc().await.context("ipc: host")?;
        self.host_ipc_sysctl()
            .await
            .context("a sysctl with ipc: host")
    }

    /// Checks that a container's processes end with it, however it ends, and that those of another one do not.
    async fn host_pid(&self) -> anyhow::Result<()> {
        let (bystander, bystander_mark) = self.start_marked("wait").await?;
        let report = self.next_health(&bystander, Some(Starting)).await?;
        ensure!(
            report
                .as_ref()
                .is_some_and(|report| report.status == Healthy),
            "{report:?}"
        );
        ensure!(!self.sees(Private, &bystander_mark).await?);

        for script in ["wait", "trap '' TERM; wait"] {
            let (plan, mark) = self.start_marked(script).await?;
            ensure!(self.sees(Host, &mark).await?, "{script}");
            with_timeout(self.driver.stop(plan.task)).await?;
            ensure!(
                !self.sees(Host, &mark).await?,
                "a process is left: {script}"
            );
            self.remove(&plan).await?;
        }

        let (plan, mark) = self.start_marked("exit 3").await?;
        let exit = with_timeout(self.driver.wait(plan.task)).await?;
        ensure!(exit.code == 3, "{exit:?}");
        ensure!(
            !self.sees(Host, &mark).await?,
            "a process outlives its task"
        );
        self.remove(&plan).await?;

        ensure!(
            self.sees(Host, &bystander_mark).await?,
            "another task lost a process"
        );
        self.remove(&bystander).await?;
        ensure!(
            !self.sees(Host, &bystander_mark).await?,
            "a process outlives the removal"
        );
        Ok(())
    }

    /// Starts a container in the node's PID namespace that runs `script` beside a process in another session. Also
    /// returns a word of that process's command line, which no other process has.
    async fn start_marked(&self, script: &str) -> anyhow::Result<(ContainerPlan, String)> {
        let mark = format!("mark-{:x}", fresh_id());
        let script = format!(
            "busybox setsid sh -c 'trap \"\" TERM HUP; touch /ready; sleep 1000; :' $MARK & \
             until [ -e /ready ]; do sleep 0.1; done; echo ready; {script}"
        );
        let mut plan = self.plan_with_healthcheck(&script, &["CMD-SHELL", "[ -d /proc/1 ]"], 3);
        plan.spec.pid_mode = Host;
        plan.spec.env = vec![format!("MARK={mark}")];
        plan.stop_grace = SHORT_GRACE;

        self.start(&plan).await?;
        self.wait_for_line(&plan, "ready").await?;
        Ok((plan, mark))
    }

    /// Returns true if a container with this PID mode sees a process with `mark` in its command line.
    async fn sees(&self, mode: NamespaceMode, mark: &str) -> anyhow::Result<bool> {
        let mut plan = self.plan(
            "case $(cat /proc/[0-9]*/cmdline | busybox tr '\\0' ' ') in *$MARK*) echo yes;; *) echo no;; esac",
        );
        plan.spec.pid_mode = mode;
        plan.spec.env = vec![format!("MARK={mark}")];

        let lines = self.run_to_end(&plan).await?;
        ensure!(lines == ["yes"] || lines == ["no"], "{lines:?}");
        Ok(lines == ["yes"])
    }

    /// Checks that shared memory and message queues outlive their container, and that only the node's namespace has
    /// them.
    async fn host_ipc(&self) -> anyhow::Result<()> {
        let files = format!("/dev/shm/shoal-{0:x} /dev/mqueue/shoal-{0:x}", fresh_id());
        let remove =
            format!("for file in {files}; do busybox rm $file && echo found || echo none; done");
        for (mode, script, want) in [
            (Host, &format!("touch {files} && echo created"), "created"),
            (Private, &remove, "none none"),
            (Host, &remove, "found found"),
        ] {
            let mut plan = self.plan(script);
            plan.spec.ipc_mode = mode;
            let got = self.run_to_end(&plan).await?.join(" ");
            ensure!(got == want, "{mode:?}: {got:?} is not {want:?}");
        }
        Ok(())
    }

    async fn host_ipc_sysctl(&self) -> anyhow::Result<()> {
        let mut plan = self.plan("exit 0");
        plan.spec.ipc_mode = Host;
        // This is the kernel's default, so a driver that fails the test does no harm.
        plan.spec.sysctls = [("kernel.msgmax".to_owned(), "8192".to_owned())].into();

        let error = self.start(&plan).await.err().context("it was started")?;
        ensure!(format!("{error:#}").contains("kernel.msgmax"), "{error:#}");
        self.remove(&plan).await
    }
}
