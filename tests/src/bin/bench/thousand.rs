//! Measures how the costs of the decisions grow with the cluster, in simulated time: a service of ten tasks for each
//! node, and a published port for every fourth service.
//!
//! CPU time is that of the decisions alone, without encoding, encryption and system calls. Messages and bytes are
//! without keep-alives and gossip.

use std::time::Duration;

use anyhow::{Context, Result};
use shoal_control::state::store::Store;
use shoal_protocol::peer::lease::LeaseId;
use shoal_protocol::{NodeId, TaskState};
use shoal_sim::create;

use super::Printer;
use world::{MANAGERS, WORKER, World};

mod stub_worker;
mod world;

const NODES: [usize; 5] = [10, 30, 100, 300, 1_000];
const REPLICAS: usize = 10;

/// Time over which costs are averaged, and time for the effects of an event to end.
const WINDOW: Duration = Duration::from_secs(10);

/// Time between two reports of tasks while their cost is measured.
const REPORT_EVERY: Duration = Duration::from_millis(2);

/// Number of cables that are pulled.
const CABLES: usize = 3;

pub(crate) fn thousand(printer: &Printer) -> Result<()> {
    for nodes in NODES {
        let figure = |name: &str, value, unit| {
            printer.figure(&format!("thousand-{nodes}-{name}"), value, unit, 1, None)
        };
        let mut world = World::new(nodes)?;
        let services: Vec<usize> = (1..=nodes).collect();
        for some in services.chunks(20) {
            let port = |id: usize| {
                if id.is_multiple_of(4) {
                    10_000 + id as u16
                } else {
                    0
                }
            };
            world.write(
                some.iter()
                    .map(|id| create(*id as u128, &format!("s{id}"), REPLICAS as u64, port(*id)))
                    .collect(),
            )?;
        }
        world.run_until("all tasks run", |world| {
            running(world.control(WORKER).store(), None) == nodes * REPLICAS
        })?;
        world.run_for(WINDOW)?;

        let before = [WORKER, 0].map(|at| world.meter(at));
        world.run_for(WINDOW)?;
        let idle = [WORKER, 0].map(|at| world.meter(at));
        figure(
            "worker-links",
            world.control(WORKER).nodes().connected().len() as f64,
            "links",
        );
        for (at, role) in ["worker", "manager"].into_iter().enumerate() {
            let sent = idle[at].sent - before[at].sent;
            let busy = idle[at].busy - before[at].busy;
            figure(
                &format!("{role}-idle-sent"),
                sent as f64 / WINDOW.as_secs_f64(),
                "messages/s",
            );
            figure(
                &format!("{role}-idle-cpu"),
                busy.div_duration_f64(WINDOW) * 100.0,
                "% of a core",
            );
        }

        let reports = report(&mut world, nodes)?;
        let busy =
            (world.meter(WORKER).busy - idle[0].busy).saturating_sub(idle[0].busy - before[0].busy);
        figure("report", busy.as_secs_f64() * 1000.0 / reports, "ms");
        let cables = (1..=CABLES).map(|cable| pull_cable(&mut world, nodes, nodes - cable));
        printer.spread(
            &format!("thousand-{nodes}-cable"),
            &cables.collect::<Result<Vec<_>>>()?,
            "s",
            &[],
        );
        figure("manager-lost", lose_manager(&mut world)?, "kB");
    }
    Ok(())
}

/// Returns the number of tasks that should run and do, other than those of one node.
fn running(store: &Store, without: Option<NodeId>) -> usize {
    let tasks = store
        .all_slots()
        .flat_map(|(.., slot)| slot.current())
        .filter(|task| task.node != without);
    let reports = tasks.filter_map(|task| store.report(task.node?, task.id));
    reports
        .filter(|report| report.state == TaskState::Running)
        .count()
}

/// Has the workers report tasks in turn for one window. Returns the number of reports.
fn report(world: &mut World, nodes: usize) -> Result<f64> {
    let end = world.now() + WINDOW;
    let mut reports = 0.0;
    for at in (WORKER + 1..nodes).cycle() {
        if world.now() >= end {
            break;
        }
        reports += f64::from(u8::from(
            world.with_stand_in(at, |stand_in| stand_in.report_again())?,
        ));
        world.run_for(REPORT_EVERY)?;
    }
    Ok(reports)
}

/// Returns the seconds until the real worker knows that all tasks of a node run elsewhere.
fn pull_cable(world: &mut World, nodes: usize, at: usize) -> Result<f64> {
    world.run_for(WINDOW / 3)?; // each cable in another phase of the pings
    world.cut(at);
    let lost = Some(world.id(at));
    let is_repaired =
        |world: &World| running(world.control(WORKER).store(), lost) == nodes * REPLICAS;
    Ok(world
        .run_until("the tasks run elsewhere", is_repaired)?
        .as_secs_f64())
}

/// Kills the manager with most leases. Returns the kilobytes that this brings the real worker.
fn lose_manager(world: &mut World) -> Result<f64> {
    world.run_for(WINDOW)?;
    let held = |world: &World, at: usize| {
        LeaseId::all()
            .filter_map(|it| world.control(at).writable_epoch(it, world.now()))
            .count()
    };
    let holder = (0..MANAGERS)
        .max_by_key(|at| held(world, *at))
        .context("there is no manager")?;
    let before = world.meter(WORKER).news_bytes;
    world.kill(holder);
    let others = || (0..MANAGERS).filter(|at| *at != holder);
    let are_taken =
        |world: &World| others().map(|at| held(world, at)).sum::<usize>() == LeaseId::all().count();
    world.run_until("the leases are taken", are_taken)?;
    world.run_for(WINDOW)?;
    Ok((world.meter(WORKER).news_bytes - before) as f64 / 1000.0)
}
