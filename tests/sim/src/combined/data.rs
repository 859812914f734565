//! Restores and promotes volumes, and checks that no database runs on other data without a report.
//!
//! Each process of a stateful service appends a numbered row to its volume every second. A process starts on *other
//! data* if its volume lacks the last row that its predecessor wrote.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use shoal_control::core::volumes::with_facts;
use shoal_control::storage::volumes::health;
use shoal_control::storage::volumes::promotion::{self, Request};
use shoal_protocol::Time;
use shoal_protocol::peer::lease::LeaseId;
use shoal_protocol::write::Write;

use super::stack::{Service, VOLUME};
use crate::{Invariant, Sim, Situation, trace};

/// Time that it takes to copy a volume to its standby.
const CYCLE_TIME: Duration = Duration::from_secs(10);

/// Time after which the client of a restore gives up.
const RESTORE_TIMEOUT: Duration = Duration::from_secs(60);

/// The host and the number of a container.
type ProcessId = (usize, usize);

/// What is known of the data of the stateful services.
#[derive(Debug, Default)]
pub(super) struct Databases {
    last_row: u64,
    by_volume: BTreeMap<String, Database>,
    /// The keys of the events that were sent to the webhook, and still apply.
    alerts: BTreeSet<String>,
    restore: Option<Restore>,
    /// The only row of the backup that was last reported as restored.
    restored: Option<u64>,
}

#[derive(Debug, Default)]
struct Database {
    /// Its processes in the order of their starts.
    processes: Vec<ProcessId>,
    /// The last row of the last process.
    head: Option<u64>,
    /// The starts on other data, and the number of alerts about the volume, since the last check.
    switches: Vec<Time>,
    alerts: usize,
}

/// A `shoal volume restore --replace` in progress.
#[derive(Debug)]
struct Restore {
    host: usize,
    /// The volume that has the backup until it replaces the data.
    staged: String,
    row: u64,
    began: Time,
    is_requested: bool,
}

impl Databases {
    pub(super) fn new(sim: &mut Sim) -> Self {
        for host in &mut sim.hosts {
            host.storage.cycle_time = CYCLE_TIME;
        }
        Self::default()
    }

    /// Uploads a backup to the machine of the database.
    pub(super) fn begin_restore(&mut self, sim: &mut Sim) {
        let [(host, _)] = Service::Database.processes(sim)[..] else {
            return;
        };
        if self.restore.is_some() || !sim.hosts[host].is_responsive() || sim.disks.is_hung(host) {
            return;
        }

        self.last_row += 1;
        let staged = sim.hosts[host]
            .storage
            .set_aside(VOLUME, vec![self.last_row]);
        trace::at(sim.now.0, host);
        tracing::info!(staged, row = self.last_row, "a restore begins");
        self.restore = Some(Restore {
            host,
            staged,
            row: self.last_row,
            began: sim.now,
            is_requested: false,
        });
    }

    /// Lets each process write a row, and collects what the cluster reports.
    pub(super) fn step(&mut self, sim: &mut Sim) {
        let mut writers = Vec::new();
        for service in Service::ALL {
            for (host, container) in service.processes(sim) {
                writers.extend(
                    container
                        .data_volume()
                        .map(|volume| ((host, container.number), volume)),
                );
            }
        }
        for (process, volume) in writers {
            self.write_row(sim, process, &volume);
        }

        self.continue_restore(sim);
        self.collect_alerts(sim);
    }

    fn write_row(&mut self, sim: &mut Sim, process: ProcessId, name: &str) {
        let (host, _) = process;
        if sim.disks.is_hung(host) {
            return;
        }
        let database = self.by_volume.entry(name.to_owned()).or_default();
        let volume = sim.hosts[host]
            .storage
            .volumes
            .get_mut(name)
            .expect("a volume in use stays");

        if !database.processes.contains(&process) {
            database.processes.push(process);
            trace::at(sim.now.0, host);
            tracing::info!(
                name,
                last = volume.rows.last(),
                database.head,
                "a database starts"
            );

            if database
                .head
                .is_some_and(|head| !volume.rows.contains(&head))
            {
                database.switches.push(sim.now);
                sim.report.coverage.record(Situation::StartedOnOtherData);
            }
            // Rows only grow, so data that descends from this backup or a later one begins with no lower row.
            if name == VOLUME && volume.rows.first().copied() < self.restored {
                let detail = format!(
                    "n{host} starts on data from before row {:?}",
                    self.restored.take()
                );
                sim.report.add(Invariant::RestoreIsKept, sim.now, detail);
            }
        }

        self.last_row += 1;
        volume.rows.push(self.last_row);
        if database.processes.last() == Some(&process) {
            database.head = Some(self.last_row);
        }
    }

