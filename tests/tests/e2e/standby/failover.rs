//! The moments around a promotion: a partition, an orderly stop, and the loss of the only manager.

use std::net::Ipv4Addr;
use std::time::Duration;

use shoal_tests::http;
use shoal_tests::lab::{Node, process};

use super::*;

/// Appends a row for each request, and then answers it.
const SERVER: &str = r"busybox mkdir -p /data/cgi-bin && cd /data
busybox cat >cgi-bin/insert <<'END'
#!/bin/sh
echo >>/data/rows && busybox printf 'HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n'
END
busybox chmod +x cgi-bin/insert && exec busybox httpd -f -p 8000";

/// Returns true if the task of a node acknowledges a row. The client is beside it, and needs no daemon.
fn acknowledges(node: Node<'_>) -> bool {
    let insert = || {
        http::get(
            (Ipv4Addr::LOCALHOST, 8000).into(),
            "/cgi-bin/insert",
            Duration::from_secs(3),
        )
    };
    let mut processes = node.tasks().into_values().flatten();
    processes.any(|pid| {
        http::in_namespace(Some(&process::network(pid)), insert)
            .is_ok_and(|answer| answer.status == 200)
    })
}

#[test]
#[ignore = "needs root"]
fn the_old_primary_acknowledges_nothing_after_the_first_answer_of_the_new_one() -> Result<()> {
    let cluster = three_nodes(Driver::Embedded)?;
    check(&cluster, cut_off_three_times(&cluster))
}

fn cut_off_three_times(lab: &Lab) -> Result<()> {
    let flags = "--name db --standby 1s --on-node-loss promote --patience 1s --mount source=db,target=/data \
                 --label shoal.node=n2 --constraint node.hostname!=n1";
    create(lab, &load_busybox(lab)?, flags, SERVER)?;

    for (daemon, old, new) in [("running", 2, 3), ("paused", 3, 2), ("killed", 2, 3)] {
        wait_until("the primary answers", WAIT, || {
            Ok(acknowledges(lab.node(old)))
        })?;
        wait_for_takeover(lab, old)?;
        lab.cut(&[old])?;
        let (old, new) = (lab.node(old), lab.node(new));
        match daemon {
            "paused" => old.pause()?,
            "killed" => old.kill_daemon()?,
            _ => {}
        }

        let mut rows = 0;
        let took = wait_until("the new primary answers", WAIT, || {
            rows += usize::from(acknowledges(old));
            Ok(acknowledges(new))
        })?;
        println!(
            "daemon {daemon}: {rows} rows on the old primary, the new one answered after {took:?}"
        );
        ensure!(rows > 0, "the client never reached the old primary");
        ensure!(!acknowledges(old), "two writers with the daemon {daemon}");

        // The daemon comes back while it is still cut off, and must not start the task again.
        match daemon {
            "paused" => old.resume()?,
            "killed" => drop(old.start_and_wait(START_WAIT)?),
            _ => {}
        }
        let mut has_answered = false;
        wait_until("the old primary misses the quorum", WAIT, || {
            has_answered |= acknowledges(old);
            Ok(old.shoal().run(&["status"])?.code != 0)
        })?;
        lab.heal(&[])?;
        wait_until("the old primary is the standby", WAIT, || {
            has_answered |= acknowledges(old);
            Ok(copies(lab)?.iter().any(|copy| copy.age_seconds.is_some()))
        })?;
        ensure!(
            !has_answered,
            "the daemon that was {daemon} started its task again"
        );
    }
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn a_daemon_that_stops_sends_a_last_round_and_one_command_promotes_all() -> Result<()> {
    let cluster = three_nodes(Driver::Embedded)?;
    let run = |lab: &Lab| {
        let image = load_busybox(lab)?;
        for name in ["db", "uploads"] {
            let flags = format!(
                "--name {name} --standby 1h --mount source={name},target=/data --label shoal.node=n2 --constraint node.hostname!=n1"
            );
            create(lab, &image, &flags, "sleep 1000")?;
            wait_for_text(lab, "volume ls -q", &format!("{name}@standby"))?;
            fs::write(files_of(lab, name)?.join("last"), name)?;
        }

        lab.node(2).stop()?;
        lab.node(2).crash()?;
        wait_for_text(lab, "status", "node n2 is down")?;
        println!("{}", shoal(lab, "volume promote -qy --from n2")?);
        for name in ["db", "uploads"] {
            ensure!(shoal(lab, &format!("exec {name} busybox cat /data/last"))? == name);
        }
        Ok(())
    };
    check(&cluster, run(&cluster))
}

#[test]
#[ignore = "needs root"]
fn a_worker_that_survives_its_only_manager_continues_with_the_copy() -> Result<()> {
    let cluster = cluster(2, Driver::Embedded, |config| config.managers = Some(1))?;
    cluster.form()?;
    let run = |lab: &Lab| {
        let image = load_busybox(lab)?;
        let flags = "--name db --standby 1s --mount source=db,target=/data";
        create(
            lab,
            &image,
            &format!("{flags} --label shoal.node=n1"),
            "sleep 1000",
        )?;
        wait_for_copies(lab, 1, WAIT)?;
        fs::write(files_of(lab, "db")?.join("row"), "precious")?;
        wait_for_copies(lab, 1, WAIT)?;
        lab.node(1).crash()?;

        let survivor = |line: &str| lab.node(2).shoal().ok(&Vec::from_iter(line.split(' ')));
        ensure!(survivor("volume backup db@standby")?.contains("precious"));
        survivor("leave --force")?;
        survivor(&format!("init --advertise-addr {}", lab.node(2).address()))?;
        wait_until("the copy is promoted", WAIT, || {
            survivor("volume promote -y db").map(|_| true)
        })?;
        survivor(&format!("service create -q {flags} {image} sleep 1000"))?;
        ensure!(survivor("exec db busybox cat /data/row")? == "precious");
        Ok(())
    };
    check(&cluster, run(&cluster))
}

#[test]
#[ignore = "needs root"]
fn backups_continue_without_the_standby_and_fail_on_a_late_copy() -> Result<()> {
    let cluster = three_nodes(Driver::Embedded)?;
    let run = |lab: &Lab| {
        let image = start_writer(lab)?;
        let flags = "--name backup --mode replicated-job --schedule @yearly --mount source=db@standby,target=/data,readonly";
        create(lab, &image, flags, "echo copied at $SHOAL_STANDBY_TIME")?;
        lab.node(3).crash()?;
        wait_for_text(lab, "status", "node n3 is down")?;
        shoal(lab, "service run -q backup")?;
        wait_for_text(lab, "service logs backup", "copied at 20")?;

        shoal(
            lab,
            "service update -d --label-add shoal.standby.max-pause=1ms db",
        )?;
        wait_for_text(lab, "status", "the standby copy of volume")?;
        ensure!(lab.node(1).shoal().run(&["service", "run", "backup"])?.code == 1);
        wait_for_text(lab, "service ps --no-trunc backup", "is late").map(drop)
    };
    check(&cluster, run(&cluster))
}
