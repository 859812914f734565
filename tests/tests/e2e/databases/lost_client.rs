//! The client of a deployment with a migration, a rename and `--migrate-data` is killed after each of its writes in turn.

use std::io::{self, Read, Write};
use std::net::Shutdown;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;
use std::{fs, thread};

use anyhow::{Context, Result, ensure};
use serde_json::json;
use shoal_tests::lab::Lab;
use shoal_tests::wait::wait_until;

use crate::{WAIT, check, formed, load_busybox};

/// The number of stacks that are deployed at once. Most of the time is spent waiting for tasks.
const STACKS: usize = 4;

/// `db` and `migrate` share a volume, which the second version replaces. It also renames `files` to `store`.
struct Stack<'a> {
    lab: &'a Lab,
    image: &'a str,
    name: String,
    /// The rows that both services have acknowledged.
    rows: String,
}

impl Stack<'_> {
    fn path(&self, extension: &str) -> PathBuf {
        self.lab
            .config
            .dir
            .join(&self.name)
            .with_extension(extension)
    }

    fn shoal(&self, line: &str) -> Result<String> {
        self.lab
            .node(1)
            .shoal()
            .run_within(&Vec::from_iter(line.split(' ')), WAIT * 2)?
            .success()
    }

    /// Writes the Compose file, and returns the arguments that deploy it.
    fn edit(&self, volume: &str, renamed: &str) -> Result<String> {
        let service = |command: &str, volume: &str| json!({"image": self.image, "command": command, "volumes": [format!("{volume}:/data")], "stop_signal": "SIGKILL"});
        let mut services = json!({
            "migrate": service(&format!("touch /data/schema-{volume}"), volume),
            "db": service("sleep 9999", volume),
            renamed: service("sleep 9998", "files"),
        });
        services["db"]["depends_on"] =
            json!({"migrate": {"condition": "service_completed_successfully"}});

        let file = json!({"services": services, "volumes": {volume: {}, "files": {}}});
        fs::write(self.path("yml"), file.to_string())?;
        Ok(format!(
            "stack deploy -q --resolve-image never --prune --migrate-data -c {} {}",
            self.path("yml").display(),
            self.name
        ))
    }

    /// Waits until the database and one of the two names of the other service run with all rows, and adds a row.
    fn add_row(&mut self) -> Result<()> {
        let listed = self.shoal(&format!(
            "stack services --format {{{{.Name}}}} {}",
            self.name
        ))?;
        let services = Vec::from_iter(listed.lines().filter(|name| !name.ends_with("_migrate")));
        ensure!(services.len() == 2, "{listed}");

        for service in services {
            // A task that is about to stop may add a row without acknowledging it, so adding it again changes nothing.
            let script = format!("touch /data/row-{}; ls /data | grep row", self.rows.len());
            let want = format!("{}row-{}\n", self.rows, self.rows.len());
            wait_until(&format!("{service} runs with its rows"), WAIT, || {
                let rows = self
                    .lab
                    .node(1)
                    .shoal()
                    .ok(&["exec", service, "sh", "-c", &script])?;
                ensure!(want.lines().all(|row| rows.contains(row)), "{rows}");
                Ok(true)
            })?;
        }
        self.rows += &format!("row-{}\n", self.rows.len());
        Ok(())
    }

    /// Runs the client through a relay, and kills it once the daemon has responded to this many of its writes. Returns
    /// the last write, or `None` if the client has finished with fewer.
    fn run_until_write(&self, line: &str, mut writes: usize) -> Result<Option<String>> {
        let relay = UnixListener::bind(self.path("sock"))?;
        relay.set_nonblocking(true)?;
        let mut client = Command::new(self.lab.node(1).shoal().command(&[]).get_program())
            .args(["-H", &format!("unix://{}", self.path("sock").display())])
            .args(line.split(' '))
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()?;

        while client.try_wait()?.is_none() {
            let Ok((mut near, _)) = relay.accept() else {
                thread::sleep(Duration::from_millis(5));
                continue;
            };
            let mut start = [0; 64];
            let length = near.read(&mut start)?;
            let mut far = UnixStream::connect(self.lab.node(1).socket())?;
            far.write_all(&start[..length])?;
            forward(near.try_clone()?, far.try_clone()?);

            let request = String::from_utf8_lossy(&start[..length]);
            writes -= usize::from(
                length > 0 && !request.starts_with("GET") && !request.contains("/shoal/plan"),
            );
            if writes == 0 {
                io::copy(&mut far.take(1), &mut io::sink())?;
                client.kill()?;
                client.wait()?;
                return Ok(request.lines().next().map(str::to_owned));
            }
            forward(far, near);
        }
        ensure!(
            client.wait()?.success(),
            "the undisturbed deployment has failed"
        );
        Ok(None)
    }

    fn is_deployed(&self, deploy: &str) -> Result<bool> {
        Ok(self.shoal(&format!("{deploy} --dry-run"))? == "nothing to change\n")
    }

    fn results(&self) -> Result<String> {
        self.shoal(&format!(
            "stack history --format {{{{.Result}}}} {}",
            self.name
        ))
    }

    /// Returns false once the deployment has fewer writes.
    fn survive(&mut self, writes: usize) -> Result<bool> {
        let name = self.name.clone();
        self.shoal(&self.edit("old", "files")?)?;
        self.add_row()?;

        let deploy = self.edit("new", "store")?;
        let Some(last) = self.run_until_write(&deploy, writes)? else {
            return Ok(false);
        };
        println!("killed after write {writes}: {last}");

        wait_until("the cluster has recovered", WAIT, || {
            let replicas =
                self.shoal(&format!("stack services --format {{{{.Replicas}}}} {name}"))?;
            Ok(replicas.lines().all(|line| line.contains("1/1")))
        })?;
        self.add_row()?;
        ensure!(
            self.results()? != "succeeded\nsucceeded\n" || self.is_deployed(&deploy)?,
            "the history lies"
        );

        self.shoal(&deploy)?;
        self.add_row()?;
        self.shoal(&format!(
            "exec {name}_db ls /data/schema-old /data/schema-new"
        ))?;
        ensure!(
            self.is_deployed(&deploy)? && self.results()?.ends_with("succeeded\n"),
            "{}",
            self.results()?
        );

        let rollback = self.shoal(&format!("stack rollback --dry-run {name}"))?;
        ensure!(
            rollback.contains(&format!("create service {name}_files"))
                && !rollback.contains("Replicas"),
            "{rollback}"
        );
        self.shoal(&format!("stack rm {name}"))?;
        Ok(true)
    }
}

fn forward(mut from: UnixStream, mut to: UnixStream) {
    thread::spawn(move || {
        // Either side may close the connection at any time.
        let _ = io::copy(&mut from, &mut to);
        let _ = to.shutdown(Shutdown::Both);
    });
}

fn kill_after_each_write(lab: &Lab) -> Result<()> {
    let image = load_busybox(lab)?;
    let next = AtomicUsize::new(1);
    let take_turns = || loop {
        let writes = next.fetch_add(1, Relaxed);
        let mut stack = Stack {
            lab,
            image: &image,
            name: format!("s{writes}"),
            rows: String::new(),
        };
        if !stack
            .survive(writes)
            .with_context(|| format!("after write {writes}"))?
        {
            ensure!(writes > 5, "the relay has seen only {writes} writes");
            return Ok(());
        }
    };

    thread::scope(|scope| {
        let threads = [(); STACKS].map(|()| scope.spawn(take_turns));
        threads
            .into_iter()
            .try_for_each(|thread| thread.join().expect("the thread does not panic"))
    })
}

#[test]
#[ignore = "needs root"]
fn services_keep_their_data_and_the_repeated_command_finishes() -> Result<()> {
    let cluster = formed(3)?;
    check(&cluster, kill_after_each_write(&cluster))
}
