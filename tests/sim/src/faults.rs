//! Faults of simulated machines: crashes, pauses, wrong clocks, and the recovery of the cluster from one machine.

use std::time::Duration;

use rand::RngExt;
use shoal_control::core::Event;
use shoal_control::core::recovery::Recovered;
use shoal_protocol::write::WriteError;

use super::host::DiskCopy;
use super::{HostEvent, Sim, trace};

impl Sim {
    /// Kills a host's daemon. Its containers keep running.
    pub fn crash_daemon(&mut self, index: usize) {
        self.crash(index, false);
    }

    /// Kills a host's daemon and its containers.
    pub fn crash_machine(&mut self, index: usize) {
        self.crash(index, true);
    }

    /// Kills a host's daemon, and its containers too if `all` is true. Peers see the connection end unless the host is
    /// cut off.
    pub fn crash(&mut self, index: usize, all: bool) {
        self.counts.crashes += 1;
        trace::at(self.now.0, index);
        tracing::info!(machine = all, "crashed");
        self.hosts[index].crash(all);
        let node = self.hosts[index].id;
        self.history.forget_observer(node, self.now);
        for peer in 0..self.hosts.len() {
            if peer != index && self.hosts[peer].is_running() && self.linked(index, peer) {
                let life = self.hosts[peer].life;
                let down = Box::new(Event::PeerDown { node });
                self.queue(
                    Duration::from_millis(2),
                    peer,
                    HostEvent::Event { life, event: down },
                );
            }
        }
    }

    /// Lets a node tell the others that it leaves the cluster, and stops its machine.
    pub fn leave(&mut self, index: usize) {
        let life = self.hosts[index].life;
        let event = Box::new(Event::Leave { restarting: false });
        self.queue(Duration::ZERO, index, HostEvent::Event { life, event });
        self.run_for(Duration::from_millis(100));
        self.crash_machine(index);
    }

    /// Returns a copy of a machine's disk.
    pub fn copy_disk(&self, index: usize) -> DiskCopy {
        self.hosts[index].copy_disk()
    }

    /// Puts a machine whose daemon is down back to a copy of its disk.
    pub fn restore_disk(&mut self, index: usize, copy: DiskCopy) {
        self.hosts[index].restore_disk(copy);
    }

    /// Recovers the cluster from the state of one host, as `shoal recover` does.
    pub fn recover(&mut self, index: usize) -> Result<(), WriteError> {
        let now = self.hosts[index].clock(self.now());
        let random = self.random.random();
        let answers = |at: &usize| {
            let host = &self.hosts[*at];
            host.is_running() && !host.paused && self.linked(index, *at) && self.linked(*at, index)
        };
        let answering = (0..self.len())
            .filter(answers)
            .map(|at| self.hosts[at].id)
            .collect();
        let control = self.hosts[index]
            .control()
            .expect("a node that runs is recovered");
        let recovered = control.recover(&answering, now, random)?;
        trace::at(self.now.0, index);
        tracing::info!("the cluster is recovered from the state of this node");
        self.begin_lineage(index, recovered);
        Ok(())
    }

    /// Recovers the cluster from a host whose cable is cut. Its restarted daemon finds no peer.
    pub fn recover_alone(&mut self, index: usize) -> Result<(), WriteError> {
        self.recover(index)?;
        // A simulated start connects to all hosts, and only then loses the messages.
        self.run_for(Duration::from_millis(10));
        (0..self.len()).for_each(|peer| self.reset(index, peer));
        Ok(())
    }

    /// Lets the cluster continue in the lineage that a host's decisions ask for.
    pub(super) fn supersede_strays(&mut self, index: usize) {
        let now = self.hosts[index].clock(self.now());
        let random = self.random.random();
        let succeeded = self.hosts[index]
            .control()
            .map(|control| control.supersede_strays(now, random));
        if let Some(Ok(recovered)) = succeeded {
            trace::at(self.now.0, index);
            tracing::info!("the cluster continues in a later lineage than a stray one");
            self.counts.successions += 1;
            self.begin_lineage(index, recovered);
        }
    }

    fn begin_lineage(&mut self, index: usize, recovered: Recovered) {
        self.crash_daemon(index);
        self.hosts[index].disk_recovered(recovered);
        self.start(index);
    }

    /// Makes a host's wall clock wrong by `hours`.
    pub fn set_time_of_day(&mut self, index: usize, hours: i64) {
        self.hosts[index].hours = hours;
    }

    /// Gives every host's clock its own rate, up to 0.5% fast or slow, so two clocks differ by at most 1%.
    pub fn set_clock_rates(&mut self) {
        for host in &mut self.hosts {
            host.set_drift(self.random.random_range(-5_000..=5_000), self.now);
        }
    }

    /// Pauses a host's daemon. Events that arrive meanwhile are handled after [`Sim::resume`].
    pub fn pause(&mut self, index: usize) {
        self.counts.pauses += 1;
        trace::at(self.now.0, index);
        tracing::info!("paused");
        self.hosts[index].paused = true;
    }

    /// Resumes a paused daemon.
    pub fn resume(&mut self, index: usize) {
        trace::at(self.now.0, index);
        tracing::info!("resumed");
        self.hosts[index].paused = false;
        for what in std::mem::take(&mut self.hosts[index].held_back) {
            self.queue(Duration::ZERO, index, what);
        }
        self.wake_now(index);
    }

    /// Ends all faults: daemons run, links work, disks have room.
    pub fn end_faults(&mut self) {
        self.set_loss(0);
        self.full_disks.clear();
        self.slow_disks.clear();
        self.unblock_all();
        for at in 0..self.len() {
            self.heal(at);
            self.repair_disk(at);
            if self.hosts[at].paused {
                self.resume(at);
            }
            if !self.hosts[at].is_running() {
                self.start(at);
            }
        }
    }
}
