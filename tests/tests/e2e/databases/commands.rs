//! Ordinary commands, through the client, that must neither lose a database nor start it on other data.
//!
//! The simulator's random operator searches far more sequences. These show that client and disks do their part.

use std::fs;

use anyhow::{Context, Result, ensure};
use rand::RngExt;
use rustix::process::{Pid, Signal, kill_process};
use shoal_protocol::docker_api::KnownVolume;
use shoal_tests::lab::{Driver, Lab, Node};
use shoal_tests::shoal::Output;
use shoal_tests::wait::wait_until;
use shoal_tests::{always, http};

use crate::{Cluster, START_WAIT, WAIT, check, cluster, load_busybox, seeded};

/// The service of the stack `shop`, which never runs on the manager.
struct Shop<'a> {
    lab: &'a Lab,
    image: String,
    /// The rows that the service has acknowledged.
    rows: String,
}

fn one_manager(nodes: usize) -> Result<Cluster> {
    let cluster = cluster(nodes, Driver::Embedded, |config| config.managers = Some(1))?;
    cluster.form()?;
    Ok(cluster)
}

impl<'a> Shop<'a> {
    /// Deploys the stack, writes a row, and waits until the cluster knows where it is.
    fn open(lab: &'a Lab) -> Result<Self> {
        let mut shop = Self {
            lab,
            image: load_busybox(lab)?,
            rows: String::new(),
        };
        shop.deploy("shop", "{name: db}")?.success()?;
        shop.write()?;
        for node in lab.nodes() {
            wait_until("the node has the record of the volume", WAIT, || {
                let response = http::unix(&node.socket(), "GET", "/shoal/data", "", WAIT)?;
                let known: Vec<KnownVolume> = serde_json::from_slice(&response.body)?;
                Ok(known.iter().any(|volume| volume.services == ["shop_db"]))
            })?;
        }
        Ok(shop)
    }

    /// Runs the client on the manager, with arguments that spaces separate.
    fn run(&self, line: &str) -> Result<Output> {
        self.lab
            .node(1)
            .shoal()
            .run(&Vec::from_iter(line.split(' ')))
    }

    fn ok(&self, line: &str) -> Result<String> {
        self.run(line)?.success()
    }

    fn deploy(&self, stack: &str, volume: &str) -> Result<Output> {
        self.deploy_with(stack, "'db:/data'", volume)
    }

    fn deploy_with(&self, stack: &str, mounts: &str, volume: &str) -> Result<Output> {
        let file = self.lab.node(1).dir().join("compose.yml");
        let service = format!(
            "{{image: {}, command: sleep 999, stop_signal: KILL, volumes: [{mounts}], deploy: {{placement: \
             {{constraints: [node.role==worker]}}, update_config: {{monitor: 1s}}}}}}",
            self.image
        );
        fs::write(
            &file,
            format!("services: {{db: {service}}}\nvolumes: {{db: {volume}}}"),
        )?;
        self.run(&format!("stack deploy -q -d -c {} {stack}", file.display()))
    }

    /// Waits until the service runs, which has to be with all its rows, and adds one.
    fn write(&mut self) -> Result<()> {
        let shoal = self.lab.node(1).shoal();
        let next = format!("{}row\n", self.rows);
        let script =
            format!("cat /data/rows; printf '{next}' >/data/next && mv /data/next /data/rows");
        wait_until("the service takes a row", WAIT, || {
            let found = shoal.ok(&["exec", "shop_db", "sh", "-c", &script])?;
            always!(
                found.starts_with(&self.rows),
                "it runs on {found:?}, not {:?}",
                self.rows
            );
            Ok(true)
        })?;
        self.rows = next;
        Ok(())
    }

    /// Returns the node that has the rows.
    fn home(&self) -> Result<Node<'a>> {
        let has_rows = |node: &Node<'_>| {
            let rows = fs::read_to_string(node.data_dir().join("volumes/db/_data/rows"));
            rows.is_ok_and(|rows| rows == self.rows)
        };
        self.lab
            .nodes()
            .find(has_rows)
            .context("no node has the rows")
    }

    fn wait_for_text(&self, line: &str, text: &str) -> Result<()> {
        wait_until(&format!("'{line}' prints '{text}'"), WAIT, || {
            let output = self.run(line)?;
            ensure!(output.stdout.contains(text), "{output:?}");
            Ok(true)
        })
        .map(drop)
    }

    /// Lets a node leave, and removes it. Returns the warnings of both commands.
    fn remove(&self, node: Node<'_>) -> Result<[String; 2]> {
        let id = node.id()?;
        let left = node.shoal().run(&["leave"])?;
        let removed = self.run(&format!("node rm --force {id}"))?;
        ensure!(left.code == 0 && removed.code == 0, "{left:?} {removed:?}");
        Ok([left.stderr, removed.stderr])
    }

    fn join(&self, node: Node<'_>) -> Result<()> {
        let token = self.ok("swarm join-token -q worker")?;
        let seed = self.lab.node(1).address().to_string();
        node.shoal().ok(&["join", "--token", token.trim(), &seed])?;
        wait_until("all nodes are ready", WAIT, || self.lab.all_ready()).map(drop)
    }
}