    /// Does what the client does: promotes the backup once its node reports it, and waits until it is the data.
    fn continue_restore(&mut self, sim: &mut Sim) {
        let Some(mut restore) = self.restore.take() else {
            return;
        };
        let host = &sim.hosts[restore.host];
        let Some(control) = host.control() else {
            return;
        };

        let known = with_facts(
            control.store(),
            control.nodes(),
            sim.now,
            health::known_volumes,
        );
        let is_staged = known
            .iter()
            .any(|volume| volume.name == restore.staged && volume.node_id == host.id.to_string());
        if restore.is_requested && !is_staged && known.iter().all(|volume| volume.outage.is_empty())
        {
            tracing::info!(restore.row, "a restore succeeds");
            self.restored = Some(restore.row);
            return sim.cover(Situation::VolumeRestored);
        }

        if !restore.is_requested && is_staged {
            let request = Request::Volume {
                name: restore.staged.clone(),
                node: Some(host.id),
                force: false,
            };
            restore.is_requested = request_promotion(sim, restore.host, &request);
        }
        if sim.now.since(restore.began) < RESTORE_TIMEOUT {
            self.restore = Some(restore);
        }
    }

    /// Counts the events that the holder of the catalog lease would send to the webhook.
    fn collect_alerts(&mut self, sim: &Sim) {
        let Some(holder) = sim.holder_of(LeaseId::CATALOG) else {
            return;
        };
        let store = sim.hosts[holder].store();
        let events = health::recent_promotions(store, sim.now().wall);
        let firing: BTreeSet<String> = events.map(|event| event.key).collect();

        for key in firing.difference(&self.alerts) {
            for (volume, database) in &mut self.by_volume {
                database.alerts += usize::from(key.split('/').any(|part| part == volume));
            }
        }
        self.alerts = firing;
    }

    /// Names a restore that has no result.
    pub(super) fn unfinished(&self) -> Option<String> {
        Some(format!("{:?} has no result", self.restore.as_ref()?))
    }

    /// Checks that each start on other data had an alert, and that each row is still on some disk.
    pub(super) fn check(&mut self, sim: &mut Sim) {
        for (name, database) in &mut self.by_volume {
            let switches = std::mem::take(&mut database.switches);
            let alerts = std::mem::take(&mut database.alerts);
            if switches.len() > alerts {
                sim.violate(
                    Invariant::FailoverIsReported,
                    format!("{name} got other data at {switches:?}, with {alerts} alerts"),
                );
            }
        }

        let volumes = sim
            .hosts
            .iter()
            .flat_map(|host| host.storage.volumes.values());
        let stored: BTreeSet<&u64> = volumes.flat_map(|volume| &volume.rows).collect();
        if let Some(row) = (1..=self.last_row).find(|row| !stored.contains(row)) {
            sim.violate(Invariant::RowsAreKept, format!("no disk has row {row}"));
        }
    }
}

/// Runs `shoal volume promote`, which is refused while the database's node works.
pub(super) fn promote(sim: &mut Sim, peer: usize) {
    let request = Request::Volume {
        name: VOLUME.to_owned(),
        node: None,
        force: false,
    };
    if request_promotion(sim, peer, &request) {
        sim.cover(Situation::PromotionRequested);
    }
}

/// Returns false if the peer refuses the request.
fn request_promotion(sim: &mut Sim, peer: usize, request: &Request) -> bool {
    let control = sim.hosts[peer].control().expect("the peer runs");
    let planned = with_facts(control.store(), control.nodes(), sim.now, |facts| {
        promotion::by_request(facts, request, sim.now().wall)
    });
    let Ok((_, changes)) = planned else {
        return false;
    };

    tracing::info!(?request, "the operator promotes a volume");
    sim.request(peer, Write::UpdateVolumes { changes });
    true
}