#[test]
#[ignore = "needs root"]
fn no_sequence_of_commands_starts_a_database_on_other_data() -> Result<()> {
    let cluster = one_manager(3)?;
    check(&cluster, operate(&cluster))
}

fn operate(lab: &Lab) -> Result<()> {
    let mut random = seeded()?;
    let mut shop = Shop::open(lab)?;
    for _ in 0..16 {
        let home = shop.home()?;
        let (id, other) = (home.id()?, format!("n{}", 5 - home.index));
        let commands = match random.random_range(0..9) {
            0 => "stack rm shop".to_owned(),
            1 => "service update -d --env-add A=b shop_db".to_owned(),
            2 => "service rollback -d shop_db".to_owned(),
            3 => "service update -d --standby 1s shop_db".to_owned(),
            4 => format!("volume create --node {other} db"),
            5 => format!("volume move --from {id} db {other}"),
            6 => "service scale shop_db=0; volume prune -af".to_owned(),
            7 => format!("node update --availability drain {id}"),
            _ => String::new(),
        };
        if commands.is_empty() {
            println!("n{} crashes, and the stack is deployed again", home.index);
            home.crash()?;
            shop.ok("stack rm shop")?;
            shop.deploy("shop", "{name: db}")?.success()?;
            home.start_and_wait(START_WAIT)?;
        }
        // A command may be refused, as long as the data stay.
        for line in commands.split_terminator("; ") {
            println!("{line}: {}", shop.run(line)?.code);
        }

        shop.ok(&format!("node update --availability active {id}"))?;
        shop.deploy("shop", "{name: db}")?.success()?;
        shop.write()?;
    }
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn the_last_copy_outlives_its_node_and_its_service() -> Result<()> {
    let cluster = one_manager(3)?;
    let run = |lab: &Lab| {
        let mut shop = Shop::open(lab)?;
        shop.ok("service update -d --standby 1s shop_db")?;
        shoal_tests::standby::wait_for_copies(lab, 1, WAIT)?;
        let home = shop.home()?;
        lab.cut(&[home.index])?;
        home.crash()?;
        shop.ok("service rm shop_db")?;

        shop.deploy("shop", "{name: db}")?.success()?;
        shop.wait_for_text("status", "'shoal volume promote db'")?;
        shop.ok("volume promote -y db")?;
        shop.write()
    };
    check(&cluster, run(&cluster))
}

#[test]
#[ignore = "needs root"]
fn a_service_continues_with_the_volume_that_its_user_names() -> Result<()> {
    let cluster = one_manager(3)?;
    let run = |lab: &Lab| {
        let mut shop = Shop::open(lab)?;
        let home = shop.home()?.index;
        shop.ok(&format!(
            "service move -q --leave-data shop_db n{}",
            5 - home
        ))?;
        ensure!(shop.ok("exec shop_db ls /data")?.is_empty());
        shop.ok(&format!("service move -q shop_db n{home}"))?;
        shop.write()?;

        shop.ok(&format!("volume promote -q -y --node n{} db", 5 - home))?;
        ensure!(shop.ok("exec shop_db ls /data")?.is_empty());
        shop.ok(&format!("volume promote -q -y --node n{home} db"))?;
        shop.write()
    };
    check(&cluster, run(&cluster))
}

#[test]
#[ignore = "needs root"]
fn a_new_image_that_moves_its_volume_fails_the_deployment_and_can_be_rolled_back() -> Result<()> {
    let cluster = one_manager(2)?;
    let run = |lab: &Lab| {
        let base = load_busybox(lab)?;
        crate::load_image_with_volume(lab, &base, "/data")?;
        let mut shop = Shop {
            lab,
            image: "declares".to_owned(),
            rows: String::new(),
        };
        shop.deploy_with("shop", "", "{}")?.success()?;
        shop.write()?;
        wait_until_the_volume_is_known(lab)?;

        crate::load_image_with_volume(lab, &base, "/other")?;
        let file = lab.node(1).dir().join("compose.yml");
        // A pipeline that tries again gets no success either.
        for _ in 0..2 {
            let output = shop.run(&format!("stack deploy -q -c {} shop", file.display()))?;
            ensure!(
                output.code == 1 && output.stderr.contains("data"),
                "{output:?}"
            );
        }

        // The first rollback belongs to the refused deployment, which has changed nothing.
        let first = shop.run("stack rollback -q shop")?;
        ensure!(
            first.code == 1 && first.stderr.contains("run this again"),
            "{first:?}"
        );
        shop.ok("stack rollback -q shop")?;
        shop.write()
    };
    check(&cluster, run(&cluster))
}

/// The volume of an image gets a record once its node has reported a file in it.
fn wait_until_the_volume_is_known(lab: &Lab) -> Result<()> {
    wait_until("the cluster remembers the volume", WAIT, || {
        let known = http::unix(&lab.node(1).socket(), "GET", "/shoal/data", "", WAIT)?;
        Ok(String::from_utf8(known.body)?.contains(r#""Services":["shop_db"]"#))
    })?;
    Ok(())
}

/// Deploys a service whose image declares `/data`, and lets its task be updated, crash, and lose its node.
fn keep_image_volume(lab: &Lab) -> Result<()> {
    crate::load_image_with_volume(lab, &load_busybox(lab)?, "/data")?;

    let mut shop = Shop {
        lab,
        image: "declares".to_owned(),
        rows: String::new(),
    };
    shop.deploy_with("shop", "", "{}")?.success()?;
    shop.write()?;
    shop.ok("service update -q --env-add A=b shop_db")?;
    shop.write()?;

    let home = lab
        .nodes()
        .find(|node| node.index > 1 && !node.tasks().is_empty());
    let home = home.context("no task runs")?;
    for pid in home
        .tasks()
        .into_values()
        .flatten()
        .filter_map(Pid::from_raw)
    {
        let _ = kill_process(pid, Signal::KILL); // it may have ended with another one
    }
    shop.write()?;

    wait_until_the_volume_is_known(lab)?;
    let drain = shop.run(&format!("node update --availability drain n{}", home.index))?;
    ensure!(
        drain.stderr.contains("shop_db.1 keeps running"),
        "{drain:?}"
    );
    shop.write()?;

    home.crash()?;
    shop.wait_for_text("service ps --no-trunc shop_db", "is down and holds volume")?;
    ensure!(lab.node(5 - home.index).tasks().is_empty());

    home.start()?;
    shop.ok(&format!(
        "node update --availability active n{}",
        home.index
    ))?;
    shop.write()
}

#[test]
#[ignore = "needs root"]
fn a_task_stays_with_the_files_in_the_volume_of_its_image() -> Result<()> {
    let cluster = one_manager(3)?;
    check(&cluster, keep_image_volume(&cluster))
}

mod docker {
    use super::*;

    #[test]
    #[ignore = "needs root and Docker Engine"]
    fn the_volume_of_an_image_outlives_its_task() -> Result<()> {
        let cluster = cluster(3, Driver::Docker, |config| config.managers = Some(1))?;
        cluster.form()?;
        check(&cluster, keep_image_volume(&cluster))
    }
}

mod central {
    use super::*;

    #[test]
    #[ignore = "needs root"]
    fn a_database_waits_for_its_removed_node_and_gets_no_second_writer() -> Result<()> {
        let cluster = one_manager(3)?;
        check(&cluster, remove_and_rejoin_node(&cluster))
    }

    fn remove_and_rejoin_node(lab: &Lab) -> Result<()> {
        let mut shop = Shop::open(lab)?;
        let refused = shop.deploy("staging", "{name: db}")?;
        ensure!(
            refused.code == 1 && refused.stderr.contains("shop_db in stack shop"),
            "{refused:?}"
        );
        let refused = shop.deploy("staging", "{name: bd, external: true}")?;
        ensure!(
            refused.code == 1 && refused.stderr.contains("volume create bd"),
            "{refused:?}"
        );

        let home = shop.home()?;
        shop.ok("stack rm --detach=false shop")?;
        for warning in shop.remove(home)? {
            ensure!(warning.contains("volume db stays on the disk"), "{warning}");
        }
        shop.deploy("shop", "{name: db}")?.success()?;
        let why = format!("node n{} was removed and held volume db", home.index);
        shop.wait_for_text("service ps --no-trunc shop_db", &why)?;
        shop.wait_for_text("status", &format!("WARNING: {why}"))?;

        shop.join(home)?;
        shop.write()
    }
}
